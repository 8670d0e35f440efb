//! Replica moves between live devices, and draining devices.
//!
//! During a move a placement group (PG) has one extra replica: `leaving` is the source and the last of `replicas` is
//! the target. The target is resynced and proposed like any joining replica (safety rule S3). The command that accepts
//! it also removes the source, so the PG never has fewer in-sync replicas than before. Until then the source is a full
//! member, alive or not: if it fails the resync continues, and if it returns first nothing is lost. If the target
//! fails, the move is cancelled at once.
//!
//! In a coded PG the target must also become complete, and needs no resync at a position without a replica. A move is
//! not cancelled while stripes may need the target's shards (E12).

use std::fmt;

use pflex_proto::ids::{DeviceId, Member, PoolId, SdsId};

use crate::state::{
    MoveSuspension, ReplicaTargets, Unsettled,
    erasure::{bugs::Bug, copies_of},
    feature,
    model::{Device, Pg},
};

/// The replica assignment of a PG.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReplicaAssignment {
    pub replicas: Vec<DeviceId>,
    pub leaving: Option<DeviceId>,
}

/// A PG's replica devices, with no replica move in progress.
impl From<Vec<DeviceId>> for ReplicaAssignment {
    fn from(replicas: Vec<DeviceId>) -> Self {
        Self { replicas, leaving: None }
    }
}

impl Pg {
    /// Returns the intended replica count, not counting the extra replica of a move.
    pub fn replica_count(&self) -> usize {
        self.scheme().map_or_else(|| self.width(), |scheme| copies_of(scheme) as usize)
    }

    /// Returns the target device of the PG's replica move in progress, if any.
    pub fn move_target(&self) -> Option<DeviceId> {
        self.leaving.and(self.replicas.last().copied())
    }

    /// Returns a PG's replica devices as they will be after its replica move. In a coded PG the target takes the
    /// source's place.
    pub fn final_replicas(&self) -> impl Iterator<Item = DeviceId> {
        let in_place = self.move_target().filter(|_| self.coding.is_some());
        let listed = self.replicas.iter().copied().filter(move |device| Some(*device) != in_place);
        listed.filter_map(move |device| if Some(device) == self.leaving { in_place } else { Some(device) })
    }

    pub(in crate::state) fn assignment(&self) -> ReplicaAssignment {
        ReplicaAssignment { replicas: self.replicas.clone(), leaving: self.leaving }
    }

    pub(in crate::state) fn without_move_target(&self, move_target: DeviceId) -> ReplicaAssignment {
        self.replicas.iter().copied().filter(|device| *device != move_target).collect::<Vec<_>>().into()
    }

    /// Returns a PG's replica devices after its replica move if `in_sync` is complete without the source, and `None`
    /// otherwise.
    pub(in crate::state) fn assignment_if_move_complete(&self, in_sync: &[Member]) -> Option<ReplicaAssignment> {
        let leaving = self.leaving?;
        let move_target = self.move_target()?;
        let has = |device| in_sync.iter().any(|member| member.device == device);
        // Whether the source of the replica move is in sync is irrelevant: it stays assigned while any other replica is
        // missing.
        let others = in_sync.iter().filter(|member| member.device != leaving).count();
        let has_replica = !self.has_replica_on(move_target) || (has(move_target) && others >= self.replica_count());
        let has_shards =
            self.coding.is_none() || self.is_complete_holder(move_target) || Bug::SourceLeavesEarly.is_planted();
        (has_replica && has_shards).then(|| self.final_replicas().collect::<Vec<_>>().into())
    }
}

/// Why a replica on a draining device cannot move now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DrainBlocker {
    /// The replica cannot leave its draining device because all replica moves are suspended.
    Suspended(MoveSuspension),
    /// The replica cannot leave its draining device because its PG has no primary.
    NoPrimary,
    /// The replica cannot leave its draining device yet: its PG lacks a replica, which is rebuilt first.
    Degraded,
    /// The replica cannot leave its draining device because the device's server is in maintenance.
    Maintenance,
    /// The drain is blocked: no eligible device is outside the fault domains of the PG's other replicas (invariant I5).
    NoFaultDomain,
    /// The draining device is out of service, so its replica is replaced by a rebuild instead of moved.
    DeviceDown,
    /// The replica may be the only right one.
    Unsettled(Unsettled),
}

