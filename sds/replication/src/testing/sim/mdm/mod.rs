//! A model of the MDM as one atomic service: configurations by compare-and-set, liveness, incarnations.
//!
//! It follows the real MDM's rules (`state::apply::pg`, `state::pg_activation`, `state::rebuild::replica_moves`), but
//! omits pools, maintenance, recovery and proof of death. A rule that differs here hides real bugs and reports false
//! ones.

mod holders;

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Epoch, Incarnation, Member, PgId, SdsId, VolatilityId};

use crate::{CoreConfig, Proposal, ProposalReason, testing::bugs::Bug};

/// A device is declared lost after this many nanoseconds without a heartbeat.
const DOWN_AFTER_NS: u64 = 3_000_000_000;

#[derive(Clone)]
struct Placement {
    targets: Targets,
    config: CoreConfig,
    /// The replicas that have every acknowledged write until the configuration is activated; then empty (safety rule
    /// S11).
    holders: Vec<Member>,
    /// Replicas that restarted, and so lost unflushed writes that other replicas may still have in memory (safety rule
    /// S14).
    lost_memory: BTreeSet<DeviceId>,
}

/// The devices that the simulated MDM has assigned to hold a PG's replicas.
#[derive(Clone, PartialEq, Eq)]
struct Targets {
    /// The PG's devices. During a replica move there is one extra, the last, which receives the replica.
    replicas: Vec<DeviceId>,
    leaving: Option<DeviceId>,
}

/// A device restart, with the old and new incarnations.
#[derive(Clone, Copy)]
struct Restart {
    device: DeviceId,
    before: Incarnation,
    now: Incarnation,
}

impl Restart {
    fn is_of(&self, member: &Member) -> bool {
        self.device == member.device && self.before == member.incarnation
    }
}

/// The simulator's model of the MDM, which decides the PGs' configurations.
#[derive(Default)]
pub(super) struct Mdm {
    pgs: BTreeMap<PgId, Placement>,
    /// Each device's registered incarnation and last heartbeat.
    devices: BTreeMap<DeviceId, (Incarnation, u64)>,
    lost: BTreeSet<DeviceId>,
    /// The devices that stay lost although their heartbeats arrive (safety rule S40).
    pub(super) withheld: BTreeSet<DeviceId>,
    /// The pool acknowledges writes from memory (safety rule S14).
    pub(super) writeback: bool,
    /// PGs whose replicas all lost their unflushed writes, not yet recorded in the linearizability history.
    pub(super) forgotten: Vec<PgId>,
    /// The number of replica moves between devices that the simulated MDM has completed.
    pub(super) moves_done: u64,
    /// The number of replicas removed because they restarted from older files (safety rule S26).
    pub(super) excluded: u64,
}

pub(super) fn member(device: DeviceId, incarnation: Incarnation) -> Member {
    Member { device, sds: SdsId(device.0), incarnation }
}

impl Mdm {
    pub(super) fn new(writeback: bool) -> Self {
        Self { writeback, ..Self::default() }
    }

    pub(super) fn create(&mut self, pg: PgId, replicas: Vec<DeviceId>, incarnation: Incarnation) {
        let in_sync = replicas.iter().map(|device| member(*device, incarnation)).collect();
        let primary = replicas.first().copied();
        let config = CoreConfig {
            pg,
            epoch: Epoch(1),
            primary,
            in_sync,
            min_in_sync: 1,
            volatility: VolatilityId(1),
            writeback: self.writeback,
            forced: false,
            needs_activation: false,
            coding: None,
        };
        // Only registered devices get replicas.
        self.devices.extend(replicas.iter().map(|device| (*device, (incarnation, 0))));
        let targets = Targets { replicas, leaving: None };
        self.pgs.insert(pg, Placement { targets, config, holders: Vec::new(), lost_memory: BTreeSet::new() });
    }

