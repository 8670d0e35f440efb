//! Chooses new target devices for lost replicas. Replicas on live devices never move.
//!
//! Each lost replica goes to an allowed device below its quota, preferring one that shares few PGs with the surviving
//! replicas, so that the rebuild is many-to-many. If all allowed devices are at their quota, a replica assigned earlier
//! in the same plan is redirected to free a place. Only if that fails does a device exceed its quota.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::{DeviceId, PoolId};

use super::{Candidate, FaultDomain, Move, ReplicaSet, quota, tie_breaker};

/// Failed `assign_by_chain` searches after which no more are tried, because each scans all assigned replicas.
const MAX_FAILED_SEARCHES: u32 = 32;

/// A lost replica that needs a new device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DisplacedReplica {
    /// The PG's index in the input list.
    pub pg: usize,
    /// The device whose replica is lost.
    pub from: DeviceId,
}

/// Returns a move for each lost replica that has an allowed target, at most one per PG; later calls handle the others.
/// `domains` must cover all devices in `replica_sets`, including non-candidates, because a lost replica occupies its
/// fault domain until it is moved.
pub fn choose_targets(
    pool: PoolId,
    replica_sets: &[ReplicaSet],
    copies: usize,
    candidates: &[Candidate],
    domains: &BTreeMap<DeviceId, FaultDomain>,
    displaced: &[DisplacedReplica],
) -> Vec<Move> {
    let mut table = Planner::new(pool, replica_sets, copies, candidates);
    let mut needs: Vec<TargetRequest> = Vec::with_capacity(displaced.len());
    let mut seen = BTreeSet::new();
    for replica in displaced {
        let need = table.target_request(replica_sets, domains, *replica);
        if need.choices > 0 && seen.insert(replica.pg) {
            needs.push(need);
        }
    }
    // Assign the replicas with the fewest possible targets first, before those targets fill up.
    needs.sort_by_key(|need| (need.choices, need.replica));
    let mut vain = 0;
    for at in 0..needs.len() {
        let best = table.best_target(&needs[at]);
        if table.deficit(best) > 0 || vain == MAX_FAILED_SEARCHES {
            table.assign(&needs, at, best);
        } else if !table.assign_by_chain(&needs, at) {
            vain += 1;
            table.assign(&needs, at, best);
        }
    }
    let target_of = |(need, target): (&TargetRequest, &Option<usize>)| {
        let to = table.devices[(*target)?].device;
        Some(Move { pg: need.replica.pg, from: need.replica.from, to })
    };
    let mut moves: Vec<Move> = needs.iter().zip(&table.targets).filter_map(target_of).collect();
    moves.sort();
    moves
}

/// A lost replica and the constraints on its target.
struct TargetRequest {
    replica: DisplacedReplica,
    /// The fault domains of the PG's other replicas.
    used_domains: Vec<FaultDomain>,
    /// The candidates, by index, that hold the PG's other replicas.
    peers: Vec<usize>,
    /// Number of devices that may take this replica.
    choices: usize,
}

/// Planning state. Candidates are addressed by index for speed: the loops run lost replicas x candidates times.
struct Planner {
    pool: PoolId,
    devices: Vec<Candidate>,
    index_of: BTreeMap<DeviceId, usize>,
    quotas: Vec<u32>,
    load: Vec<u32>,
    /// How many PGs two devices share, as an n x n matrix.
    shared_pgs: Vec<u32>,
    /// For each device, the indexes of the lost replicas assigned to it.
    assigned: Vec<BTreeSet<usize>>,
    /// For each lost replica, the index of its target device.
    targets: Vec<Option<usize>>,
}

impl Planner {
    fn new(pool: PoolId, replica_sets: &[ReplicaSet], copies: usize, candidates: &[Candidate]) -> Self {
        let mut devices: Vec<Candidate> = candidates.iter().copied().filter(|c| c.capacity.get() > 0).collect();
        devices.sort_by_key(|candidate| candidate.device);
        devices.dedup_by_key(|candidate| candidate.device);
        let index_of: BTreeMap<DeviceId, usize> =
            devices.iter().enumerate().map(|(index, c)| (c.device, index)).collect();
        let n = devices.len();
        let (mut load, mut shared_pgs) = (vec![0; n], vec![0; n * n]);
        for group in replica_sets {
            let here: Vec<usize> = group.iter().filter_map(|device| index_of.get(device).copied()).collect();
            for (position, one) in here.iter().enumerate() {
                load[*one] += 1;
                for other in &here[..position] {
                    shared_pgs[one * n + other] += 1;
                    shared_pgs[other * n + one] += 1;
                }
            }
        }
        let now = devices.iter().zip(&load).map(|(candidate, load)| (candidate.device, *load)).collect();
        // With fewer fault domains than replicas some PGs can still be repaired, so cap the count for the quotas.
        let copies = copies.min(super::fault_domains(&devices));
        let quotas = quota::quotas(replica_sets.len() as u32, copies, &devices, &now).unwrap_or_default();
        let quotas = devices.iter().map(|candidate| super::count(&quotas, candidate.device)).collect();
        Self {
            pool,
            devices,
            index_of,
            quotas,
            load,
            shared_pgs,
            assigned: vec![BTreeSet::new(); n],
            targets: Vec::new(),
        }
    }

