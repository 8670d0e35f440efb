//! Chooses the holders to ask for one stripe of a fetch, by what they have answered so far.
//!
//! A holder that cannot read a range is avoided. If too few are left, such ranges are halved until only the bad blocks
//! remain, because bad sectors at different offsets of several shards lose nothing.

use std::{ops::Range, sync::Arc};

use pflex_erasure::{BlockBitmap, PositionSet, ReadPlan, ShardPosition, ShardRange, StripeHeader};
use pflex_proto::ids::{DeviceId, Member};

use super::{
    effect::Piece,
    message::{ShardError, ShardReply},
    roster::{HolderState, Roster},
};
use crate::{
    limits::{SLOW_HOLDER, SLOW_HOLDER_AVOIDED},
    types::{Round, Time},
};

/// The requests for one stripe, and their answers.
#[derive(Debug)]
pub(super) struct Sources<D> {
    pub(super) header: Arc<StripeHeader>,
    wanted: Wanted,
    requests: Vec<Request<D>>,
    /// The pieces did not match their checksums, so every position is asked (E10).
    is_widened: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    Blocks(BlockBitmap),
    Shard(ShardPosition),
}

#[derive(Debug)]
struct Request<D> {
    call: Round,
    holder: Member,
    range: ShardRange,
    answer: Answer<D>,
}

#[derive(Debug)]
enum Answer<D> {
    Awaited {
        since: Time,
    },
    Data(D),
    /// The holder has no such shard.
    Lacks,
    /// The holder cannot read some block of the range.
    Unreadable,
    /// A refusal or a timeout, which says nothing of the shard (E11).
    Silent,
}

/// What a fetch does next about one stripe.
pub(super) enum Step {
    /// Enough has been fetched.
    Ready,
    /// Send these requests, if there are any, and wait.
    Ask(Vec<(Member, ShardRange)>),
    /// There is no plan.
    Fail { is_lost: bool },
}

impl<D: Clone> Sources<D> {
    pub(super) const fn new(header: Arc<StripeHeader>, wanted: Wanted) -> Self {
        Self { header, wanted, requests: Vec::new(), is_widened: false }
    }

    pub(super) fn on_request(&mut self, call: Round, holder: Member, range: ShardRange, now: Time) {
        self.requests.push(Request { call, holder, range, answer: Answer::Awaited { since: now } });
    }

    /// Records that a holder has no good shard. With `has_bad_sector`, the shard's other blocks may still be asked for.
    pub(super) fn exclude(&mut self, holder: Member, position: ShardPosition, has_bad_sector: bool) {
        let range = ShardRange { position, offsets: 0..self.header.width() };
        let answer = if has_bad_sector { Answer::Unreadable } else { Answer::Lacks };
        self.requests.push(Request { call: Round(0), holder, range, answer });
    }

    pub(super) fn calls(&self) -> impl Iterator<Item = Round> {
        self.requests.iter().map(|request| request.call)
    }

    pub(super) fn on_reply(&mut self, call: Round, reply: ShardReply<D>) {
        let Some(request) = self.requests.iter_mut().find(|request| request.call == call) else { return };
        request.answer = match reply {
            ShardReply::Data(data) => Answer::Data(data),
            ShardReply::Failed(ShardError::Missing | ShardError::DamagedStack) => Answer::Lacks,
            ShardReply::Failed(ShardError::Unreadable) => Answer::Unreadable,
            ShardReply::Failed(ShardError::Refused | ShardError::NoSpace | ShardError::TreeDeleted)
            | ShardReply::Done
            | ShardReply::Digest(_)
            | ShardReply::Page(_) => Answer::Silent,
        };
    }

    pub(super) fn pieces(&self) -> Vec<Piece<D>> {
        let piece = |request: &Request<D>| {
            let Answer::Data(data) = &request.answer else { return None };
            Some(Piece { position: request.range.position, offset: request.range.offsets.start, data: data.clone() })
        };
        self.requests.iter().filter_map(piece).collect()
    }

    /// Returns the holders that lacked their shard, or whose pieces were among the `wrong` ones.
    pub(super) fn bad_holders(&self, wrong: PositionSet) -> impl Iterator<Item = Member> {
        let is_bad = move |request: &&Request<D>| {
            matches!(request.answer, Answer::Lacks | Answer::Unreadable) || wrong.contains(request.range.position)
        };
        self.requests.iter().filter(is_bad).map(|request| request.holder)
    }

