//! Placement group (PG) configurations and how they change. Every change raises the epoch by one (invariant I3).
//!
//! A new configuration has four main sources: the MDM reacts to devices that fail or return
//! (`reconfigure_for_liveness`), a primary proposes one (`reconfigure_pgs`, S3), a pool that never held data is placed
//! (`place_pool`), or replicas move (`rebuild::replica_moves`).

pub(super) mod forced_promotion;
pub(super) mod min_in_sync;
pub(super) mod primary_transfer;
pub(super) mod replica_count;
pub(super) mod rollback;
pub(super) mod split;

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{
    DeviceId, Epoch, Incarnation, Member, PgId, PgIndex, PoolId, ProcessId, Revision, SdsId, VolatilityId,
};

use super::{CommandRejection, Effect, audit::AuditEvent, validate};
use crate::{
    command::{Answer, ErrorCode, proto},
    placement,
    state::{
        erasure::scheme_message,
        feature,
        limits::MAX_BATCH,
        model::{Coding, Pg, PgVerification, ServingSet, Severity, WritePolicy},
        rebuild::moves::ReplicaAssignment,
    },
};

/// Number of PGs for which each device is the primary.
pub(super) type PrimaryCounts = BTreeMap<DeviceId, u32>;

/// A device that was reopened with its data intact, or whose process has ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Restart {
    /// The incarnation that the device had registered before its restart.
    pub(super) before: Incarnation,
    /// The device's incarnation after its restart; equal to `before` if it has not been reopened yet.
    pub(super) now: Incarnation,
    /// The device lost its unflushed writes in the restart.
    pub(super) lost_unflushed: bool,
}

pub(super) type Restarts = BTreeMap<DeviceId, Restart>;

impl feature::Pgs {
    /// Reconfigures every PG with a replica on a `touched` device to match current liveness, in one step:
    /// - a replica whose device `restarted` stays a member under its new incarnation (safety rule S2). This applies
    ///   only to a member that names the previous incarnation, so not to one left behind when the device came back
    ///   empty (S13);
    /// - in a writeback pool such a replica has lost its unflushed writes (S14). It leaves if a replica that kept its
    ///   memory is alive, the PG stays unavailable while an absent replica may have kept it, and it stays if none has.
    ///   It is marked in `lost_unflushed` while it can still be chosen (S11), and choosing it changes the volatility
    ///   id;
    /// - dead replicas leave the in-sync set, provided that a live one remains;
    /// - if none is alive, the set is unchanged and there is no primary: a stale replica is never promoted;
    /// - if no in-sync replica is alive but a fallback is, the live fallbacks become the in-sync set (S11);
    /// - a live primary stays; otherwise the live in-sync replica with the fewest primary roles takes over;
    /// - a replica move is cancelled if its target is lost or the PG has no primary
    ///   (`state::rebuild::moves`);
    /// - after a restore (S19) no replica leaves and no PG is served until the operator ends the recovery.
    pub(super) fn reconfigure_for_liveness(&mut self, touched: &BTreeSet<DeviceId>, restarted: &Restarts) {
        let hit: Vec<PgId> = self
            .pgs
            .values()
            .filter(|pg| {
                let complete = pg.complete_replicas().iter().map(|member| member.device);
                complete.chain(pg.move_target()).any(|device| touched.contains(&device))
            })
            .map(|pg| pg.id)
            .collect();
        let recovering = self.is_recovering();
        let mut primaries = self.primary_counts();
        let follow = |member: &mut Member| {
            if let Some(restart) = restarted.get(&member.device).filter(|restart| restart.before == member.incarnation)
            {
                member.incarnation = restart.now;
            }
        };
        for id in hit {
            let lost_unflushed = self.record_lost_unflushed(id, restarted);
            self.change_fallbacks(id, follow);
            let Some(pg) = self.pgs.get(id) else { continue };
            let config = &pg.config;
            let mut in_sync = config.in_sync.clone();
            in_sync.iter_mut().for_each(follow);
            if recovering {
                self.open_epoch(id, in_sync, None);
                continue;
            }
            let alive = self.next_in_sync_set(pg, &in_sync, &lost_unflushed);
            let primary = config
                .primary
                .filter(|device| alive.iter().any(|member| member.device == *device))
                .or_else(|| self.pick_next_primary(&alive, &primaries));
            if !alive.is_empty() {
                in_sync = alive;
            }
            if config.primary != primary {
                count_move(&mut primaries, config.primary, primary);
            }
            let is_there = |device| self.devices.get(device).is_some_and(|device| device.alive);
            let move_continues = primary.is_some() && pg.move_target().is_none_or(is_there);
            let assignment = if move_continues { pg.assignment() } else { self.rebuild().assignment_after_cancel(pg) };
            self.open_epoch_with_assignment(id, assignment, in_sync, primary);
            // A replica that restarted and left the in-sync set still has all durable writes, so it stays a fallback
            // for the PG.
            self.change_fallbacks(id, follow);
            if primary.is_some() {
                // An in-sync replica is back, so a pending forced promotion is unnecessary (safety rule S12).
                self.clear_freeze(id);
            }
        }
    }

