//! The console's list of attachments: volumes that are block devices on a client's host.
//!
//! Only the clients know their attachments. A volume that is mapped to a client that did not answer therefore gets a
//! row with the state `unknown`, because a missing row would suggest that it is safe to unmap.

use std::collections::HashMap;

use pflex_common::attach::{driver_label, state_label};
use pflex_proto::{
    ids::ClusterId,
    pb::{AttachDriver, Attachment, AttachmentState, HostRecord, Sdc, Volume},
};

use super::{
    List,
    columns::rows,
    rows::{client_names, link},
    table::{Cell, Text, Tone},
};
use crate::cluster::{Attachments, ClusterPoll};

/// Selects the attachments that a list or an object's page shows.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    All,
    /// Only attachments of the volumes that are passed to [`rows()`].
    Volumes,
    Client(&'a str),
}

/// Returns a row for each attachment in `scope`, sorted by volume and client.
pub(crate) fn rows(scope: Scope<'_>, volumes: &[Volume], reported: &Attachments, poll: &ClusterPoll) -> Vec<Vec<Cell>> {
    let clients = client_names(poll);
    let names: HashMap<u64, &str> = volumes.iter().map(|volume| (volume.id, volume.name.as_str())).collect();
    let mut found = Vec::new();
    for (sdc_id, attachments) in reported.iter() {
        for attachment in attachments {
            // The volume may have been renamed or deleted since it was attached.
            let name = names.get(&attachment.volume_id).copied();
            if name.is_some() || !matches!(scope, Scope::Volumes) {
                found.push((name.unwrap_or(&attachment.volume), *sdc_id, Some(attachment)));
            }
        }
    }
    let namespaces = namespaces(volumes, reported, poll);
    for volume in volumes {
        for mapping in &volume.mappings {
            let namespace = namespaces.get(&(volume.id, mapping.sdc_id));
            if namespace.is_some() || !reported.contains_key(&mapping.sdc_id) {
                found.push((volume.name.as_str(), mapping.sdc_id, namespace));
            }
        }
    }
    found.sort_by_key(|(volume, sdc_id, _)| (*volume, clients.get(sdc_id).copied()));
    let shown = found.into_iter().filter_map(|(volume, sdc_id, attachment)| {
        let client = clients.get(&sdc_id).map_or_else(|| format!("#{sdc_id}"), |name| (*name).to_owned());
        let is_excluded = matches!(scope, Scope::Client(wanted) if wanted != client);
        (!is_excluded).then(|| row(volume, &client, attachment))
    });
    shown.collect()
}

/// Returns the devices of NVMe hosts, by volume and host. A host's active gateway reports for it.
fn namespaces(volumes: &[Volume], reported: &Attachments, poll: &ClusterPoll) -> HashMap<(u64, u32), Attachment> {
    let clients = poll.clients.iter().filter_map(|row| row.sdc.as_ref());
    let identifiers = |sdc: &Sdc| (sdc.id, sdc.host.as_ref().map(HostRecord::identifiers).unwrap_or_default());
    let hosts: HashMap<_, _> =
        clients.filter(|sdc| sdc.nvme.is_some_and(|role| role.is_host)).map(identifiers).collect();
    let cluster = ClusterId::from_slice(&poll.status.cluster_id).unwrap_or_default();
    let describe = |(volume, host): (u64, u32)| {
        let (state, reason) = match reported.contains_key(&host) {
            true => (AttachmentState::Active.into(), String::new()),
            false => (AttachmentState::Unspecified.into(), "no gateway does its IO".to_owned()),
        };
        let path = hosts[&host].device_path(cluster, volume);
        let driver = AttachDriver::Nvme.into();
        ((volume, host), Attachment { path, driver, state, reason, ..Attachment::default() })
    };
    let mapped = volumes.iter().flat_map(|volume| volume.mappings.iter().map(|mapping| (volume.id, mapping.sdc_id)));
    mapped.filter(|(_, client)| hosts.contains_key(client)).map(describe).collect()
}

rows! {
    pub(crate) COLUMNS, fn row(volume: &str, client: &str, attachment: Option<&Attachment>) {
        let text = |field: fn(&Attachment) -> &str| Text::Plain(attachment.map_or("", field).to_owned());
        let state = attachment.map_or(AttachmentState::Unspecified, Attachment::state);
        let tone = match state {
            AttachmentState::Active => Tone::Good,
            AttachmentState::Paused => Tone::Warning,
            AttachmentState::Failed => Tone::Bad,
            AttachmentState::Unspecified => Tone::Quiet,
        };
        "volume", "Volume": TEXT = link(List::Volumes, volume),
        "client", "Client": TEXT = link(List::Clients, client),
        "path", "Path": TEXT = text(|attachment| &attachment.path),
        "device", "Device": TEXT = text(|attachment| &attachment.device),
        "driver", "Driver": TEXT = text(|attachment| driver_label(attachment.driver())),
        "state", "State": TEXT = Text::State(state_label(state).to_owned(), tone),
        "reason", "Reason": TEXT = attachment.map_or("the client has not answered", |attachment| &attachment.reason),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_proto::pb::{Mapping, Sdc, SdcRow};

    use super::*;

    /// `db` is mapped to three clients: sdc1 has it attached under its former name, sdc2 has not, and sdc3 is silent.
    /// sdc2 still has the device of a deleted volume.
    fn shown(scope: Scope<'_>) -> Vec<String> {
        let client =
            |id| SdcRow { sdc: Some(Sdc { id, name: format!("sdc{id}"), ..Default::default() }), ..Default::default() };
        let poll = ClusterPoll { clients: (1..=3).map(client).collect(), ..Default::default() };
        let mappings = (1..=3).map(|sdc_id| Mapping { sdc_id, ..Default::default() }).collect();
        let volumes = [Volume { id: 7, name: "db".to_owned(), mappings, ..Default::default() }];
        let attached = |volume_id, volume: &str, state: AttachmentState, reason: &str| Attachment {
            volume_id,
            volume: volume.to_owned(),
            path: format!("/dev/pflex/{volume}"),
            device: "/dev/nbd0".to_owned(),
            driver: AttachDriver::Nbd.into(),
            state: state.into(),
            reason: reason.to_owned(),
            ..Default::default()
        };
        let reported = Arc::new(HashMap::from([
            (1, vec![attached(7, "old", AttachmentState::Active, "")]),
            (2, vec![attached(8, "gone", AttachmentState::Failed, "unmapped")]),
        ]));
        let rows = rows(scope, &volumes, &reported, &poll);
        assert!(rows.iter().all(|row| row.len() == COLUMNS.len()));
        rows.iter().map(|row| row.iter().map(Cell::text).collect::<Vec<_>>().join("|")).collect()
    }

    const ACTIVE: &str = "db|sdc1|/dev/pflex/old|/dev/nbd0|nbd|active|";
    const UNKNOWN: &str = "db|sdc3||||unknown|the client has not answered";
    const FAILED: &str = "gone|sdc2|/dev/pflex/gone|/dev/nbd0|nbd|failed|unmapped";

    #[test]
    fn a_silent_client_is_unknown_and_one_without_a_device_has_no_row() {
        assert_eq!(shown(Scope::All), [ACTIVE, UNKNOWN, FAILED]);
    }

    #[test]
    fn a_page_shows_only_the_attachments_of_its_object() {
        assert_eq!(shown(Scope::Volumes), [ACTIVE, UNKNOWN]);
        assert_eq!(shown(Scope::Client("sdc2")), [FAILED]);
        assert_eq!(shown(Scope::Client("sdc3")), [UNKNOWN]);
    }
}
