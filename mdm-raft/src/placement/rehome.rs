//! Chooses new target devices for lost replicas. Replicas on live devices never move.
//!
//! Each lost replica goes to an allowed device below its quota, preferring one that shares few PGs with the surviving
//! replicas, so that the rebuild is many-to-many. If all allowed devices are at their quota, a replica assigned earlier
//! in the same plan is redirected to free a place. Only if that fails does a device exceed its quota.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::{DeviceId, PoolId};

use super::{Candidate, Copies, FaultDomain, Move, quota, spread};

/// Failed `make_room` searches after which no more are tried, because each scans all assigned replicas.
const VAIN_SEARCHES: u32 = 32;

/// A lost replica that needs a new device.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Orphan {
    /// The PG's index in the input list.
    pub group: usize,
    /// The device whose replica is lost.
    pub from: DeviceId,
}

/// Returns a move for each lost replica that has an allowed target, at most one per PG; later calls handle the others.
/// `domains` must cover all devices in `groups`, including non-candidates, because a lost replica occupies its fault
/// domain until it is moved.
pub fn rehome(
    pool: PoolId,
    groups: &[Copies],
    copies: usize,
    candidates: &[Candidate],
    domains: &BTreeMap<DeviceId, FaultDomain>,
    orphans: &[Orphan],
) -> Vec<Move> {
    let mut table = Table::new(pool, groups, copies, candidates);
    let mut needs: Vec<Need> = Vec::with_capacity(orphans.len());
    let mut seen = BTreeSet::new();
    for orphan in orphans {
        let need = table.need(groups, domains, *orphan);
        if need.choices > 0 && seen.insert(orphan.group) {
            needs.push(need);
        }
    }
    // Assign the replicas with the fewest possible targets first, before those targets fill up.
    needs.sort_by_key(|need| (need.choices, need.orphan));
    let mut vain = 0;
    for at in 0..needs.len() {
        let best = table.best(&needs[at]);
        if table.owed(best) > 0 || vain == VAIN_SEARCHES {
            table.give(&needs, at, best);
        } else if !table.make_room(&needs, at) {
            vain += 1;
            table.give(&needs, at, best);
        }
    }
    let home = |(need, home): (&Need, &Option<usize>)| {
        let to = table.devices[(*home)?].device;
        Some(Move { group: need.orphan.group, from: need.orphan.from, to })
    };
    let mut moves: Vec<Move> = needs.iter().zip(&table.homes).filter_map(home).collect();
    moves.sort();
    moves
}

/// A lost replica and the constraints on its target.
struct Need {
    orphan: Orphan,
    /// The fault domains of the PG's other replicas.
    taken: Vec<FaultDomain>,
    /// The candidates, by index, that hold the PG's other replicas.
    peers: Vec<usize>,
    /// Number of allowed targets.
    choices: usize,
}

/// Planning state. Candidates are addressed by index for speed: the loops run lost replicas x candidates times.
struct Table {
    pool: PoolId,
    devices: Vec<Candidate>,
    at: BTreeMap<DeviceId, usize>,
    quotas: Vec<u32>,
    load: Vec<u32>,
    /// How many PGs two devices share, as an n x n matrix.
    together: Vec<u32>,
    /// For each device, the indexes of the needs assigned to it.
    given: Vec<BTreeSet<usize>>,
    /// For each need, the index of its target device.
    homes: Vec<Option<usize>>,
}

impl Table {
    fn new(pool: PoolId, groups: &[Copies], copies: usize, candidates: &[Candidate]) -> Self {
        let mut devices: Vec<Candidate> = candidates.iter().copied().filter(|c| c.capacity.get() > 0).collect();
        devices.sort_by_key(|candidate| candidate.device);
        devices.dedup_by_key(|candidate| candidate.device);
        let at: BTreeMap<DeviceId, usize> = devices.iter().enumerate().map(|(at, c)| (c.device, at)).collect();
        let n = devices.len();
        let (mut load, mut together) = (vec![0; n], vec![0; n * n]);
        for group in groups {
            let here: Vec<usize> = group.iter().filter_map(|device| at.get(device).copied()).collect();
            for (position, one) in here.iter().enumerate() {
                load[*one] += 1;
                for other in &here[..position] {
                    together[one * n + other] += 1;
                    together[other * n + one] += 1;
                }
            }
        }
        let now = devices.iter().zip(&load).map(|(candidate, load)| (candidate.device, *load)).collect();
        // With fewer fault domains than replicas some PGs can still be repaired, so cap the count for the quotas.
        let copies = copies.min(super::fault_domains(&devices));
        let quotas = quota::quotas(groups.len() as u32, copies, &devices, &now).unwrap_or_default();
        let quotas = devices.iter().map(|candidate| super::count(&quotas, candidate.device)).collect();
        Self { pool, devices, at, quotas, load, together, given: vec![BTreeSet::new(); n], homes: Vec::new() }
    }