    fn change_fallbacks(&mut self, id: PgId, follow: impl Fn(&mut Member)) {
        if self.pgs.get(id).is_some_and(|pg| !pg.is_activated()) {
            self.update::<Pg>(id, |pg| pg.fallbacks.iter_mut().for_each(follow));
        }
    }

    /// Returns the live replicas that form the next in-sync set. An empty result means that the PG is unavailable.
    pub(super) fn next_in_sync_set(
        &self,
        pg: &Pg,
        in_sync: &[Member],
        lost_unflushed: &BTreeSet<DeviceId>,
    ) -> Vec<Member> {
        let alive = |members: &[Member]| -> Vec<Member> {
            members.iter().copied().filter(|member| self.is_alive(member)).collect()
        };
        // If no in-sync replica can serve, fall back to the fallbacks: the last in-sync set that may have acknowledged
        // writes (safety rule S11).
        let choices = [alive(in_sync), alive(&pg.fallbacks)];
        let knows = |member: &Member| !lost_unflushed.contains(&member.device);
        for choice in &choices {
            if choice.iter().any(knows) {
                return choice.iter().copied().filter(knows).collect();
            }
        }
        let mut all = in_sync.iter().chain(&pg.fallbacks);
        if !lost_unflushed.is_empty() && all.any(|member| knows(member) && self.may_have_unflushed_writes(member)) {
            // An absent replica may still have the unflushed writes. The first replica to return must not discard them.
            return Vec::new();
        }
        // All replicas lost their unflushed writes, and each fallback has all durable ones. Keeping several lets them
        // detect one whose files were rolled back (safety rule S26).
        let [in_sync, fallbacks] = choices;
        if fallbacks.len() > in_sync.len() { fallbacks } else { in_sync }
    }

    /// Adds the `restarted` replicas of a writeback PG to those that lost unflushed writes, and returns the whole set.
    fn record_lost_unflushed(&mut self, id: PgId, restarted: &Restarts) -> BTreeSet<DeviceId> {
        let Some(pg) = self.pgs.get(id) else { return BTreeSet::new() };
        let policy = self.pools.get(id.pool).map(|pool| pool.write_policy);
        if policy != Some(WritePolicy::Writeback) {
            return BTreeSet::new();
        }
        let now = pg.complete_replicas().iter().filter(|member| {
            restarted
                .get(&member.device)
                .is_some_and(|restart| restart.before == member.incarnation && restart.lost_unflushed)
        });
        let now: BTreeSet<DeviceId> = now.map(|member| member.device).collect();
        let all: BTreeSet<DeviceId> = pg.lost_unflushed.union(&now).copied().collect();
        if all != pg.lost_unflushed {
            self.update::<Pg>(id, |pg| pg.lost_unflushed.clone_from(&all));
        }
        all
    }

    /// Returns whether an absent replica may still have its unflushed writes: its device has not been reopened, and its
    /// process is not proven dead (safety rule S8).
    fn may_have_unflushed_writes(&self, member: &Member) -> bool {
        let proven_dead = self.sds.get(member.sds).is_some_and(|sds| sds.proven_dead);
        self.current_member(member.device) == Some(*member) && !proven_dead
    }