    /// Splits each PG into two whose indexes differ by `apart`. Both start a new epoch with the same members.
    pub(super) fn split_pgs(&mut self, apart: u32) {
        for pg in self.pgs() {
            let placement = self.pgs.get_mut(&pg).expect("just seen");
            placement.config.epoch = placement.config.epoch.next();
            let mut child = placement.clone();
            child.config.pg.index.0 += apart;
            self.pgs.insert(child.config.pg, child);
        }
    }

    pub(super) fn pgs(&self) -> Vec<PgId> {
        self.pgs.keys().copied().collect()
    }

    pub(super) fn config(&self, pg: PgId) -> &CoreConfig {
        &self.pgs[&pg].config
    }

    pub(super) fn replicas(&self, pg: PgId) -> &[DeviceId] {
        &self.pgs[&pg].targets.replicas
    }

    pub(super) fn leaving(&self, pg: PgId) -> Option<DeviceId> {
        self.pgs[&pg].targets.leaving
    }

    /// Returns whether this is the incarnation in which the device last registered with the MDM.
    pub(super) fn is_registered(&self, member: Member) -> bool {
        self.devices.get(&member.device).is_some_and(|(incarnation, _)| *incarnation == member.incarnation)
    }

    /// Starts moving a replica of a healthy PG. Returns `false` if that is not possible.
    pub(super) fn begin_move(&mut self, pg: PgId, from: DeviceId, to: DeviceId) -> bool {
        let Placement { config, targets, .. } = &self.pgs[&pg];
        let whole = targets.leaving.is_none() && config.in_sync.len() == targets.replicas.len();
        let possible = whole && config.primary.is_some() && config.in_sync.iter().all(|member| self.is_alive(*member));
        if !possible || targets.replicas.contains(&to) || self.alive(to).is_none() {
            return false;
        }
        let mut replicas = targets.replicas.clone();
        replicas.push(to);
        self.assign(pg, Targets { replicas, leaving: Some(from) });
        true
    }

    /// Reassigns a lost replica that has no unique data to `to`. Returns `false` if that is not possible.
    pub(super) fn move_lost(&mut self, pg: PgId, to: DeviceId) -> bool {
        let Placement { config, targets, .. } = &self.pgs[&pg];
        let lost = |device: &DeviceId| self.lost.contains(device) && !self.counts(pg, *device);
        let index = targets.replicas.iter().position(lost);
        let Some(index) = index.filter(|_| config.primary.is_some() && targets.leaving.is_none()) else {
            return false;
        };
        if targets.replicas.contains(&to) || self.alive(to).is_none() {
            return false;
        }
        let mut replicas = targets.replicas.clone();
        replicas[index] = to;
        self.assign(pg, Targets { replicas, leaving: None });
        true
    }

    fn assign(&mut self, pg: PgId, targets: Targets) {
        let config = self.config(pg).clone();
        self.open_epoch_on(pg, targets, config.in_sync, config.primary);
    }

    /// Makes `to` the primary if it is a live in-sync replica.
    pub(super) fn move_primary(&mut self, pg: PgId, to: DeviceId) {
        let Placement { config, targets, .. } = &self.pgs[&pg];
        let may = config.in_sync.iter().any(|member| member.device == to && self.is_alive(*member));
        if may && config.primary.is_some() {
            let targets = targets.clone();
            let in_sync = config.in_sync.clone();
            self.open_epoch_on(pg, targets, in_sync, Some(to));
        }
    }

    /// Cancels a move to a lost target. The target stayed assigned while it could still be made primary (safety rule
    /// S11).
    fn cancel_move_to_down(&mut self, pg: PgId) {
        let placement = &self.pgs[&pg];
        if placement.move_target().is_some_and(|target| self.lost.contains(&target)) {
            self.assign(pg, placement.without_move());
        }
    }

    fn alive(&self, device: DeviceId) -> Option<Member> {
        let (incarnation, _) = self.devices.get(&device)?;
        (!self.lost.contains(&device)).then(|| member(device, *incarnation))
    }

    fn is_alive(&self, member: Member) -> bool {
        self.alive(member.device) == Some(member)
    }

