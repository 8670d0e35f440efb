//! The greedy first pass of [`place`](super::place). Commands apply it, so MDMs of all releases must get the same result.

use std::{cmp::Reverse, collections::BTreeMap};

use pflex_proto::ids::{DeviceId, PoolId};

use super::{Candidate, ReplicaSet, count, tie_breaker};

/// A device while the PGs are placed. The scan visits each for every replica, inside one apply.
#[derive(Clone, Copy)]
struct Slot {
    quota: u32,
    deficit: u32,
    /// The unfilled fraction of the quota.
    unfilled: u64,
    /// The PGs that it shares with the devices that the current PG has so far.
    shared: u32,
}

impl Slot {
    fn new(quota: u32, deficit: u32) -> Self {
        Self { quota, deficit, unfilled: fraction(deficit, quota), shared: 0 }
    }

    /// The lowest rank gets the replica.
    fn rank(&self) -> (bool, u64, Reverse<u64>) {
        let shared = if self.shared == 0 { 0 } else { fraction(self.shared, self.quota) };
        (self.deficit == 0, shared, Reverse(self.unfilled))
    }
}

/// Chooses the devices of each PG. `devices` are sorted, and are in at least `copies` fault domains.
pub(super) fn choose(
    pool: PoolId,
    pg_count: u32,
    copies: usize,
    devices: &[Candidate],
    quotas: &BTreeMap<DeviceId, u32>,
) -> Vec<ReplicaSet> {
    let quotas = devices.iter().map(|candidate| count(quotas, candidate.device));
    let mut slots: Vec<Slot> = quotas.map(|quota| Slot::new(quota, quota)).collect();
    // For each position in `devices`, the PGs that it shares with others.
    let mut partners = vec![BTreeMap::<usize, u32>::new(); devices.len()];
    let mut replica_sets = Vec::with_capacity(pg_count as usize);
    for index in 0..pg_count {
        let mut chosen: Vec<usize> = Vec::with_capacity(copies);
        while chosen.len() < copies {
            let mut best = None;
            for (at, (slot, candidate)) in slots.iter().zip(devices).enumerate() {
                let rank = slot.rank();
                if best.is_some_and(|(lowest, _, _)| rank > lowest) {
                    continue;
                }
                let key = (rank, tie_breaker(pool, index, candidate.device), at);
                let is_free = || chosen.iter().all(|other| devices[*other].domain != candidate.domain);
                if best.is_none_or(|best| key < best) && is_free() {
                    best = Some(key);
                }
            }
            let (_, _, best) = best.expect("there are at least as many fault domains as copies");
            for (partner, shared) in &partners[best] {
                slots[*partner].shared += shared;
            }
            for other in &chosen {
                *partners[best].entry(*other).or_default() += 1;
                *partners[*other].entry(best).or_default() += 1;
            }
            slots[best] = Slot::new(slots[best].quota, slots[best].deficit.saturating_sub(1));
            chosen.push(best);
        }
        for partner in chosen.iter().flat_map(|at| partners[*at].keys()) {
            slots[*partner].shared = 0;
        }
        replica_sets.push(chosen.into_iter().map(|at| devices[at].device).collect());
    }
    replica_sets
}

/// In units of 1/2^20. Integers keep the result identical on every MDM.
fn fraction(part: u32, quota: u32) -> u64 {
    (u64::from(part) << 20) / u64::from(quota.max(1))
}

#[cfg(test)]
mod tests {
    use rand::RngExt as _;

    use super::*;
    use crate::{
        placement::{quota, tests::servers},
        test_seeds::{Seeds, rng},
    };

    /// The rule of release 0.6.0, which counts everything again for each replica.
    fn by_definition(
        pg_count: u32,
        copies: usize,
        devices: &[Candidate],
        quotas: &BTreeMap<DeviceId, u32>,
    ) -> Vec<ReplicaSet> {
        let mut pgs: Vec<ReplicaSet> = Vec::new();
        for index in 0..pg_count {
            let mut chosen: Vec<&Candidate> = Vec::new();
            while chosen.len() < copies {
                let key = |candidate: &&Candidate| {
                    let quota = count(quotas, candidate.device);
                    let own = || pgs.iter().filter(|pg| pg.contains(&candidate.device));
                    let deficit = quota.saturating_sub(own().count() as u32);
                    let shared = own().flatten().filter(|it| chosen.iter().any(|other| other.device == **it)).count();
                    let hash = tie_breaker(PoolId(1), index, candidate.device);
                    (deficit == 0, fraction(shared as u32, quota), Reverse(fraction(deficit, quota)), hash)
                };
                let free = devices.iter().filter(|it| chosen.iter().all(|other| other.domain != it.domain));
                chosen.push(free.min_by_key(key).unwrap());
            }
            pgs.push(chosen.iter().map(|it| it.device).collect());
        }
        pgs
    }

    #[test]
    fn the_choice_is_that_of_the_released_mdms() {
        for seed in Seeds::new(30) {
            let mut rng = rng(seed);
            let count = rng.random_range(6..14);
            let devices = servers(&mut rng, count);
            let copies = rng.random_range(1..=6);
            let Some(quotas) = quota::quotas(64, copies, &devices, &BTreeMap::new()) else { continue };
            let expected = by_definition(64, copies, &devices, &quotas);
            assert_eq!(choose(PoolId(1), 64, copies, &devices, &quotas), expected, "seed {seed}");
        }
    }
}