    /// Returns the absent SDSs that keep PGs unavailable because they may still have unflushed writes that others lost.
    pub fn servers_with_unflushed_writes(&self) -> BTreeSet<SdsId> {
        // Fast path: this is called twenty times a second, and usually no SDS is down.
        if self.sds.values().all(|sds| sds.alive || sds.proven_dead) {
            return BTreeSet::new();
        }
        let waiting = self.pgs.values().filter(|pg| pg.config.primary.is_none() && !pg.lost_unflushed.is_empty());
        let away = waiting.flat_map(|pg| {
            let knows = |member: &&Member| {
                !pg.lost_unflushed.contains(&member.device) && self.may_have_unflushed_writes(member)
            };
            pg.config.in_sync.iter().chain(&pg.fallbacks).filter(knows).map(|member| member.sds)
        });
        away.filter(|sds| self.sds.get(*sds).is_some_and(|sds| !sds.alive)).collect()
    }

    /// Picks the next primary: the live replica with the fewest primary roles, avoiding replicas that are in
    /// maintenance or draining if possible.
    pub(super) fn pick_next_primary(&self, alive: &[Member], primaries: &PrimaryCounts) -> Option<DeviceId> {
        let stays: Vec<Member> = alive
            .iter()
            .copied()
            .filter(|member| {
                !self.topology().is_in_maintenance(member.sds) && !self.rebuild().is_draining(member.device)
            })
            .collect();
        fewest_primaries(if stays.is_empty() { alive } else { &stays }, primaries)
    }

    pub(super) fn primary_counts(&self) -> PrimaryCounts {
        let mut counts = PrimaryCounts::new();
        for device in self.pgs.values().filter_map(|pg| pg.config.primary) {
            *counts.entry(device).or_default() += 1;
        }
        counts
    }

    /// Opens a new epoch of a PG if the in-sync set or the primary differs from the current one.
    pub(super) fn open_epoch(&mut self, id: PgId, in_sync: Vec<Member>, primary: Option<DeviceId>) {
        if let Some(pg) = self.pgs.get(id) {
            let assignment = pg.assignment();
            self.open_epoch_with_assignment(id, assignment, in_sync, primary);
        }
    }

    /// Like `open_epoch`, but also sets the replica assignment. A different order of the same replicas is also a new
    /// configuration; otherwise two MDMs could describe the PG differently at one epoch.
    pub(super) fn open_epoch_with_assignment(
        &mut self,
        id: PgId,
        assignment: ReplicaAssignment,
        in_sync: Vec<Member>,
        primary: Option<DeviceId>,
    ) {
        self.update::<Pg>(id, |pg| {
            let config = &mut pg.config;
            if pg.replicas == assignment.replicas
                && pg.leaving == assignment.leaving
                && config.in_sync == in_sync
                && config.primary == primary
            {
                return;
            }
            // If no replica of the old epoch continues with its unflushed writes, change the volatility id, which tells
            // clients that those writes are lost (safety rule S14).
            let kept = |member: &Member| config.in_sync.contains(member) && !pg.lost_unflushed.contains(&member.device);
            if !in_sync.iter().any(kept) {
                config.volatility = config.volatility.next();
            }
            let before =
                if pg.fallbacks.is_empty() { config.in_sync.clone() } else { std::mem::take(&mut pg.fallbacks) };
            config.epoch = config.epoch.next();
            config.in_sync = in_sync;
            config.primary = primary;
            pg.replicas = assignment.replicas;
            pg.leaving = assignment.leaving;
            if let Some(coding) = &mut pg.coding {
                coding.complete.retain(|device| pg.replicas.contains(device));
            }
            pg.prune_former_holders();
            pg.update_fallbacks(before);
            pg.prune_lost_unflushed();
        });
    }

    /// Records `revision` in every PG that the current command gave a new epoch.
    pub(super) fn stamp_changed_pgs(&mut self, revision: Revision) {
        let changed = self.pgs.changes().filter(|(_, before, now)| {
            now.is_some_and(|now| before.is_none_or(|before| before.config.epoch != now.config.epoch))
        });
        let changed: Vec<PgId> = changed.map(|(id, ..)| id).collect();
        for id in changed {
            self.update::<Pg>(id, |pg| pg.since = revision);
        }
    }

    pub(super) fn remove_pgs_of(&mut self, pool: PoolId) {
        for pg in self.pgs_of(pool).map(|pg| pg.id).collect::<Vec<_>>() {
            self.remove::<Pg>(pg);
        }
    }

