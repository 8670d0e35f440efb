//! The audit: compares the primary's stripes with the holders' shards, a page of shard stacks at a time. It rebuilds
//! what is missing, deletes orphans, and decides which holders are complete (E2, E7, E8, E13, E14).
//!
//! For each page the holders list first, and then the primary reads its rows. Stripes whose seal had not ended when the
//! page began are *young*, and are left to their seals. Any other stripe that is in use afterwards was in use before
//! the lists were made, and one that no row names will never be named again.
//!
//! A scrub reads every shard, which takes hours. So each of its pages is a pass of its own, and runs only while no
//! audit can: a rebuild never waits for more than one such page.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_erasure::{PositionSet, StripeHeader, StripeId};
use pflex_proto::ids::{ChunkId, Member};

use super::{
    calls::Purpose,
    coder::{Coder, Scope},
    effect::CodedEffect,
    message::{ShardPage, ShardReply, ShardRequest},
    roster::HolderState,
    types::{StripeKey, StripeRow},
};
use crate::{
    backoff::Backoff,
    limits::{AUDIT_PAGE_RETRIES, HOLDER_RETRY},
    types::{ChunkRange, ListCursor, Round, Time},
};

/// The primary's progress in auditing its holders.
#[derive(Debug, Default)]
pub(super) struct Audit {
    pass: Option<Pass>,
    /// The backoff after an audit that left work. Scrubs go on meanwhile.
    paused_until: Option<Time>,
    backoff: Backoff,
}

/// One run over all shard stacks, or one page of a scrub.
#[derive(Debug)]
struct Pass {
    /// The shard stacks up to here are done.
    cursor: ListCursor,
    /// The holders read every shard in use.
    verifies: bool,
    /// How often the current page was repeated for a holder that did not list it.
    retries: u32,
    /// When the current page is repeated.
    retry_at: Option<Time>,
    page: Option<Page>,
}

#[derive(Debug)]
struct Page {
    id: Round,
    /// The seals that were in progress when the page began. Later ones have higher ids than the page.
    sealing: Vec<StripeId>,
    awaited: Vec<Member>,
    silent: Vec<Member>,
    lists: Vec<(Member, ShardPage)>,
    /// Where the page ends, once it is compared and only its rebuilds are left.
    compared_to: Option<ListCursor>,
}

/// The holders that have listed a shard of one stripe.
struct Listed {
    header: Arc<StripeHeader>,
    holders: Vec<Member>,
    positions: PositionSet,
}

impl Audit {
    pub(super) fn is_verifying(&self) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.verifies)
    }

    pub(super) fn repeat_page(&mut self) {
        if let Some(pass) = &mut self.pass {
            pass.page = None;
            pass.retries = 0;
        }
    }

    pub(super) fn end_backoff(&mut self) {
        self.backoff = Backoff::default();
        self.paused_until = None;
    }

    pub(super) fn on_tick(&mut self, now: Time) {
        self.paused_until = self.paused_until.filter(|until| now < *until);
        if let Some(pass) = &mut self.pass {
            pass.retry_at = pass.retry_at.filter(|at| now < *at);
        }
    }
}

impl<D: Clone> Coder<D> {
    pub(super) fn request_audit(&mut self, verify: bool) {
        for holder in &mut self.roster.holders {
            holder.wants_audit = true;
            planted!(ScrubSkipsAbsentHolder => let verify = verify && holder.reachable.is_some());
            if verify {
                holder.scrub.request();
            }
        }
    }

    pub(super) fn is_auditing(&self) -> bool {
        self.audit.pass.is_some() || self.is_audit_due() || self.next_to_scrub().is_some()
    }

    pub(super) fn may_audit(&self) -> bool {
        match &self.audit.pass {
            Some(pass) => pass.page.is_none() && pass.retry_at.is_none(),
            None => self.may_start_audit() || self.next_to_scrub().is_some(),
        }
    }

    fn is_audit_due(&self) -> bool {
        self.roster.holders.iter().any(HolderState::is_due_for_audit)
    }

    fn may_start_audit(&self) -> bool {
        self.audit.paused_until.is_none() && self.is_audit_due()
    }

    /// The holders that are ahead go first, so that a holder that has fallen behind delays no other.
    fn next_to_scrub(&self) -> Option<ListCursor> {
        self.roster.holders.iter().filter_map(HolderState::next_to_scrub).max()
    }

