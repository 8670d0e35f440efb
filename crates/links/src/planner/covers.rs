//! Finds sets of servers that touch every bad link, and have no member to spare: minimal vertex covers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::{FaultSetId, SdsId};

use super::Servers;

/// Up to this many servers with bad links, all covers are tried. There are at most 81.
const MAX_EXACT: usize = 12;
/// Beyond that, this many fault sets are tried as the side that goes, and as the side that stays.
const MAX_FAULT_SETS: usize = 8;

/// The servers that each server cannot reach.
type Graph = BTreeMap<SdsId, Vec<SdsId>>;

/// Returns at least one cover. `before` is the previous one.
pub(super) fn candidates(
    conflicts: &[(SdsId, SdsId)],
    fault_sets: &BTreeMap<SdsId, Option<FaultSetId>>,
    before: &Servers,
) -> BTreeSet<Servers> {
    let mut graph = Graph::new();
    for (a, b) in conflicts {
        graph.entry(*a).or_default().push(*b);
        graph.entry(*b).or_default().push(*a);
    }
    if graph.len() <= MAX_EXACT {
        return all(&graph);
    }
    let set_of = |server: SdsId| fault_sets.get(&server).copied().flatten();
    let odd = odd_side(&graph);
    let mut covers = BTreeSet::from([greedy(&graph, |_| false), greedy(&graph, |it| before.contains(&it))]);
    for goes in [true, false] {
        covers.insert(greedy(&graph, |server| odd.contains(&server) == goes));
        let sets: BTreeSet<_> = graph.keys().filter_map(|server| set_of(*server)).collect();
        let by_set = |set| greedy(&graph, |server| (set_of(server) == Some(set)) == goes);
        covers.extend(sets.into_iter().take(MAX_FAULT_SETS).map(by_set));
    }
    covers
}

fn all(graph: &Graph) -> BTreeSet<Servers> {
    let bit = |server: &SdsId| graph.keys().position(|it| it == server).map_or(0, |at| 1_u32 << at);
    let masks: Vec<u32> = graph.values().map(|peers| peers.iter().map(bit).fold(0, |all, one| all | one)).collect();
    // A server stays exactly if none of those that it cannot reach stays.
    let is_minimal =
        |stay: &u32| masks.iter().enumerate().all(|(at, mask)| (stay >> at & 1 == 1) == (stay & mask == 0));
    let cover = |stay: u32| graph.keys().copied().filter(|server| stay & bit(server) == 0).collect();
    (0..1 << graph.len()).filter(is_minimal).map(cover).collect()
}

/// Keeps servers in the order of their number of bad links, and those for which `is_last` holds only if there is room.
fn greedy(graph: &Graph, is_last: impl Fn(SdsId) -> bool) -> Servers {
    let mut order: Vec<_> = graph.iter().collect();
    order.sort_by_key(|(server, peers)| (is_last(**server), peers.len()));
    let mut cover = Servers::new();
    for (server, peers) in order {
        if !cover.contains(server) {
            cover.extend(peers);
        }
    }
    cover
}

/// Returns the servers at an odd distance from the first of their part of the graph. If the network is split in two,
/// that is one side, even though each server reports only some of its links.
fn odd_side(graph: &Graph) -> Servers {
    let mut is_odd: BTreeMap<SdsId, bool> = BTreeMap::new();
    for first in graph.keys() {
        let mut queue = VecDeque::from([(*first, false)]);
        while let Some((server, odd)) = queue.pop_front() {
            if let std::collections::btree_map::Entry::Vacant(entry) = is_odd.entry(server) {
                entry.insert(odd);
                queue.extend(graph[&server].iter().map(|peer| (*peer, !odd)));
            }
        }
    }
    is_odd.into_iter().filter(|(_, odd)| *odd).map(|(server, _)| server).collect()
}