    /// Places a pool's PGs on its live devices, but only before the pool's first volume. All replicas are empty and so
    /// start in sync, and all holders complete. With too few fault domains the pool is left unchanged.
    pub(super) fn place_pool(&mut self, id: PoolId) {
        let Some(pool) = self.pools.get(id) else { return };
        if pool.used || self.is_recovering() {
            return;
        }
        let candidates = self.candidates(id);
        let Some(mut groups) = placement::place(id, pool.pg_count, pool.width(), &candidates) else { return };
        let copies = pool.copies as usize;
        let scheme = pool.erasure;
        if scheme.is_some() {
            placement::spread_positions(&mut groups);
        }
        for (index, replicas) in (0..).map(PgIndex).zip(groups) {
            let in_sync: Vec<Member> = replicas.iter().take(copies).filter_map(|id| self.current_member(*id)).collect();
            let coding = scheme.map(|scheme| Coding {
                scheme,
                complete: replicas.iter().copied().collect(),
                ..Coding::unaudited(scheme)
            });
            let id = PgId { pool: id, index };
            let primary = replicas.first().copied();
            match self.pgs.get(id) {
                None => {
                    let config = ServingSet { epoch: Epoch(1), primary, in_sync, volatility: VolatilityId(1) };
                    let since = Revision(0);
                    let fallbacks = Vec::new();
                    let lost_unflushed = BTreeSet::new();
                    self.put(Pg {
                        id,
                        replicas,
                        config,
                        since,
                        forced: false,
                        leaving: None,
                        fallbacks,
                        lost_unflushed,
                        coding,
                        verification: PgVerification { is_done: self.has_content_checks(), round: 0 },
                    });
                }
                Some(_) => {
                    self.open_epoch_with_assignment(id, replicas.into(), in_sync, primary);
                    self.activate_pg(id);
                    if let Some(coding) = coding {
                        self.update::<Pg>(id, |pg| pg.set_complete_holders(coding.complete));
                    }
                }
            }
        }
    }

    /// Assigns a pool's placement groups (PGs) to devices, if it has no PGs yet.
    pub(super) fn place_if_unplaced(&mut self, id: PoolId) {
        if self.pgs_of(id).next().is_none() {
            self.place_pool(id);
        }
    }

    /// Returns a device in its current incarnation, in the form in which a PG's in-sync set lists it.
    pub(super) fn current_member(&self, device: DeviceId) -> Option<Member> {
        let device = self.devices.get(device)?;
        Some(Member { device: device.id, sds: device.sds, incarnation: device.incarnation })
    }

    /// Applies the PG configuration changes that the primaries on one SDS propose. Each is accepted or rejected
    /// individually (safety rule S3).
    pub(super) fn reconfigure_pgs(&mut self, command: &proto::ReconfigurePgs) -> Effect {
        let sds = SdsId(command.sds_id);
        self.registered_process(sds, &command.process_id)?;
        if command.proposals.len() > MAX_BATCH {
            return Err(validate::limit(format!("sds {sds}"), MAX_BATCH, "PG configuration proposals in one command"));
        }
        let mut primaries = None;
        let results = command
            .proposals
            .iter()
            .map(|proposal| {
                let id = PgId { pool: PoolId(proposal.pool_id), index: PgIndex(proposal.index) };
                if let Err(why) = self.erasure().check_holder_changes(id, proposal) {
                    return self.proposal_result(id, Err(why));
                }
                if proposal.activate {
                    let verdict = self.check_proposer(sds, id, proposal.expected_epoch).map(drop);
                    if verdict.is_ok() {
                        self.activate_pg(id);
                        self.rebuild_mut().cancel_move_if_target_down(id);
                    }
                    return self.proposal_result(id, verdict);
                }
                if proposal.lost_writes_device_id != 0 {
                    let verdict = self.exclude_rolled_back_replica(sds, id, proposal);
                    return self.proposal_result(id, verdict);
                }
                let verdict = self.check_proposal(sds, id, proposal);
                if let Ok((in_sync, primary)) = &verdict {
                    self.erasure_mut().with_holder_changes(id, proposal, |state| {
                        let before = state.pgs.get(id).map_or(0, |pg| pg.config.in_sync.len());
                        let swaps = state.pgs().adds_replica(id, in_sync);
                        let (assignment, in_sync, primary) =
                            state.pgs().config_after_proposal(id, in_sync, *primary, &mut primaries);
                        let swaps = swaps && in_sync.len() >= before;
                        state.pgs_mut().open_epoch_with_assignment(id, assignment, in_sync, Some(primary));
                        if swaps {
                            state.pgs_mut().activate_pg(id);
                        }
                    });
                    // The force-promoted primary is serving, so it has made its data consistent.
                    let expected = Epoch(proposal.expected_epoch);
                    if self.pgs.get(id).is_some_and(|pg| pg.forced && pg.config.epoch > expected) {
                        self.update::<Pg>(id, |pg| pg.forced = false);
                    }
                }
                self.proposal_result(id, verdict.map(drop))
            })
            .collect();
        Ok(Answer::Reconfigured(proto::Reconfigured { results }))
    }

