//! Balances primaries. A PG's primary does more work than its secondaries, so each device should be primary for a fair
//! share of its PGs.
//!
//! Each of a PG's c eligible replicas is owed 1/c of the primary role. A device's share is the sum over its replicas,
//! rounded down or up. The fractional assignment meets these shares exactly, so an integral one exists (flow
//! integrality), and moving primary roles along augmenting paths finds it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::DeviceId;

use super::{ReplicaSet, count};

/// One PG's primary role in fixed-point units: divisible by every number of devices from one to ten.
const PRIMARY_UNIT: u32 = 2_520;

/// Plans primary changes, as (PG index, new primary), that bring devices to their shares. Each PG lists its current
/// primary first, then the replicas eligible to take over. Plans about `max_moves` changes; call again for the rest.
///
/// Returns nothing while every device is within one of its share and none that is owed a primary role has zero. A
/// tighter bound would move primaries whenever a replica comes or goes.
pub fn balance_primaries(replica_sets: &[ReplicaSet], max_moves: usize) -> Vec<(usize, DeviceId)> {
    let mut after = replica_sets.to_vec();
    let mut shares = PrimaryShares::from_current(&after);
    if !shares.is_uneven() {
        return Vec::new();
    }
    // Apply only whole chains of primary changes (augmenting paths): each brings one device closer to its share of
    // primaries and none further from it.
    let mut changed: BTreeSet<usize> = BTreeSet::new();
    while changed.len() < max_moves {
        let Some(path) = shares.next_path(&after).filter(|path| !path.is_empty()) else { break };
        for (pg, device) in path {
            shares.assign(&mut after, pg, device);
            changed.insert(pg);
        }
    }
    let moved = |at: usize| (after[at].first() != replica_sets[at].first()).then_some((at, *after[at].first()?));
    changed.into_iter().filter_map(moved).collect()
}

/// Plans up to `max_moves` primary changes off the devices `from`, each to the eligible replica with the fewest primary
/// roles. The other arguments and the result are those of [`balance_primaries`].
pub fn evacuate_primaries(
    replica_sets: &[ReplicaSet],
    from: &BTreeSet<DeviceId>,
    max_moves: usize,
) -> Vec<(usize, DeviceId)> {
    let mut primaries: BTreeMap<DeviceId, u32> = BTreeMap::new();
    replica_sets.iter().filter_map(|pg| pg.first()).for_each(|device| *primaries.entry(*device).or_default() += 1);
    let step = |(at, pg): (usize, &ReplicaSet)| {
        let (_, others) = pg.split_first().filter(|(primary, _)| from.contains(primary))?;
        let to = others.iter().copied().min_by_key(|device| count(&primaries, *device))?;
        *primaries.entry(to).or_default() += 1;
        Some((at, to))
    };
    replica_sets.iter().enumerate().filter_map(step).take(max_moves).collect()
}

/// Reorders each PG's replicas so that the primary comes first and every device gets its share of primary roles.
pub(super) fn spread_primaries(replica_sets: &mut [ReplicaSet]) {
    let mut shares = PrimaryShares::new(replica_sets);
    // Each chain of primary changes reduces a device's excess or deficit of primaries by one, so the loop terminates;
    // the bound only guards against a bug.
    for _ in 0..replica_sets.len() {
        let Some(path) = shares.next_path(replica_sets) else { return };
        for (pg, device) in path {
            shares.assign(replica_sets, pg, device);
        }
    }
}

/// Each device's share of primary roles, and the PGs for which it is primary.
struct PrimaryShares {
    /// Each device's share, in units of 1/[`PRIMARY_UNIT`] of a primary role.
    owed: BTreeMap<DeviceId, u32>,
    primary_of: BTreeMap<DeviceId, BTreeSet<usize>>,
}