    pub(super) fn start_page(&mut self, scope: &mut Scope<'_, '_, D>) {
        let mut pass = self.audit.pass.take().unwrap_or_else(|| self.start_pass());
        let id = scope.base.next_round();
        let mut awaited = Vec::new();
        for holder in self.roster.holders.iter_mut().filter(|holder| holder.is_in_audit) {
            let Some(member) = holder.reachable else {
                holder.leave_audit();
                continue;
            };
            self.calls.extend([scope.call(member, Purpose::Page(id), ShardRequest::List(pass.cursor))]);
            awaited.push(member);
        }
        if awaited.is_empty() {
            return self.end_pass(scope, pass.verifies);
        }
        let sealing = self.seals.keys().map(|seal| self.stripe_id(*seal)).collect();
        pass.page = Some(Page { id, sealing, awaited, silent: Vec::new(), lists: Vec::new(), compared_to: None });
        self.audit.pass = Some(pass);
    }

    /// Ends the running audit early if a holder has returned. The shards that were rebuilt so far stay.
    pub(super) fn give_way_to_returned_holder(&mut self) {
        if self.roster.has_returned_holder() && self.audit.pass.take_if(|pass| !pass.verifies).is_some() {
            self.rebuilds.drop_audited();
            self.roster.holders.iter_mut().filter(|holder| holder.is_in_audit).for_each(HolderState::leave_audit);
        }
    }

    fn start_pass(&mut self) -> Pass {
        let audits = self.may_start_audit();
        planted!(ScrubBeforeAudit => let audits = false);
        if let Some(cursor) = self.next_to_scrub().filter(|_| !audits) {
            for holder in &mut self.roster.holders {
                holder.is_in_audit = holder.next_to_scrub() == Some(cursor);
            }
            return Pass { cursor, verifies: true, retries: 0, retry_at: None, page: None };
        }
        self.roster.begin_audit();
        Pass { cursor: ListCursor::Start, verifies: false, retries: 0, retry_at: None, page: None }
    }

    fn end_pass(&mut self, scope: &Scope<'_, '_, D>, is_scrub: bool) {
        self.audit.pass = None;
        if is_scrub {
            return self.roster.holders.iter_mut().for_each(|holder| holder.is_in_audit = false);
        }
        self.roster.holders.iter_mut().for_each(|holder| holder.end_audit(scope.base.last));
        if self.is_audit_due() {
            self.audit.paused_until = Some(scope.cx.now.plus(self.audit.backoff.next_delay(scope.base.jitter)));
        } else {
            self.audit.end_backoff();
        }
    }

    pub(super) fn on_shards_listed(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        id: Round,
        holder: Member,
        reply: ShardReply<D>,
    ) {
        let Some(pass) = &mut self.audit.pass else { return };
        let Some(page) = pass.page.as_mut().filter(|page| page.id == id) else { return };
        page.awaited.retain(|member| *member != holder);
        match reply {
            ShardReply::Page(list) if list.end > pass.cursor => page.lists.push((holder, list)),
            _ => page.silent.push(holder),
        }
        if !page.awaited.is_empty() {
            return;
        }
        // A holder usually refuses because its map is late. A holder that misses a page needs a whole new pass.
        if !page.silent.is_empty() && pass.retries < AUDIT_PAGE_RETRIES {
            pass.page = None;
            pass.retries += 1;
            pass.retry_at = Some(scope.cx.now.plus(HOLDER_RETRY));
            return;
        }
        for member in &page.silent {
            self.roster.get_mut(member.device).into_iter().for_each(HolderState::leave_audit);
        }
        match page.lists.iter().map(|(_, list)| list.end).min() {
            Some(to) => scope.emit(CodedEffect::ListRows(id, ChunkRange { from: pass.cursor, to })),
            None => pass.page = None,
        }
    }

