//! The configuration changes that a primary proposes to the MDM, one at a time.
//!
//! A proposal is pending until a newer epoch arrives or the MDM rejects it. Until then its joiner counts for
//! acknowledgements and leases (safety rule S3), and nothing else is proposed. Rejections cause exponential backoff,
//! which a map update resets: the cause of a rejection will not change sooner.

use pflex_proto::ids::{DeviceId, Member};

use crate::{
    backoff::Backoff,
    effect::Effect,
    limits::{MAX_PROPOSAL_RETRY, PROPOSAL_RETRY, RESYNC_RETRY},
    state::{Cx, ReplicaState},
    types::{Proposal, ProposalReason, ResyncStall, Time},
};

/// A primary's pending PG configuration proposal to the MDM, and the replicas that it may resync.
#[derive(Debug)]
pub(crate) struct Membership {
    joiners: Vec<Member>,
    pending: Option<Proposal>,
    /// Replicas whose resync was aborted in this epoch.
    dropped: Vec<DroppedJoiner>,
    /// No PG configuration change is proposed to the MDM before this time.
    retry_at: Time,
    backoff: Backoff,
}

/// A replica whose resync was aborted, and when to retry it.
#[derive(Clone, Copy, Debug)]
struct DroppedJoiner {
    member: Member,
    until: Time,
    backoff: Backoff,
    stall: Option<ResyncStall>,
}

impl Membership {
    pub(crate) fn new(joiners: Vec<Member>) -> Self {
        Self { joiners, pending: None, dropped: Vec::new(), retry_at: Time(0), backoff: Backoff::default() }
    }

    pub(crate) fn set_joiners(&mut self, joiners: Vec<Member>) {
        self.dropped.retain(|rest| joiners.contains(&rest.member));
        self.joiners = joiners;
        self.retry_at = Time(0);
        self.backoff = Backoff::default();
    }

    /// Returns why the primary aborted the resync of an out-of-sync replica.
    pub(crate) fn stall_reason(&self) -> Option<ResyncStall> {
        self.dropped.iter().find_map(|rest| rest.stall)
    }

    pub(crate) fn may_join(&self, member: Member) -> bool {
        self.joiners.contains(&member)
    }

    /// Returns whether the configuration change proposed to the MDM adds `member` to the in-sync set.
    pub(crate) fn proposes(&self, member: Member) -> bool {
        self.proposed_joiner() == Some(member)
    }

    pub(crate) fn proposed_joiner(&self) -> Option<Member> {
        if let ProposalReason::JoinerSynced(joiner) = self.pending.as_ref()?.reason { Some(joiner) } else { None }
    }

    /// Returns the holder that is proposed as complete. Until that is decided, every seal needs it (E2).
    pub(crate) fn proposed_holder(&self) -> Option<DeviceId> {
        let ProposalReason::HolderComplete(holder) = self.pending.as_ref()?.reason else { return None };
        Some(holder.device)
    }

    /// Proposes that a holder is complete, or incomplete.
    pub(crate) fn change_holder<D: Clone>(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        reason: ProposalReason,
    ) {
        self.propose(base, cx, in_sync(base), reason);
    }

    pub(crate) fn rejected<D: Clone>(&mut self, base: &ReplicaState<D>, now: Time) {
        if self.pending.as_ref().is_some_and(|open| open.expected_epoch == base.epoch()) {
            self.pending = None;
            self.retry_at = now.plus(self.backoff.next_delay_within(PROPOSAL_RETRY, MAX_PROPOSAL_RETRY));
        }
    }

    /// Returns the next connected replica to resync, skipping those in backoff.
    pub(crate) fn next_joiner<D: Clone>(&self, base: &ReplicaState<D>, now: Time) -> Option<Member> {
        // A proposal ends the epoch, and every resync with it, so start none while one is pending.
        if self.pending.is_some() {
            return None;
        }
        let config = base.config.as_ref()?;
        // S2: never resync a device whose other incarnation is in sync. The MDM may name it in-sync at any moment, and
        // a resync would have marked its chunks unsynced.
        let outside = |member: &Member| config.in_sync.iter().all(|in_sync| in_sync.device != member.device);
        let is_in_backoff =
            |member: &Member| self.dropped.iter().any(|rest| rest.member == *member && now < rest.until);
        self.joiners
            .iter()
            .copied()
            .find(|member| outside(member) && !is_in_backoff(member) && base.is_connected(*member))
    }

