//! Warnings about an action's effect on the clients that are using a volume, as the command line gives them.

use std::time::Duration;

use pflex_common::{display::safety_warnings, net::Endpoint};
use pflex_proto::pb::{
    Attachment, AttachmentState, ListRequest, Sdc, SdcStatsRequest, VolumeStats, admin_client::AdminClient,
    hosts_client::HostsClient, sdc_management_client::SdcManagementClient,
};

use super::{Call, mappings::find_client, volumes::find_volume};
use crate::cluster::{Caller, mdm_read};

/// Timeout for a client to report its connections. An unresponsive client has none that could fail.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The access that an action takes from a client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Revoked {
    All,
    Writes,
}

/// Warns if an action takes away access that the client is using.
pub(super) async fn in_use(call: Call<'_>, revoked: Revoked) -> Option<String> {
    let volume = find_volume(call.caller, &call.params.text("volume").ok()?).await.ok()?;
    let sdc = find_client(call.caller, &call.params.text("client").ok()?).await.ok()?;
    describe_use(revoked, &volume.name, &sdc.name, &volume_stats(call.caller, &sdc, volume.id).await?)
}

/// Asks a client how it uses a volume; `None` if it does not answer or does not serve the volume.
async fn volume_stats(caller: &Caller, sdc: &Sdc, volume_id: u64) -> Option<VolumeStats> {
    if sdc.nvme.is_some_and(|role| role.is_host) {
        return host_stats(caller, sdc, volume_id).await;
    }
    let endpoint: Endpoint = sdc.addresses.as_ref()?.management.parse().ok()?;
    let mut client = SdcManagementClient::new(endpoint.channel(caller.tls()));
    let stats = tokio::time::timeout(PROBE_TIMEOUT, client.stats(SdcStatsRequest {})).await.ok()?.ok()?.into_inner();
    stats.volumes.into_iter().find(|served| served.volume_id == volume_id)
}

/// A connected NVMe host has a device for each of its volumes.
async fn host_stats(caller: &Caller, sdc: &Sdc, volume_id: u64) -> Option<VolumeStats> {
    let request = ListRequest { stale: false, name: sdc.name.clone() };
    let host = mdm_read!(caller, HostsClient.list(request)).ok()?.hosts.pop()?;
    let read_only = host.namespaces.iter().find(|namespace| namespace.volume_id == volume_id)?.read_only;
    let attachment = Attachment { path: "an NVMe device".to_owned(), read_only, ..Default::default() };
    (!host.connected_gateways.is_empty()).then(|| VolumeStats { attachment: Some(attachment), ..Default::default() })
}

/// Says where the action's volume is attached, like `volume db is attached at /dev/pflex/db on sdc1`.
pub(super) async fn attached(call: Call<'_>) -> Option<String> {
    let volume = find_volume(call.caller, &call.params.text("volume").ok()?).await.ok()?;
    let rows = mdm_read!(call.caller, AdminClient.list_sdcs(ListRequest::default())).ok()?.sdcs;
    let mut clients: Vec<Sdc> = rows.into_iter().filter_map(|row| row.sdc).collect();
    clients.retain(|sdc| volume.mappings.iter().any(|mapping| mapping.sdc_id == sdc.id));
    let probes: Vec<_> = clients.iter().map(|sdc| volume_stats(call.caller, sdc, volume.id)).collect();
    let answers = futures::future::join_all(probes).await;
    describe_attachments(&volume.name, &clients, answers)
}

fn describe_attachments(volume: &str, clients: &[Sdc], answers: Vec<Option<VolumeStats>>) -> Option<String> {
    let place = |(sdc, served): (&Sdc, Option<VolumeStats>)| {
        let attachment = served?.attachment.filter(|attachment| attachment.state() != AttachmentState::Failed)?;
        Some(format!("{} on {}", attachment.path, sdc.name))
    };
    let places = clients.iter().zip(answers).filter_map(place).collect::<Vec<_>>().join(", ");
    (!places.is_empty()).then(|| format!("volume {volume} is attached at {places}"))
}

fn describe_use(revoked: Revoked, volume: &str, sdc: &str, served: &VolumeStats) -> Option<String> {
    let affected = served.attachment.as_ref().filter(|attachment| {
        attachment.state() != AttachmentState::Failed && (revoked == Revoked::All || !attachment.read_only)
    });
    match (affected, revoked) {
        (Some(attachment), _) => Some(format!(
            "{sdc} has volume {volume} attached as {}, whose IO will fail until it is detached and attached again",
            attachment.path
        )),
        (None, Revoked::All) => safety_warnings::open_connections(volume, sdc, served.connections),
        (None, Revoked::Writes) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_names_the_attachment_that_would_fail() {
        let warning = |revoked, read_only, state: AttachmentState| {
            let path = "/dev/pflex/db".to_owned();
            let attachment = Some(Attachment { path, read_only, state: state.into(), ..Default::default() });
            describe_use(revoked, "db", "sdc1", &VolumeStats { attachment, ..Default::default() })
        };
        for (revoked, read_only) in [(Revoked::All, true), (Revoked::All, false), (Revoked::Writes, false)] {
            let text = warning(revoked, read_only, AttachmentState::Paused).unwrap();
            assert!(text.starts_with("sdc1 has volume db attached as /dev/pflex/db"), "{text}");
        }
        assert_eq!(warning(Revoked::Writes, true, AttachmentState::Active), None);
        assert_eq!(warning(Revoked::All, false, AttachmentState::Failed), None);
        let exported = VolumeStats { connections: 2, ..Default::default() };
        assert!(describe_use(Revoked::All, "db", "sdc1", &exported).unwrap().contains("2 connections"));
    }

    #[test]
    fn live_attachments_are_named_even_if_read_only() {
        let warning = |state: AttachmentState| {
            let attachment =
                Attachment { path: "/p".into(), read_only: true, state: state.into(), ..Default::default() };
            let clients = ["silent", "sdc2"].map(|name| Sdc { name: name.into(), ..Default::default() });
            let served = VolumeStats { attachment: Some(attachment), ..Default::default() };
            describe_attachments("db", &clients, vec![None, Some(served)])
        };
        assert_eq!(warning(AttachmentState::Active).unwrap(), "volume db is attached at /p on sdc2");
        assert_eq!(warning(AttachmentState::Failed), None);
    }
}
