//! Spreads each device's PGs over many *partners*: the devices with which it shares a PG, and which rebuild it.
//!
//! A split copies replica sets, so it adds PGs but no partners, and quotas do not notice that. Two replicas of different
//! PGs therefore swap their devices, which changes no device's load. The *defect* counts the PGs that two devices share
//! beyond their limit, and the partners that devices lack.
//!
//! **Invariant:** each swap that starts lowers the defect, whichever others are held back. So a rebalance ends.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, PoolId};

use super::{Candidate, FaultDomain, Move, ReplicaSet, tie_breaker};

/// A device should have this many partners, if its PGs and the other fault domains allow that.
pub const WANTED_PARTNERS: usize = 24;
/// Bounds the swaps that one plan evaluates, beyond [`MIN_TRIES`] for each replica. The leader plans every second.
const MAX_TRIES: usize = 100_000;
const MIN_TRIES: usize = 8;

/// Two moves in opposite directions, which must start together.
pub type Swap = [Move; 2];

/// A replica, as the index of its PG and its position there.
type Slot = (usize, usize);

/// The swaps of one plan. Each PG is in at most one, so wide PGs may need further plans.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Swaps {
    /// All swaps.
    pub planned: Vec<Swap>,
    /// Those that may start now.
    pub started: Vec<Swap>,
}

/// Plans the swaps that give the `candidates` more partners. `may_start` is asked for each that would help by itself.
/// Plans none while a replica is on another device.
pub fn swaps(replica_sets: &[ReplicaSet], candidates: &[Candidate], mut may_start: impl FnMut(&Swap) -> bool) -> Swaps {
    let mut swaps = Swaps::default();
    let Some(mut planned) = Layout::new(replica_sets, candidates) else { return swaps };
    let slots = || (0..).zip(replica_sets).flat_map(|(pg, set)| (0..set.len()).map(move |position| (pg, position)));
    let mut crowded: Vec<Slot> = slots().filter(|slot| planned.is_crowded(*slot)).collect();
    if crowded.is_empty() {
        return swaps;
    }
    // Neighbouring PGs are often alike, so both lists are shuffled.
    let mut all: Vec<Slot> = slots().collect();
    for list in [&mut crowded, &mut all] {
        list.sort_by_cached_key(|(pg, position)| tie_breaker(PoolId(0), *pg as u32, replica_sets[*pg][*position]));
    }
    let tries = (MAX_TRIES / crowded.len()).max(MIN_TRIES);
    let mut started = planned.clone();
    let mut is_taken = vec![false; replica_sets.len()];
    for (at, slot) in crowded.iter().copied().enumerate() {
        if is_taken[slot.0] || !planned.is_crowded(slot) {
            continue;
        }
        // A swap with another crowded replica helps twice.
        let others = crowded[at..].iter().take(tries).chain(all[at..].iter().chain(&all[..at]).take(tries));
        let Some(other) = planned.best_swap(slot, others.copied().filter(|other| !is_taken[other.0])) else { continue };
        let from = replica_sets[slot.0][slot.1];
        let to = replica_sets[other.0][other.1];
        let swap = [Move { pg: slot.0, from, to }, Move { pg: other.0, from: to, to: from }];
        planned.swap(slot, other);
        is_taken[slot.0] = true;
        is_taken[other.0] = true;
        swaps.planned.push(swap);
        if started.gain(slot, other) > 0 && may_start(&swap) {
            started.swap(slot, other);
            swaps.started.push(swap);
        }
    }
    swaps
}

/// A pool's replicas. Devices are indexes of candidates.
#[derive(Clone)]
struct Layout {
    pgs: Vec<Vec<usize>>,
    devices: Vec<Device>,
    defect: usize,
}

#[derive(Clone)]
struct Device {
    domain: FaultDomain,
    load: usize,
    /// The replicas in other fault domains.
    outside: usize,
    wanted_partners: usize,
    /// Each partner with the number of shared PGs, sorted.
    partners: Vec<(usize, usize)>,
}

impl Layout {
    fn new(replica_sets: &[ReplicaSet], candidates: &[Candidate]) -> Option<Self> {
        let index_of: BTreeMap<DeviceId, usize> = (0..).zip(candidates).map(|(at, it)| (it.device, at)).collect();
        let indexes = |set: &ReplicaSet| set.iter().map(|device| index_of.get(device).copied()).collect();
        let pgs: Vec<Vec<usize>> = replica_sets.iter().map(indexes).collect::<Option<_>>()?;
        let width = pgs.first()?.len();
        let mut loads = vec![0; candidates.len()];
        pgs.iter().flatten().for_each(|device| loads[*device] += 1);
        let mut domains: BTreeMap<FaultDomain, (usize, usize)> = BTreeMap::new();
        for (candidate, load) in candidates.iter().zip(&loads) {
            let (devices, replicas) = domains.entry(candidate.domain).or_default();
            *devices += 1;
            *replicas += load;
        }
        let total: usize = loads.iter().sum();
        let device = |(candidate, &load): (&Candidate, &usize)| {
            let (neighbours, inside) = domains[&candidate.domain];
            let wanted_partners =
                WANTED_PARTNERS.min(candidates.len() - neighbours).min(load * width.saturating_sub(1));
            Device { domain: candidate.domain, load, outside: total - inside, wanted_partners, partners: Vec::new() }
        };
        let devices: Vec<Device> = candidates.iter().zip(&loads).map(device).collect();
        let defect = devices.iter().map(|device| device.wanted_partners).sum();
        let mut layout = Self { pgs, devices, defect };
        for pg in 0..layout.pgs.len() {
            for position in 0..layout.pgs[pg].len() {
                for earlier in 0..position {
                    layout.share(layout.pgs[pg][position], layout.pgs[pg][earlier], true);
                }
            }
        }
        Some(layout)
    }

