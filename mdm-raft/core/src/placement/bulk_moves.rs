//! The first pass of a rebalance in a large pool: direct moves, chosen greedily from a few candidates each.
//!
//! The leader plans again every second, and a pool that has just grown may need tens of thousands of moves. What this
//! pass cannot place is left to the search in `rebalance`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, VecDeque},
};

use pflex_proto::ids::DeviceId;

use super::{Candidate, FaultDomain, Move, ReplicaSet, count};

/// The number of possible targets that are compared for one move.
const COMPARED_TARGETS: usize = 16;
/// The number of PGs that are compared for one move: all of a device in a balanced pool, which has up to 64.
const COMPARED_PGS: usize = 96;

/// Returns moves from candidates over their quotas to candidates under them. The moves are valid in any order.
pub(super) fn plan(before: &[ReplicaSet], candidates: &[Candidate], quotas: &BTreeMap<DeviceId, u32>) -> Vec<Move> {
    let mut pool = Layout::new(before, candidates);
    let quota = |at: usize| count(quotas, candidates[at].device) as usize;
    let mut sources = BinaryHeap::new();
    let mut targets = VecDeque::new();
    for (at, pgs) in pool.pgs_on.iter().enumerate() {
        if pgs.len() > quota(at) {
            sources.push((pgs.len() - quota(at), Reverse(at)));
        } else if pgs.len() < quota(at) {
            targets.push_back(at);
        }
    }
    let mut moves = Vec::new();
    while let Some((excess, Reverse(from))) = sources.pop() {
        let Some((pg, to)) = pool.choose(from, &mut targets) else { continue };
        pool.apply(pg, from, to);
        moves.push(Move { pg, from: candidates[from].device, to: candidates[to].device });
        if excess > 1 {
            sources.push((excess - 1, Reverse(from)));
        }
        // Targets take turns, so that each gets replicas from many sources.
        if pool.pgs_on[to].len() < quota(to) {
            targets.push_back(to);
        }
    }
    moves
}

/// A pool's replicas. Devices are indexes of candidates.
struct Layout {
    domains: Vec<FaultDomain>,
    /// The devices of each PG before any move, and now. Replicas keep their positions.
    before: Vec<Vec<usize>>,
    now: Vec<Vec<usize>>,
    pgs_on: Vec<Vec<usize>>,
    /// How many PGs two devices share, as an n x n matrix.
    shared: Vec<u32>,
}

impl Layout {
    fn new(replica_sets: &[ReplicaSet], candidates: &[Candidate]) -> Self {
        let n = candidates.len();
        let index_of: BTreeMap<DeviceId, usize> = candidates.iter().enumerate().map(|(at, c)| (c.device, at)).collect();
        let indexes = |set: &ReplicaSet| set.iter().filter_map(|device| index_of.get(device).copied()).collect();
        let now: Vec<Vec<usize>> = replica_sets.iter().map(indexes).collect();
        let mut pgs_on = vec![Vec::new(); n];
        let mut shared = vec![0; n * n];
        for (pg, devices) in now.iter().enumerate() {
            for one in devices {
                pgs_on[*one].push(pg);
                devices.iter().filter(|other| *other != one).for_each(|other| shared[one * n + other] += 1);
            }
        }
        Self { domains: candidates.iter().map(|c| c.domain).collect(), before: now.clone(), now, pgs_on, shared }
    }

    /// Returns how many PGs `device` shares with the replicas of `pg` that are not on `from`.
    fn overlap(&self, pg: usize, from: usize, device: usize) -> u32 {
        let mut sum = 0;
        for other in &self.now[pg] {
            sum += if *other == from { 0 } else { self.shared[device * self.domains.len() + other] };
        }
        sum
    }

    /// Chooses a PG of `from` and its target, which it takes out of `targets`. A split leaves devices with many PGs in
    /// common, and a rebuild needs many sources, so the PGs with the most overlap move first.
    fn choose(&self, from: usize, targets: &mut VecDeque<usize>) -> Option<(usize, usize)> {
        self.pgs_on[from].rchunks(COMPARED_PGS).find_map(|pgs| self.choose_among(pgs, from, targets))
    }

    fn choose_among(&self, pgs: &[usize], from: usize, targets: &mut VecDeque<usize>) -> Option<(usize, usize)> {
        let mut pgs: BinaryHeap<_> = pgs.iter().map(|pg| (self.overlap(*pg, from, from), *pg)).collect();
        while let Some((_, pg)) = pgs.pop() {
            let is_free = |to: usize| {
                let mut others = self.before[pg].iter().chain(&self.now[pg]).filter(|other| **other != from);
                others.all(|other| self.domains[*other] != self.domains[to])
            };
            let possible = targets.iter().enumerate().filter(|(_, to)| is_free(**to)).take(COMPARED_TARGETS);
            if let Some((at, _)) = possible.min_by_key(|(_, to)| self.overlap(pg, from, **to)) {
                return Some((pg, targets.remove(at)?));
            }
        }
        None
    }

    fn apply(&mut self, pg: usize, from: usize, to: usize) {
        let n = self.domains.len();
        for device in &mut self.now[pg] {
            if *device == from {
                *device = to;
                continue;
            }
            self.shared[from * n + *device] -= 1;
            self.shared[*device * n + from] -= 1;
            self.shared[to * n + *device] += 1;
            self.shared[*device * n + to] += 1;
        }
        if let Some(at) = self.pgs_on[from].iter().rposition(|other| *other == pg) {
            self.pgs_on[from].remove(at);
        }
        self.pgs_on[to].push(pg);
    }
}