    pub(super) fn reconfigure_pgs_event(&self, reconfigure: &proto::ReconfigurePgs) -> AuditEvent {
        let object = self.audit().sds_label(SdsId(reconfigure.sds_id));
        match self.audit().describe_rolled_back_replicas(reconfigure) {
            Some(what) => AuditEvent::new("device.older", object.clone(), what).with_severity(Severity::Critical),
            None => {
                let what = format!(
                    "{}{}{}",
                    self.audit().describe_in_sync_changes(),
                    self.audit().describe_unreachable_secondaries(reconfigure),
                    self.erasure().describe_holder_changes()
                );
                AuditEvent::new("pg.reconfigure", object.clone(), what)
            }
        }
        .by(object)
    }

    pub(super) fn proposal_result(&self, id: PgId, verdict: Result<(), String>) -> proto::ProposalResult {
        proto::ProposalResult {
            accepted: verdict.is_ok(),
            why: verdict.err().unwrap_or_default(),
            current: self.pgs.get(id).map(config_message),
        }
    }

    /// Activates a PG's configuration: its primary may now serve, and replicas outside the in-sync set can no longer
    /// become primary (safety rule S11).
    pub(super) fn activate_pg(&mut self, id: PgId) {
        if self.pgs.get(id).is_some_and(|pg| !pg.is_activated()) {
            self.update::<Pg>(id, Pg::activate);
        }
    }

    fn adds_replica(&self, id: PgId, in_sync: &[Member]) -> bool {
        let Some(pg) = self.pgs.get(id) else { return false };
        in_sync.iter().any(|member| !pg.config.in_sync.contains(member))
    }

    /// Returns the PG if `sds` hosts its live primary and `expected_epoch` is current.
    pub(super) fn check_proposer(&self, sds: SdsId, id: PgId, expected_epoch: u64) -> Result<&Pg, String> {
        let pg = self.pgs.get(id).ok_or_else(|| "there is no such placement group".to_owned())?;
        let config = &pg.config;
        if config.epoch != Epoch(expected_epoch) {
            return Err(format!("the PG has changed: the epoch is {}, not {expected_epoch}", config.epoch));
        }
        // Only the primary knows which writes a secondary or a resyncing replica has (safety rule S3).
        let proposer = config.primary.and_then(|device| config.member(device));
        if proposer.is_some_and(|member| member.sds == sds && self.is_alive(member)) {
            Ok(pg)
        } else {
            Err(format!("server {sds} is not its primary"))
        }
    }

    /// Returns a PG's replica devices, in-sync set and primary that result from its primary's accepted proposal. Once
    /// all other replicas are in sync, the source of a replica move leaves, and hands over the primary role if it has
    /// it.
    fn config_after_proposal(
        &self,
        id: PgId,
        in_sync: &[Member],
        primary: DeviceId,
        primaries: &mut Option<PrimaryCounts>,
    ) -> (ReplicaAssignment, Vec<Member>, DeviceId) {
        let Some(pg) = self.pgs.get(id) else { return (Vec::new().into(), in_sync.to_vec(), primary) };
        let Some(assignment) = pg.assignment_if_move_complete(in_sync) else {
            return (pg.assignment(), in_sync.to_vec(), primary);
        };
        let stays: Vec<Member> =
            in_sync.iter().copied().filter(|member| assignment.replicas.contains(&member.device)).collect();
        if stays.iter().any(|member| member.device == primary) {
            return (assignment, stays, primary);
        }
        let primaries = primaries.get_or_insert_with(|| self.primary_counts());
        let alive: Vec<Member> = stays.iter().copied().filter(|member| self.is_alive(member)).collect();
        match self.pick_next_primary(&alive, primaries) {
            Some(next) => {
                count_move(primaries, Some(primary), Some(next));
                (assignment, stays, next)
            }
            None => (pg.assignment(), in_sync.to_vec(), primary),
        }
    }

