//! Replica moves between live devices, and draining devices.
//!
//! During a move a placement group (PG) has one extra replica: `leaving` is the source and the last of `replicas` is
//! the target (the "newcomer"). The target is resynced and proposed like any joining replica (S3). The command that
//! accepts it also removes the source, so the PG never has fewer in-sync replicas than before. Until then the source is
//! a full member, alive or not: if it fails the resync continues, and if it returns first nothing is lost. If the
//! target fails, the move is cancelled at once.

use std::fmt;

use pflex_proto::ids::{DeviceId, Member, PoolId, SdsId};

use super::{
    Hold, Places, State,
    model::{Device, Pg},
};

/// The replica assignment of a PG.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Homes {
    pub(super) replicas: Vec<DeviceId>,
    pub(super) leaving: Option<DeviceId>,
}

/// An assignment without a move.
impl From<Vec<DeviceId>> for Homes {
    fn from(replicas: Vec<DeviceId>) -> Self {
        Self { replicas, leaving: None }
    }
}

impl Pg {
    /// Returns the intended replica count, not counting the extra replica of a move.
    pub fn copies(&self) -> usize {
        self.replicas.len() - usize::from(self.leaving.is_some())
    }

    /// Returns the target device of the move in progress, if any.
    pub fn newcomer(&self) -> Option<DeviceId> {
        self.leaving.and(self.replicas.last().copied())
    }

    /// Returns the replica devices as they will be after the move.
    pub fn places(&self) -> impl Iterator<Item = DeviceId> {
        self.replicas.iter().copied().filter(|device| Some(*device) != self.leaving)
    }

    pub(super) fn homes(&self) -> Homes {
        Homes { replicas: self.replicas.clone(), leaving: self.leaving }
    }

    /// Returns the assignment with the move cancelled. A target that has all acknowledged writes is kept, because it
    /// can still be chosen as primary even if it is down (S11).
    pub(super) fn called_off(&self) -> Homes {
        let Some(newcomer) = self.newcomer() else { return self.homes() };
        if self.is_complete_on(newcomer) {
            return self.homes();
        }
        self.without_newcomer(newcomer)
    }

    pub(super) fn without_newcomer(&self, newcomer: DeviceId) -> Homes {
        self.replicas.iter().copied().filter(|device| *device != newcomer).collect::<Vec<_>>().into()
    }

    /// Returns the assignment after the move if `in_sync` is complete without the source, and `None` otherwise.
    pub(super) fn arrived(&self, in_sync: &[Member]) -> Option<Homes> {
        let (leaving, newcomer) = (self.leaving?, self.newcomer()?);
        let has = |device| in_sync.iter().any(|member| member.device == device);
        // The source's own state is irrelevant: it stays assigned while any other replica is missing.
        let others = in_sync.iter().filter(|member| member.device != leaving).count();
        let over = has(newcomer) && others >= self.copies();
        over.then(|| self.places().collect::<Vec<_>>().into())
    }
}

/// Why a replica on a draining device cannot move now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stuck {
    /// All moves are suspended.
    Held(Hold),
    /// The PG has no primary.
    Unserved,
    /// The PG lacks a replica, which is rebuilt first.
    Degraded,
    /// The device's SDS is in maintenance.
    Maintenance,
    /// No eligible device is outside the fault domains of the PG's other replicas (I5).
    NoDomain,
    /// The device is out of service, so the replica is replaced by a rebuild instead.
    Lost,
}

impl fmt::Display for Stuck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Held(hold) => hold.fmt(f),
            Self::Unserved => f.write_str("their placement groups have no primary"),
            Self::Degraded => f.write_str("their placement groups lack replicas, which are rebuilt first"),
            Self::Maintenance => f.write_str("their server is in maintenance"),
            Self::NoDomain => f.write_str("no other fault domain has an eligible device in service"),
            Self::Lost => f.write_str("their device is down, so they are rebuilt instead of moved"),
        }
    }
}

impl State {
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
    pub fn copies_on(&self, id: DeviceId) -> usize {
        self.pgs.values().filter(|pg| pg.replicas.contains(&id)).count()
    }

    /// Returns the draining devices of a pool.
    pub fn draining_in(&self, pool: PoolId) -> impl Iterator<Item = &Device> {
        let devices = self.sums.draining.get(&pool).into_iter().flatten();
        devices.filter_map(|id| self.devices.get(*id))
    }

    /// Returns the number of PGs with a move in progress in a pool, by source device.
    pub fn moving_in(&self, pool: PoolId) -> impl Iterator<Item = (DeviceId, u32)> {
        self.sums.moving.get(&pool).into_iter().flatten().map(|(device, groups)| (*device, *groups))
    }

    /// Returns why a PG's replica on `device` cannot move now, or `None` if it can or is already moving.
    pub fn stuck(&self, pg: &Pg, device: &Device, places: &Places) -> Option<Stuck> {
        if pg.leaving == Some(device.id) {
            return None;
        }
        if let Some(hold) = places.hold() {
            return Some(Stuck::Held(hold));
        }
        Some(if pg.config.primary.is_none() {
            Stuck::Unserved
        } else if !device.alive {
            Stuck::Lost
        } else if self.is_in_maintenance(device.sds) {
            Stuck::Maintenance
        } else if !pg.is_whole() {
            Stuck::Degraded
        } else if !self.has_another_domain(pg, device.id, places) {
            Stuck::NoDomain
        } else {
            return None;
        })
    }

    /// Returns the distinct reasons why replicas on a pool's draining devices cannot move.
    pub(super) fn drain_waits_for(&self, pool: PoolId, places: &Places) -> Vec<String> {
        let mut reasons = std::collections::BTreeMap::<Stuck, u32>::new();
        for device in self.draining_in(pool) {
            for pg in self.pgs_of(pool).filter(|pg| pg.replicas.contains(&device.id)) {
                if let Some(stuck) = self.stuck(pg, device, places) {
                    *reasons.entry(stuck).or_default() += 1;
                }
            }
        }
        let words = |(stuck, copies): (&Stuck, &u32)| {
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
