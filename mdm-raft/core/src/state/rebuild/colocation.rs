//! Replicas of one placement group (PG) that share a server or fault set. No placement causes that (invariant I5), but
//! a disk that moves to another server can (safety rule S37), and so can a server that changes its fault set. Both
//! replicas keep serving until one has moved.

use pflex_proto::ids::{DeviceId, PoolId};

use crate::state::{ReplicaTargets, feature, model::Pg};

impl feature::Rebuild {
    /// Returns a PG's replica that should leave its fault domain, or is leaving it, because another one is there too.
    pub fn colocated_replica(&self, pg: &Pg) -> Option<DeviceId> {
        // The target of a move may share the fault domain of its source.
        let target = pg.move_target();
        self.colocated_among(pg.replicas.iter().copied().filter(|device| Some(*device) != target))
    }

    /// Returns the PGs of a pool that have a [`Self::colocated_replica`], each with that replica.
    pub fn colocated_in(&self, pool: PoolId) -> impl Iterator<Item = (&Pg, DeviceId)> {
        self.pgs_of(pool).filter_map(|pg| Some((pg, self.colocated_replica(pg)?)))
    }

    /// Returns whether a PG's colocated replica on `from` has somewhere to go.
    pub fn can_separate(&self, pg: &Pg, from: DeviceId, targets: &ReplicaTargets) -> bool {
        pg.leaving.is_some() || self.has_spare_fault_domain(pg, from, targets)
    }

    /// Returns whether a PG's colocated replica on `from` can start to move, under the conditions of a drain.
    pub fn may_separate_now(&self, pg: &Pg, from: DeviceId, targets: &ReplicaTargets) -> bool {
        pg.leaving.is_none() && self.devices.get(from).is_some_and(|it| self.drain_blocker(pg, it, targets).is_none())
    }

    /// Returns the first of `devices` that is in the fault domain of an earlier one.
    pub(in crate::state) fn colocated_among(
        &self,
        mut devices: impl Iterator<Item = DeviceId> + Clone,
    ) -> Option<DeviceId> {
        let domain = |id: DeviceId| self.devices.get(id).map(|device| self.fault_domain_of(device));
        let all = devices.clone();
        devices.find(|id| {
            all.clone().take_while(|it| it != id).any(|it| domain(it).is_some_and(|it| Some(it) == domain(*id)))
        })
    }
}
