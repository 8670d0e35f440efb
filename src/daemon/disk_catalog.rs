//! The catalog on the disks of a reinstalled server, which goes to a restored cluster before that server joins.
//!
//! A restored cluster knows only the servers of the newest catalog so far. It would give any other server a new id,
//! which that server's own catalog then voids, together with its certificate (safety rule S19).

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::mdm::CallTimeouts;
use pflex_mdm_core::state::limits::MAX_CATALOG_PARTS;
use pflex_proto::{
    pb::{CatalogPart, CheckJoinRequest, ClusterMap, ComponentKind, DiskCatalogOffer, DiskCatalogReply},
    rpc,
};
use pflex_sds::daemon::{SdsError, read_device_catalog};
use prost::Message as _;
use uuid::Uuid;

use super::JoinTarget;
use crate::base::error::{Exit, Failure};

/// Callers without a certificate may send 64 KiB.
const PART_BYTES: usize = 60 << 10;
/// Outlasts the 30 s after which an abandoned upload gives way.
const TIMEOUTS: CallTimeouts = CallTimeouts { deadline: Duration::from_secs(45), attempt: Duration::from_secs(10) };

/// The cluster map that a disk has stored last.
pub(crate) struct DiskCatalog {
    pub(crate) disk: PathBuf,
    pub(crate) map: ClusterMap,
    /// The name that the disk's server had then.
    pub(crate) server: String,
}

impl DiskCatalog {
    pub(crate) fn read(disk: &Path) -> Result<Self, SdsError> {
        read_device_catalog(disk).map(|(map, server)| Self { disk: disk.to_owned(), map, server })
    }

    /// Leaves out the disks that have no readable catalog.
    pub(crate) fn newest(disks: &[PathBuf]) -> Option<Self> {
        disks.iter().rev().filter_map(|disk| Self::read(disk).ok()).max_by_key(|catalog| catalog.map.revision)
    }

    /// Sends the catalog if the cluster was restored from something older. Returns the name that the disk's server has
    /// now, if the cluster has that server. `public_key` is that of an interrupted join, or empty.
    pub(crate) fn offer(&self, target: &JoinTarget, public_key: &[u8]) -> Result<Option<String>, Failure> {
        let sds_id = self.map.sds.iter().find(|sds| sds.name == self.server).map_or(0, |sds| sds.id);
        let upload_id = Uuid::new_v4().as_bytes().to_vec();
        let send = |part| {
            let offer = DiskCatalogOffer {
                cluster_id: self.map.cluster_id.clone(),
                sds_id,
                upload_id: upload_id.clone(),
                part,
            };
            let request = CheckJoinRequest {
                token: target.secret(),
                kind: ComponentKind::Sds.into(),
                name: self.server.clone(),
                public_key: public_key.to_vec(),
                addresses: Vec::new(),
                catalog: Some(offer),
            };
            target.call("join the cluster", TIMEOUTS, rpc::Joining::check_join, &request).map(|reply| reply.catalog)
        };
        // Expires after 0.7: an MDM of 0.6.0 ignores the offer, and takes the catalog only from the running server.
        let Some(mut cluster) = send(None)? else { return Ok(Some(self.server.clone())) };
        for part in parts_for(&self.map, &cluster)? {
            cluster = send(Some(part))?.unwrap_or_default();
        }
        Ok(Some(cluster.server).filter(|name| !name.is_empty()))
    }
}

/// Returns what `cluster` needs of the catalog before the server joins.
fn parts_for(map: &ClusterMap, cluster: &DiskCatalogReply) -> Result<Vec<CatalogPart>, Failure> {
    if cluster.cluster_generation <= map.cluster_generation || map.revision <= cluster.known_revision {
        return Ok(Vec::new());
    }
    let bytes = map.encode_to_vec();
    let count = bytes.len().div_ceil(PART_BYTES);
    if count > MAX_CATALOG_PARTS && cluster.server.is_empty() {
        let why = "the restored cluster does not know this host's server yet, and its catalog is too large to send";
        return Err(Failure::new(Exit::Conflict, why).remedy("join the hosts that `pflex sds list` shows first"));
    }
    let part = |(index, bytes): (u32, &[u8])| CatalogPart {
        cluster_generation: cluster.cluster_generation,
        revision: map.revision,
        index,
        last: index as usize + 1 == count,
        bytes: bytes.to_vec(),
    };
    // A server that the cluster knows sends a larger catalog itself, in larger parts.
    Ok(if count > MAX_CATALOG_PARTS { Vec::new() } else { (0..).zip(bytes.chunks(PART_BYTES)).map(part).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_that_was_restored_from_something_older_gets_the_catalog() {
        let map =
            ClusterMap { cluster_id: vec![7; PART_BYTES], cluster_generation: 1, revision: 50, ..Default::default() };
        let parts = |cluster_generation, known_revision| {
            parts_for(&map, &DiskCatalogReply { cluster_generation, known_revision, server: String::new() }).unwrap()
        };
        assert!(parts(0, 0).is_empty() && parts(1, 49).is_empty() && parts(2, 50).is_empty());
        let sent = parts(2, 49);
        assert_eq!(Vec::from_iter(sent.iter().map(|part| (part.index, part.last))), [(0, false), (1, true)]);
        assert_eq!(Vec::from_iter(sent.into_iter().flat_map(|part| part.bytes)), map.encode_to_vec());
    }
}