    /// Returns the holder of the last whole shard of a position among the [`Self::pieces`].
    pub(super) fn source_of(&self, position: ShardPosition) -> Option<Member> {
        let whole = ShardRange { position, offsets: 0..self.header.width() };
        self.requests.iter().rfind(|it| matches!(it.answer, Answer::Data(_)) && it.covers(&whole)).map(|it| it.holder)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.requests.iter().any(|request| matches!(request.answer, Answer::Awaited { .. }))
    }

    /// Returns whether a holder has found a bad sector.
    pub(super) fn has_bad_sector(&self) -> bool {
        self.requests.iter().any(|request| matches!(request.answer, Answer::Unreadable))
    }

    /// Has every position asked, after pieces that do not match. Returns `false` if that was done already.
    pub(super) const fn widen(&mut self) -> bool {
        !std::mem::replace(&mut self.is_widened, true)
    }

    /// Returns whether no holder has anything more to offer.
    pub(super) fn have_all_answered(&self, roster: &Roster) -> bool {
        let lacking = self.lacking(roster);
        let has_answered = |position| {
            let has_data = |request: &Request<D>| matches!(request.answer, Answer::Data(_));
            lacking.contains(position) || self.requests.iter().any(|it| it.range.position == position && has_data(it))
        };
        let unusable = self.avoided(roster, |holder| self.is_usable(holder));
        unusable == lacking && roster.scheme.positions().all(has_answered)
    }

    pub(super) fn step(&self, roster: &mut Roster, now: Time) -> Step {
        self.mark_slow(roster, now);
        let roster = &*roster;
        let is_usable = |holder: &HolderState| self.is_usable(holder);
        let is_quick = |holder: &HolderState| self.is_usable(holder) && holder.slow_until <= now;
        let is_prompt =
            |holder: &HolderState| is_usable(holder) && !self.late(now).any(|it| it == holder.config.device);
        let unusable = self.avoided(roster, is_usable);
        let Some(patient) = self.plan(unusable) else {
            planted!(SilenceIsLoss => return Step::Fail { is_lost: true });
            if self.has_bad_sector() {
                planted!(BadSectorLosesShard => return Step::Fail { is_lost: true });
                return self.step_around_bad_sectors(roster);
            }
            return Step::Fail { is_lost: self.plan(self.lacking(roster)).is_none() };
        };
        let is_fetched = |plan: &ReadPlan| plan.fetches().iter().all(|range| self.has(range));
        let plan = if self.is_widened {
            patient.widened(unusable)
        } else if is_fetched(&patient) {
            // A late answer still counts.
            patient
        } else {
            // Prefer holders that were slow for earlier reads to holders that are late for this read.
            let quick = self.plan(self.avoided(roster, is_quick));
            quick.or_else(|| self.plan(self.avoided(roster, is_prompt))).unwrap_or(patient)
        };
        if is_fetched(&plan) {
            return Step::Ready;
        }
        let request = |range: &ShardRange| {
            let there = || roster.holders.iter().filter(|holder| holder.config.position == range.position);
            let holder =
                there().find(|holder| is_quick(holder)).or_else(|| there().find(|holder| is_usable(holder)))?;
            let member = holder.reachable?;
            let is_asked = self.requests.iter().any(|asked| asked.holder == member && asked.covers(range));
            (!is_asked).then(|| (member, range.clone()))
        };
        Step::Ask(plan.fetches().iter().filter(|range| !self.has(range)).filter_map(request).collect())
    }

    /// Goes in rounds: asks every holder for the needed offsets, and then for both halves of each unreadable range.
    fn step_around_bad_sectors(&self, roster: &Roster) -> Step {
        if self.is_waiting() {
            return Step::Ask(Vec::new());
        }
        let Some(plan) = self.plan(PositionSet::EMPTY) else { return Step::Fail { is_lost: true } };
        let mut requests = Vec::new();
        for whole in plan.widened(PositionSet::EMPTY).fetches() {
            let there = roster.holders.iter().filter(|holder| holder.config.position == whole.position);
            for member in there.filter_map(|holder| holder.reachable) {
                requests.extend(self.next_ranges(member, whole).into_iter().map(|range| (member, range)));
            }
        }
        if !requests.is_empty() {
            return Step::Ask(requests);
        }
        let suffice = |is_there: &dyn Fn(&ShardRange) -> bool| {
            let block = |position, offset: u16| is_there(&ShardRange { position, offsets: offset..offset + 1 });
            let sources = |offset| roster.scheme.positions().filter(|position| block(*position, offset)).count();
            plan.fetches().iter().all(|ShardRange { position, offsets }| {
                offsets.clone().all(|offset| block(*position, offset) || sources(offset) >= roster.scheme.data_shards())
            })
        };
        if suffice(&|block| self.has(block)) {
            return Step::Ready;
        }
        let may_have = |holder: &HolderState, block: &ShardRange| {
            let rules_out = |it: &Request<D>| match it.answer {
                Answer::Lacks => true,
                Answer::Unreadable => it.range == *block,
                Answer::Awaited { .. } | Answer::Data(_) | Answer::Silent => false,
            };
            holder.config.position == block.position && !self.requests_to(holder.config.device).any(rules_out)
        };
        let may_exist = |block: &ShardRange| self.has(block) || roster.holders.iter().any(|it| may_have(it, block));
        Step::Fail { is_lost: !suffice(&may_exist) }
    }

