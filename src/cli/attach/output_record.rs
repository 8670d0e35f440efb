//! The output records of attachments: this host's, and those of a volume on all hosts.

use pflex_admin::usage::ClientUsage;
use pflex_common::attach::{driver_label, state_label};
use pflex_proto::pb::{Attachment, AttachmentState};

use crate::output::{Record, Value};

pub(super) fn record(attachment: &Attachment) -> Record {
    Record::named(&attachment.volume)
        .column("volume", "VOLUME", &attachment.volume)
        .wide("volume_id", "ID", attachment.volume_id)
        .column("path", "PATH", &attachment.path)
        .column("device", "DEVICE", &attachment.device)
        .column("driver", "DRIVER", driver_label(attachment.driver()))
        .column("size_bytes", "SIZE", Value::Bytes(attachment.size_bytes))
        .column("read_only", "READ-ONLY", attachment.read_only)
        .column("persistent", "PERSISTENT", attachment.persistent)
        .wide("client", "CLIENT", &attachment.client)
        .wide("io_deadline_ms", "IO DEADLINE MS", Some(attachment.io_deadline_ms).filter(|ms| *ms > 0))
        .hidden("owns_mapping", attachment.owns_mapping)
        .column("state", "STATE", state_label(attachment.state()))
        .column("reason", "REASON", &attachment.reason)
}

/// Adds a volume's attachments to its record. A client that could not be asked is listed with the state `unknown`.
pub(in crate::cli) fn with_attachments(record: Record, usage: &[ClientUsage]) -> Record {
    let (summaries, objects): (Vec<_>, Vec<_>) = usage.iter().filter_map(describe).unzip();
    record.column("attachments_summary", "ATTACHMENTS", summaries.join("; ")).hidden("attachments", objects)
}

/// Describes a client's attachment for people and for programs; `None` if it has none.
fn describe(usage: &ClientUsage) -> Option<(String, Value)> {
    let client = &usage.client;
    let attachment = match &usage.answer {
        Some(answer) => Some(answer.attachment.as_ref()?),
        None => None,
    };
    let state = state_label(attachment.map_or(AttachmentState::Unspecified, Attachment::state));
    let reason = attachment.map_or("the client does not answer", |it| &it.reason);
    let status = if reason.is_empty() { state.to_owned() } else { format!("{state}: {reason}") };
    let summary = match attachment {
        Some(it) if it.device.is_empty() => {
            format!("{} on {client} ({}, {status})", it.path, driver_label(it.driver()))
        }
        Some(it) => format!("{} on {client} ({}, {}, {status})", it.path, it.device, driver_label(it.driver())),
        None => format!("{client} ({status})"),
    };
    let object = Value::Object(vec![
        ("client", client.into()),
        ("path", attachment.map(|it| &it.path).into()),
        ("device", attachment.map(|it| &it.device).into()),
        ("driver", attachment.map(|it| driver_label(it.driver())).into()),
        ("read_only", attachment.map(|it| it.read_only).into()),
        ("state", state.into()),
        ("reason", reason.into()),
    ]);
    Some((summary, object))
}

#[cfg(test)]
mod tests {
    use pflex_admin::usage::Usage;

    use super::*;
    use crate::output::{Document, Format, render};

    #[test]
    fn a_silent_client_is_unknown_and_an_idle_one_is_left_out() {
        let active = Attachment { path: "/p".into(), state: AttachmentState::Active.into(), ..Attachment::default() };
        let answers = [("a", Some(Some(active))), ("idle", Some(None)), ("silent", None)];
        let usage = answers.map(|(client, answer)| ClientUsage {
            client: client.into(),
            may_write: true,
            answer: answer.map(|attachment| Usage { attachment, connections: 0, is_nvme_host: false }),
        });
        let json = render(&Document::One(with_attachments(Record::new("db"), &usage)), Format::Json);
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        let rows = json["attachments"].as_array().unwrap().iter();
        let rows: Vec<_> = rows.map(|row| ["client", "path", "state"].map(|key| row[key].as_str())).collect();
        assert_eq!(rows, [[Some("a"), Some("/p"), Some("active")], [Some("silent"), None, Some("unknown")]]);
    }
}