    fn need(&self, groups: &[Copies], domains: &BTreeMap<DeviceId, FaultDomain>, orphan: Orphan) -> Need {
        let others: Vec<DeviceId> =
            groups[orphan.group].iter().copied().filter(|device| *device != orphan.from).collect();
        let mut need = Need {
            orphan,
            taken: others.iter().filter_map(|device| domains.get(device).copied()).collect(),
            peers: others.iter().filter_map(|device| self.at.get(device).copied()).collect(),
            choices: 0,
        };
        need.choices = self.allowed(&need).count();
        need
    }

    /// Iterates over the devices that may take the replica (I5).
    fn allowed<'a>(&'a self, need: &'a Need) -> impl Iterator<Item = usize> + 'a {
        let free = |at: &usize| {
            let candidate = &self.devices[*at];
            candidate.device != need.orphan.from && !need.taken.contains(&candidate.domain)
        };
        (0..self.devices.len()).filter(free)
    }

    fn owed(&self, at: usize) -> u32 {
        self.quotas[at].saturating_sub(self.load[at])
    }

    /// Returns the best target. Among devices below their quota: the fewest PGs shared with the other replicas, then
    /// the largest deficit, both relative to the quota. If all are full: the one that would exceed its quota the least.
    fn best(&self, need: &Need) -> usize {
        let n = self.devices.len();
        let key = |at: usize| {
            // Fractions of the quota in units of 1/2^20, to stay in integers.
            let part = |count: u32| (u64::from(count) << 20) / u64::from(self.quotas[at].max(1));
            let shared = part(need.peers.iter().map(|peer| self.together[at * n + peer]).sum());
            let hash = spread(self.pool, need.orphan.group as u32, self.devices[at].device);
            match self.owed(at) {
                0 => (true, part(self.load[at] + 1), shared, hash),
                owed => (false, shared, u64::MAX - part(owed), hash),
            }
        };
        self.allowed(need).min_by_key(|at| key(*at)).expect("only replicas with an allowed target are considered")
    }

    /// Assigns a need to device `to`, undoing its previous assignment if it has one.
    fn give(&mut self, needs: &[Need], need: usize, to: usize) {
        let n = self.devices.len();
        self.homes.resize(self.homes.len().max(need + 1), None);
        let before = self.homes[need].replace(to);
        if let Some(before) = before {
            self.given[before].remove(&need);
            self.load[before] -= 1;
        }
        self.given[to].insert(need);
        self.load[to] += 1;
        for peer in &needs[need].peers {
            for (device, more) in before.map(|before| (before, false)).into_iter().chain([(to, true)]) {
                for at in [device * n + peer, peer * n + device] {
                    if more { self.together[at] += 1 } else { self.together[at] -= 1 }
                }
            }
        }
    }

    /// Assigns a need by the shortest chain in which each device passes on one newly assigned replica, ending at a
    /// device below its quota. Returns `false` if there is no such chain.
    fn make_room(&mut self, needs: &[Need], need: usize) -> bool {
        // Breadth-first search. For each device reached: the need that would move to it.
        let mut reached: BTreeMap<usize, usize> = self.allowed(&needs[need]).map(|to| (to, need)).collect();
        let mut queue: VecDeque<usize> = reached.keys().copied().collect();
        let mut end = None;
        while let Some(giver) = queue.pop_front().filter(|_| end.is_none()) {
            for passed in &self.given[giver] {
                for to in self.allowed(&needs[*passed]) {
                    if reached.contains_key(&to) {
                        continue;
                    }
                    reached.insert(to, *passed);
                    queue.push_back(to);
                    if self.owed(to) > 0 {
                        end = end.or(Some(to));
                    }
                }
            }
        }
        if let Some(end) = end {
            self.pass_on(needs, &reached, need, end);
        }
        end.is_some()
    }

    /// Applies a chain backwards from `end`: each need moves to the device that the need handled before it has vacated.
    fn pass_on(&mut self, needs: &[Need], reached: &BTreeMap<usize, usize>, first: usize, end: usize) {
        let mut to = end;
        while let Some(passed) = reached.get(&to).copied() {
            let left = self.homes.get(passed).copied().flatten();
            self.give(needs, passed, to);
            match left {
                Some(left) if passed != first => to = left,
                Some(_) | None => return,
            }
        }
    }
}