    /// Returns a PG's running replicas that are out of sync and so need a resync.
    pub(super) fn joiners(&self, pg: PgId) -> Vec<Member> {
        let placement = &self.pgs[&pg];
        let alive = placement.targets.replicas.iter().filter_map(|device| self.alive(*device));
        alive.filter(|member| !placement.config.in_sync.contains(member)).collect()
    }

    pub(super) fn all_in_sync(&self) -> bool {
        let all = |placement: &Placement| {
            placement.config.in_sync.len() == placement.targets.replicas.len()
                && placement.config.primary.is_some()
                && placement.config.in_sync.iter().all(|member| self.is_alive(*member))
        };
        self.pgs.values().all(all)
    }

    /// Registers a new incarnation of a device.
    pub(super) fn register(&mut self, now: u64, device: DeviceId, incarnation: Incarnation) {
        let before = self.devices.get(&device).map(|known| known.0);
        if before >= Some(incarnation) {
            return;
        }
        self.devices.insert(device, (incarnation, now));
        self.lost.remove(&device);
        let restart = before.map(|before| Restart { device, before, now: incarnation });
        self.settle(&BTreeSet::from([device]), restart);
    }

    pub(super) fn heartbeat(&mut self, now: u64, device: DeviceId, incarnation: Incarnation) {
        let Some(known) = self.devices.get_mut(&device).filter(|known| known.0 == incarnation) else { return };
        known.1 = now;
        if !self.withheld.contains(&device) && self.lost.remove(&device) {
            self.settle(&BTreeSet::from([device]), None);
        }
    }

    pub(super) fn is_down(&self, device: DeviceId) -> bool {
        self.lost.contains(&device)
    }

    pub(super) fn mark_down(&mut self, device: DeviceId) {
        if self.lost.insert(device) {
            self.settle(&BTreeSet::from([device]), None);
        }
    }

    /// Declares devices lost whose heartbeats have timed out.
    pub(super) fn detect_failures(&mut self, now: u64) {
        let is_overdue = |known: &(Incarnation, u64)| now.saturating_sub(known.1) > DOWN_AFTER_NS;
        let newly: Vec<DeviceId> =
            self.devices.iter().filter(|(_, known)| is_overdue(known)).map(|(d, _)| *d).collect();
        let newly: BTreeSet<DeviceId> = newly.into_iter().filter(|device| self.lost.insert(*device)).collect();
        if !newly.is_empty() {
            self.settle(&newly, None);
        }
    }

    /// Updates every PG with a replica on a `touched` device to match current liveness.
    fn settle(&mut self, touched: &BTreeSet<DeviceId>, restart: Option<Restart>) {
        for pg in self.pgs() {
            let complete = self.complete(pg).iter().map(|member| member.device);
            if complete.chain(self.pgs[&pg].move_target()).any(|device| touched.contains(&device)) {
                self.settle_one(pg, restart);
            }
        }
    }

    fn settle_one(&mut self, pg: PgId, restart: Option<Restart>) {
        let lost_memory = self.note_memory_loss(pg, restart);
        let follow = |member: &mut Member| {
            if let Some(restarted) = restart.filter(|restarted| restarted.is_of(member)) {
                member.incarnation = restarted.now;
            }
        };
        let placement = self.pgs.get_mut(&pg).expect("known PG");
        placement.holders.iter_mut().for_each(follow);
        let mut in_sync = placement.config.in_sync.clone();
        in_sync.iter_mut().for_each(follow);
        let placement = &self.pgs[&pg];
        let survivors = self.next_in_sync(placement, &in_sync, &lost_memory);
        let primary = self.choose_primary(placement.config.primary, &survivors, placement.config.epoch);
        // S14: no replica remains that has the acknowledged but unflushed writes.
        let lost = !survivors.is_empty() && survivors.iter().all(|member| lost_memory.contains(&member.device));
        if !survivors.is_empty() {
            in_sync = survivors;
        }
        let is_there = placement.move_target().is_none_or(|target| !self.lost.contains(&target));
        let targets = if primary.is_some() && is_there { placement.targets.clone() } else { placement.without_move() };
        self.open_epoch_on(pg, targets, in_sync, primary);
        // A replica that restarted and left the in-sync set still has all durable writes.
        self.pgs.get_mut(&pg).expect("known PG").holders.iter_mut().for_each(follow);
        if lost {
            self.forgotten.push(pg);
        }
    }