impl fmt::Display for DrainBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Suspended(hold) => hold.fmt(f),
            Self::NoPrimary => f.write_str("their placement groups have no primary"),
            Self::Degraded => f.write_str("their placement groups lack replicas, which are rebuilt first"),
            Self::Maintenance => f.write_str("their server is in maintenance"),
            Self::NoFaultDomain => f.write_str("no other fault domain has an eligible device in service"),
            Self::DeviceDown => f.write_str("their device is down, so they are rebuilt instead of moved"),
            Self::Unsettled(why) => why.fmt(f),
        }
    }
}

impl feature::Rebuild {
    /// Returns a PG's replica devices with its replica move cancelled. A target that has all acknowledged writes is
    /// kept, because it can still be chosen as primary even if it is down (safety rule S11). So is one whose shards may
    /// be needed (E12).
    pub(in crate::state) fn assignment_after_cancel(&self, pg: &Pg) -> ReplicaAssignment {
        match pg.move_target().filter(|target| !pg.is_complete_on(*target) && !self.erasure().needs_holder(pg, *target))
        {
            Some(target) => pg.without_move_target(target),
            None => pg.assignment(),
        }
    }

    /// Returns whether a device is draining or drained, and so receives no replicas.
    pub fn is_draining(&self, id: DeviceId) -> bool {
        self.devices.get(id).is_some_and(|device| device.draining.is_some())
    }

    /// Returns whether all devices of an SDS are draining; `false` if it has none.
    pub fn is_sds_draining(&self, id: SdsId) -> bool {
        let mut devices = self.devices_of(id).peekable();
        devices.peek().is_some() && devices.all(|device| device.draining.is_some())
    }

    /// Returns the number of replicas assigned to a device, including move sources and targets.
    pub fn replicas_on(&self, id: DeviceId) -> usize {
        self.pgs.values().filter(|pg| pg.replicas.contains(&id)).count()
    }

    /// Returns the draining devices of a pool.
    pub fn draining_in(&self, pool: PoolId) -> impl Iterator<Item = &Device> {
        let devices = self.totals.draining.get(&pool).into_iter().flatten();
        devices.filter_map(|id| self.devices.get(*id))
    }

    /// Returns the number of PGs with a move in progress in a pool, by source device.
    pub fn moving_in(&self, pool: PoolId) -> impl Iterator<Item = (DeviceId, u32)> {
        self.totals.moving.get(&pool).into_iter().flatten().map(|(device, groups)| (*device, *groups))
    }

    /// Returns why a PG's replica on `device` cannot move now, or `None` if it can or is already moving.
    pub fn drain_blocker(&self, pg: &Pg, device: &Device, replica_targets: &ReplicaTargets) -> Option<DrainBlocker> {
        if pg.leaving == Some(device.id) {
            return None;
        }
        if let Some(hold) = replica_targets.suspension() {
            return Some(DrainBlocker::Suspended(hold));
        }
        Some(if pg.config.primary.is_none() {
            DrainBlocker::NoPrimary
        } else if !device.alive {
            DrainBlocker::DeviceDown
        } else if self.topology().is_in_maintenance(device.sds) {
            DrainBlocker::Maintenance
        } else if self.erasure().is_degraded(pg) {
            DrainBlocker::Degraded
        } else if !self.has_spare_fault_domain(pg, device.id, replica_targets) {
            DrainBlocker::NoFaultDomain
        } else {
            DrainBlocker::Unsettled(self.verification().unsettled(pg)?)
        })
    }

    /// Returns the distinct reasons why replicas on a pool's draining devices cannot move.
    pub(in crate::state) fn drain_waits_for(&self, pool: PoolId, replica_targets: &ReplicaTargets) -> Vec<String> {
        let mut reasons = std::collections::BTreeMap::<DrainBlocker, u32>::new();
        for device in self.draining_in(pool) {
            for pg in self.pgs_of(pool).filter(|pg| pg.replicas.contains(&device.id)) {
                if let Some(stuck) = self.drain_blocker(pg, device, replica_targets) {
                    *reasons.entry(stuck).or_default() += 1;
                }
            }
        }
        let words = |(stuck, copies): (&DrainBlocker, &u32)| {
            let copies = if *copies == 1 {
                "1 replica cannot move".to_owned()
            } else {
                format!("{copies} replicas cannot move")
            };
            format!("{copies}: {stuck}")
        };
        reasons.iter().map(words).collect()
    }
}
