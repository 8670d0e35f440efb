//! The primary's record of the holders, and its proposals that change which of them are complete (E2, E9, E13).

use pflex_erasure::{PositionSet, Scheme};
use pflex_proto::ids::{DeviceId, Member, Sequence};

use super::{
    coder::Scope,
    deletion::DeletionQueue,
    scrub::ScrubCursor,
    types::{Holder, StripeKey},
};
use crate::{
    limits::{HOLDER_GRACE, MAX_SUSPECT_SHARDS},
    state::ReplicaState,
    types::{ListCursor, ProposalReason, Time},
};

/// The holders of the primary's PG, in the order of the configuration.
#[derive(Debug)]
pub(super) struct Roster {
    pub(super) scheme: Scheme,
    pub(super) holders: Vec<HolderState>,
}

/// What the primary knows of one holder.
#[derive(Debug)]
pub(super) struct HolderState {
    pub(super) config: Holder,
    /// The holder's incarnation, while the holder is in service and has a link.
    pub(super) reachable: Option<Member>,
    /// When the holder last became reachable or unreachable.
    changed_at: Time,
    /// Until then reads prefer other holders.
    pub(super) slow_until: Time,
    pub(super) standing: Standing,
    /// The running audit lists this holder's shards.
    pub(super) is_in_audit: bool,
    /// The holder may have orphans, and so needs an audit even if its standing is good.
    pub(super) wants_audit: bool,
    /// The holder has returned, which makes it the incomplete source of a move, and has had no audit since.
    has_returned: bool,
    /// The holder dropped out of the last audit, or of a scrub since.
    has_left_audit: bool,
    /// The holder lacks a shard. If it counted as complete, maintenance could leave a stripe too few shards.
    lacks_shard: bool,
    /// The holder had no space for a rebuilt shard, and has taken none in a later audit.
    pub(super) is_full: bool,
    /// Bad shards that could not be replaced. The holder lists them like good shards, so audits verify them again.
    pub(super) bad_shards: Vec<StripeKey>,
    pub(super) scrub: ScrubCursor,
    pub(super) deletions: DeletionQueue,
}

/// What the audits have shown of a holder's incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standing {
    /// The holder may lack shards, and needs an audit from the start.
    Unknown,
    /// The holder has its shards up to the audit's cursor, and of all stripes sealed since the audit began.
    Auditing,
    /// The holder has its shards of all stripes that are in use after this write.
    Passed(Sequence),
}

impl HolderState {
    fn new(config: Holder, now: Time) -> Self {
        Self {
            config,
            reachable: None,
            changed_at: now,
            slow_until: Time(0),
            standing: Standing::Unknown,
            is_in_audit: false,
            wants_audit: false,
            has_returned: false,
            has_left_audit: false,
            lacks_shard: false,
            is_full: false,
            bad_shards: Vec::new(),
            scrub: ScrubCursor::DONE,
            deletions: DeletionQueue::default(),
        }
    }

    pub(super) fn is_due_for_audit(&self) -> bool {
        self.reachable.is_some() && (self.wants_audit || self.standing == Standing::Unknown)
    }

    /// Returns where the holder's scrub can continue now. A holder that keeps failing must not hold up the others.
    pub(super) fn next_to_scrub(&self) -> Option<ListCursor> {
        let has_passed = !self.has_left_audit && self.standing != Standing::Unknown;
        self.scrub.next().filter(|_| self.reachable.is_some() && has_passed)
    }

    /// Returns whether a scrub must wait for this holder. An incomplete holder's rebuild may never end, so such a
    /// holder delays the scrub only while it passes its audits.
    pub(super) fn delays_scrub(&self) -> bool {
        let is_counted_on = self.config.is_complete && self.config.member.is_some();
        self.next_to_scrub().is_some() || (is_counted_on && self.scrub.next().is_some())
    }

