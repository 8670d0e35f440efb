//! Refuses to attach a volume that another client uses, if one of the two can write.

use pflex_admin::usage::{ClientUsage, PROBE_TIMEOUT};
use pflex_proto::pb::{Access, Volume};

use crate::{
    base::error::{Exit, Failure},
    connection::session::Session,
};

const SHARED: &str = "give --shared if the hosts coordinate their writes";

/// Fails if a client other than `own_id` conflicts with attaching the volume here.
pub(super) async fn check(
    session: &Session,
    what: &str,
    (volume, own_id): (&Volume, u32),
    read_only: bool,
) -> Result<(), Failure> {
    let mut others = volume.mappings.clone();
    others.retain(|other| other.sdc_id != own_id && (!read_only || other.access() != Access::ReadOnly));
    if others.is_empty() {
        return Ok(());
    }
    let usage = session.leader().await?.usage(volume.id, &others, PROBE_TIMEOUT).await.map_err(session.failed(what))?;
    match usage.iter().find_map(|other| conflict(&volume.name, read_only, other)) {
        Some((why, remedy)) => Err(Failure::new(Exit::Conflict, format!("{what}: {why}")).remedy(remedy)),
        None => Ok(()),
    }
}

/// Returns the cause and the remedy if `other` conflicts with an attachment here. Pure.
fn conflict(volume: &str, read_only: bool, other: &ClientUsage) -> Option<(String, String)> {
    let client = &other.client;
    if read_only && !other.may_write {
        return None;
    }
    let Some(usage) = &other.answer else {
        return Some((
            format!("it is mapped to client {client}, which does not answer and may have it attached"),
            format!(
                "revoke that client's access with --take-over or `pflex volume unmap {volume} {client}`, or {SHARED}"
            ),
        ));
    };
    if usage.is_nvme_host && usage.attachment.is_some() {
        let is = if usage.connections > 0 { "is connected to it" } else { "has no path, but may have it mounted" };
        return Some((
            format!("NVMe host {client} {is}"),
            format!("run `pflex volume unmap {volume} {client}`, or {SHARED}"),
        ));
    }
    if let Some(attachment) = other.live_attachment().filter(|theirs| !(read_only && theirs.read_only)) {
        let access = if attachment.read_only { "read-only" } else { "read-write" };
        return Some((
            format!("client {client} has it attached {access} at {}", attachment.path),
            format!("run `pflex volume detach {volume}` on that host, fence it with --take-over, or {SHARED}"),
        ));
    }

    (usage.connections > 0).then(|| {
        (format!("client {client} has it open for an application"), format!("stop that application, or {SHARED}"))
    })
}

#[cfg(test)]
mod tests {
    use pflex_admin::usage::Usage;
    use pflex_proto::pb::{Attachment, AttachmentState};

    use super::*;

    fn attached(read_only: bool, state: AttachmentState) -> Option<Usage> {
        let attachment = Attachment { read_only, state: state.into(), ..Attachment::default() };
        Some(Usage { attachment: Some(attachment), connections: 0, is_nvme_host: false })
    }

    /// Whether the other client conflicts with a read-write and with a read-only attachment.
    fn conflicts(may_write: bool, answer: Option<Usage>) -> [bool; 2] {
        let other = ClientUsage { client: "sdc2".into(), may_write, answer };
        [false, true].map(|read_only| conflict("db", read_only, &other).is_some())
    }

    #[test]
    fn a_client_that_uses_the_volume_conflicts_unless_both_only_read() {
        for state in [AttachmentState::Active, AttachmentState::Paused] {
            assert_eq!(conflicts(true, attached(false, state)), [true, true]);
            assert_eq!(conflicts(true, attached(true, state)), [true, false]);
            assert_eq!(conflicts(false, attached(true, state)), [true, false]);
        }
        let open = || Some(Usage { attachment: None, connections: 1, is_nvme_host: false });
        assert_eq!(conflicts(true, open()), [true, true]);
        assert_eq!(conflicts(false, open()), [true, false]);
    }

    #[test]
    fn an_idle_mapping_or_a_failed_attachment_does_not_conflict() {
        assert_eq!(conflicts(true, Some(Usage::default())), [false, false]);
        assert_eq!(conflicts(true, attached(false, AttachmentState::Failed)), [false, false]);
    }

    #[test]
    fn a_silent_client_is_assumed_to_use_its_mapping() {
        assert_eq!(conflicts(true, None), [true, true]);
        assert_eq!(conflicts(false, None), [true, false]);
    }
}