    /// Returns the in-sync set and primary that a PG's primary proposes, or the reason why the proposal is rejected.
    fn check_proposal(&self, sds: SdsId, id: PgId, raw: &proto::Proposal) -> Result<(Vec<Member>, DeviceId), String> {
        let pg = self.check_proposer(sds, id, raw.expected_epoch)?;
        let config = &pg.config;
        let in_sync: Vec<Member> = raw.in_sync.iter().map(member_of).collect();
        for (position, member) in in_sync.iter().enumerate() {
            if in_sync[..position].iter().any(|other| other.device == member.device) {
                return Err(format!("device {} is named twice in the proposed in-sync set", member.device));
            }
            if config.in_sync.contains(member) {
                continue;
            }
            if !pg.has_replica_on(member.device) {
                return Err(format!("device {} is not assigned a replica", member.device));
            }
            // A primary serves nothing before its configuration is activated, so it cannot have resynced a replica
            // (safety rule S11).
            if !pg.is_activated() {
                return Err(format!(
                    "PG epoch {} is not activated, so no replica can have joined the in-sync set",
                    config.epoch
                ));
            }
            // A joining replica is valid only in the incarnation that was resynced (safety rule S2).
            if self.current_member(member.device) != Some(*member) || !self.is_alive(member) {
                return Err(format!("{member} is down or not the device's current incarnation"));
            }
        }
        let primary = match raw.primary_device_id {
            0 => config.primary,
            device => Some(DeviceId(device)),
        };
        match primary.and_then(|device| in_sync.iter().find(|member| member.device == device)) {
            Some(member) if self.is_alive(member) => Ok((in_sync.clone(), member.device)),
            Some(member) => Err(format!("the proposed primary, {member}, is down")),
            None => Err("the proposed primary is not in the proposed set of in-sync replicas".to_owned()),
        }
    }

    /// Checks that the caller is the registered process of the SDS.
    pub(super) fn registered_process(&self, sds: SdsId, raw: &[u8]) -> Result<ProcessId, CommandRejection> {
        let object = format!("sds {sds}");
        let process = validate::process(&object, raw)?;
        let row = self.sds.get(sds);
        let row = row.ok_or_else(|| CommandRejection::new(ErrorCode::NotFound, &object, "no server has this id"))?;
        if self.awaits_registration(sds) {
            let what = "the cluster was restored from a backup; register again first";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        if row.runs(process) {
            Ok(process)
        } else {
            Err(CommandRejection::new(
                ErrorCode::Stale,
                object,
                format!("process {process} is not the one that registered last for this server"),
            ))
        }
    }
}

/// Returns the live replica with the fewest primary roles; the first one wins a tie.
fn fewest_primaries(alive: &[Member], primaries: &PrimaryCounts) -> Option<DeviceId> {
    let load = |member: &&Member| primaries.get(&member.device).copied().unwrap_or(0);
    alive.iter().min_by_key(load).map(|member| member.device)
}

pub(super) fn count_move(primaries: &mut PrimaryCounts, from: Option<DeviceId>, to: Option<DeviceId>) {
    if let Some(count) = from.and_then(|device| primaries.get_mut(&device)) {
        *count = count.saturating_sub(1);
    }
    if let Some(device) = to {
        *primaries.entry(device).or_default() += 1;
    }
}

pub(super) const fn member_of(raw: &proto::Member) -> Member {
    Member { device: DeviceId(raw.device_id), sds: SdsId(raw.sds_id), incarnation: Incarnation(raw.incarnation) }
}

fn config_message(pg: &Pg) -> proto::PgConfig {
    proto::PgConfig {
        pool_id: pg.id.pool.get(),
        index: pg.id.index.get(),
        epoch: pg.config.epoch.get(),
        primary_device_id: pg.config.primary.map_or(0, DeviceId::get),
        in_sync: pg
            .config
            .in_sync
            .iter()
            .map(|member| proto::Member {
                device_id: member.device.get(),
                sds_id: member.sds.get(),
                incarnation: member.incarnation.get(),
            })
            .collect(),
        replica_device_ids: pg.replicas.iter().map(|device| device.get()).collect(),
        volatility: pg.config.volatility.get(),
        erasure: pg.scheme().map(scheme_message),
        leaving_device_id: pg.scheme().and(pg.leaving).map_or(0, DeviceId::get),
        complete_device_ids: pg.complete_holders().map(DeviceId::get).collect(),
    }
}
