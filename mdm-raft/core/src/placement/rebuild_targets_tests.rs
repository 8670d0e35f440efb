//! Property tests of `choose_targets` over random clusters and device losses; a failure prints the seed.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, PoolId};
use rand::RngExt as _;

use super::{
    Candidate, DisplacedReplica, FaultDomain, Move, ReplicaSet, choose_targets, count, place, quota,
    rebuild_targets::MAX_FAILED_SEARCHES,
    tests::{equal_devices, moved, servers, share},
};
use crate::test_seeds::{Seeds, rng};

const POOL: PoolId = PoolId(1);
const PG_COUNT: u32 = 256;

/// A test pool whose replicas were placed and which then lost some devices.
struct DegradedPool {
    copies: usize,
    replica_sets: Vec<ReplicaSet>,
    alive: Vec<Candidate>,
    domains: BTreeMap<DeviceId, FaultDomain>,
}

impl DegradedPool {
    fn random(seed: u64) -> Option<Self> {
        let mut rng = rng(seed);
        let count = rng.random_range(3..=64_u32);
        let copies = rng.random_range(1..=3_usize).min(count as usize - 1);
        let devices = servers(&mut rng, count);
        let replica_sets = place(POOL, PG_COUNT, copies, &devices)?;
        let losses = rng.random_range(1..=(count as usize / 2).clamp(1, 8));
        let mut alive = devices.clone();
        for _ in 0..losses {
            alive.remove(rng.random_range(0..alive.len()));
        }
        let domains = devices.iter().map(|c| (c.device, c.domain)).collect();
        Some(Self { copies, replica_sets, alive, domains })
    }

    fn is_alive(&self, device: DeviceId) -> bool {
        self.alive.iter().any(|candidate| candidate.device == device)
    }

    /// Returns the lost replicas of PGs that still have a live replica to resync from.
    fn displaced_replicas(&self) -> Vec<DisplacedReplica> {
        let mut displaced = Vec::new();
        for (pg, copies) in self.replica_sets.iter().enumerate() {
            if copies.iter().any(|device| self.is_alive(*device)) {
                let lost = copies.iter().filter(|device| !self.is_alive(**device));
                displaced.extend(lost.map(|from| DisplacedReplica { pg, from: *from }));
            }
        }
        displaced
    }

    fn plan(&self, domains: &BTreeMap<DeviceId, FaultDomain>) -> Vec<Move> {
        choose_targets(POOL, &self.replica_sets, self.copies, &self.alive, domains, &self.displaced_replicas())
    }

    /// Checks a rebuild plan independently of the planner and returns its first placement violation.
    fn violation(&self, plan: &[Move]) -> Option<String> {
        let displaced: BTreeSet<DisplacedReplica> = self.displaced_replicas().into_iter().collect();
        let mut seen = BTreeSet::new();
        for step in plan {
            if !displaced.contains(&DisplacedReplica { pg: step.pg, from: step.from }) {
                return Some(format!("{step:?} moves a replica that was not lost"));
            }
            if !seen.insert(step.pg) {
                return Some(format!("{step:?} is the second move of its PG"));
            }
            if !self.is_alive(step.to) {
                return Some(format!("{step:?} goes to a lost device"));
            }
            let others = self.replica_sets[step.pg].iter().filter(|device| **device != step.from);
            let domain = self.domains[&step.to];
            if others.map(|device| self.domains[device]).any(|other| other == domain) {
                return Some(format!("{step:?} puts two replicas in one fault domain"));
            }
        }
        None
    }

    /// Returns how many of the plan's replicas no assignment can fit into `room`, the free places of each device.
    fn unavoidable_excess(&self, plan: &[Move], room: &BTreeMap<DeviceId, u32>) -> u32 {
        let allowed = |step: &Move| {
            let others = self.replica_sets[step.pg].iter().filter(|device| **device != step.from);
            let taken: Vec<FaultDomain> = others.map(|device| self.domains[device]).collect();
            self.alive.iter().filter(|c| !taken.contains(&c.domain)).map(|c| c.device).collect()
        };
        let mut matching = Matching { allowed: plan.iter().map(allowed).collect(), room, held: BTreeMap::new() };
        (0..plan.len()).map(|replica| u32::from(!matching.augment(replica, &mut BTreeSet::new()))).sum()
    }

    /// Plans rebuilds for the degraded test pool until no replica is left to move.
    fn heal(&mut self, seed: u64) {
        for _ in 0..=self.copies {
            let plan = self.plan(&self.domains);
            assert_eq!(self.violation(&plan), None, "seed {seed}");
            assert_eq!(plan, self.plan(&self.domains), "seed {seed}: the same input, another plan");
            self.replica_sets = moved(&self.replica_sets, &plan);
        }
    }
}

/// A maximum matching of replicas to the free places of devices (Kuhn's algorithm).
struct Matching<'a> {
    allowed: Vec<Vec<DeviceId>>,
    room: &'a BTreeMap<DeviceId, u32>,
    held: BTreeMap<(DeviceId, u32), usize>,
}

impl Matching<'_> {
    fn augment(&mut self, replica: usize, visited: &mut BTreeSet<DeviceId>) -> bool {
        let devices: Vec<DeviceId> = self.allowed[replica].iter().copied().filter(|to| visited.insert(*to)).collect();
        let room = self.room;
        let mut places = devices.iter().flat_map(|device| (0..room[device]).map(|nth| (*device, nth)));
        let free = places.clone().find(|place| !self.held.contains_key(place));
        let Some(place) = free.or_else(|| places.find(|place| self.augment(self.held[place], visited))) else {
            return false;
        };
        self.held.insert(place, replica);
        true
    }
}