    /// Returns the most PGs that two devices should share: twice their share by load, and at least one.
    fn limit(&self, one: &Device, other: &Device) -> usize {
        let pairs = one.load * other.load * (self.pgs[0].len() - 1);
        (2 * pairs / one.outside.min(other.outside).max(1)).max(1)
    }

    /// Returns whether moving this replica away may lower the defect.
    fn is_crowded(&self, (pg, position): Slot) -> bool {
        let one = &self.devices[self.pgs[pg][position]];
        self.pgs[pg].iter().any(|partner| {
            let other = &self.devices[*partner];
            let shared = one.find(*partner).map_or(0, |at| one.partners[at].1);
            shared > 1 && (shared > self.limit(one, other) || one.lacks_partners() || other.lacks_partners())
        })
    }

    fn best_swap(&mut self, slot: Slot, others: impl Iterator<Item = Slot>) -> Option<Slot> {
        let mut best = (0, None);
        let mut helpful = 0;
        for other in others {
            let gain = self.gain(slot, other);
            helpful += usize::from(gain > 0);
            if gain > best.0 {
                best = (gain, Some(other));
            }
            if helpful == MIN_TRIES / 2 {
                break;
            }
        }
        best.1
    }

    /// Returns by how much a swap would lower the defect; zero if it would not, or is not allowed.
    fn gain(&mut self, one: Slot, other: Slot) -> usize {
        if !self.may_take(one, other) || !self.may_take(other, one) {
            return 0;
        }
        let before = self.defect;
        self.swap(one, other);
        let after = self.defect;
        self.swap(one, other);
        before.saturating_sub(after)
    }

    /// Returns whether the device of `source` may take the replica in `slot` (invariant I5).
    fn may_take(&self, (pg, position): Slot, source: Slot) -> bool {
        let device = self.pgs[source.0][source.1];
        let is_apart = |(at, other): (usize, &usize)| {
            *other != device && (at == position || self.devices[*other].domain != self.devices[device].domain)
        };
        self.pgs[pg].iter().enumerate().all(is_apart)
    }

    fn swap(&mut self, one: Slot, other: Slot) {
        let device = self.assign(one, self.pgs[other.0][other.1]);
        self.assign(other, device);
    }

    /// Gives a replica to `device`, and returns the device that had it.
    fn assign(&mut self, (pg, position): Slot, device: usize) -> usize {
        let former = std::mem::replace(&mut self.pgs[pg][position], device);
        for at in (0..self.pgs[pg].len()).filter(|at| *at != position) {
            self.share(former, self.pgs[pg][at], false);
            self.share(device, self.pgs[pg][at], true);
        }
        former
    }

    /// Counts one PG more or less that two devices share.
    fn share(&mut self, one: usize, other: usize, is_added: bool) {
        let limit = self.limit(&self.devices[one], &self.devices[other]);
        let (shared, mut change) = self.devices[one].count(other, is_added);
        change += self.devices[other].count(one, is_added).1;
        if shared > limit {
            change += if is_added { 1 } else { -1 };
        }
        self.defect = self.defect.saturating_add_signed(change);
    }
}

impl Device {
    fn find(&self, partner: usize) -> Result<usize, usize> {
        self.partners.binary_search_by_key(&partner, |(partner, _)| *partner)
    }

    const fn lacks_partners(&self) -> bool {
        self.partners.len() < self.wanted_partners
    }

    /// Returns the PGs that are shared with `partner`, including this one, and the change in the partners that it lacks.
    fn count(&mut self, partner: usize, is_added: bool) -> (usize, isize) {
        match self.find(partner) {
            Err(at) => {
                let change = -isize::from(self.lacks_partners());
                self.partners.insert(at, (partner, 1));
                (1, change)
            }
            Ok(at) if is_added => {
                self.partners[at].1 += 1;
                (self.partners[at].1, 0)
            }
            Ok(at) if self.partners[at].1 > 1 => {
                self.partners[at].1 -= 1;
                (self.partners[at].1 + 1, 0)
            }
            Ok(at) => {
                self.partners.remove(at);
                (1, isize::from(self.lacks_partners()))
            }
        }
    }
}