    pub(super) fn join_audit(&mut self) {
        self.is_in_audit = true;
        self.wants_audit = false;
        self.has_left_audit = false;
        if self.standing == Standing::Unknown {
            self.standing = Standing::Auditing;
        }
    }

    /// Forgets what the audits have shown.
    pub(super) fn start_over(&mut self) {
        self.standing = Standing::Unknown;
    }

    /// Leaves the running audit, which cannot tell anything of this holder any more.
    pub(super) fn leave_audit(&mut self) {
        self.is_in_audit = false;
        self.wants_audit = true;
        self.has_left_audit = true;
        if self.standing == Standing::Auditing {
            self.start_over();
        }
    }

    /// Notes that a shard of a stripe in use is absent. More shards may be, so a whole audit must run or be running.
    pub(super) fn found_lacking(&mut self) {
        self.lacks_shard = true;
        if self.standing != Standing::Auditing {
            self.start_over();
        }
    }

    /// Notes a bad shard that could not be replaced. If `bad_shards` is full, a scrub finds the shard again.
    pub(super) fn keeps_bad_shard(&mut self, stripe: StripeKey) {
        planted!(ForgetBadShard => return);
        if self.bad_shards.contains(&stripe) {
            return;
        }
        if self.bad_shards.len() < MAX_SUSPECT_SHARDS {
            self.bad_shards.push(stripe);
        } else {
            self.scrub.request();
        }
    }

    pub(super) fn end_audit(&mut self, last: Sequence) {
        self.is_in_audit = false;
        if self.standing == Standing::Auditing {
            self.standing = Standing::Passed(last);
            self.lacks_shard = false;
            self.is_full = false;
            self.bad_shards.clear();
        }
    }

    fn follow(&mut self, config: Holder) {
        let has_restarted = config.member != self.config.member;
        planted!(NoAuditAfterRestart => let has_restarted = false);
        if has_restarted {
            self.is_full = false;
            self.leave_audit();
            self.start_over();
        }
        // Seals may now skip this holder, so its last audit no longer proves that it has every shard (E2).
        if self.config.is_complete && !config.is_complete && self.standing != Standing::Auditing {
            self.start_over();
        }
        self.config = config;
    }

    fn as_incomplete(&self) -> Option<ProposalReason> {
        (self.config.is_complete && self.lacks_shard).then_some(ProposalReason::HolderIncomplete(self.config.device))
    }

    fn as_complete(&self, watermark: Sequence) -> Option<ProposalReason> {
        let Standing::Passed(last) = self.standing else { return None };
        planted!(CompleteBeforeWatermark => let last = Sequence(0));
        // A write that is undone may bring back a stripe that the audit did not see (E2).
        self.reachable.filter(|_| !self.config.is_complete && last <= watermark).map(ProposalReason::HolderComplete)
    }
}

impl Roster {
    pub(super) const fn new(scheme: Scheme) -> Self {
        Self { scheme, holders: Vec::new() }
    }

    /// Follows the configuration and the links. Returns whether a holder has become reachable.
    pub(super) fn refresh<D: Clone>(&mut self, base: &ReplicaState<D>, now: Time) -> bool {
        let Some(coding) = base.coding() else { return false };
        let place = |holder: &Holder| (holder.device, holder.position);
        if !self.holders.iter().map(|holder| place(&holder.config)).eq(coding.holders.iter().map(place)) {
            let mut before = std::mem::take(&mut self.holders);
            for config in &coding.holders {
                let known = before.iter().position(|holder| place(&holder.config) == place(config));
                let is_source = coding.holders.last().is_some_and(|last| coding.moves(config.device, last.device));
                let new =
                    || HolderState { has_returned: is_source && !config.is_complete, ..HolderState::new(*config, now) };
                self.holders.push(known.map_or_else(new, |at| before.swap_remove(at)));
            }
        }
        let mut has_arrivals = false;
        for (holder, config) in self.holders.iter_mut().zip(&coding.holders) {
            holder.follow(*config);
            let reachable = config.member.filter(|member| *member == base.own || base.is_connected(*member));
            if reachable != holder.reachable {
                holder.reachable = reachable;
                holder.changed_at = now;
                has_arrivals |= reachable.is_some();
            }
        }
        has_arrivals
    }