    fn target_request(
        &self,
        replica_sets: &[ReplicaSet],
        domains: &BTreeMap<DeviceId, FaultDomain>,
        replica: DisplacedReplica,
    ) -> TargetRequest {
        let others: Vec<DeviceId> =
            replica_sets[replica.pg].iter().copied().filter(|device| *device != replica.from).collect();
        let mut need = TargetRequest {
            replica,
            used_domains: others.iter().filter_map(|device| domains.get(device).copied()).collect(),
            peers: others.iter().filter_map(|device| self.index_of.get(device).copied()).collect(),
            choices: 0,
        };
        need.choices = self.allowed(&need).count();
        need
    }

    /// Iterates over the devices that may take the replica (I5).
    fn allowed<'a>(&'a self, need: &'a TargetRequest) -> impl Iterator<Item = usize> + 'a {
        let free = |at: &usize| {
            let candidate = &self.devices[*at];
            candidate.device != need.replica.from && !need.used_domains.contains(&candidate.domain)
        };
        (0..self.devices.len()).filter(free)
    }

    fn deficit(&self, at: usize) -> u32 {
        self.quotas[at].saturating_sub(self.load[at])
    }

    /// Returns the best target. Among devices below their quota: the fewest PGs shared with the other replicas, then
    /// the largest deficit, both relative to the quota. If all are full: the one that would exceed its quota the least.
    fn best_target(&self, need: &TargetRequest) -> usize {
        let n = self.devices.len();
        let key = |at: usize| {
            // Fractions of the quota in units of 1/2^20, to stay in integers.
            let part = |count: u32| (u64::from(count) << 20) / u64::from(self.quotas[at].max(1));
            let shared = part(need.peers.iter().map(|peer| self.shared_pgs[at * n + peer]).sum());
            let hash = tie_breaker(self.pool, need.replica.pg as u32, self.devices[at].device);
            match self.deficit(at) {
                0 => (true, part(self.load[at] + 1), shared, hash),
                owed => (false, shared, u64::MAX - part(owed), hash),
            }
        };
        self.allowed(need).min_by_key(|at| key(*at)).expect("only replicas with an allowed target are considered")
    }

    /// Assigns a lost replica to device `to`, undoing its previous assignment if it has one.
    fn assign(&mut self, needs: &[TargetRequest], need: usize, to: usize) {
        let n = self.devices.len();
        self.targets.resize(self.targets.len().max(need + 1), None);
        let before = self.targets[need].replace(to);
        if let Some(before) = before {
            self.assigned[before].remove(&need);
            self.load[before] -= 1;
        }
        self.assigned[to].insert(need);
        self.load[to] += 1;
        for peer in &needs[need].peers {
            for (device, more) in before.map(|before| (before, false)).into_iter().chain([(to, true)]) {
                for at in [device * n + peer, peer * n + device] {
                    if more { self.shared_pgs[at] += 1 } else { self.shared_pgs[at] -= 1 }
                }
            }
        }
    }

    /// Assigns a lost replica by the shortest chain in which each device passes on one newly assigned replica, ending
    /// at a device below its quota. Returns `false` if there is no such chain.
    fn assign_by_chain(&mut self, needs: &[TargetRequest], need: usize) -> bool {
        // Breadth-first search. For each device reached: the lost replica that would move to it.
        let mut reached: BTreeMap<usize, usize> = self.allowed(&needs[need]).map(|to| (to, need)).collect();
        let mut queue: VecDeque<usize> = reached.keys().copied().collect();
        let mut end = None;
        while let Some(giver) = queue.pop_front().filter(|_| end.is_none()) {
            for passed in &self.assigned[giver] {
                for to in self.allowed(&needs[*passed]) {
                    if reached.contains_key(&to) {
                        continue;
                    }
                    reached.insert(to, *passed);
                    queue.push_back(to);
                    if self.deficit(to) > 0 {
                        end = end.or(Some(to));
                    }
                }
            }
        }
        if let Some(end) = end {
            self.apply_chain(needs, &reached, need, end);
        }
        end.is_some()
    }

    /// Applies a chain of reassignments backwards from `end`: each lost replica moves to the device that the one
    /// handled before it has vacated.
    fn apply_chain(&mut self, needs: &[TargetRequest], reached: &BTreeMap<usize, usize>, first: usize, end: usize) {
        let mut to = end;
        while let Some(passed) = reached.get(&to).copied() {
            let left = self.targets.get(passed).copied().flatten();
            self.assign(needs, passed, to);
            match left {
                Some(left) if passed != first => to = left,
                Some(_) | None => return,
            }
        }
    }
}
