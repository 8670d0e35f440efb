//! Moves primary roles off devices that clients cannot reach. Pure.
//!
//! A PG's primary should be the replica that is unreachable for the fewest clients. A role moves only if that number
//! strictly decreases, so the process converges: two clients that each reach a different replica cause no flapping.
//! Availability comes before balance, so a device may take all the roles that it has replicas for.

use std::collections::BTreeMap;

use pflex_links::Penalty;
use pflex_proto::ids::DeviceId;

use super::ReplicaSet;

/// How many clients cannot reach a device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct UnreachableCount {
    /// What the plan for the network's faults has against the device's server.
    pub penalty: Penalty,
    /// Clients that cannot reach the device at present; their IO is stalled.
    pub now: usize,
    /// Clients that recently could not reach the device. No IO is stalled, but primary roles do not return to it yet.
    pub recently: usize,
}

/// How many clients cannot reach each device. All clients reach a device that has no entry.
pub type UnreachableCounts = BTreeMap<DeviceId, UnreachableCount>;

/// Plans about `max_moves` primary changes, as (PG index, new primary). Each PG lists its current primary first, then
/// the replicas eligible to take over.
pub fn reachable_primaries(
    replica_sets: &[ReplicaSet],
    unreachable: &UnreachableCounts,
    max_moves: usize,
) -> Vec<(usize, DeviceId)> {
    let unreachable_count = |device: &DeviceId| unreachable.get(device).copied().unwrap_or_default();
    let mut primary_counts: BTreeMap<DeviceId, usize> = BTreeMap::new();
    for primary in replica_sets.iter().filter_map(|replicas| replicas.first()) {
        *primary_counts.entry(*primary).or_default() += 1;
    }
    let harm = |device: &DeviceId| (unreachable_count(device).penalty, unreachable_count(device).now);
    let mut moves = Vec::new();
    for (at, replicas) in replica_sets.iter().enumerate() {
        let Some((primary, others)) = replicas.split_first() else { continue };
        let primary_count = |device: &DeviceId| primary_counts.get(device).copied().unwrap_or(0);
        let better = others.iter().filter(|device| harm(device) < harm(primary));
        let Some(to) =
            better.min_by_key(|device| (unreachable_count(device), primary_count(device), **device)).copied()
        else {
            continue;
        };
        *primary_counts.entry(*primary).or_default() -= 1;
        *primary_counts.entry(to).or_default() += 1;
        moves.push((at, to));
        if moves.len() >= max_moves {
            break;
        }
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica_sets(of: &[&[u32]]) -> Vec<ReplicaSet> {
        of.iter().map(|replicas| replicas.iter().copied().map(DeviceId).collect()).collect()
    }

    fn unreachable_counts(of: &[(u32, usize)]) -> UnreachableCounts {
        of.iter()
            .map(|(device, clients)| (DeviceId(*device), UnreachableCount { now: *clients, ..Default::default() }))
            .collect()
    }

    /// Applies moves until none is left and returns their number. Panics if that does not converge.
    fn converge(replica_sets: &mut [ReplicaSet], unreachable: &UnreachableCounts) -> usize {
        for round in 0..=replica_sets.len() * 3 {
            let moves = reachable_primaries(replica_sets, unreachable, 1);
            if moves.is_empty() {
                return round;
            }
            for (at, to) in moves {
                let position = replica_sets[at].iter().position(|device| *device == to).unwrap();
                replica_sets[at].swap(0, position);
            }
        }
        panic!("the moves do not converge")
    }

    /// The replica sets of a test pool with three devices, in which each pair of devices shares two PGs.
    const PAIRS: &[&[u32]] = &[&[1, 2], &[2, 1], &[2, 3], &[3, 2], &[3, 1], &[1, 3]];

    #[test]
    fn primaries_leave_only_the_device_that_a_client_cannot_reach() {
        let mut sets = replica_sets(PAIRS);
        assert_eq!(reachable_primaries(&sets, &unreachable_counts(&[]), 9), []);
        assert_eq!(reachable_primaries(&sets, &unreachable_counts(&[(2, 1)]), 9), [(1, DeviceId(1)), (2, DeviceId(3))]);
        assert_eq!(reachable_primaries(&sets, &unreachable_counts(&[(2, 1)]), 1).len(), 1, "a few at a time");
        // The client reaches only device 1. PGs without a replica there keep their primary.
        converge(&mut sets, &unreachable_counts(&[(2, 1), (3, 1)]));
        let primaries: Vec<_> = sets.iter().map(|replicas| replicas[0].get()).collect();
        assert_eq!(primaries, [1, 1, 2, 3, 1, 1]);
        assert_eq!(
            reachable_primaries(&sets, &unreachable_counts(&[(1, 1), (2, 1), (3, 1)]), 9),
            [],
            "a client that reaches no server moves no primary"
        );
        let again = UnreachableCounts::from([
            (DeviceId(2), UnreachableCount { now: 1, ..Default::default() }),
            (DeviceId(3), UnreachableCount { recently: 1, ..Default::default() }),
        ]);
        assert_eq!(
            reachable_primaries(&sets, &again, 9),
            [(2, DeviceId(3))],
            "a recently unreachable device is preferred to an unreachable one"
        );
    }

    #[test]
    fn clients_with_opposite_reachability_move_no_primaries() {
        let mut sets = replica_sets(PAIRS);
        assert_eq!(converge(&mut sets, &unreachable_counts(&[(1, 1), (2, 1)])), 2, "away from both to device 3");
        assert!(sets.iter().all(|group| group[0] == DeviceId(3) || !group.contains(&DeviceId(3))));
        assert_eq!(sets[0][0], DeviceId(1), "either primary is unreachable for one client");
        assert_eq!(
            converge(&mut sets, &unreachable_counts(&[(1, 1), (2, 2)])),
            1,
            "the device that fewer clients miss becomes primary"
        );
        assert_eq!(sets[1][0], DeviceId(1));
    }

    #[test]
    fn the_only_reachable_device_takes_every_role_that_it_can() {
        // Twelve PGs with three replicas on four devices: each device has nine replicas and three primary roles.
        let mut replica_sets: Vec<ReplicaSet> =
            (0..12_u32).map(|n| (0..3).map(|replica| DeviceId((n + replica) % 4 + 1)).collect()).collect();
        converge(&mut replica_sets, &unreachable_counts(&[(2, 1), (3, 1), (4, 1)]));
        let primary_count = replica_sets.iter().filter(|replicas| replicas[0] == DeviceId(1)).count();
        assert_eq!(primary_count, 9);
    }
}