#[test]
fn only_lost_replicas_move_and_each_gets_a_separate_fault_domain() {
    let mut healed = 0;
    for seed in Seeds::half_fixed(120) {
        let Some(mut degraded) = DegradedPool::random(seed) else { continue };
        degraded.heal(seed);
        let free: BTreeSet<FaultDomain> = degraded.alive.iter().map(|candidate| candidate.domain).collect();
        for displaced in degraded.displaced_replicas() {
            let others = degraded.replica_sets[displaced.pg].iter().filter(|device| **device != displaced.from);
            let taken: BTreeSet<FaultDomain> = others.map(|device| degraded.domains[device]).collect();
            assert!(free.is_subset(&taken), "seed {seed}: {displaced:?} had a possible target");
        }
        healed += u32::from(degraded.displaced_replicas().is_empty());
    }
    assert!(healed > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "no pool was ever fully rebuilt");
}

/// Live replicas do not move, so fault domains can make the quotas unattainable. The planner exceeds them by no more
/// replicas than the best assignment does, until it gives up searching.
#[test]
fn quotas_are_exceeded_only_as_far_as_fault_domains_require() {
    let mut forced = 0;
    for seed in Seeds::half_fixed(120) {
        let Some(degraded) = DegradedPool::random(seed) else { continue };
        let before = share(&degraded.replica_sets, Clone::clone);
        let Some(mut room) = quota::quotas(PG_COUNT, degraded.copies, &degraded.alive, &before) else {
            continue;
        };
        room.iter_mut().for_each(|(device, quota)| *quota = quota.saturating_sub(count(&before, *device)));
        // One lost replica per PG, so that the plan reserves no places for later moves.
        let mut displaced = degraded.displaced_replicas();
        displaced.dedup_by_key(|replica| replica.pg);
        let DegradedPool { copies, replica_sets, alive, domains } = &degraded;
        let plan = choose_targets(POOL, replica_sets, *copies, alive, domains, &displaced);
        let received = |device: DeviceId| plan.iter().filter(|step| step.to == device).count() as u32;
        let excess: u32 = room.iter().map(|(device, room)| received(*device).saturating_sub(*room)).sum();
        let least = degraded.unavoidable_excess(&plan, &room);
        assert_eq!(excess.min(MAX_FAILED_SEARCHES), least.min(MAX_FAILED_SEARCHES), "seed {seed}");
        forced += least;
    }
    assert!(forced > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "every quota was attainable");
}

/// No device gets much more than its quota if the remaining fault domains exceed the replica count by two or more,
/// which leaves a choice. That is typical, not guaranteed, so the seeds are fixed.
#[test]
fn target_devices_stay_close_to_their_quota() {
    let mut checked = 0;
    // In these pools many PGs lose two replicas, and the first moves must leave room for the second ones.
    let two_lost = [
        1_826,
        7_265,
        10_060,
        14_509,
        2_089_683_017_397_941_138,
        9_717_004_641_073_783_838,
        10_160_606_975_538_818_951,
        13_385_532_448_182_781_226,
    ];
    for seed in Seeds::fixed(120).and(&two_lost) {
        let Some(mut degraded) = DegradedPool::random(seed) else { continue };
        let domains: BTreeSet<FaultDomain> = degraded.alive.iter().map(|candidate| candidate.domain).collect();
        if domains.len() < degraded.copies + 2 {
            continue;
        }
        let before = share(&degraded.replica_sets, Clone::clone);
        degraded.heal(seed);
        let after = share(&degraded.replica_sets, Clone::clone);
        let quotas = quota::quotas(PG_COUNT, degraded.copies, &degraded.alive, &before).expect("enough domains");
        // Skip pools with a device so large that it belongs in every PG. Live replicas do not move to make way for it,
        // so other devices have to take more.
        if quotas.values().any(|quota| *quota == PG_COUNT) {
            continue;
        }
        checked += quotas.len();
        for (device, quota) in quotas {
            let load = |shares: &BTreeMap<DeviceId, u32>| shares.get(&device).copied().unwrap_or(0);
            let most = quota.max(load(&before)) + quota / 10 + 2;
            assert!(load(&after) <= most, "seed {seed}: {device} has {} of a share of {quota}", load(&after));
        }
    }
    assert!(checked > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "every pool was skipped");
}

#[test]
fn a_rebuild_is_spread_over_all_other_servers() {
    let devices = equal_devices(12);
    let replica_sets = place(POOL, PG_COUNT, 2, &devices).expect("enough domains");
    let domains = devices.iter().map(|c| (c.device, c.domain)).collect();
    let mut degraded = DegradedPool { copies: 2, replica_sets, alive: devices[1..].to_vec(), domains };
    let plan = degraded.plan(&degraded.domains);
    let targets: BTreeSet<DeviceId> = plan.iter().map(|step| step.to).collect();
    assert_eq!(targets.len(), 11, "{plan:?}");
    degraded.heal(0);
    assert!(degraded.displaced_replicas().is_empty());
}

#[test]
fn the_checker_catches_a_planner_that_ignores_fault_domains() {
    let plans = Seeds::half_fixed(40).filter_map(|seed| {
        let degraded = DegradedPool::random(seed)?;
        degraded.violation(&degraded.plan(&BTreeMap::new()))
    });
    let found: Vec<String> = plans.collect();
    assert!(
        found.iter().any(|fault| fault.contains("one fault domain"))
            || pflex_proto::test_seed::seed_from_env().is_some(),
        "{found:?}"
    );
}