    /// Returns whether a holder that has returned waits for its first audit.
    pub(super) fn has_returned_holder(&self) -> bool {
        self.holders.iter().any(|holder| holder.has_returned && holder.reachable.is_some())
    }

    /// Begins an audit. A returned holder has nearly all its shards, so its audit leaves out the other incomplete
    /// holders: their long rebuilds would keep the returned holder from counting as complete.
    pub(super) fn begin_audit(&mut self) {
        let is_for_returned = self.has_returned_holder();
        for holder in self.holders.iter_mut().filter(|holder| holder.reachable.is_some()) {
            if std::mem::take(&mut holder.has_returned) || holder.config.is_complete || !is_for_returned {
                holder.join_audit();
            }
        }
    }

    pub(super) fn reaches(&self, member: Member) -> bool {
        self.holders.iter().any(|holder| holder.reachable == Some(member))
    }

    pub(super) fn reaches_all(&self) -> bool {
        self.holders.iter().all(|holder| holder.reachable.is_some())
    }

    pub(super) fn get_mut(&mut self, device: DeviceId) -> Option<&mut HolderState> {
        self.holders.iter_mut().find(|holder| holder.config.device == device)
    }

    /// Returns whether the complete holders for which `counts` is true suffice for a seal (E9).
    pub(super) fn has_enough<D>(&self, base: &ReplicaState<D>, counts: impl Fn(&HolderState) -> bool) -> bool {
        let complete = self.holders.iter().filter(|holder| holder.config.is_complete && counts(holder));
        let count = complete.clone().map(|holder| holder.config.position).collect::<PositionSet>().len();
        planted!(CountSourceAndTarget => let count = complete.count());
        let min_in_sync = base.config.as_ref().map_or(1, |config| config.min_in_sync.max(1));
        count >= self.scheme.data_shards() + min_in_sync as usize - 1
    }

    /// Returns a complete holder that has been unreachable for longer than a reconnect takes.
    pub(super) fn absent(&self, now: Time) -> Option<DeviceId> {
        let is_absent = |holder: &&HolderState| {
            holder.config.is_complete && holder.reachable.is_none() && now.since(holder.changed_at) > HOLDER_GRACE
        };
        self.holders.iter().find(is_absent).map(|holder| holder.config.device)
    }

    /// Has the MDM mark a complete holder incomplete, if seals can then go on without it (E9).
    pub(super) fn propose_to_skip<D: Clone>(&self, scope: &mut Scope<'_, '_, D>, device: DeviceId) {
        if self.has_enough(scope.base, |holder| holder.reachable.is_some() && holder.config.device != device) {
            scope.primary.membership.change_holder(scope.base, scope.cx, ProposalReason::HolderIncomplete(device));
        }
    }

    /// Proposes what the audits have found. A proposal ends the epoch, so `HolderComplete` waits for a resync that is
    /// making progress. `HolderIncomplete` cannot wait: maintenance would count on a missing shard meanwhile.
    pub(super) fn propose<D: Clone>(&self, scope: &mut Scope<'_, '_, D>) {
        let is_resyncing = scope.primary.resync.as_ref().is_some_and(|resync| resync.stall_reason().is_none());
        let incomplete = self.holders.iter().find_map(HolderState::as_incomplete);
        planted!(StayCompleteDuringResync => let incomplete = incomplete.filter(|_| !is_resyncing));
        let complete = self.holders.iter().find_map(|holder| holder.as_complete(scope.base.committed));
        let has_copied = scope.primary.resync.as_ref().is_some_and(|resync| resync.has_copied());
        if let Some(reason) = incomplete.or(complete.filter(|_| !(is_resyncing && has_copied))) {
            scope.primary.membership.change_holder(scope.base, scope.cx, reason);
        }
    }
}