    /// Keeps the primary if it is alive and in sync; otherwise picks an arbitrary live member.
    fn choose_primary(&self, primary: Option<DeviceId>, in_sync: &[Member], epoch: Epoch) -> Option<DeviceId> {
        let alive: Vec<DeviceId> =
            in_sync.iter().filter(|member| self.is_alive(**member)).map(|member| member.device).collect();
        let stays = primary.filter(|primary| alive.contains(primary));
        stays.or_else(|| alive.get(epoch.0 as usize % alive.len().max(1)).copied())
    }

    /// Returns the live replicas that form the next in-sync set; empty if none may serve (safety rules S2, S11, S14).
    fn next_in_sync(&self, placement: &Placement, in_sync: &[Member], lost_memory: &BTreeSet<DeviceId>) -> Vec<Member> {
        let alive = |members: &[Member]| -> Vec<Member> {
            members.iter().copied().filter(|member| self.is_alive(*member)).collect()
        };
        let choices = [alive(in_sync), alive(&placement.holders)];
        let knows = |member: &Member| !lost_memory.contains(&member.device);
        if let Some(choice) = choices.iter().find(|choice| choice.iter().any(knows)) {
            return choice.iter().copied().filter(knows).collect();
        }
        let mut all = in_sync.iter().chain(&placement.holders);
        if !lost_memory.is_empty() && all.any(|member| knows(member) && self.is_registered(*member)) {
            return Vec::new();
        }
        let [in_sync, holders] = choices;
        if holders.len() > in_sync.len() { holders } else { in_sync }
    }

    fn note_memory_loss(&mut self, pg: PgId, restart: Option<Restart>) -> BTreeSet<DeviceId> {
        let restart = restart.filter(|restarted| self.complete(pg).iter().any(|member| restarted.is_of(member)));
        let lost_memory = &mut self.pgs.get_mut(&pg).expect("known PG").lost_memory;
        if self.writeback && !Bug::RestartStaysInSync.is_planted() {
            lost_memory.extend(restart.map(|restarted| restarted.device));
        }
        lost_memory.clone()
    }

    /// Applies a primary's proposal by compare-and-set. Returns `false` if it can never commit.
    pub(super) fn propose(&mut self, proposal: &Proposal, from: Member) -> bool {
        let pg = proposal.pg;
        let config = self.config(proposal.pg).clone();
        let current = config.epoch == proposal.expected_epoch && config.primary_member() == Some(from);
        if !current || !self.is_alive(from) {
            return false;
        }
        if let ProposalReason::HolderComplete(holder) = proposal.reason {
            return self.complete_holder(pg, holder);
        }
        if let ProposalReason::HolderIncomplete(holder) = proposal.reason {
            return self.mark_incomplete(pg, holder);
        }
        if let ProposalReason::LostWrites(member) = proposal.reason {
            return self.exclude(pg, member.device);
        }
        if let ProposalReason::HasNewerWrites(member) = proposal.reason {
            if self.is_alive(member) {
                let targets = self.pgs[&pg].targets.clone();
                self.open_epoch_on(pg, targets, config.in_sync, Some(member.device));
            }
            return self.is_alive(member);
        }
        if proposal.in_sync.is_empty() {
            return false;
        }
        if proposal.reason == ProposalReason::Activation {
            self.pgs.get_mut(&pg).expect("known PG").activate();
            self.cancel_move_to_down(pg);
            return true;
        }
        let placement = &self.pgs[&pg];
        let new = |member: &&Member| !config.in_sync.contains(member);
        let adds_member = proposal.in_sync.iter().any(|member| new(&member));
        // S11: only an activated primary adds a joiner, and only in the incarnation that was resynced (safety rule S2).
        let may_join = |member: &Member| placement.holders.is_empty() && self.is_alive(*member);
        if !proposal.in_sync.iter().filter(new).all(may_join) {
            return false;
        }
        let Some(primary) = self.choose_primary(config.primary, &proposal.in_sync, config.epoch) else { return false };
        let (targets, in_sync, primary) = self.complete_move(placement, proposal.in_sync.clone(), primary);
        let arrived = targets != placement.targets;
        let swaps = adds_member && in_sync.len() >= config.in_sync.len();
        self.open_epoch_on(pg, targets, in_sync, Some(primary));
        let placement = self.pgs.get_mut(&pg).expect("known PG");
        if swaps {
            // The in-sync set did not shrink and its primary already serves, so the new epoch needs no activation
            // (safety rule S11).
            placement.activate();
        }
        // The primary is serving, so the forced promotion is complete.
        placement.config.forced = false;
        self.moves_done += u64::from(arrived);
        true
    }

