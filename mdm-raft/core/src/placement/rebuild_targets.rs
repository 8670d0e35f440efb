//! Chooses new target devices for lost replicas. Replicas on live devices never move.
//!
//! Each lost replica goes to an allowed device below its quota, preferring one that shares few PGs with the surviving
//! replicas, so that the rebuild is many-to-many. If all allowed devices are at their quota, a replica assigned earlier
//! in the same plan is redirected to free a place. Only if that fails does a device exceed its quota.
//!
//! A PG moves one replica per plan. Its other lost replicas are assigned too, but only to reserve places: otherwise the
//! first moves could fill the only devices that the later ones may use.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::{DeviceId, PoolId};

use super::{Candidate, FaultDomain, Move, ReplicaSet, quota, tie_breaker};

/// Failed `assign_by_chain` searches after which no more are tried, because each scans all assigned replicas.
pub(super) const MAX_FAILED_SEARCHES: u32 = 32;

/// A lost replica that needs a new device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DisplacedReplica {
    /// The PG whose replica needs a new device, as an index into the planner's list of replica sets.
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
    let mut planner = Planner::new(pool, replica_sets, copies, candidates);
    let mut requests: Vec<TargetRequest> = Vec::with_capacity(displaced.len());
    let mut vacated_by_pg: BTreeMap<usize, Vec<DeviceId>> = BTreeMap::new();
    for replica in displaced {
        let vacated = vacated_by_pg.entry(replica.pg).or_default();
        let request = planner.target_request(replica_sets, domains, *replica, vacated);
        if request.choices > 0 && !vacated.contains(&replica.from) {
            vacated.push(replica.from);
            requests.push(request);
        }
    }
    // Assign the replicas with the fewest possible targets first, before those targets fill up. Deferred ones come
    // last, so that they cannot take the only free fault domain from a replica that moves now.
    requests.sort_by_key(|request| (request.is_deferred, request.choices, request.replica));
    let mut failed_searches = 0;
    for at in 0..requests.len() {
        let Some(best) = planner.best_target(&requests[at]) else { continue };
        if planner.deficit(best) > 0 || failed_searches == MAX_FAILED_SEARCHES {
            planner.assign(&requests, at, best);
        } else if !planner.assign_by_chain(&requests, at) {
            failed_searches += 1;
            planner.assign(&requests, at, best);
        }
    }
    let target_of = |(request, target): (&TargetRequest, &Option<usize>)| {
        let to = planner.devices[(*target)?].device;
        (!request.is_deferred).then_some(Move { pg: request.replica.pg, from: request.replica.from, to })
    };
    let mut moves: Vec<Move> = requests.iter().zip(&planner.targets).filter_map(target_of).collect();
    moves.sort();
    moves
}

/// A replica to be rebuilt, and the constraints on the device that may receive it.
struct TargetRequest {
    replica: DisplacedReplica,
    /// The fault domains of the PG's other replicas, which the rebuilt replica must avoid.
    used_domains: Vec<FaultDomain>,
    /// The devices, as indexes of candidates, that hold the other replicas of the PG being rebuilt.
    peers: Vec<usize>,
    /// The number of devices on which this lost replica may be rebuilt.
    choices: usize,
    /// Whether another replica of the PG moves first, so that this one is left to a later plan.
    is_deferred: bool,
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
    /// For each PG, the fault domain assigned to each of its lost replicas, by lost device.
    target_domains: Vec<BTreeMap<DeviceId, FaultDomain>>,
}

impl Planner {
    fn new(pool: PoolId, replica_sets: &[ReplicaSet], copies: usize, candidates: &[Candidate]) -> Self {
        let mut devices: Vec<Candidate> = candidates.iter().copied().filter(|c| c.capacity.get() > 0).collect();
        devices.sort_by_key(|candidate| candidate.device);
        devices.dedup_by_key(|candidate| candidate.device);
        let index_of: BTreeMap<DeviceId, usize> =
            devices.iter().enumerate().map(|(index, c)| (c.device, index)).collect();
        let n = devices.len();
        let mut load = vec![0; n];
        let mut shared_pgs = vec![0; n * n];
        for replicas in replica_sets {
            let here: Vec<usize> = replicas.iter().filter_map(|device| index_of.get(device).copied()).collect();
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
            target_domains: vec![BTreeMap::new(); replica_sets.len()],
        }
    }