    /// Returns the parts of `whole` that a holder should be asked for next.
    fn next_ranges(&self, holder: Member, whole: &ShardRange) -> Vec<ShardRange> {
        let asked = || self.requests.iter().filter(|request| request.holder == holder);
        if asked().any(|request| matches!(request.answer, Answer::Lacks | Answer::Silent)) {
            return Vec::new();
        }
        let mut ranges = Vec::from_iter((!asked().any(|request| request.covers(whole))).then(|| whole.clone()));
        for request in asked().filter(|it| matches!(it.answer, Answer::Unreadable) && it.range.offsets.len() > 1) {
            let Range { start, end } = request.range.offsets;
            for offsets in [start..start.midpoint(end), start.midpoint(end)..end] {
                let half = ShardRange { position: whole.position, offsets };
                if !asked().any(|request| request.range == half) && !ranges.contains(&half) {
                    ranges.push(half);
                }
            }
        }
        ranges
    }

    fn requests_to(&self, device: DeviceId) -> impl Iterator<Item = &Request<D>> {
        self.requests.iter().filter(move |request| request.holder.device == device)
    }

    /// Makes this and the next reads avoid the holders that are late, so that a frozen one delays few of them.
    fn mark_slow(&self, roster: &mut Roster, now: Time) {
        for device in self.late(now) {
            if let Some(holder) = roster.get_mut(device) {
                holder.slow_until = holder.slow_until.max(now.plus(SLOW_HOLDER_AVOIDED));
            }
        }
    }

    fn late(&self, now: Time) -> impl Iterator<Item = DeviceId> {
        let is_late =
            move |it: &&Request<D>| matches!(it.answer, Answer::Awaited { since } if now.since(since) > SLOW_HOLDER);
        self.requests.iter().filter(is_late).map(|request| request.holder.device)
    }

    fn plan(&self, avoided: PositionSet) -> Option<ReadPlan> {
        match self.wanted {
            Wanted::Blocks(blocks) => ReadPlan::new(&self.header, blocks, avoided).ok(),
            Wanted::Shard(position) => ReadPlan::for_shard(&self.header, position, avoided).ok(),
        }
    }

    fn has(&self, range: &ShardRange) -> bool {
        self.requests.iter().any(|request| matches!(request.answer, Answer::Data(_)) && request.covers(range))
    }

    fn is_usable(&self, holder: &HolderState) -> bool {
        let has_failed =
            |request: &Request<D>| matches!(request.answer, Answer::Lacks | Answer::Unreadable | Answer::Silent);
        holder.reachable.is_some_and(|member| !self.requests.iter().any(|it| it.holder == member && has_failed(it)))
    }

    /// Returns the positions of which every holder has answered that it lacks the shard, or some of it.
    fn lacking(&self, roster: &Roster) -> PositionSet {
        self.avoided(roster, |holder| {
            let answers = || self.requests_to(holder.config.device).map(|request| &request.answer);
            // A holder that fell silent after a bad sector may have other blocks.
            let has_said_all = holder.reachable.is_some() && !answers().any(|it| matches!(it, Answer::Silent));
            !answers().any(|it| matches!(it, Answer::Lacks) || (has_said_all && matches!(it, Answer::Unreadable)))
        })
    }

    /// Returns the positions without a holder for which `serves` is true.
    fn avoided(&self, roster: &Roster, serves: impl Fn(&HolderState) -> bool) -> PositionSet {
        let is_served =
            |position| roster.holders.iter().any(|holder| holder.config.position == position && serves(holder));
        self.header.scheme().positions().filter(|position| !is_served(*position)).collect()
    }
}

impl<D> Request<D> {
    fn covers(&self, range: &ShardRange) -> bool {
        let Range { start, end } = self.range.offsets;
        self.range.position == range.position && start <= range.offsets.start && range.offsets.end <= end
    }
}
