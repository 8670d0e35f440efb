//! Invariants of coded pools and their holders. They count positions by themselves, so that they also check the
//! queries by which commands decide.

use std::collections::BTreeSet;

use pflex_proto::{ids::LayerId, pb::Compression};

use crate::state::{
    erasure::copies_of,
    feature,
    model::{Device, Pg},
};

impl feature::Invariants {
    pub(super) fn check_coded_pools(&self) -> Result<(), String> {
        for pool in self.pools.values() {
            let fits = pool.erasure.map_or(pool.compression == Compression::None, |it| pool.copies == copies_of(it));
            hold!(fits, "the copies or the compression of pool {} contradict its scheme", pool.name);
            for pg in self.pgs_of(pool.id) {
                let id = pg.id;
                hold!(pg.scheme() == pool.erasure, "pg {id} has another scheme than its pool");
                for holder in pg.complete_holders() {
                    hold!(pg.replicas.contains(&holder), "pg {id}: device {holder} is complete but has no position");
                    hold!(!self.is_recovering(), "pg {id}: device {holder} is complete after a restore (E13)");
                }
                for (position, former) in pg.former_holders() {
                    let is_rebuilt = pg.complete_holders().any(|it| pg.position_of(it) == Some(position as usize));
                    hold!(!is_rebuilt && !pg.replicas.contains(&former), "pg {id} still waits for device {former}");
                }
            }
        }
        for volume in self.volumes.values().filter(|volume| !volume.frozen && volume.head == LayerId(0)) {
            let is_coded = self.pools.get(volume.pool).is_some_and(|pool| pool.erasure.is_some());
            hold!(!is_coded, "volume {} writes layer 0 in a coded pool", volume.name);
        }
        Ok(())
    }

    /// Checks how the current command changed the holders of a PG with data.
    pub(super) fn check_holders_step(&self, before: &Pg, now: &Pg) -> Result<(), String> {
        let id = now.id;
        hold!(before.scheme() == now.scheme(), "pg {id} changed its scheme");
        let Some(scheme) = now.scheme() else { return Ok(()) };
        let is_in_service = |device| self.devices.get(device).is_some_and(|device| device.alive);
        for device in before.replicas.iter().copied() {
            if now.replicas.contains(&device) {
                hold!(before.position_of(device) == now.position_of(device), "pg {id}: {device} changed its position");
            } else if !self.devices.contains(device) {
                // The operator discarded it.
            } else if before.leaving == Some(device) {
                let target = before.move_target().filter(|it| now.is_whole_on(*it) && is_in_service(*it));
                hold!(target.is_some(), "pg {id}: the source of a move left before its target was whole (E12)");
            } else {
                let left = self.count_complete(now, |_| true);
                hold!(left >= scheme.data_shards(), "pg {id} dropped a holder with {left} complete ones left (E12)");
            }
        }
        for device in now.complete_holders().filter(|device| !before.is_complete_holder(*device)) {
            let is_audited = before.replicas.contains(&device) && before.config.primary.is_some();
            hold!(is_audited, "pg {id}: device {device} became complete without an audit (E2)");
        }
        Ok(())
    }

    /// Checks the reinitialisations and the maintenance that the current command allowed.
    pub(super) fn check_holder_absences(&self) -> Result<(), String> {
        let coded = || self.erasure().coded_pools().flat_map(|pool| self.pgs_of(pool.id).map(move |pg| (pool, pg)));
        for (id, before, now) in self.devices.changes() {
            let [before, now] = [before, now].map(|it| it?.refused.as_ref().filter(|refused| refused.reinit_allowed));
            let Some(refused) = now.filter(|_| before.is_none()) else { continue };
            for (pool, pg) in coded().filter(|(_, pg)| pg.replicas.contains(&id)) {
                hold!(!pg.is_complete_holder(id), "pg {}: device {id} is reinitialised and complete (E13)", pg.id);
                let is_spare = !pool.used || self.count_complete(pg, |_| true) as u64 >= pool.data_shards();
                hold!(is_spare || refused.discard_approved, "pg {} needs the reinitialised device {id} (E12)", pg.id);
            }
        }
        for (id, before, _) in self.sds.changes().filter(|(id, ..)| self.topology().is_in_maintenance(*id)) {
            let has_entered = before.is_some_and(|sds| sds.maintenance.is_none());
            let is_here = |pg: &Pg| pg.replicas.iter().any(|device| self.topology().sds_of(*device) == Some(id));
            for (pool, pg) in coded().filter(|(_, pg)| has_entered && is_here(pg)) {
                let left = self.count_complete(pg, |device| !self.topology().is_in_maintenance(device.sds));
                hold!(
                    left >= pool.holders_to_seal(),
                    "sds {id} entered maintenance, and pg {} cannot seal (E9)",
                    pg.id
                );
            }
        }
        Ok(())
    }

    fn count_complete(&self, pg: &Pg, counts: impl Fn(&Device) -> bool) -> usize {
        let holders = pg.complete_holders().filter_map(|id| self.devices.get(id)).filter(|it| it.alive && counts(it));
        holders.map(|device| pg.position_of(device.id)).collect::<BTreeSet<_>>().len()
    }
}
