//! The holders of a coded placement group (PG): their positions, and what their completeness allows.
//!
//! A coded PG lists k+m devices by position, and the first m+1 also have its replicas. A move's target follows them,
//! and has the position of its source. Counts are of positions, so the two count once.
//!
//! **Invariants:** a device keeps its position while it is listed. It leaves the list only if a whole device takes its
//! position, k complete holders remain in service (E12), or the operator discards it.

use std::collections::{BTreeMap, BTreeSet};

use pflex_erasure::Scheme;
use pflex_proto::{ids::DeviceId, pg_config::position_in};

use super::bugs::Bug;
use crate::state::{
    feature,
    model::{Device, Pg},
};

impl Pg {
    /// Returns the scheme of a coded PG.
    pub fn scheme(&self) -> Option<Scheme> {
        self.coding.as_ref().map(|coding| coding.scheme)
    }

    /// Returns the number of the PG's devices, not counting the target of a move.
    pub fn width(&self) -> usize {
        self.replicas.len() - usize::from(self.leaving.is_some())
    }

    /// Returns the position of a device in the PG's list.
    pub fn position_of(&self, device: DeviceId) -> Option<usize> {
        position_in(&self.replicas, self.leaving, device)
    }

    /// Returns whether `device` is assigned a replica, and not just shards.
    pub fn has_replica_on(&self, device: DeviceId) -> bool {
        self.position_of(device).is_some_and(|position| position < self.replica_count())
    }

    /// Returns the complete holders, in service or not. A replicated PG has none.
    pub fn complete_holders(&self) -> impl Iterator<Item = DeviceId> {
        self.coding.iter().flat_map(|coding| &coding.complete).copied()
    }

    /// Returns whether `device` has its shard of every stripe in use.
    pub fn is_complete_holder(&self, device: DeviceId) -> bool {
        self.coding.as_ref().is_some_and(|coding| coding.complete.contains(&device))
    }

    /// Returns whether `device` has all that it is assigned: a replica that is in sync, all its shards, or both.
    pub fn is_whole_on(&self, device: DeviceId) -> bool {
        let is_in_sync = self.config.member(device).is_some();
        match self.coding {
            None => is_in_sync,
            Some(_) => self.is_complete_holder(device) && (is_in_sync || !self.has_replica_on(device)),
        }
    }

    /// Sets the complete holders of a coded PG, in a new epoch if that changes them.
    pub(in crate::state) fn set_complete_holders(&mut self, complete: BTreeSet<DeviceId>) {
        if let Some(coding) = self.coding.as_mut().filter(|coding| coding.complete != complete) {
            coding.complete = complete;
            self.config.epoch = self.config.epoch.next();
        }
    }
}

impl feature::Erasure {
    /// Returns the number of positions that have a complete holder in service.
    pub fn complete_positions(&self, pg: &Pg) -> usize {
        self.positions_in_service(pg, |device| pg.is_complete_holder(device.id))
    }

    /// Returns whether a PG lacks a replica or shards. A holder without a replica stays complete while it is down.
    pub fn is_degraded(&self, pg: &Pg) -> bool {
        !pg.is_fully_redundant() || (pg.coding.is_some() && self.complete_positions(pg) < pg.width())
    }

    /// Returns how many more fault domains may fail without blocking reads of the PG; `None` if its data is not known
    /// to be readable now. A lower bound while holders share a fault domain.
    pub fn failures_survived(&self, pg: &Pg) -> Option<usize> {
        let in_sync = pg.config.in_sync.iter().filter(|member| pg.config.primary.is_some() && self.is_alive(member));
        let by_replicas = self.count_fault_domains(in_sync.map(|member| member.device)).checked_sub(1)?;
        let Some(scheme) = pg.scheme() else { return Some(by_replicas) };
        let in_service = pg.complete_holders().filter(|id| self.devices.get(*id).is_some_and(|device| device.alive));
        let by_position: BTreeMap<_, _> = in_service.map(|id| (pg.position_of(id), id)).collect();
        let domains = self.count_fault_domains(by_position.values().copied());
        (by_position.len() >= scheme.data_shards())
            .then(|| by_replicas.min(domains.saturating_sub(scheme.data_shards())))
    }

    /// Returns whether reads of a coded PG wait for holders that are down. Incomplete holders are no evidence of that:
    /// after a restore all are, and have their shards.
    pub(crate) fn lacks_shards(&self, pg: &Pg) -> bool {
        let Some(needed) = pg.scheme().map(Scheme::data_shards) else { return false };
        self.complete_positions(pg) < needed
            && (self.positions_in_service(pg, |_| true) < needed
                || pg.complete_holders().any(|id| !self.rebuild().device_alive(id)))
    }

    /// Returns the devices in service that the PG's primary must fill: by a resync, an audit, or both.
    pub fn unfilled_devices<'a>(&'a self, pg: &'a Pg) -> impl Iterator<Item = &'a Device> {
        let unfilled = pg.replicas.iter().filter(|id| !pg.is_whole_on(**id));
        unfilled.filter_map(|id| self.devices.get(*id)).filter(|device| device.alive)
    }

    /// Returns whether stripes may need the shards on `device`, because fewer than k other complete holders are in
    /// service (E12). That covers an incomplete holder too, which has some shards.
    pub(in crate::state) fn needs_holder(&self, pg: &Pg, device: DeviceId) -> bool {
        let others = || self.positions_in_service(pg, |other| other.id != device && pg.is_complete_holder(other.id));
        pg.scheme().is_some_and(|scheme| others() < scheme.data_shards()) && !Bug::NoHolderIsNeeded.is_planted()
    }

    /// Returns whether a device that has no space for its replica or its shards may leave the PG. One with an in-sync
    /// replica may only as the target of a move, while all other replicas are in sync.
    pub(crate) fn may_leave_when_full(&self, pg: &Pg, device: DeviceId) -> bool {
        let is_extra = pg.move_target() == Some(device)
            && pg.config.in_sync.len() > pg.replica_count()
            && pg.config.primary != Some(device);
        (is_extra || !pg.is_complete_on(device)) && !self.needs_holder(pg, device)
    }

    /// Returns the number of positions that have a device in service for which `counts` holds.
    pub(in crate::state) fn positions_in_service(&self, pg: &Pg, counts: impl Fn(&Device) -> bool) -> usize {
        let serves = |id: DeviceId| self.devices.get(id).is_some_and(|device| device.alive && counts(device));
        let target_of = |id: DeviceId| pg.move_target().filter(|_| pg.leaving == Some(id));
        pg.replicas.iter().take(pg.width()).filter(|id| serves(**id) || target_of(**id).is_some_and(serves)).count()
    }

    fn count_fault_domains(&self, devices: impl Iterator<Item = DeviceId>) -> usize {
        let domains =
            devices.filter_map(|id| self.devices.get(id)).map(|device| self.rebuild().fault_domain_of(device));
        domains.collect::<BTreeSet<_>>().len()
    }
}
