//! Finds the servers that fencing need not wait for: those that are neither in sync nor a fallback in any PG.
//!
//! Such a server may still accept a revoked token, but cannot change a volume, if the PGs were read after the unmap:
//! - A write counts once the other in-sync replicas have it. They have left the server's epoch before the PG serves
//!   anything in a newer one (safety rule S1), and the last fallback is dropped only after that (S11). A server's
//!   confirmation would not prove this, because a server confirms a map before it applies the PGs in it.
//! - A write on the server's own disk has a version of the old epoch above its watermark, so the resync undoes it
//!   (S10, S25). Only a forced promotion (S12), which accepts stale data, can bring it back.
//! - The server becomes a primary again only through a newer map, which has the revocation. So it stays exempt.
//!
//! All pools count, because a volume may be moving between them.

use std::collections::{HashMap, HashSet};

use pflex_proto::pb::{self, cluster_client::ClusterClient};
use tonic::Status;

use super::{connection::Cluster, error::to_status};
use crate::cluster::{mdm_list, mdm_read};

/// Whether all of these servers are exempt. Must be called after the unmap.
pub(super) async fn are_exempt(cluster: &Cluster, names: &[String]) -> Result<bool, Status> {
    let servers = mdm_list!(cluster.mdm, sds(pb::ListRequest::default())).map_err(to_status)?;
    // The servers' counters usually avoid listing all PGs.
    if servers.iter().any(|row| row.pgs_in_sync > 0 && row.sds.as_ref().is_some_and(|sds| names.contains(&sds.name))) {
        return Ok(false);
    }
    // During a recovery the PGs are those of the backup, and any server may have a newer configuration (S19).
    let status = mdm_read!(cluster.mdm, ClusterClient.status(pb::ClusterStatusRequest { stale: false }));
    if status.map_err(to_status)?.recovering {
        return Ok(false);
    }
    let pgs = mdm_list!(cluster.mdm, pgs(pb::ListPgsRequest::default())).map_err(to_status)?;
    Ok(hold_no_complete_replica(names, &servers, &pgs))
}

/// The two lists are read at different times, so a name or device that `servers` lacks makes the answer `false`.
fn hold_no_complete_replica(names: &[String], servers: &[pb::SdsRow], pgs: &[pb::Pg]) -> bool {
    let mut unknown: HashSet<&String> = names.iter().collect();
    let mut is_elsewhere = HashMap::new();
    for row in servers {
        let is_named = row.sds.as_ref().is_some_and(|sds| unknown.remove(&sds.name));
        is_elsewhere.extend(row.devices.iter().map(|device| (device.id, !is_named)));
    }
    // The primary is one of the in-sync replicas.
    let in_sync = pgs.iter().flat_map(|pg| &pg.in_sync).map(|member| &member.device_id);
    let mut complete = in_sync.chain(pgs.iter().flat_map(|pg| &pg.fallback_device_ids));
    unknown.is_empty() && complete.all(|device| is_elsewhere.get(device) == Some(&true))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Server `sdsN` has the devices `N1` and `N2`.
    fn exempt(names: &[&str], pgs: &[pb::Pg]) -> bool {
        let server = |n: u32| pb::SdsRow {
            sds: Some(pb::Sds { name: format!("sds{n}"), ..Default::default() }),
            devices: [1, 2].map(|index| pb::Device { id: 10 * n + index, ..Default::default() }).into(),
            ..Default::default()
        };
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        hold_no_complete_replica(&names, &[1, 2, 3].map(server), pgs)
    }

    fn pg(in_sync: &[u32], fallback: &[u32]) -> pb::Pg {
        pb::Pg {
            in_sync: in_sync.iter().map(|id| pb::Member { device_id: *id, ..Default::default() }).collect(),
            fallback_device_ids: fallback.to_vec(),
            replica_device_ids: vec![11, 21, 31],
            ..Default::default()
        }
    }

    #[test]
    fn servers_with_only_out_of_sync_replicas_are_exempt() {
        assert!(exempt(&["sds2"], &[pg(&[11, 31], &[]), pg(&[12], &[12, 32]), pg(&[], &[])]));
        assert!(exempt(&["sds2", "sds3"], &[pg(&[11], &[])]));
    }

    #[test]
    fn one_in_sync_or_fallback_replica_on_any_device_prevents_the_exemption() {
        assert!(!exempt(&["sds2"], &[pg(&[11], &[]), pg(&[22], &[])]));
        assert!(!exempt(&["sds2"], &[pg(&[11], &[]), pg(&[11], &[11, 21])]));
        assert!(!exempt(&["sds2", "sds3"], &[pg(&[11, 31], &[])]));
    }

    #[test]
    fn an_unknown_server_or_device_prevents_the_exemption() {
        assert!(!exempt(&["renamed"], &[pg(&[11], &[])]));
        assert!(!exempt(&["sds2"], &[pg(&[11, 23], &[])]));
    }
}
