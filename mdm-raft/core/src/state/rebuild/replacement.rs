//! Decides which lost replicas get a new target device, when, and what prevents it. Shared by the planner
//! (`planner::rebuild`) and by `pflex why` and `pflex rebuild list`.

use std::{collections::BTreeSet, fmt};

use pflex_base::display::format_ms;
use pflex_proto::ids::{DeviceId, LogTime, PoolId};

use crate::{
    placement::{Candidate, FaultDomain},
    state::{
        feature,
        model::{Device, Pg, PlacementProblem, Pool, Setting},
    },
};

/// What will happen to a missing replica whose device is out of service or full.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RebuildOutlook {
    /// The MDM leader assigns the missing replica to another device at its next scan.
    Due,
    /// The replica is due for another device, but all replica moves are suspended.
    Suspended(MoveSuspension),
    /// The replica is assigned to another device in this many milliseconds, unless its own returns first.
    Delayed(u64),
    /// The missing replica is not rebuilt elsewhere, because its server is in maintenance.
    Maintenance,
    /// No device in service is outside the fault domains of the placement group's (PG's) other replicas (invariant I5).
    NoFaultDomain,
    /// All eligible devices recently ran out of space. A target is assigned once one has space.
    NoSpaceElsewhere,
    /// The PG is not being served, so no primary can resync a new replica.
    NoPrimary,
    /// The replica's device is in service but recently ran out of space. A new target is assigned once another device
    /// has space.
    NoSpace,
    /// The device is not replaced, because stripes may need its shards (E12).
    ShardsNeeded,
}

/// Why all replica moves are suspended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MoveSuspension {
    /// A recovery from a backup is in progress, and replica locations are known only when it ends (safety rule S19).
    Recovery,
    /// The mass-failure guard triggered recently (safety rule S23): the servers that stopped sending heartbeats may all
    /// be alive.
    MassFailureGuard,
}

impl fmt::Display for MoveSuspension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Recovery => "the cluster is recovering from a backup",
            Self::MassFailureGuard => {
                "the mass-failure guard is on: over half of the servers stopped sending heartbeats within the last \
                 minute"
            }
        })
    }
}

/// Formats the end of a sentence about the replicas on a device.
impl fmt::Display for RebuildOutlook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Due => f.write_str("rebuild on other devices is starting"),
            Self::Suspended(hold) => write!(f, "rebuild is suspended: {hold}"),
            Self::Delayed(ms) => {
                write!(
                    f,
                    "rebuild on other devices starts in {} (rebuild.delay_ms)",
                    format_ms(ms.next_multiple_of(1_000))
                )
            }
            Self::Maintenance => f.write_str("not rebuilt while its server is in maintenance"),
            Self::NoFaultDomain => f.write_str("no other fault domain has a device in service"),
            Self::NoSpaceElsewhere => f.write_str("no other device has free space"),
            Self::NoPrimary => f.write_str("its placement group has no primary"),
            Self::NoSpace => f.write_str("its device recently ran out of space, and no other eligible device has any"),
            Self::ShardsNeeded => {
                f.write_str("not replaced, because too few other holders are complete and in service")
            }
        }
    }
}

/// The devices that can receive a pool's replicas.
#[derive(Clone, Debug)]
pub struct ReplicaTargets {
    /// The pool's devices in service that are eligible to receive replicas.
    pub candidates: Vec<Candidate>,
    /// Candidates that receive no replicas for now, because they recently ran out of space.
    pub out_of_space: BTreeSet<DeviceId>,
    /// The fault domains that have a device with space to receive the pool's replicas.
    domains: BTreeSet<FaultDomain>,
    all_domains: BTreeSet<FaultDomain>,
    suspension: Option<MoveSuspension>,
    now: LogTime,
    delay_ms: u64,
}

