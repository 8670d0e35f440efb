//! Invariants of replications and internal volumes.

use std::collections::BTreeSet;

use crate::state::{feature, limits::MAX_RECOVERY_POINTS};

impl feature::Invariants {
    pub(super) fn check_replications(&self) -> Result<(), String> {
        // Until the recovery ends, the replications may be older than the volumes.
        if self.is_recovering() {
            return Ok(());
        }
        let mut replicated = BTreeSet::new();
        for replication in self.replications.values() {
            let name = &replication.name;
            let is_standby = replication.is_standby;
            hold!(self.peers.clusters().contains(replication.peer_id), "replication {name} has no peer");
            hold!(replication.points.len() <= MAX_RECOVERY_POINTS, "replication {name} has too many recovery points");
            hold!(is_standby || replication.incoming.is_none(), "replication {name} is a primary and receives");
            for (_, volume) in self.replications().members_of(replication) {
                hold!(replicated.insert(volume.id), "volume {} belongs to two replications", volume.name);
                hold!(
                    volume.is_standby() == is_standby,
                    "volume {} does not have the role of replication {name}",
                    volume.name
                );
            }
        }
        for volume in self.volumes.values().filter(|volume| volume.is_internal()) {
            hold!(self.mappings_of(volume.id).count() <= 1, "internal volume {} has several workers", volume.name);
        }
        Ok(())
    }
}
