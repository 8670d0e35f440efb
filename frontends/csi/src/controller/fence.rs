//! Fencing: waits until the client of a removed mapping can no longer change the volume (safety rule S20).
//!
//! That is when every server has confirmed the revocation or has left all PGs ([`super::fence_exemption`] says why that
//! suffices), or when the last IO token has expired. The cluster reports this wait only to the request that removes the
//! mapping, so the label [`FENCE`] keeps it for later calls:
//!
//! | value | meaning |
//! |---|---|
//! | none | every mapping that the driver removed is fenced |
//! | [`UNMAPPING`] | set before an unmap; if the mapping is gone, it was removed at an unknown time |
//! | a number | the log time by which the tokens have expired |
//!
//! One label serves all nodes, because the wait for a later revocation covers the earlier ones.

use std::time::Duration;

use pflex_common::display::format_duration;
use pflex_proto::id_in_place_of_name::by_id;
use pflex_proto::pb::{
    self, admin_client::AdminClient, cluster_client::ClusterClient, properties_client::PropertiesClient,
};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::error::{if_found, to_status};
use super::labels::{FENCE, Labels};
use super::{connection::Cluster, fence_exemption::are_exempt};
use crate::cluster::{mdm_read, mdm_write};

const UNMAPPING: &str = "unmapping";
/// The MDM's `REVOKED_WITHIN_MS`: no IO token is valid for longer after its revocation.
pub const REVOKED_WITHIN_MS: u64 = 70_000;
/// Avoids a busy loop: the MDM does not block the request if all pending servers are down.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A check for exempt servers makes the MDM visit every PG, and all volumes of a lost node wait at once.
const EXEMPTION_INTERVAL: Duration = Duration::from_secs(1);

/// Removes the volume's mappings to these clients, and waits until they are fenced.
pub(super) async fn unmap(cluster: &Cluster, volume: &pb::Volume, clients: &[u32]) -> Result<(), Status> {
    record(cluster, volume, UNMAPPING.to_owned()).await?;
    let mut last = None;
    for client in clients {
        let request = pb::UnmapVolumeRequest { request: None, volume: by_id(volume.id), sdc: by_id(*client) };
        last = if_found(mdm_write!(cluster.mdm, AdminClient.unmap_volume(request)))?;
    }
    match last {
        Some(reply) if reply.pending_until_log_ms == 0 => record(cluster, volume, String::new()).await,
        Some(reply) => wait(cluster, volume, Some(reply.pending_until_log_ms), reply.log_time_ms).await,
        // Another request removed the mapping a moment ago.
        None => wait(cluster, volume, None, log_time(cluster).await?).await,
    }
}

/// Completes the wait that an earlier call left unfinished, if the volume's `labels` show one.
pub(super) async fn resume(cluster: &Cluster, volume: &pb::Volume, labels: &Labels) -> Result<(), Status> {
    let Some(value) = labels.get(FENCE) else { return Ok(()) };
    wait(cluster, volume, value.parse().ok(), log_time(cluster).await?).await
}

/// Waits for the servers, at most until the log time `until`. `now` must have been read after the unmap.
async fn wait(cluster: &Cluster, volume: &pb::Volume, until: Option<u64>, now: u64) -> Result<(), Status> {
    let until = deadline(until, now);
    let left = Duration::from_millis(until.saturating_sub(now));
    let expiry = Instant::now() + left;
    if !left.is_zero() {
        record(cluster, volume, until.to_string()).await?;
        if let Ok(confirmed) = tokio::time::timeout_at(expiry, confirmation(cluster, volume, left)).await {
            confirmed?;
        }
    }
    record(cluster, volume, String::new()).await
}

/// Caps the deadline at [`REVOKED_WITHIN_MS`] from now, because a restore from a backup can set log time back.
fn deadline(recorded: Option<u64>, now: u64) -> u64 {
    recorded.unwrap_or(u64::MAX).min(now.saturating_add(REVOKED_WITHIN_MS))
}

/// Returns when every server that is not exempt has confirmed all revocations up to now.
async fn confirmation(cluster: &Cluster, volume: &pb::Volume, left: Duration) -> Result<(), Status> {
    let mut request = pb::AwaitRevocationRequest { volume_id: volume.id, revision: 0 };
    let (mut exempt, mut next_check, mut has_warned) = (Vec::new(), Instant::now(), false);
    loop {
        let reply = mdm_read!(cluster.mdm, PropertiesClient.await_revocation(request)).map_err(to_status)?;
        if reply.waiting_for.iter().all(|server| exempt.contains(server)) {
            return Ok(());
        }
        request.revision = reply.revision;
        if Instant::now() >= next_check {
            if are_exempt(cluster, &reply.waiting_for).await? {
                // The other servers must also have the map in which these have left. A PG needs no activation after a
                // replica move, so nothing else shows that its members have received that map.
                (exempt, request.revision) = (reply.waiting_for, 0);
                continue;
            }
            next_check = Instant::now() + EXEMPTION_INTERVAL;
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                "volume {} is not fenced yet: waiting for {} to confirm or to leave all placement groups, or {} until \
                 the last IO token expires",
                volume.name,
                reply.waiting_for.join(", "),
                format_duration(left)
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn record(cluster: &Cluster, volume: &pb::Volume, value: String) -> Result<(), Status> {
    match cluster.set_labels(volume.id, [(FENCE.to_owned(), value)].into()).await {
        // The volume was deleted meanwhile, so no other node will use it.
        Err(status) if status.code() == Code::NotFound => Ok(()),
        result => result,
    }
}

async fn log_time(cluster: &Cluster) -> Result<u64, Status> {
    let status = mdm_read!(cluster.mdm, ClusterClient.status(pb::ClusterStatusRequest { stale: false }));
    Ok(status.map_err(to_status)?.log_time_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_kept_and_an_unknown_or_impossible_one_becomes_the_bound() {
        assert_eq!(deadline(Some(5_000), 1_000), 5_000);
        assert_eq!(deadline(None, 1_000), 71_000);
        assert_eq!(deadline(Some(900_000), 1_000), 71_000);
    }
}