impl feature::Rebuild {
    /// Returns the devices that can receive a pool's replicas at `now`.
    pub fn replica_targets(&self, pool: PoolId, now: LogTime) -> ReplicaTargets {
        let candidates = self.candidates(pool);
        let guard = self.eviction_hold().filter(|hold| hold.is_recent(now)).map(|_| MoveSuspension::MassFailureGuard);
        let full =
            |device: &DeviceId| self.devices.get(*device).is_some_and(|row| row.out_of_space_until(now).is_some());
        let out_of_space: BTreeSet<DeviceId> =
            candidates.iter().map(|candidate| candidate.device).filter(full).collect();
        let has_space = |candidate: &&Candidate| !out_of_space.contains(&candidate.device);
        ReplicaTargets {
            domains: candidates.iter().filter(has_space).map(|candidate| candidate.domain).collect(),
            all_domains: candidates.iter().map(|candidate| candidate.domain).collect(),
            candidates,
            out_of_space,
            suspension: if self.is_recovering() { Some(MoveSuspension::Recovery) } else { guard },
            now,
            delay_ms: self.settings().get(Setting::RebuildDelay),
        }
    }

    /// Returns what will happen to a PG's replica on `device`, or `None` if the replica needs no new target.
    pub fn rebuild_outlook(
        &self,
        pg: &Pg,
        device: DeviceId,
        replica_targets: &ReplicaTargets,
    ) -> Option<RebuildOutlook> {
        let lost = self.devices.get(device)?;
        if lost.alive {
            let missing = pg.missing_replicas().any(|missing| missing == device);
            let full = missing
                && replica_targets.out_of_space.contains(&device)
                && !self.has_spare_fault_domain(pg, device, replica_targets);
            return full.then_some(RebuildOutlook::NoSpace);
        }
        // The source of a replica move already has a target that is being resynced.
        if pg.config.member(device).is_some() || pg.leaving == Some(device) {
            return None;
        }
        Some(if pg.config.primary.is_none() {
            RebuildOutlook::NoPrimary
        } else if self.topology().is_in_maintenance(lost.sds) {
            RebuildOutlook::Maintenance
        } else if self.erasure().needs_holder(pg, device) {
            RebuildOutlook::ShardsNeeded
        } else if !self.has_spare_fault_domain(pg, device, replica_targets)
            && self.source_that_can_stay(pg, device).is_none()
        {
            match self.has_spare_fault_domain_in(pg, device, &replica_targets.all_domains) {
                true => RebuildOutlook::NoSpaceElsewhere,
                false => RebuildOutlook::NoFaultDomain,
            }
        } else {
            match (replica_targets.wait_ms(lost), replica_targets.suspension) {
                (0, Some(hold)) => RebuildOutlook::Suspended(hold),
                // A replica with all acknowledged writes stays assigned until the PG's configuration is activated, and
                // the primary serves nothing before that (safety rule S11).
                (0, None) if pg.is_complete_on(device) => RebuildOutlook::NoPrimary,
                (0, None) => RebuildOutlook::Due,
                (wait, _) => RebuildOutlook::Delayed(wait),
            }
        })
    }

    /// Returns a replica that is due for a rebuild and that no new device can take, and the source that can stay for it.
    pub fn replacement_by_source(&self, pg: &Pg, targets: &ReplicaTargets) -> Option<(DeviceId, DeviceId)> {
        pg.replicas.iter().find_map(|&lost| {
            let source = self.source_that_can_stay(pg, lost)?;
            let is_due = self.rebuild_outlook(pg, lost, targets) == Some(RebuildOutlook::Due);
            (is_due && !self.has_spare_fault_domain(pg, lost, targets)).then_some((lost, source))
        })
    }

    /// Returns the source of a replicated PG's move, if it can take the place of the replica on `lost`.
    pub(in crate::state) fn source_that_can_stay(&self, pg: &Pg, lost: DeviceId) -> Option<DeviceId> {
        let source = self.devices.get(pg.leaving?).filter(|source| source.alive && source.id != lost)?;
        let target = self.devices.get(pg.move_target()?).filter(|target| target.id != lost)?;
        // Only with content checks do all MDMs know the command.
        let is_supported = pg.coding.is_none() && self.has_content_checks();
        let others = pg.replicas.iter().filter(|device| ![source.id, lost].contains(device));
        let mut domains = others.filter_map(|device| self.devices.get(*device)).map(|it| self.fault_domain_of(it));
        let is_separate = !domains.any(|domain| domain == self.fault_domain_of(source));
        (is_supported && target.alive && is_separate).then_some(source.id)
    }