impl PrimaryShares {
    fn unassigned(replica_sets: &[ReplicaSet]) -> Self {
        let mut owed = BTreeMap::new();
        for pg in replica_sets {
            for device in pg {
                *owed.entry(*device).or_default() += PRIMARY_UNIT / pg.len() as u32;
            }
        }
        Self { owed, primary_of: BTreeMap::new() }
    }

    /// Computes each device's share of primary roles and the PGs for which it is the primary now.
    fn from_current(replica_sets: &[ReplicaSet]) -> Self {
        let mut shares = Self::unassigned(replica_sets);
        for (at, pg) in replica_sets.iter().enumerate() {
            if let Some(primary) = pg.first() {
                shares.primary_of.entry(*primary).or_default().insert(at);
            }
        }
        shares
    }

    /// Starts by making each PG's least loaded replica its primary. This is nearly balanced, so few paths are needed.
    fn new(replica_sets: &mut [ReplicaSet]) -> Self {
        let mut shares = Self::unassigned(replica_sets);
        for (at, pg) in replica_sets.iter_mut().enumerate() {
            // Pick the lowest ratio of primary roles to share, cross-multiplied to stay in integers. Ties keep the
            // current primary.
            let least = (0..pg.len()).min_by(|a, b| {
                let part = |at: &usize, other: &usize| {
                    u64::from(shares.primary_count(pg[*at])) * u64::from(count(&shares.owed, pg[*other]))
                };
                part(a, b).cmp(&part(b, a)).then_with(|| a.cmp(b))
            });
            let Some(least) = least else { continue };
            pg.swap(0, least);
            shares.primary_of.entry(pg[0]).or_default().insert(at);
        }
        shares
    }

    fn primary_count(&self, device: DeviceId) -> u32 {
        self.primary_of.get(&device).map_or(0, |pgs| pgs.len() as u32)
    }

    /// Returns the device's fair share of primary roles, rounded down and up.
    fn share(&self, device: DeviceId) -> (u32, u32) {
        let owed = count(&self.owed, device);
        (owed / PRIMARY_UNIT, owed.div_ceil(PRIMARY_UNIT))
    }

    /// Whether a device is off its share by more than one, or has no primary role although it is owed one.
    fn is_uneven(&self) -> bool {
        self.owed.keys().any(|device| {
            let primaries = self.primary_count(*device);
            let (low, high) = self.share(*device);
            primaries > high + 1 || primaries + 1 < low || (primaries == 0 && low > 0)
        })
    }

    /// Returns the shortest augmenting path, as (PG, new primary), that takes a primary role from a device above its
    /// share or gives one to a device below its share.
    fn next_path(&self, replica_sets: &[ReplicaSet]) -> Option<Vec<(usize, DeviceId)>> {
        let mut donors = Vec::new();
        for device in self.owed.keys().copied() {
            let primaries = self.primary_count(device);
            let (low, high) = self.share(device);
            if primaries > high {
                return self.path(replica_sets, &[device], |to| self.primary_count(to) < self.share(to).1);
            }
            if primaries > low {
                donors.push(device);
            }
        }
        let is_below_share = |device| self.primary_count(device) < self.share(device).0;
        if self.owed.keys().any(|device| is_below_share(*device)) {
            self.path(replica_sets, &donors, is_below_share)
        } else {
            None
        }
    }

    /// `from` is sorted.
    fn path(
        &self,
        replica_sets: &[ReplicaSet],
        from: &[DeviceId],
        wanted: impl Fn(DeviceId) -> bool,
    ) -> Option<Vec<(usize, DeviceId)>> {
        // Breadth-first search. For each device reached: the PG whose primary role it would get, and the current
        // primary.
        let mut reached: BTreeMap<DeviceId, (usize, DeviceId)> = BTreeMap::new();
        let mut queue: VecDeque<DeviceId> = from.iter().copied().collect();
        while let Some(source) = queue.pop_front() {
            for pg in self.primary_of.get(&source).into_iter().flatten() {
                for device in &replica_sets[*pg][1..] {
                    if from.binary_search(device).is_ok() || reached.contains_key(device) {
                        continue;
                    }
                    reached.insert(*device, (*pg, source));
                    if wanted(*device) {
                        return Some(trace(&reached, *device));
                    }
                    queue.push_back(*device);
                }
            }
        }
        None
    }

