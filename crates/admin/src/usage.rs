//! Whether a volume is in use. The MDMs do not know, so each client that it is mapped to is asked.

use std::time::Duration;

use futures::StreamExt as _;
use pflex_common::{display::safety_warnings, net::TlsContext};
use pflex_proto::pb::{
    Access, AttachDriver, Attachment, AttachmentState, ListRequest, Mapping, NvmeHost, Sdc, SdcRow, Volume,
    VolumeUsageRequest,
};
use tokio::time::Instant;

use crate::{
    Admin, MdmError, mdm_read,
    probe::{self, ProbeResult},
};

/// How long to wait for clients whose answer is only displayed.
const DISPLAY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for clients whose answer decides on a warning.
pub const WARNING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for clients whose silence refuses an operation, so that a busy one gets enough time.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps the connections well below the usual limit of 1,024 open files.
const MAX_CONCURRENT_PROBES: usize = 256;

/// The access that an operation takes from a client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Revoked {
    /// The volume is unmapped.
    All,
    /// The mapping becomes read-only.
    Writes,
}

/// One client's use of a volume that is mapped to it.
#[derive(Debug)]
pub struct ClientUsage {
    /// The name of the client.
    pub client: String,
    /// Whether the mapping allows writes.
    pub may_write: bool,
    /// `None` if the client could not be asked.
    pub answer: Option<Usage>,
}

/// What a client says about a volume.
#[derive(Default, Debug)]
pub struct Usage {
    /// The block device on its host.
    pub attachment: Option<Attachment>,
    /// Open NBD connections, or the paths of an NVMe host.
    pub connections: u32,
    /// Whether the client is an NVMe host.
    pub is_nvme_host: bool,
}

impl ClientUsage {
    /// The client's attachment, unless it has failed and so does no IO.
    pub fn live_attachment(&self) -> Option<&Attachment> {
        self.answer.as_ref()?.attachment.as_ref().filter(|it| it.state() != AttachmentState::Failed)
    }

    /// The device through which the client's host uses the volume.
    fn device(&self) -> Option<&str> {
        self.live_attachment().map(|it| it.path.as_str())
    }

    /// An NVMe host that has closed its paths may have another that is cut off, and then keeps its device.
    fn is_silent(&self) -> bool {
        self.answer.as_ref().is_none_or(|usage| usage.is_nvme_host && usage.attachment.is_none())
    }

    fn warning(&self, volume: &str, revoked: Revoked) -> Option<String> {
        let client = &self.client;
        let writes = self.may_write && self.live_attachment().is_none_or(|it| !it.read_only);
        let is_nvme_host = self.answer.as_ref().is_some_and(|usage| usage.is_nvme_host);
        match (self.device(), revoked) {
            (Some(path), Revoked::All) if is_nvme_host => Some(format!(
                "{client} has volume {volume} attached at {path}; unmount it before the volume is restored or mapped \
                 again, because IO that waits for a lost path does not fail, and may continue after the next map"
            )),
            (Some(path), Revoked::All) => {
                Some(format!("{client} has volume {volume} attached at {path}, whose IO will fail"))
            }
            (Some(path), Revoked::Writes) if writes => Some(format!(
                "{client} has volume {volume} attached read-write at {path}, whose IO will fail; detach it, and attach \
                 it read-only"
            )),
            (None, _) if self.answer.is_none() && (revoked == Revoked::All || writes) => {
                Some(format!("{client} does not answer; if it has volume {volume} attached, that IO will fail"))
            }
            (None, Revoked::All) => {
                safety_warnings::open_connections(volume, client, self.answer.as_ref()?.connections)
            }
            (_, Revoked::Writes) => None,
        }
    }
}

impl Admin {
    /// Asks the clients of `mappings`, including those that the MDMs take for down, for at most `timeout`.
    pub async fn usage(
        &self,
        volume_id: u64,
        mappings: &[Mapping],
        timeout: Duration,
    ) -> Result<Vec<ClientUsage>, MdmError> {
        if mappings.is_empty() {
            return Ok(Vec::new());
        }
        let rows = self.clients("").await?;
        let hosts = self.hosts(mappings, &rows).await?;
        Ok(ask(self.tls(), volume_id, mappings, &rows, Some(&hosts), timeout).await)
    }

