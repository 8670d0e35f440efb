//! How the clients that a volume is mapped to use it. The MDMs do not know, so each client is asked for its statistics.

use std::time::Duration;

use futures::StreamExt as _;
use pflex_proto::pb::{
    Access, Attachment, AttachmentState, Mapping, NvmeHost, SdcRow, Volume, admin_client::AdminClient,
};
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
    let rows = clients(session, Freshness::Stale).await.unwrap_or_default();
    let hosts = tokio::time::timeout(DISPLAY_TIMEOUT, connected_hosts(session, &volume.mappings, &rows)).await;
    ask_briefly(session, volume, rows, hosts.ok().and_then(Result::ok)).await
}

/// Says where the volume is attached, like "/dev/pflex/db on sdc1"; `None` if no client reports an attachment.
/// Fails if the MDMs cannot say which clients to ask, or which NVMe hosts are connected.
pub(in crate::cli) async fn attached_at(session: &Session, volume: &Volume) -> Result<Option<String>, Failure> {
    if volume.mappings.is_empty() {
        return Ok(None);
    }
    let rows = clients(session, Freshness::Linearizable).await?;
    let hosts = connected_hosts(session, &volume.mappings, &rows).await?;
    let usage = ask_briefly(session, volume, rows, Some(hosts)).await;
    let place = |usage: &ClientUsage| match usage.answer.as_ref()? {
        Usage { is_nvme_host: true, connections: 1.., .. } => Some(format!("an NVMe device on {}", usage.client)),
        _ => Some(format!("{} on {}", usage.live_attachment()?.path, usage.client)),
    };
    Ok(Some(usage.iter().filter_map(place).collect::<Vec<_>>().join(", ")).filter(|places| !places.is_empty()))
}

/// Asks the clients of `mappings`, including those that the MDMs take for down, for at most `timeout`.
pub(super) async fn of_mappings(
    session: &Session,
    volume_id: u64,
    mappings: &[Mapping],
    timeout: Duration,
) -> Result<Vec<ClientUsage>, Failure> {
    let rows = clients(session, Freshness::Linearizable).await?;
    let hosts = connected_hosts(session, mappings, &rows).await?;
    Ok(ask(session, volume_id, mappings, &rows, Some(&hosts), timeout).await)
}

async fn clients(session: &Session, fresh: Freshness) -> Result<Vec<SdcRow>, Failure> {
    Ok(mdm_read!(session, "list clients", fresh, AdminClient.list_sdcs(list_all(fresh)))?.sdcs)
}

/// Returns the connected NVMe hosts, without a request if `mappings` has no host.
async fn connected_hosts(session: &Session, mappings: &[Mapping], rows: &[SdcRow]) -> Result<Vec<NvmeHost>, Failure> {
    let mut hosts = rows.iter().filter_map(|row| row.sdc.as_ref()).filter(|sdc| nvme::is_host(sdc));
    let has_host = hosts.any(|host| mappings.iter().any(|mapping| mapping.sdc_id == host.id));
    if has_host { nvme::paths::connected_hosts(session).await } else { Ok(Vec::new()) }
}

async fn ask_briefly(
    session: &Session,
    volume: &Volume,
    mut rows: Vec<SdcRow>,
    hosts: Option<Vec<NvmeHost>>,
) -> Vec<ClientUsage> {
    for row in rows.iter_mut().filter(|row| row.status == "DOWN") {
        row.sdc.iter_mut().for_each(|sdc| sdc.addresses = None);
    }
    ask(session, volume.id, &volume.mappings, &rows, hosts.as_deref(), DISPLAY_TIMEOUT).await
}

/// Asks the clients of `mappings` in parallel, for at most `timeout` in all. `hosts` is `None` if it is not known which
/// NVMe hosts are connected.
async fn ask(
    session: &Session,
    volume_id: u64,
    mappings: &[Mapping],
    rows: &[SdcRow],
    hosts: Option<&[NvmeHost]>,
    timeout: Duration,
) -> Vec<ClientUsage> {
    let deadline = Instant::now() + timeout;
    let ask_one = async |mapping: &Mapping| {
        let sdc = rows.iter().filter_map(|row| row.sdc.as_ref()).find(|sdc| sdc.id == mapping.sdc_id);
        let probe = async {
            if nvme::is_host(sdc?) {
                let paths =
                    hosts?.iter().find(|host| host.id == mapping.sdc_id).map_or(0, |it| it.connected_gateways.len());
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
