//! Plans the replica moves that restore every device's quota after devices were added, resized, drained or lost.
//!
//! At least the replicas above the quotas must move. Each step moves one replica from a device over its quota directly
//! to one under its quota or, where fault domains forbid that, along the shortest chain of moves.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::DeviceId;

use super::{Candidate, FaultDomain, ReplicaSet, bulk_moves, count, pair, quota};

/// Above this many devices a rebalance begins with [`bulk_moves`]. The exhaustive search costs PGs per device times
/// devices for each move.
const MAX_DEVICES_FOR_SEARCH: usize = 32;

/// The move of one PG's replica from one device to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Move {
    /// The PG whose replica moves, as an index into the planner's list of replica sets.
    pub pg: usize,
    /// The device that a planned move takes the replica from.
    pub from: DeviceId,
    /// The device that a planned move puts the replica on.
    pub to: DeviceId,
}

/// Returns the moves that bring `replica_sets` to the quotas of `candidates`. Devices that are not candidates are
/// emptied.
///
/// Returns `None` if there are fewer fault domains than `copies`. Deterministic.
pub fn rebalance(replica_sets: &[ReplicaSet], copies: usize, candidates: &[Candidate]) -> Option<Vec<Move>> {
    plan_moves(replica_sets, copies, candidates, candidates.len() > MAX_DEVICES_FOR_SEARCH)
}

/// Like [`rebalance`], by exhaustive search alone. Commands apply this, so MDMs of all releases must get the same
/// result.
pub(super) fn search_moves(replica_sets: &[ReplicaSet], copies: usize, candidates: &[Candidate]) -> Option<Vec<Move>> {
    plan_moves(replica_sets, copies, candidates, false)
}

fn plan_moves(replica_sets: &[ReplicaSet], copies: usize, candidates: &[Candidate], bulk: bool) -> Option<Vec<Move>> {
    let mut now = BTreeMap::new();
    for device in replica_sets.iter().flatten() {
        *now.entry(*device).or_default() += 1;
    }
    let quotas = quota::quotas(replica_sets.len() as u32, copies, candidates, &now)?;
    let mut planner = Planner::new(replica_sets, candidates, quotas, now);
    planner.separate_fault_domains();
    if bulk {
        for step in bulk_moves::plan(&planner.replica_sets, candidates, &planner.quotas) {
            planner.apply(step);
        }
    }
    let mut stuck = BTreeSet::new();
    while let Some(from) = planner.most_overloaded(&stuck) {
        if !planner.relieve(from) {
            stuck.insert(from);
        }
    }
    Some(planner.moves())
}

struct Planner<'a> {
    before: &'a [ReplicaSet],
    replica_sets: Vec<ReplicaSet>,
    domains: BTreeMap<DeviceId, FaultDomain>,
    quotas: BTreeMap<DeviceId, u32>,
    load: BTreeMap<DeviceId, u32>,
    /// Indexes of the PGs with a replica on each device.
    pgs_by_device: BTreeMap<DeviceId, BTreeSet<usize>>,
    /// How many PGs two devices share. Keeping this low lets a rebuild read from many peers.
    shared_pgs: BTreeMap<(DeviceId, DeviceId), u32>,
}

impl<'a> Planner<'a> {
    fn new(
        before: &'a [ReplicaSet],
        candidates: &[Candidate],
        quotas: BTreeMap<DeviceId, u32>,
        load: BTreeMap<DeviceId, u32>,
    ) -> Self {
        let mut planner = Self {
            before,
            replica_sets: before.to_vec(),
            domains: candidates.iter().map(|c| (c.device, c.domain)).collect(),
            quotas,
            load,
            pgs_by_device: BTreeMap::new(),
            shared_pgs: BTreeMap::new(),
        };
        for (at, pg) in before.iter().enumerate() {
            for (position, device) in pg.iter().enumerate() {
                planner.pgs_by_device.entry(*device).or_default().insert(at);
                for other in &pg[..position] {
                    *planner.shared_pgs.entry(pair(*device, *other)).or_default() += 1;
                }
            }
        }
        planner
    }

    fn load(&self, device: DeviceId) -> u32 {
        count(&self.load, device)
    }

    fn quota(&self, device: DeviceId) -> u32 {
        count(&self.quotas, device)
    }

    /// Returns how many replicas the device has above its quota (its fair share by capacity).
    fn excess(&self, device: DeviceId) -> u32 {
        self.load(device).saturating_sub(self.quota(device))
    }

    fn is_under_quota(&self, device: DeviceId) -> bool {
        self.load(device) < self.quota(device)
    }

    fn most_overloaded(&self, except: &BTreeSet<DeviceId>) -> Option<DeviceId> {
        let over =
            self.load.keys().filter(|device| !except.contains(device)).map(|device| (self.excess(*device), *device));
        over.filter(|(over, _)| *over > 0).max_by(|a, b| a.0.cmp(&b.0).then_with(|| b.1.cmp(&a.1))).map(|(_, d)| d)
    }