    /// Asks the volume's clients, briefly and except those that are down. Never fails: their use is then unknown.
    pub async fn usage_for_display(&self, volume: &Volume) -> Vec<ClientUsage> {
        if volume.mappings.is_empty() {
            return Vec::new();
        }
        let mut rows = self.stale().clients("").await.unwrap_or_default();
        for row in rows.iter_mut().filter(|row| row.status == "DOWN") {
            row.sdc.iter_mut().for_each(|sdc| sdc.addresses = None);
        }
        let hosts = tokio::time::timeout(DISPLAY_TIMEOUT, self.hosts(&volume.mappings, &rows)).await;
        ask(self.tls(), volume.id, &volume.mappings, &rows, hosts.ok().and_then(Result::ok).as_deref(), DISPLAY_TIMEOUT)
            .await
    }

    /// Says where the volume is or may be attached, like "attached at /dev/pflex/db on sdc1". `None` only if all its
    /// clients say that it is not.
    pub async fn where_attached(&self, volume: &Volume) -> Result<Option<String>, MdmError> {
        Ok(places(&self.usage(volume.id, &volume.mappings, WARNING_TIMEOUT).await?))
    }

    /// Warns if `client` uses the access to `volume` that is about to be revoked. Both are names or `id:N`.
    pub async fn revocation_warning(
        &self,
        volume: &str,
        client: &str,
        revoked: Revoked,
    ) -> Result<Option<String>, MdmError> {
        let mut volume = self.volume(volume).await?;
        let rows = self.clients(client).await?;
        volume.mappings.retain(|mapping| rows.iter().flat_map(|row| &row.sdc).any(|sdc| sdc.id == mapping.sdc_id));
        let hosts = self.hosts(&volume.mappings, &rows).await?;
        let usage = ask(self.tls(), volume.id, &volume.mappings, &rows, Some(&hosts), WARNING_TIMEOUT).await;
        Ok(usage.iter().find_map(|usage| usage.warning(&volume.name, revoked)))
    }

    /// Estimates the bytes that the first round of a move copies; `None` until the servers have counted them.
    pub async fn bytes_to_move(&self, volume: &str, is_flatten: bool) -> Option<u64> {
        let usage = mdm_read!(self, Snapshots.usage(VolumeUsageRequest { volume: volume.to_owned() })).ok()?;
        // The snapshots in a clone's tree mostly belong to its source, and a flatten does not copy those.
        let snapshot_bytes = if is_flatten { 0 } else { usage.snapshot_bytes };
        usage.complete.then(|| usage.written_bytes.saturating_add(snapshot_bytes))
    }

    pub(crate) async fn volume(&self, name: &str) -> Result<Volume, MdmError> {
        let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
        Ok(mdm_read!(self, Admin.list_volumes(request))?.volumes.pop().unwrap_or_default())
    }

    pub(crate) async fn clients(&self, name: &str) -> Result<Vec<SdcRow>, MdmError> {
        Ok(mdm_read!(self, Admin.list_sdcs(ListRequest { stale: self.is_stale, name: name.to_owned(), brief: false }))?
            .sdcs)
    }

    /// Returns the NVMe hosts, without a request if `mappings` has none.
    async fn hosts(&self, mappings: &[Mapping], rows: &[SdcRow]) -> Result<Vec<NvmeHost>, MdmError> {
        let has_host = rows
            .iter()
            .flat_map(|row| &row.sdc)
            .any(|sdc| is_host(sdc) && mappings.iter().any(|it| it.sdc_id == sdc.id));
        Ok(if has_host { mdm_read!(self, Hosts.list(ListRequest::default()))?.hosts } else { Vec::new() })
    }
}

fn is_host(sdc: &Sdc) -> bool {
    sdc.nvme.is_some_and(|role| role.is_host)
}

/// Describes the device of a host that is connected or cut off.
fn namespace_of(host: &NvmeHost, volume_id: u64) -> Option<Attachment> {
    let namespace = host.namespaces.iter().find(|namespace| namespace.volume_id == volume_id)?;
    let (state, reason) = match host.is_cut_off {
        true => (AttachmentState::Paused, host.problem.clone()),
        false if host.connected_gateways.is_empty() => return None,
        false => (AttachmentState::Active, String::new()),
    };
    Some(Attachment {
        path: namespace.path.clone(),
        driver: AttachDriver::Nvme.into(),
        read_only: namespace.read_only,
        state: state.into(),
        reason,
        ..Attachment::default()
    })
}