    pub(super) fn on_rows_listed(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        id: Round,
        end: ListCursor,
        mut rows: Vec<StripeRow>,
    ) {
        let Some(pass) = &mut self.audit.pass else { return };
        let Some(page) = pass.page.as_mut().filter(|page| page.id == id) else { return };
        page.compared_to = Some(end);
        let range = ChunkRange { from: pass.cursor, to: end };
        let verifies = pass.verifies;
        let sealing = std::mem::take(&mut page.sealing);
        let mut lists = std::mem::take(&mut page.lists);
        for (_, list) in &mut lists {
            list.stacks.retain(|stack| range.contains(stack.stack));
        }
        let first_young = self.stripe_id(id);
        let is_young = |stripe: StripeId| stripe >= first_young || sealing.contains(&stripe);
        let listed = self.by_stripe(&lists);
        for row in rows.iter_mut().filter(|row| row.is_damaged) {
            let of_chunk = listed.iter().filter(|(key, _)| key.chunk == row.chunk);
            row.in_use = of_chunk.map(|(_, listed)| Arc::clone(&listed.header)).collect();
            planted!(DamagedRowIsEmpty => row.in_use.clear());
        }
        let k = self.roster.scheme.data_shards();
        let have_all_answered = lists.len() == self.roster.holders.len();
        // The chunk stacks that use a stripe of which fewer than k shards were seen, and their shard stacks.
        let mut weak = BTreeSet::new();
        let mut weak_stacks = BTreeSet::new();
        for row in &rows {
            // The holders' lists may predate a young stripe, so they cannot show that the stripe can spare a shard.
            if row.stripes_in_use().any(|header| is_young(header.id())) {
                weak_stacks.insert(row.shard_stack);
            }
            for header in row.stripes_in_use().filter(|header| !is_young(header.id())) {
                let found = listed.get(&StripeKey { chunk: row.chunk, id: header.id() });
                if found.is_none_or(|found| found.positions.len() < k) {
                    weak.insert(row.chunk);
                    weak_stacks.insert(row.shard_stack);
                }
                self.check_shards(row.chunk, header, found, verifies);
            }
        }
        planted!(DeleteBesideWeakStripe => weak.clear());
        let rows: BTreeMap<ChunkId, &StripeRow> = rows.iter().map(|row| (row.chunk, row)).collect();
        for key in listed.keys() {
            let is_sealing = is_young(key.id);
            planted!(AuditDeletesYoungStripes => let is_sealing = false);
            if is_sealing || rows.get(&key.chunk).is_some_and(|row| row.may_name(key.id)) {
                continue;
            }
            // Beside a weak stripe, an orphan may have the only copy of data that was merely resealed (E14).
            if !weak.contains(&key.chunk) {
                self.delete_after(scope.base.last, *key);
            }
        }
        self.discard_damaged(scope, &lists, |stack| have_all_answered || !weak_stacks.contains(&stack));
    }

    /// Queues the shards of a stripe in use that were not listed or are known to be bad, or in a scrub all of them.
    fn check_shards(&mut self, chunk: ChunkId, header: &Arc<StripeHeader>, found: Option<&Listed>, verifies: bool) {
        let key = StripeKey { chunk, id: header.id() };
        // The comparison of the whole stripe follows the last holder's digest, when the others' repairs have begun.
        let last = self.roster.holders.iter().rfind(|holder| verifies && holder.is_in_audit).map(|it| it.config.device);
        for holder in self.roster.holders.iter().filter(|holder| holder.is_in_audit) {
            let has_it = found.zip(holder.config.member).is_some_and(|(it, member)| it.holders.contains(&member));
            if verifies || !has_it || holder.bad_shards.contains(&key) {
                self.rebuilds.add_for_audit(chunk, header, holder, last == Some(holder.config.device));
            }
        }
    }

    fn by_stripe(&self, lists: &[(Member, ShardPage)]) -> BTreeMap<StripeKey, Listed> {
        let mut all = BTreeMap::new();
        for (member, list) in lists {
            let Some(holder) = self.roster.holders.iter().find(|it| it.config.device == member.device) else {
                continue;
            };
            for (chunk, header) in list.stacks.iter().flat_map(|stack| &stack.shards) {
                let new = || Listed { header: Arc::clone(header), holders: Vec::new(), positions: PositionSet::EMPTY };
                let listed = all.entry(StripeKey { chunk: *chunk, id: header.id() }).or_insert_with(new);
                listed.holders.push(*member);
                listed.positions.insert(holder.config.position);
            }
        }
        all
    }

    /// Has the holders remove their damaged shard stacks, so that rebuilt shards can be stored. A read error may pass,
    /// and the stack may then have the shard that a weak stripe needs. So such a stack stays, unless every holder has
    /// answered and the stripe is lost.
    fn discard_damaged(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        lists: &[(Member, ShardPage)],
        may_go: impl Fn(ChunkId) -> bool,
    ) {
        for (member, list) in lists {
            for stack in list.stacks.iter().filter(|stack| stack.is_damaged).map(|stack| stack.stack) {
                // The stack may also have had shards of young stripes.
                self.roster.get_mut(member.device).into_iter().for_each(HolderState::start_over);
                self.seals.values_mut().for_each(|seal| seal.distrust(*member));
                if may_go(stack) {
                    self.call(scope, *member, Purpose::Discard, ShardRequest::Discard(stack));
                }
            }
        }
    }

    /// Ends a page whose rebuilds are done.
    pub(super) fn advance_audit(&mut self, scope: &Scope<'_, '_, D>) {
        let Some(pass) = &mut self.audit.pass else { return };
        let Some(end) = pass.page.as_ref().and_then(|page| page.compared_to) else { return };
        if !self.rebuilds.is_page_done() {
            return;
        }
        pass.cursor = end;
        pass.page = None;
        pass.retries = 0;
        let is_scrub = pass.verifies;
        for holder in self.roster.holders.iter_mut().filter(|holder| is_scrub && holder.is_in_audit) {
            holder.scrub.advance(end);
        }
        if is_scrub || end == ListCursor::End {
            self.end_pass(scope, is_scrub);
        }
    }
}
