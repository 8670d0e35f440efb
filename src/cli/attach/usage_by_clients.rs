//! How the clients that a volume is mapped to use it. The MDMs do not know, so each client is asked for its statistics.

use std::time::Duration;

use futures::StreamExt as _;
use pflex_proto::pb::{Access, Attachment, AttachmentState, Mapping, SdcRow, Volume, admin_client::AdminClient};
use tokio::time::Instant;

use crate::{
    cli::{nvme, shared::id_to_name_lookup::list_all},
    error::Failure,
    mdm_client::{Freshness, Session, mdm_read},
    sds_sdc_liveness_probe::{self, ProbeResult},
};

/// How long a command waits for clients whose answer it only displays.
const DISPLAY_TIMEOUT: Duration = Duration::from_secs(1);
/// Keeps the connections well below the usual limit of 1,024 open files.
const MAX_CONCURRENT_PROBES: usize = 256;

/// One client's use of a volume that is mapped to it.
#[derive(Debug)]
pub(in crate::cli) struct ClientUsage {
    pub(super) client: String,
    /// Whether the mapping allows writes.
    pub(super) may_write: bool,
    /// `None` if the client could not be asked.
    pub(super) answer: Option<Usage>,
}

#[derive(Default, Debug)]
pub(super) struct Usage {
    pub(super) attachment: Option<Attachment>,
    /// Open NBD connections, or the paths of an NVMe host.
    pub(super) connections: u32,
    pub(super) is_nvme_host: bool,
}

impl ClientUsage {
    /// The client's attachment, unless it has failed and so does no IO.
    pub(super) fn live_attachment(&self) -> Option<&Attachment> {
        self.answer.as_ref()?.attachment.as_ref().filter(|it| it.state() != AttachmentState::Failed)
    }
}

/// Asks the volume's clients, briefly and except those that are down. Never fails: their use is then unknown.
pub(in crate::cli) async fn for_display(session: &Session, volume: &Volume) -> Vec<ClientUsage> {
    if volume.mappings.is_empty() {
        return Vec::new();
    }
    let mut rows = clients(session, Freshness::Stale).await.unwrap_or_default();
    for row in rows.iter_mut().filter(|row| row.status == "DOWN") {
        row.sdc.iter_mut().for_each(|sdc| sdc.addresses = None);
    }
    ask(session, volume.id, &volume.mappings, &rows, DISPLAY_TIMEOUT).await
}

/// Says where the volume is attached, like "/dev/pflex/db on sdc1"; `None` if no client reports an attachment.
pub(in crate::cli) async fn attached_at(session: &Session, volume: &Volume) -> Option<String> {
    let usage = for_display(session, volume).await;
    let place = |usage: &ClientUsage| match usage.answer.as_ref()? {
        Usage { is_nvme_host: true, connections: 1.., .. } => Some(format!("an NVMe device on {}", usage.client)),
        _ => Some(format!("{} on {}", usage.live_attachment()?.path, usage.client)),
    };
    Some(usage.iter().filter_map(place).collect::<Vec<_>>().join(", ")).filter(|places| !places.is_empty())
}

pub(super) async fn clients(session: &Session, fresh: Freshness) -> Result<Vec<SdcRow>, Failure> {
    Ok(mdm_read!(session, "list clients", fresh, AdminClient.list_sdcs(list_all(fresh)))?.sdcs)
}

/// Asks the clients of `mappings` in parallel, for at most `timeout` in all.
pub(super) async fn ask(
    session: &Session,
    volume_id: u64,
    mappings: &[Mapping],
    rows: &[SdcRow],
    timeout: Duration,
) -> Vec<ClientUsage> {
    let has_hosts = rows.iter().filter_map(|row| row.sdc.as_ref()).any(nvme::is_host);
    let hosts = if has_hosts { nvme::paths::connected_hosts(session).await } else { Vec::new() };
    let deadline = Instant::now() + timeout;
    let ask_one = async |mapping: &Mapping| {
        let sdc = rows.iter().filter_map(|row| row.sdc.as_ref()).find(|sdc| sdc.id == mapping.sdc_id);
        let probe = async {
            if nvme::is_host(sdc?) {
                let paths =
                    hosts.iter().find(|host| host.id == mapping.sdc_id).map_or(0, |it| it.connected_gateways.len());
                return Some(Usage { attachment: None, connections: paths as u32, is_nvme_host: true });
            }
            let endpoint = sdc?.addresses.as_ref()?.management.parse().ok()?;
            let ProbeResult::Serving(stats) = sds_sdc_liveness_probe::client(endpoint, timeout, session.tls()).await
            else {
                return None;
            };
            // The loopback address of a remote client can lead to another client on this host.
            (stats.sdc_id == mapping.sdc_id).then(|| {
                let served = stats.volumes.into_iter().find(|it| it.volume_id == volume_id).unwrap_or_default();
                Usage { attachment: served.attachment, connections: served.connections, is_nvme_host: false }
            })
        };
        ClientUsage {
            client: sdc.map_or_else(|| format!("#{}", mapping.sdc_id), |sdc| sdc.name.clone()),
            may_write: mapping.access() != Access::ReadOnly,
            answer: tokio::time::timeout_at(deadline, probe).await.ok().flatten(),
        }
    };
    futures::stream::iter(mappings).map(ask_one).buffered(MAX_CONCURRENT_PROBES).collect().await
}
