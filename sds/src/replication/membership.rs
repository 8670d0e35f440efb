//! The configuration changes that a primary proposes to the MDM, one at a time.
//!
//! A proposal is pending until a newer epoch arrives or the MDM rejects it. Until then its joiner counts for
//! acknowledgements and leases (S3), and nothing else is proposed. Rejections cause exponential backoff, which a map
//! update resets: the cause of a rejection will not change sooner.

use pflex_proto::ids::Member;

use super::backoff::Backoff;
use super::base::{Base, Cx};
use super::effect::Effect;
use super::limits::{JOIN_RETRY, PROPOSAL_RETRY, PROPOSAL_RETRY_MOST};
use super::types::{JoinTrouble, Proposal, ProposalReason, Time};

/// A primary's pending proposal and its candidates for resync.
#[derive(Debug)]
pub(super) struct Membership {
    joiners: Vec<Member>,
    open: Option<Proposal>,
    /// Joiners that were dropped in this epoch.
    rests: Vec<Rest>,
    /// No proposal is made before this time.
    quiet_until: Time,
    refusals: Backoff,
}

/// A dropped joiner, and when to retry it.
#[derive(Clone, Copy, Debug)]
struct Rest {
    member: Member,
    until: Time,
    backoff: Backoff,
    trouble: Option<JoinTrouble>,
}

impl Membership {
    pub(super) fn new(joiners: Vec<Member>) -> Self {
        Self { joiners, open: None, rests: Vec::new(), quiet_until: Time(0), refusals: Backoff::default() }
    }

    pub(super) fn set_joiners(&mut self, joiners: Vec<Member>) {
        self.rests.retain(|rest| joiners.contains(&rest.member));
        self.joiners = joiners;
        (self.quiet_until, self.refusals) = (Time(0), Backoff::default());
    }

    /// Returns why a dropped joiner's resync failed.
    pub(super) fn trouble(&self) -> Option<JoinTrouble> {
        self.rests.iter().find_map(|rest| rest.trouble)
    }

    pub(super) fn may_join(&self, member: Member) -> bool {
        self.joiners.contains(&member)
    }

    /// Returns whether the pending proposal adds `member` to the in-sync set.
    pub(super) fn proposes(&self, member: Member) -> bool {
        self.open.as_ref().is_some_and(|open| open.reason == ProposalReason::JoinerSynced(member))
    }

    pub(super) fn rejected<D: Clone>(&mut self, base: &Base<D>, now: Time) {
        if self.open.as_ref().is_some_and(|open| open.expected_epoch == base.epoch()) {
            self.open = None;
            self.quiet_until = now.plus(self.refusals.doubled(PROPOSAL_RETRY, PROPOSAL_RETRY_MOST));
        }
    }

    /// Returns the next connected replica to resync, skipping those in backoff.
    pub(super) fn next_joiner<D: Clone>(&self, base: &Base<D>, now: Time) -> Option<Member> {
        // A proposal ends the epoch, and every resync with it, so start none while one is pending.
        if self.open.is_some() {
            return None;
        }
        let config = base.config.as_ref()?;
        // S2: never resync a device whose other incarnation is in sync. The MDM may name it in-sync at any moment, and
        // a resync would have marked its chunks unsynced.
        let outside = |member: &Member| config.in_sync.iter().all(|in_sync| in_sync.device != member.device);
        let rests = |member: &Member| self.rests.iter().any(|rest| rest.member == *member && now < rest.until);
        self.joiners.iter().copied().find(|member| outside(member) && !rests(member) && base.is_connected(*member))
    }

    /// Schedules a dropped joiner's retry: with exponential backoff if there is `trouble`, else after `JOIN_RETRY`.
    pub(super) fn joiner_dropped(&mut self, now: Time, member: Member, trouble: Option<JoinTrouble>, jitter: u16) {
        let mut backoff = Backoff::default();
        if let Some(place) = self.rests.iter().position(|rest| rest.member == member) {
            backoff = self.rests.swap_remove(place).backoff;
        }
        let pause = if trouble.is_some() { backoff.failed(jitter) } else { JOIN_RETRY };
        self.rests.push(Rest { member, until: now.plus(pause), backoff, trouble });
    }

    pub(super) fn joiner_synced<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, joiner: Member) {
        let mut in_sync = in_sync(base);
        in_sync.push(joiner);
        self.propose(base, cx, in_sync, ProposalReason::JoinerSynced(joiner));
    }

    pub(super) fn backup_silent<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, backup: Member) {
        self.remove(base, cx, backup, ProposalReason::BackupSilent(backup));
    }

    pub(super) fn cannot_apply<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, backup: Member) {
        self.remove(base, cx, backup, ProposalReason::BackupCannotApply(backup));
    }

    /// Proposes the activation that must commit before this primary serves (S11).
    pub(super) fn activate<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>) {
        self.propose(base, cx, in_sync(base), ProposalReason::Activation);
    }

    /// Clears the committed activation, which left the configuration unchanged, so that other proposals can follow.
    pub(super) fn activated(&mut self) {
        if self.open.as_ref().is_some_and(|open| open.reason == ProposalReason::Activation) {
            self.open = None;
        }
    }

    /// Proposes to remove a replica that lacks committed writes, even the last one: another replica has them (S26).
    pub(super) fn lost_writes<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, member: Member) {
        let mut rest = in_sync(base);
        rest.retain(|in_sync| *in_sync != member);
        self.propose(base, cx, rest, ProposalReason::LostWrites(member));
    }

    /// Proposes that `member`, which has newer writes, become primary (S26).
    pub(super) fn has_more<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, member: Member) {
        self.propose(base, cx, in_sync(base), ProposalReason::HasMore(member));
    }

    /// Proposes to remove this failed primary, if another replica can take over (S4).
    pub(super) fn give_up<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>) {
        if base.behind {
            return self.lost_writes(base, cx, base.own);
        }
        self.remove(base, cx, base.own, ProposalReason::PrimaryCannotApply(base.own));
    }

    fn remove<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, member: Member, reason: ProposalReason) {
        let before = in_sync(base);
        let mut after = before.clone();
        after.retain(|in_sync| *in_sync != member);
        if !after.is_empty() && after.len() < before.len() {
            self.propose(base, cx, after, reason);
        }
    }

    fn propose<D: Clone>(&mut self, base: &Base<D>, cx: &mut Cx<'_, D>, in_sync: Vec<Member>, reason: ProposalReason) {
        if self.open.is_none() && cx.now >= self.quiet_until {
            let proposal = Proposal { pg: base.id, expected_epoch: base.epoch(), in_sync, reason };
            self.open = Some(proposal.clone());
            cx.emit(Effect::Propose(proposal));
        }
    }
}

fn in_sync<D: Clone>(base: &Base<D>) -> Vec<Member> {
    base.config.as_ref().map(|config| config.in_sync.clone()).unwrap_or_default()
}