    pub(in crate::state) fn has_spare_fault_domain(
        &self,
        pg: &Pg,
        device: DeviceId,
        replica_targets: &ReplicaTargets,
    ) -> bool {
        self.has_spare_fault_domain_in(pg, device, &replica_targets.domains)
    }

    fn has_spare_fault_domain_in(&self, pg: &Pg, device: DeviceId, domains: &BTreeSet<FaultDomain>) -> bool {
        let others = pg.replicas.iter().filter(|other| **other != device).filter_map(|other| self.devices.get(*other));
        let taken: BTreeSet<FaultDomain> =
            others.map(|other| self.fault_domain_of(other)).filter(|domain| domains.contains(domain)).collect();
        taken.len() < domains.len()
    }

    /// Returns what a pool lacks to rebuild its missing replicas, and how many replicas wait for it. The warning stays
    /// until no replica is missing, so that retrying a full device does not clear it. Replicas within the rebuild delay
    /// are not counted.
    pub fn placement_problem(&self, pool: &Pool, now: LogTime) -> Option<(PlacementProblem, u64)> {
        let missing = self.missing_in(pool.id)?;
        let known = pool.placement_problem.map(|problem| (problem, 0));
        let asks = |id: &DeviceId| {
            self.devices.get(*id).is_some_and(|row| !row.alive || row.out_of_space_until(now).is_some())
        };
        if self.is_recovering() || !missing.by_device.keys().any(asks) {
            return known;
        }
        let replica_targets = self.replica_targets(pool.id, now);
        let mut domain = 0;
        let mut no_space = 0;
        for pg in self.pgs_of(pool.id) {
            for device in pg.missing_replicas() {
                let due = self.devices.get(device).is_some_and(|row| row.alive || replica_targets.wait_ms(row) == 0);
                match self.rebuild_outlook(pg, device, &replica_targets).filter(|_| due) {
                    Some(RebuildOutlook::NoFaultDomain) => domain += 1,
                    Some(RebuildOutlook::NoSpace | RebuildOutlook::NoSpaceElsewhere) => no_space += 1,
                    Some(
                        RebuildOutlook::Due
                        | RebuildOutlook::Suspended(_)
                        | RebuildOutlook::Delayed(_)
                        | RebuildOutlook::Maintenance
                        | RebuildOutlook::NoPrimary
                        | RebuildOutlook::ShardsNeeded,
                    )
                    | None => {}
                }
            }
        }
        match (domain, no_space) {
            (0, 0) => known,
            (0, no_space) => Some((PlacementProblem::NoSpace, no_space)),
            (domain, no_space) => Some((PlacementProblem::NoFaultDomain, domain + no_space)),
        }
    }
}

impl PlacementProblem {
    /// Returns the message for the pool: why replicas stay missing, and the remedy.
    pub const fn describe(self) -> &'static str {
        match self {
            Self::NoFaultDomain => {
                "missing replicas have no target: no other fault domain has a device in service; restart the \
                     servers that are down, or add a server"
            }
            Self::NoSpace => {
                "missing replicas have no target: no eligible device has free space; add devices or servers, \
                     delete volumes, or run fstrim on the clients"
            }
        }
    }
}

impl ReplicaTargets {
    /// Returns the pool's devices that can receive replicas now: those that did not just run out of space.
    pub fn with_space(&self) -> Vec<Candidate> {
        let has_space = |candidate: &&Candidate| !self.out_of_space.contains(&candidate.device);
        self.candidates.iter().filter(has_space).copied().collect()
    }

    /// Returns why replica moves are suspended, if they are.
    pub const fn suspension(&self) -> Option<MoveSuspension> {
        self.suspension
    }

    /// Returns the remaining rebuild delay for a lost device. It is 0 for a draining device, and for rows without
    /// `down_since`.
    fn wait_ms(&self, lost: &Device) -> u64 {
        if lost.draining.is_some() {
            return 0;
        }
        let due = lost.down_since.map_or(0, |at| at.get().saturating_add(self.delay_ms));
        due.saturating_sub(self.now.get())
    }
}