fn places(usage: &[ClientUsage]) -> Option<String> {
    let places: Vec<_> = usage.iter().filter_map(|it| Some(format!("{} on {}", it.device()?, it.client))).collect();
    let silent: Vec<_> = usage.iter().filter(|it| it.is_silent()).map(|it| it.client.as_str()).collect();
    let known = (!places.is_empty()).then(|| format!("attached at {}", places.join(", ")));
    let unknown = (!silent.is_empty()).then(|| format!("possibly attached on unreachable {}", silent.join(", ")));
    known.into_iter().chain(unknown).reduce(|known, unknown| format!("{known}, and {unknown}"))
}

/// Asks the clients of `mappings` in parallel, for at most `timeout` in all. `hosts` is `None` if it is not known which
/// NVMe hosts are connected.
async fn ask(
    tls: &TlsContext,
    volume_id: u64,
    mappings: &[Mapping],
    rows: &[SdcRow],
    hosts: Option<&[NvmeHost]>,
    timeout: Duration,
) -> Vec<ClientUsage> {
    let deadline = Instant::now() + timeout;
    let ask_one = |mapping: Mapping| async move {
        let sdc = rows.iter().filter_map(|row| row.sdc.as_ref()).find(|sdc| sdc.id == mapping.sdc_id);
        let probe = async {
            if is_host(sdc?) {
                let host = hosts?.iter().find(|host| host.id == mapping.sdc_id)?;
                let connections = host.connected_gateways.len() as u32;
                return Some(Usage { attachment: namespace_of(host, volume_id), connections, is_nvme_host: true });
            }
            let endpoint = sdc?.addresses.as_ref()?.management.parse().ok()?;
            let ProbeResult::Serving(stats) = probe::client(endpoint, timeout, tls).await else {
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
    let probes: Vec<_> = mappings.iter().copied().map(ask_one).collect();
    futures::stream::iter(probes).buffered(MAX_CONCURRENT_PROBES).collect().await
}

#[cfg(test)]
mod tests {
    use super::{AttachmentState::*, *};

    fn client(answer: Option<Usage>) -> ClientUsage {
        ClientUsage { client: "sdc1".into(), may_write: true, answer }
    }

    fn attached(read_only: bool, state: AttachmentState) -> ClientUsage {
        let attachment = Some(Attachment { path: "/p".into(), read_only, state: state.into(), ..Default::default() });
        client(Some(Usage { attachment, ..Usage::default() }))
    }

    #[test]
    fn a_warning_names_the_attachment_that_would_fail() {
        for (revoked, read_only) in [(Revoked::All, true), (Revoked::All, false), (Revoked::Writes, false)] {
            let text = attached(read_only, Paused).warning("db", revoked).unwrap();
            assert!(text.starts_with("sdc1 has volume db attached") && text.contains("at /p"), "{text}");
        }
        assert_eq!(attached(true, Active).warning("db", Revoked::Writes), None);
        assert_eq!(attached(false, Failed).warning("db", Revoked::All), None);
        let exported = client(Some(Usage { connections: 2, ..Usage::default() }));
        assert!(exported.warning("db", Revoked::All).unwrap().contains("2 connections"));
    }

    #[test]
    fn live_attachments_are_named_even_if_read_only() {
        assert_eq!(places(&[attached(true, Active)]).unwrap(), "attached at /p on sdc1");
        assert_eq!(places(&[attached(true, Failed)]), None);
    }

    #[test]
    fn silence_counts_as_use() {
        for answer in [None, Some(Usage { is_nvme_host: true, ..Usage::default() })] {
            assert_eq!(places(&[client(answer)]).unwrap(), "possibly attached on unreachable sdc1");
        }
        assert!(client(None).warning("db", Revoked::All).unwrap().contains("does not answer"));
        let both = places(&[client(None), attached(true, Active)]).unwrap();
        assert_eq!(both, "attached at /p on sdc1, and possibly attached on unreachable sdc1");
        assert_eq!(places(&[client(Some(Usage::default()))]), None);
    }
}