    /// `vacated` lists the PG's lost replicas that move before this one.
    fn target_request(
        &self,
        replica_sets: &[ReplicaSet],
        domains: &BTreeMap<DeviceId, FaultDomain>,
        replica: DisplacedReplica,
        vacated: &[DeviceId],
    ) -> TargetRequest {
        let stays = |device: &DeviceId| *device != replica.from && !vacated.contains(device);
        let others: Vec<DeviceId> = replica_sets[replica.pg].iter().copied().filter(stays).collect();
        let mut request = TargetRequest {
            replica,
            used_domains: others.iter().filter_map(|device| domains.get(device).copied()).collect(),
            peers: others.iter().filter_map(|device| self.index_of.get(device).copied()).collect(),
            choices: 0,
            is_deferred: !vacated.is_empty(),
        };
        request.choices = self.allowed_targets(&request).count();
        request
    }

    /// Iterates over the devices that may take a lost replica; no two replicas may share a fault domain.
    fn allowed_targets<'a>(&'a self, request: &'a TargetRequest) -> impl Iterator<Item = usize> + 'a {
        let free = |at: &usize| {
            let candidate = &self.devices[*at];
            let DisplacedReplica { pg, from } = request.replica;
            candidate.device != from
                && !request.used_domains.contains(&candidate.domain)
                && self.target_domains[pg].iter().all(|(other, domain)| *other == from || *domain != candidate.domain)
        };
        (0..self.devices.len()).filter(free)
    }

    fn deficit(&self, at: usize) -> u32 {
        self.quotas[at].saturating_sub(self.load[at])
    }

    /// Returns the best target. Among devices below their quota: the fewest PGs shared with the other replicas, then
    /// the largest deficit, both relative to the quota. If all are full: the one that would exceed its quota the least.
    fn best_target(&self, request: &TargetRequest) -> Option<usize> {
        let n = self.devices.len();
        let key = |at: usize| {
            // Express replica counts as fractions of the device's quota in units of 1/2^20, to stay in integers.
            let fraction = |count: u32| (u64::from(count) << 20) / u64::from(self.quotas[at].max(1));
            let shared = fraction(request.peers.iter().map(|peer| self.shared_pgs[at * n + peer]).sum());
            let hash = tie_breaker(self.pool, request.replica.pg as u32, self.devices[at].device);
            match self.deficit(at) {
                0 => (true, fraction(self.load[at] + 1), shared, hash),
                deficit => (false, shared, u64::MAX - fraction(deficit), hash),
            }
        };
        self.allowed_targets(request).min_by_key(|at| key(*at))
    }

    /// Assigns a lost replica to device `to`, undoing its previous assignment if it has one.
    fn assign(&mut self, requests: &[TargetRequest], request: usize, to: usize) {
        let n = self.devices.len();
        self.targets.resize(self.targets.len().max(request + 1), None);
        let before = self.targets[request].replace(to);
        if let Some(before) = before {
            self.assigned[before].remove(&request);
            self.load[before] -= 1;
        }
        self.assigned[to].insert(request);
        self.load[to] += 1;
        let DisplacedReplica { pg, from } = requests[request].replica;
        self.target_domains[pg].insert(from, self.devices[to].domain);
        for peer in &requests[request].peers {
            for (device, more) in before.map(|before| (before, false)).into_iter().chain([(to, true)]) {
                for at in [device * n + peer, peer * n + device] {
                    if more { self.shared_pgs[at] += 1 } else { self.shared_pgs[at] -= 1 }
                }
            }
        }
    }

    /// Assigns a lost replica by the shortest chain in which each device passes on one newly assigned replica, ending
    /// at a device below its quota. Returns `false` if there is no such chain.
    fn assign_by_chain(&mut self, requests: &[TargetRequest], request: usize) -> bool {
        // Breadth-first search. For each device reached: the lost replica that would move to it.
        let mut reached: BTreeMap<usize, usize> =
            self.allowed_targets(&requests[request]).map(|to| (to, request)).collect();
        let mut queue: VecDeque<usize> = reached.keys().copied().collect();
        let mut end = None;
        while let Some(source) = queue.pop_front().filter(|_| end.is_none()) {
            for passed in &self.assigned[source] {
                for to in self.allowed_targets(&requests[*passed]) {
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
            self.apply_chain(requests, &reached, request, end);
        }
        end.is_some()
    }

    /// Applies a chain of reassignments backwards from `end`: each lost replica moves to the device that the one
    /// handled before it has vacated.
    fn apply_chain(&mut self, requests: &[TargetRequest], reached: &BTreeMap<usize, usize>, first: usize, end: usize) {
        let mut to = end;
        while let Some(passed) = reached.get(&to).copied() {
            let left = self.targets.get(passed).copied().flatten();
            self.assign(requests, passed, to);
            match left {
                Some(left) if passed != first => to = left,
                Some(_) | None => return,
            }
        }
    }
}