    /// Completes a move once the target is in sync: removes the source, and replaces it as primary if necessary.
    fn complete_move(
        &self,
        placement: &Placement,
        in_sync: Vec<Member>,
        primary: DeviceId,
    ) -> (Targets, Vec<Member>, DeviceId) {
        if let Some(targets) = placement.after_move(&in_sync) {
            let mut stays = in_sync.clone();
            stays.retain(|member| targets.replicas.contains(&member.device));
            if let Some(next) = self.choose_primary(Some(primary), &stays, placement.config.epoch) {
                return (targets, stays, next);
            }
        }
        (placement.targets.clone(), in_sync, primary)
    }

    /// Removes a replica that lacks committed writes, also from the candidates for primary (safety rule S26). Returns
    /// `false` if it is the only one.
    fn exclude(&mut self, pg: PgId, device: DeviceId) -> bool {
        let placement = self.pgs.get_mut(&pg).expect("known PG");
        let without = |members: &[Member]| -> Vec<Member> {
            members.iter().copied().filter(|member| member.device != device).collect()
        };
        let mut rest = without(&placement.config.in_sync);
        if rest.is_empty() {
            rest = without(&placement.holders);
        }
        if rest.is_empty() {
            return false;
        }
        placement.holders = without(&placement.holders);
        let lost_memory = placement.lost_memory.clone();
        let placement = &self.pgs[&pg];
        let survivors = self.next_in_sync(placement, &rest, &lost_memory);
        let primary = self.choose_primary(placement.config.primary, &survivors, placement.config.epoch);
        let targets = if primary.is_some() { placement.targets.clone() } else { placement.without_move() };
        self.open_epoch_on(pg, targets, if survivors.is_empty() { rest } else { survivors }, primary);
        let placement = self.pgs.get_mut(&pg).expect("known PG");
        placement.holders = without(&placement.holders);
        if placement.holders.iter().all(|holder| placement.config.in_sync.contains(holder)) {
            placement.activate();
        }
        self.excluded += 1;
        true
    }

    fn counts(&self, pg: PgId, device: DeviceId) -> bool {
        self.complete(pg).iter().any(|member| member.device == device)
    }

    /// Returns a PG's replicas that have every acknowledged write, according to the simulated MDM.
    pub(super) fn complete(&self, pg: PgId) -> &[Member] {
        self.pgs[&pg].complete()
    }

    /// Force-promotes an out-of-sync replica if no in-sync one is alive (safety rule S12). Returns the new primary.
    pub(super) fn force(&mut self, pg: PgId) -> Option<DeviceId> {
        if self.config(pg).in_sync.iter().any(|member| self.is_alive(*member)) {
            return None;
        }
        let chosen = *self.joiners(pg).first()?;
        let targets = self.pgs[&pg].targets.clone();
        self.open_epoch_on(pg, targets, vec![chosen], Some(chosen.device));
        let placement = self.pgs.get_mut(&pg).expect("known PG");
        placement.activate();
        placement.config.forced = true;
        Some(chosen.device)
    }

