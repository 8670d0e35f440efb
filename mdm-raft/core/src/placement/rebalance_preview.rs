//! A rebalance plan for display: the moves, a lower bound on their number, and the imbalance before and after.

use std::collections::BTreeMap;

use pflex_proto::ids::DeviceId;

use super::{Candidate, Move, ReplicaSet, count, quota, rebalance};

/// The replica moves that a rebalance of one pool would make.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The replica moves of a planned rebalance, sorted by PG.
    pub moves: Vec<Move>,
    /// Replicas in excess of their devices' quotas: a lower bound on the number of moves.
    pub min_moves: u32,
    /// The largest deviation of a device from its quota before the moves, in thousandths of that quota. Devices that
    /// are not candidates have no quota and are ignored here.
    pub imbalance_before: u32,
    /// The largest deviation of a device from its fair share of replicas after the moves, in thousandths.
    pub imbalance_after: u32,
}

/// Returns the moves of [`rebalance`] together with their effect on the balance.
///
/// Returns `None` if there are fewer fault domains than `copies`.
pub fn plan(replica_sets: &[ReplicaSet], copies: usize, candidates: &[Candidate]) -> Option<Plan> {
    let before = loads(replica_sets);
    let quotas = quota::quotas(replica_sets.len() as u32, copies, candidates, &before)?;
    let mut moves = rebalance(replica_sets, copies, candidates)?;
    moves.sort();
    let mut after = before.clone();
    for step in &moves {
        *after.entry(step.from).or_default() -= 1;
        *after.entry(step.to).or_default() += 1;
    }
    Some(Plan {
        moves,
        min_moves: before.iter().map(|(device, load)| load.saturating_sub(count(&quotas, *device))).sum(),
        imbalance_before: imbalance(&before, &quotas),
        imbalance_after: imbalance(&after, &quotas),
    })
}

/// Returns the number of replicas on each device.
fn loads(replica_sets: &[ReplicaSet]) -> BTreeMap<DeviceId, u32> {
    let mut loads = BTreeMap::new();
    for device in replica_sets.iter().flatten() {
        *loads.entry(*device).or_default() += 1;
    }
    loads
}

/// Returns the largest deviation of a device's replica count from its quota, in thousandths of the quota.
fn imbalance(loads: &BTreeMap<DeviceId, u32>, quotas: &BTreeMap<DeviceId, u32>) -> u32 {
    let off = |(device, quota): (&DeviceId, &u32)| {
        let distance = u64::from(count(loads, *device).abs_diff(*quota));
        // Avoid dividing by zero for a device whose replica quota is 0.
        u32::try_from(distance * 1_000 / u64::from((*quota).max(1))).unwrap_or(u32::MAX)
    };
    quotas.iter().map(off).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{ByteCount, PoolId, SdsId};
    use rand::RngExt as _;

    use super::*;
    use crate::{
        placement::{FaultDomain, place},
        test_seeds::{Seeds, is_fixed, rng},
    };

    fn devices(sizes: &[u64]) -> Vec<Candidate> {
        let candidate = |(i, size): (u32, &u64)| Candidate {
            device: DeviceId(i),
            domain: FaultDomain::Sds(SdsId(i)),
            capacity: ByteCount(*size << 30),
        };
        (1..).zip(sizes).map(candidate).collect()
    }

    #[test]
    fn an_even_pool_needs_no_moves_and_a_new_device_takes_its_share() {
        let replica_sets = place(PoolId(1), 64, 2, &devices(&[1; 4])).expect("enough devices");
        let even = plan(&replica_sets, 2, &devices(&[1; 4])).expect("enough devices");
        assert_eq!((even.moves.len(), even.min_moves, even.imbalance_before, even.imbalance_after), (0, 0, 0, 0));

        // With 128 replicas on five devices, the fifth should get 25 or 26.
        let grown = plan(&replica_sets, 2, &devices(&[1; 5])).expect("enough devices");
        assert!(grown.moves.iter().all(|step| step.to == DeviceId(5)), "{grown:?}");
        assert_eq!(
            (grown.moves.len() as u32, grown.imbalance_before, grown.imbalance_after),
            (grown.min_moves, 1_000, 0)
        );
        assert!((25..=26).contains(&grown.min_moves));
    }

    #[test]
    fn a_device_that_is_gone_gives_up_everything_and_too_few_fault_domains_are_no_plan() {
        let replica_sets = place(PoolId(1), 32, 2, &devices(&[1; 4])).expect("enough devices");
        let held = loads(&replica_sets)[&DeviceId(4)];
        let lost = plan(&replica_sets, 2, &devices(&[1; 3])).expect("enough devices");
        assert!(lost.moves.iter().filter(|step| step.from == DeviceId(4)).count() as u32 == held);
        assert_eq!(plan(&replica_sets, 2, &devices(&[1; 1])), None);
    }

    #[test]
    fn plans_even_out_random_pools_with_few_moves() {
        for seed in Seeds::half_fixed(200) {
            let mut rng = rng(seed);
            let n = rng.random_range(3..=12);
            let sizes: Vec<u64> = (0..n).map(|_| rng.random_range(1..=4)).collect();
            let replica_sets = place(PoolId(1), 128, 2, &devices(&sizes)).expect("enough devices");
            let mut changed = sizes.clone();
            changed.push(rng.random_range(1..=4));
            let found = plan(&replica_sets, 2, &devices(&changed)).expect("enough devices");
            let moves = found.moves.len() as u32;
            assert!(moves >= found.min_moves, "seed {seed}: fewer than what is above the shares: {found:?}");
            let is_few = moves * 10 <= found.min_moves * 12;
            assert!(is_few || !is_fixed(seed), "seed {seed}: {moves} moves, least {}", found.min_moves);
            assert!(found.imbalance_after <= found.imbalance_before, "seed {seed}: {found:?}");
            let steps: std::collections::BTreeSet<_> = found.moves.iter().map(|step| (step.pg, step.from)).collect();
            assert_eq!(steps.len(), found.moves.len(), "seed {seed}: a replica moves once");
        }
    }
}