    fn assign(&mut self, replica_sets: &mut [ReplicaSet], pg: usize, device: DeviceId) {
        let replicas = &mut replica_sets[pg];
        let Some(at) = replicas.iter().position(|replica| *replica == device) else { return };
        self.primary_of.entry(replicas[0]).or_default().remove(&pg);
        replicas.swap(0, at);
        self.primary_of.entry(device).or_default().insert(pg);
    }
}

/// Returns the chain of primary moves that ends at device `to`, by following the search result back.
fn trace(reached: &BTreeMap<DeviceId, (usize, DeviceId)>, to: DeviceId) -> Vec<(usize, DeviceId)> {
    let mut path = Vec::new();
    let mut at = to;
    while let Some((pg, source)) = reached.get(&at) {
        path.push((*pg, at));
        at = *source;
    }
    path
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, seq::SliceRandom as _};

    use super::*;
    use crate::test_seeds::{Seeds, rng};

    fn replica_sets(all: &[&[u32]]) -> Vec<ReplicaSet> {
        all.iter().map(|pg| pg.iter().copied().map(DeviceId).collect()).collect()
    }

    #[test]
    fn a_returning_device_gets_its_share_of_primaries_with_minimal_moves() {
        // Device 3 was down, so devices 1 and 2 hold all primary roles.
        let mut now = replica_sets(&[&[1, 3], &[1, 3], &[1, 2], &[1, 2], &[2, 3], &[2, 3], &[2, 1], &[2, 1]]);
        let moves = balance_primaries(&now, 100);
        assert!(moves.iter().all(|(_, to)| *to == DeviceId(3)) && moves.len() == 2, "{moves:?}");
        for (pg, to) in moves {
            let at = now[pg].iter().position(|device| *device == to).unwrap();
            now[pg].swap(0, at);
        }
        assert_eq!(balance_primaries(&now, 100), [], "the result is stable");
    }

    #[test]
    fn an_imbalance_of_one_stays_and_ineligible_devices_get_no_primaries() {
        assert_eq!(balance_primaries(&replica_sets(&[&[1, 2], &[1, 2], &[2, 1], &[1, 2]]), 100), []);
        assert_eq!(
            balance_primaries(&replica_sets(&[&[1], &[1], &[1], &[2]]), 100),
            [],
            "no other replica is eligible"
        );
        let moves = balance_primaries(&replica_sets(&[&[1, 2], &[1, 2]]), 100);
        assert_eq!(moves.len(), 1, "a device without primaries gets its share");
    }

    #[test]
    fn random_primaries_converge_in_small_steps_and_stay_balanced() {
        for seed in Seeds::new(60) {
            let mut rng = rng(seed);
            let devices = rng.random_range(2..=12_u32);
            let mut now: Vec<ReplicaSet> = (0..rng.random_range(8..=128))
                .map(|_| {
                    let mut all: Vec<DeviceId> = (1..=devices).map(DeviceId).collect();
                    all.shuffle(&mut rng);
                    all.truncate(rng.random_range(1..=3));
                    all
                })
                .collect();
            let max_moves = rng.random_range(1..=16);
            let mut polls = 0;
            loop {
                let moves = balance_primaries(&now, max_moves);
                if moves.is_empty() {
                    break;
                }
                for (pg, to) in moves {
                    let at = now[pg].iter().position(|device| *device == to).expect("a primary must hold a replica");
                    now[pg].swap(0, at);
                }
                polls += 1;
                assert!(polls <= now.len(), "seed {seed}: the balancing does not converge");
            }
            let shares = PrimaryShares::from_current(&now);
            assert!(!shares.is_uneven(), "seed {seed}");
        }
    }
}