    /// Starts a PG's next epoch, unless the configuration is unchanged.
    fn open_epoch_on(&mut self, pg: PgId, targets: Targets, in_sync: Vec<Member>, primary: Option<DeviceId>) {
        let keeps_id = Bug::KeepVolatility.is_planted();
        let placement = self.pgs.get_mut(&pg).expect("known PG");
        let Placement { config, lost_memory, .. } = placement;
        if placement.targets == targets && config.in_sync == in_sync && config.primary == primary {
            return;
        }
        // If no replica keeps its unflushed writes into the new epoch, a new volatility id makes FLUSH fail (safety
        // rule S14).
        let kept = |member: &Member| config.in_sync.contains(member) && !lost_memory.contains(&member.device);
        if !in_sync.iter().any(kept) && !keeps_id {
            config.volatility = config.volatility.next();
        }
        let before = std::mem::replace(&mut config.in_sync, in_sync);
        config.epoch = super::aging::next_epoch(config.epoch);
        config.primary = primary;
        placement.targets = targets;
        placement.carry_holders(before);
        placement.prune_lost_memory();
    }
}

impl Placement {
    fn complete(&self) -> &[Member] {
        if self.holders.is_empty() { &self.config.in_sync } else { &self.holders }
    }

    fn move_target(&self) -> Option<DeviceId> {
        self.targets.leaving.and(self.targets.replicas.last().copied())
    }

    /// Returns the PG's devices with any replica move cancelled, unless the new replica already has every write.
    fn without_move(&self) -> Targets {
        let counts = |device| self.complete().iter().any(|member| member.device == device);
        let Some(target) = self.move_target().filter(|target| !counts(*target)) else {
            return self.targets.clone();
        };
        self.targets.without(target)
    }

    /// Returns the PG's devices after its replica move, if this in-sync set allows removing the old replica.
    fn after_move(&self, in_sync: &[Member]) -> Option<Targets> {
        let leaving = self.targets.leaving?;
        let target = self.move_target()?;
        let others = in_sync.iter().filter(|member| member.device != leaving).count();
        let has = in_sync.iter().any(|member| member.device == target);
        (has && others + 1 >= self.targets.replicas.len()).then(|| self.targets.without(leaving))
    }

    /// Remembers the replicas that had every write, until a configuration without them is activated (safety rule S11).
    fn carry_holders(&mut self, before: Vec<Member>) {
        if self.holders.is_empty() {
            self.holders = before;
        }
        let in_sync = &self.config.in_sync;
        let replicas = &self.targets.replicas;
        self.holders.retain(|holder| replicas.contains(&holder.device));
        for holder in &mut self.holders {
            if let Some(now) = in_sync.iter().find(|now| now.device == holder.device) {
                holder.incarnation = holder.incarnation.max(now.incarnation);
            }
        }
        if self.holders.iter().all(|holder| in_sync.contains(holder)) {
            self.holders.clear();
        }
        self.config.needs_activation = !self.holders.is_empty();
    }

    /// Records that the primary may serve in this configuration, so replicas that left it can no longer be promoted.
    fn activate(&mut self) {
        self.holders.clear();
        self.config.needs_activation = false;
        self.prune_lost_memory();
    }

    /// Prunes `lost_memory` (safety rule S14): a serving PG's members have the authoritative memory, and stale replicas
    /// are irrelevant.
    fn prune_lost_memory(&mut self) {
        let mut lost_memory = std::mem::take(&mut self.lost_memory);
        lost_memory.retain(|device| match self.config.in_sync.iter().any(|member| member.device == *device) {
            true => self.config.primary.is_none(),
            false => self.complete().iter().any(|member| member.device == *device),
        });
        self.lost_memory = lost_memory;
    }
}

impl Targets {
    fn without(&self, device: DeviceId) -> Self {
        Self { replicas: self.replicas.iter().copied().filter(|other| *other != device).collect(), leaving: None }
    }
}