    /// Schedules a dropped joiner's retry: with exponential backoff if there is `stall`, else after `RESYNC_RETRY`.
    pub(crate) fn joiner_dropped(&mut self, now: Time, member: Member, stall: Option<ResyncStall>, jitter: u16) {
        let mut backoff = Backoff::default();
        if let Some(index) = self.dropped.iter().position(|rest| rest.member == member) {
            backoff = self.dropped.swap_remove(index).backoff;
        }
        let pause = if stall.is_some() { backoff.next_delay(jitter) } else { RESYNC_RETRY };
        self.dropped.push(DroppedJoiner { member, until: now.plus(pause), backoff, stall });
    }

    pub(crate) fn joiner_synced<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, joiner: Member) {
        let mut in_sync = in_sync(base);
        in_sync.push(joiner);
        self.propose(base, cx, in_sync, ProposalReason::JoinerSynced(joiner));
    }

    pub(crate) fn secondary_timed_out<D: Clone>(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        secondary: Member,
    ) {
        self.remove(base, cx, secondary, ProposalReason::SecondaryTimedOut(secondary));
    }

    pub(crate) fn cannot_apply<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, secondary: Member) {
        self.remove(base, cx, secondary, ProposalReason::SecondaryCannotApply(secondary));
    }

    /// Asks the MDM to record that this epoch is in use (its activation), which must precede serving IO (safety rule
    /// S11).
    pub(crate) fn activate<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.propose(base, cx, in_sync(base), ProposalReason::Activation);
    }

    /// Clears the pending activation proposal once the MDM has committed it, so that other proposals can follow. An
    /// activation starts no new epoch, which would otherwise clear it.
    pub(crate) fn activated(&mut self) {
        if self.pending.as_ref().is_some_and(|open| open.reason == ProposalReason::Activation) {
            self.pending = None;
        }
    }

    /// Proposes to remove a replica that lacks committed writes, even the last one: another replica has them (safety
    /// rule S26).
    pub(crate) fn lost_writes<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        let mut rest = in_sync(base);
        rest.retain(|in_sync| *in_sync != member);
        self.propose(base, cx, rest, ProposalReason::LostWrites(member));
    }

    /// Proposes that `member`, which has newer writes, become primary (safety rule S26).
    pub(crate) fn has_newer_writes<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member) {
        self.propose(base, cx, in_sync(base), ProposalReason::HasNewerWrites(member));
    }

    /// Proposes to remove this failed primary, if another replica can take over (safety rule S4).
    pub(crate) fn step_down<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if base.behind {
            return self.lost_writes(base, cx, base.own);
        }
        self.remove(base, cx, base.own, ProposalReason::PrimaryCannotApply(base.own));
    }

    fn remove<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, member: Member, reason: ProposalReason) {
        let before = in_sync(base);
        let mut after = before.clone();
        after.retain(|in_sync| *in_sync != member);
        if !after.is_empty() && after.len() < before.len() {
            self.propose(base, cx, after, reason);
        }
    }

    fn propose<D: Clone>(
        &mut self,
        base: &ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        in_sync: Vec<Member>,
        reason: ProposalReason,
    ) {
        if self.pending.is_none() && cx.now >= self.retry_at {
            let proposal = Proposal { pg: base.id, expected_epoch: base.epoch(), in_sync, reason };
            self.pending = Some(proposal.clone());
            cx.emit(Effect::Propose(proposal));
        }
    }
}

fn in_sync<D: Clone>(base: &ReplicaState<D>) -> Vec<Member> {
    base.config.as_ref().map(|config| config.in_sync.clone()).unwrap_or_default()
}
