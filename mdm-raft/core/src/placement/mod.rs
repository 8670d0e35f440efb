//! Assigns the replicas of placement groups (PGs) to devices. Pure and deterministic, so every MDM computes the same
//! result.
//!
//! Guarantees, each with a property test: no two replicas of a PG share a fault domain (invariant I5); subject to that,
//! replicas are proportional to capacity, to within one; primaries are spread evenly; adding or removing devices moves
//! little more than the minimum; the same input gives the same output.
//!
//! Reading order: `place` (initial placement), `first_choice` (its first pass), `quota` (each device's share), `rebalance` (moves from an
//! existing placement), `bulk_moves` (their fast first pass in large pools), `rebalance_preview` (those moves with
//! statistics), `partners` (swaps that spread a rebuild), `rebuild_targets` (targets for lost replicas only),
//! `primary_balance` (choice of primaries), `primary_reachability` (moving primaries off devices that clients cannot
//! reach).

mod bulk_moves;
mod first_choice;
#[cfg(test)]
mod growth_tests;
mod partners;
#[cfg(test)]
mod partners_tests;
mod primary_balance;
mod primary_reachability;
mod quota;
mod rebalance;
mod rebalance_preview;
mod rebuild_targets;
#[cfg(test)]
mod rebuild_targets_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use pflex_proto::ids::{ByteCount, DeviceId, FaultSetId, PoolId, SdsId};

pub use partners::{Swap, Swaps, WANTED_PARTNERS, swaps};
pub use primary_balance::{balance_primaries, evacuate_primaries};
pub use primary_reachability::{UnreachableCount, UnreachableCounts, reachable_primaries};
pub use rebalance::{Move, rebalance};
pub use rebalance_preview::{Plan, plan};
pub use rebuild_targets::{DisplacedReplica, choose_targets};

/// Servers that fail together. No two replicas of a PG are in the same fault domain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FaultDomain {
    /// A fault domain that consists of all SDSs of one fault set, such as a rack.
    Set(FaultSetId),
    /// An SDS outside any fault set, which is a fault domain by itself.
    Sds(SdsId),
}

/// A device on which the placement planner may put replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The id of the device that may hold replicas.
    pub device: DeviceId,
    /// The device's fault domain.
    pub domain: FaultDomain,
    /// The device's capacity, which is its placement weight.
    pub capacity: ByteCount,
}

/// The devices with a replica of one PG; the first is the primary.
pub type ReplicaSet = Vec<DeviceId>;

/// Computes the initial placement of `pg_count` PGs with `copies` replicas each. Returns `None` if there are too few
/// fault domains.
///
/// A PG's first replica goes to the device with the largest unfilled fraction of its quota. Each further replica goes
/// to the device that shares the fewest PGs with those already chosen, relative to its quota. So a lost device is
/// rebuilt from all others in proportion. `rebalance` then corrects the small remaining deviations, which is free
/// because no data is stored yet.
///
/// Rejected: pure hashing (CRUSH, rendezvous), which is uneven by tens of per cent with few PGs, and whose
/// statelessness is not needed because the table is authoritative. Also rejected: always choosing the least loaded
/// device, which makes equal-sized devices share all their PGs, so that no other device helps to rebuild them.
pub fn place(pool: PoolId, pg_count: u32, copies: usize, candidates: &[Candidate]) -> Option<Vec<ReplicaSet>> {
    let mut devices: Vec<Candidate> = candidates.iter().copied().filter(|c| c.capacity.get() > 0).collect();
    devices.sort_by_key(|candidate| candidate.device);
    devices.dedup_by_key(|candidate| candidate.device);
    if copies == 0 {
        return None;
    }
    let quotas = quota::quotas(pg_count, copies, &devices, &BTreeMap::new())?;

    let mut replica_sets = first_choice::choose(pool, pg_count, copies, &devices, &quotas);
    for step in rebalance::search_moves(&replica_sets, copies, &devices)? {
        if let Some(replica) = replica_sets[step.pg].iter_mut().find(|device| **device == step.from) {
            *replica = step.to;
        }
    }
    primary_balance::spread_primaries(&mut replica_sets);
    Some(replica_sets)
}

/// Reorders the lists that [`place`] made for a coded pool, so that each device gets its share of every position, and
/// so of the replicas and of the reads. The primaries stay first.
pub fn spread_positions(lists: &mut [ReplicaSet]) {
    for position in 1..lists.first().map_or(0, Vec::len) {
        let mut tails: Vec<ReplicaSet> = lists.iter_mut().map(|list| list.split_off(position)).collect();
        primary_balance::spread_primaries(&mut tails);
        lists.iter_mut().zip(tails).for_each(|(list, tail)| list.extend(tail));
    }
}

/// Returns the replica sets as they are after `moves`.
pub fn after_moves(replica_sets: &[ReplicaSet], moves: &[Move]) -> Vec<ReplicaSet> {
    let mut after = replica_sets.to_vec();
    for step in moves {
        after[step.pg].iter_mut().filter(|device| **device == step.from).for_each(|device| *device = step.to);
    }
    after
}

/// Returns the number of distinct fault domains among `candidates`.
pub fn fault_domains(candidates: &[Candidate]) -> usize {
    candidates.iter().map(|candidate| candidate.domain).collect::<std::collections::BTreeSet<_>>().len()
}

fn count<K: Ord>(counts: &BTreeMap<K, u32>, key: K) -> u32 {
    counts.get(&key).copied().unwrap_or(0)
}

fn pair(a: DeviceId, b: DeviceId) -> (DeviceId, DeviceId) {
    if a < b { (a, b) } else { (b, a) }
}

/// A hash that breaks ties differently in every PG.
fn tie_breaker(pool: PoolId, index: u32, device: DeviceId) -> u64 {
    let mut k = u64::from(pool.get()) << 40 ^ u64::from(index) << 20 ^ u64::from(device.get());
    k = (k ^ (k >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    k = (k ^ (k >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    k ^ (k >> 31)
}