    /// Whether the PG's replica may move from `from` to `to` without sharing a fault domain with another (invariant
    /// I5).
    fn may_move(&self, pg: usize, from: DeviceId, to: DeviceId) -> bool {
        let Some(domain) = self.domains.get(&to) else { return false };
        let copies = &self.replica_sets[pg];
        !copies.contains(&to)
            && copies.iter().filter(|device| **device != from).all(|device| self.domains.get(device) != Some(domain))
    }

    /// Separates replicas of a PG that share a fault domain, which happens when servers are put into a fault set later.
    fn separate_fault_domains(&mut self) {
        for at in 0..self.replica_sets.len() {
            let mut seen = BTreeSet::new();
            let pg = self.replica_sets[at].clone();
            for device in pg {
                let Some(domain) = self.domains.get(&device) else { continue };
                if seen.insert(*domain) {
                    continue;
                }
                let emptiest = self
                    .domains
                    .keys()
                    .copied()
                    .filter(|to| self.may_move(at, device, *to))
                    .max_by_key(|to| i64::from(self.quota(*to)) - i64::from(self.load(*to)));
                if let Some(to) = emptiest {
                    self.apply(Move { pg: at, from: device, to });
                }
            }
        }
    }

    /// Moves one replica off a device for a rebalance. Returns `false` if no chain of moves allows that.
    fn relieve(&mut self, from: DeviceId) -> bool {
        let Some(path) = self.direct_move(from).map(|step| vec![step]).or_else(|| self.chain(from)) else {
            return false;
        };
        for step in path {
            self.apply(step);
        }
        true
    }

    /// Returns the best direct move to a device under its quota. Prefers PGs with the fewest possible targets, which
    /// would otherwise need chains; then targets that share few PGs with the other replicas; then moving a secondary.
    fn direct_move(&self, from: DeviceId) -> Option<Move> {
        let targets: Vec<DeviceId> =
            self.quotas.keys().copied().filter(|device| self.is_under_quota(*device)).collect();
        let moves = self.pgs_by_device.get(&from)?.iter().flat_map(|pg| {
            let allowed: Vec<_> = targets.iter().copied().filter(|to| self.may_move(*pg, from, *to)).collect();
            let choices = allowed.len();
            allowed.into_iter().map(move |to| (choices, Move { pg: *pg, from, to }))
        });
        let best = moves.min_by_key(|(choices, step)| {
            let others = self.replica_sets[step.pg].iter().filter(|device| **device != from);
            let shared: u32 = others.map(|other| count(&self.shared_pgs, pair(step.to, *other))).sum();
            (*choices, shared, self.replica_sets[step.pg].first() == Some(&from), *step)
        });
        best.map(|(_, step)| step)
    }

    /// Returns the shortest chain in which each device passes one replica to the next, ending at a device under its
    /// quota.
    fn chain(&self, from: DeviceId) -> Option<Vec<Move>> {
        let mut reached: BTreeMap<DeviceId, Move> = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(source) = queue.pop_front() {
            for pg in self.pgs_by_device.get(&source).into_iter().flatten() {
                for to in self.quotas.keys().copied() {
                    if to == from || reached.contains_key(&to) || !self.may_move(*pg, source, to) {
                        continue;
                    }
                    reached.insert(to, Move { pg: *pg, from: source, to });
                    if self.is_under_quota(to)
                        && let Some(path) = self.path(&reached, from, to)
                    {
                        return Some(path);
                    }
                    queue.push_back(to);
                }
            }
        }
        None
    }

    /// Returns the chain that ends at `to`, or `None` if it moves the same PG twice: each move was only validated on
    /// its own.
    fn path(&self, reached: &BTreeMap<DeviceId, Move>, from: DeviceId, to: DeviceId) -> Option<Vec<Move>> {
        let mut path = Vec::new();
        let mut at = to;
        while at != from {
            let step = *reached.get(&at)?;
            path.push(step);
            at = step.from;
        }
        let pgs: BTreeSet<usize> = path.iter().map(|step| step.pg).collect();
        (pgs.len() == path.len()).then_some(path)
    }

    fn apply(&mut self, step: Move) {
        let Move { pg, from, to } = step;
        let copies = &mut self.replica_sets[pg];
        let Some(position) = copies.iter().position(|device| *device == from) else { return };
        copies[position] = to;
        for other in self.replica_sets[pg].iter().filter(|device| **device != to) {
            *self.shared_pgs.entry(pair(from, *other)).or_default() -= 1;
            *self.shared_pgs.entry(pair(to, *other)).or_default() += 1;
        }
        *self.load.entry(from).or_default() -= 1;
        *self.load.entry(to).or_default() += 1;
        self.pgs_by_device.entry(from).or_default().remove(&pg);
        self.pgs_by_device.entry(to).or_default().insert(pg);
    }

    /// Returns the net moves, so that a replica which was reassigned several times moves only once.
    fn moves(&self) -> Vec<Move> {
        let mut moves = Vec::new();
        for (pg, (before, after)) in self.before.iter().zip(&self.replica_sets).enumerate() {
            let removed = before.iter().filter(|device| !after.contains(device));
            let added = after.iter().filter(|device| !before.contains(device));
            moves.extend(removed.zip(added).map(|(from, to)| Move { pg, from: *from, to: *to }));
        }
        moves
    }
}
