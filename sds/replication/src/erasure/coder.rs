//! The primary's state in a coded PG: its life cycle, and the dispatch of its events.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Epoch, Sequence};

use super::{
    audit::Audit,
    calls::Call,
    deletion::Deletions,
    effect::{CodedEffect, Layout},
    event::{CodedEvent, SealReason},
    fetch::{Fetch, Reader},
    rebuild::Rebuilds,
    roster::{HolderState, Roster},
    seal::Seal,
    types::{CodedStatus, Coding},
};
use crate::{
    effect::Effect,
    primary::Primary,
    replica::{Pg, Role},
    state::{Cx, ReplicaState},
    types::{PgRejection, Round},
};

/// What a coder works on during one event.
pub(crate) struct Scope<'a, 'b, D> {
    pub(crate) primary: &'a mut Primary<D>,
    pub(crate) base: &'a mut ReplicaState<D>,
    pub(crate) cx: &'a mut Cx<'b, D>,
}

impl<D> Scope<'_, '_, D> {
    pub(super) fn emit(&mut self, effect: CodedEffect<D>) {
        self.cx.emit(Effect::Coded(Box::new(effect)));
    }
}

/// The primary's state in a coded PG. Deletions and the audit's progress outlast an epoch; the rest ends with it.
#[derive(Debug)]
pub(crate) struct Coder<D> {
    pub(super) epoch: Epoch,
    pub(super) roster: Roster,
    pub(super) calls: BTreeMap<Round, Call>,
    pub(super) seals: BTreeMap<Round, Seal<D>>,
    /// The seals know of all writes up to here (E3).
    pub(super) noted: Sequence,
    pub(super) fetches: BTreeMap<Round, Fetch<D>>,
    pub(super) deletions: Deletions,
    pub(super) audit: Audit,
    pub(super) rebuilds: Rebuilds,
    /// Time has passed, or a link or the configuration has changed.
    needs_sweep: bool,
}

impl<D: Clone> Pg<D> {
    /// Returns the work of a coded PG's primary; `None` for any other replica.
    pub fn coded_status(&self) -> Option<CodedStatus> {
        let coder = self.coder.as_ref()?;
        Some(CodedStatus {
            seals: coder.seals.len(),
            is_sealing_blocked: !coder.roster.has_enough(&self.base, |holder| holder.reachable.is_some()),
            is_auditing: coder.is_auditing(),
            is_scrubbing: coder.roster.holders.iter().any(|holder| holder.scrub.next().is_some()),
            delays_scrub: coder.roster.holders.iter().any(HolderState::delays_scrub),
            is_verifying: coder.audit.is_verifying(),
            rebuilds: coder.rebuilds.count(),
            is_deleting: coder.is_deleting(),
        })
    }

    /// Iterates over the holders whose rebuild is stuck because they have no space.
    pub fn full_holders(&self) -> impl Iterator<Item = DeviceId> {
        let holders = self.coder.iter().flat_map(|coder| &coder.roster.holders);
        holders.filter(|holder| holder.is_full && holder.reachable.is_some()).map(|holder| holder.config.device)
    }

    /// Returns whether an audit or a rebuild waits for `CodedEvent::Permit`. Any event may change this.
    pub fn wants_shard_permit(&self) -> bool {
        self.coder.as_ref().is_some_and(|coder| self.is_serving() && (coder.rebuilds.may_start() || coder.may_audit()))
    }

    /// Returns the number of shards that are being checked or rebuilt. Any event may change this.
    pub fn running_rebuilds(&self) -> usize {
        self.coder.as_ref().map_or(0, |coder| coder.rebuilds.running())
    }

    /// Makes the coder look at its timeouts, its links and the configuration after this event.
    pub(crate) fn sweep_coder(&mut self) {
        if let Some(coder) = &mut self.coder {
            coder.needs_sweep = true;
        }
    }

    /// Starts, advances or ends the coder. Runs after every event.
    #[inline]
    pub(crate) fn drive_coder(&mut self, cx: &mut Cx<'_, D>) {
        if self.coder.is_some() || self.base.coding().is_some() {
            self.follow_role(cx);
        }
    }

    fn follow_role(&mut self, cx: &mut Cx<'_, D>) {
        let base = &mut self.base;
        if let (Role::Primary(primary), Some(coding), false) = (&mut self.role, base.coding(), base.failed) {
            let coder = self.coder.get_or_insert_with(|| Box::new(Coder::new(base.epoch(), coding)));
            return coder.advance(&mut Scope { primary, base, cx });
        }
        let Some(coder) = self.coder.take() else { return };
        let refusal =
            if base.failed { PgRejection::ReplicaFailed } else { PgRejection::WrongEpoch { epoch: base.epoch() } };
        // The next primary's audit deletes the shards of these seals.
        for seal in coder.seals.values() {
            cx.refuse(seal.request(), refusal);
        }
    }

    pub(crate) fn on_coded(&mut self, cx: &mut Cx<'_, D>, event: CodedEvent<D>) {
        let base = &mut self.base;
        match (event, &mut self.role, &mut self.coder) {
            (CodedEvent::Served(caller, reply), ..) => self.on_served(cx, caller, reply),
            (event, Role::Primary(primary), Some(coder)) => coder.on_event(&mut Scope { primary, base, cx }, event),
            (CodedEvent::Seal { request, .. } | CodedEvent::Salvage(request, ..), ..) => {
                cx.refuse(request, PgRejection::NotPrimary { epoch: base.epoch() });
            }
            // A primary that has no holders to ask cannot read coded blocks, and must not wait for ever (E11).
            (CodedEvent::ReadDone(request, ..), Role::Primary(primary), None) => {
                primary.refuse_read(cx, request, PgRejection::Unrepaired);
            }
            (CodedEvent::Merged(request, ..), Role::Primary(primary), None) => {
                primary.refuse_merge(base, cx, request, PgRejection::Unrepaired);
            }
            // The rest was meant for a coder that has ended.
            _ => {}
        }
    }
}

impl<D: Clone> Coder<D> {
    fn new(epoch: Epoch, coding: &Coding) -> Self {
        Self {
            epoch,
            roster: Roster::new(coding.scheme),
            calls: BTreeMap::new(),
            seals: BTreeMap::new(),
            noted: Sequence(0),
            fetches: BTreeMap::new(),
            deletions: Deletions::default(),
            audit: Audit::default(),
            rebuilds: Rebuilds::default(),
            needs_sweep: true,
        }
    }

    fn on_event(&mut self, scope: &mut Scope<'_, '_, D>, event: CodedEvent<D>) {
        let serves = scope.primary.is_serving();
        match event {
            CodedEvent::Seal { request, chunk, layer, reason } => {
                self.seal_layer(scope, request, (chunk, layer), reason, None);
            }
            CodedEvent::Salvage(request, layer, stripe) => {
                self.seal_layer(scope, request, (stripe.chunk, layer), SealReason::Age, Some(stripe.id));
            }
            CodedEvent::ReadDone(request, chunk, extent, read) if serves => {
                let id = scope.base.next_round();
                self.fetch_blocks(scope, (id, Reader::Read(request)), chunk, Layout::Read(extent), read);
            }
            CodedEvent::Merged(request, chunk, extent, read) if serves => {
                let id = scope.base.next_round();
                let reader = Reader::Merge(request, extent.whole_blocks());
                self.fetch_blocks(scope, (id, reader), chunk, Layout::Merge(extent), read);
            }
            CodedEvent::LayerRead { id, blocks, read } => self.on_layer_read(scope, id, blocks, read),
            CodedEvent::Encoded(id, stripe) => self.on_encoded(scope, id, stripe),
            CodedEvent::Assembled(id, assembled) => self.on_assembled(scope, id, assembled),
            CodedEvent::ParityChecked(id, check) => self.on_parity_checked(scope, id, check),
            CodedEvent::Released(chunk, stripes) => self.delete_unless_named(scope, chunk, stripes),
            CodedEvent::RowRead(id, row) => {
                self.on_row_for_deletion(scope, id, &row);
                self.on_row_for_fetch(scope, id, &row);
            }
            CodedEvent::RowsListed { id, end, rows } => self.on_rows_listed(scope, id, end, rows),
            CodedEvent::Audit { verify } => self.request_audit(verify),
            CodedEvent::Permit if serves && self.rebuilds.may_start() => self.start_rebuild(scope),
            CodedEvent::Permit if serves && self.may_audit() => self.start_page(scope),
            // These events belong to requests of an earlier epoch, which were refused when that epoch ended.
            CodedEvent::ReadDone(..) | CodedEvent::Merged(..) | CodedEvent::Permit | CodedEvent::Served(..) => {}
        }
    }

    fn advance(&mut self, scope: &mut Scope<'_, '_, D>) {
        if self.epoch != scope.base.epoch() {
            self.end_epoch(scope);
        }
        if std::mem::take(&mut self.needs_sweep) {
            self.sweep(scope);
        }
        if scope.primary.is_serving() {
            self.advance_seals(scope);
            self.advance_deletions(scope);
            self.advance_audit(scope);
        }
    }

    fn end_epoch(&mut self, scope: &mut Scope<'_, '_, D>) {
        let epoch = scope.base.epoch();
        for seal in std::mem::take(&mut self.seals).into_values() {
            self.delete_shards_of(&seal);
            scope.cx.refuse(seal.request(), PgRejection::WrongEpoch { epoch });
        }
        self.calls.clear();
        self.fetches.clear();
        self.rebuilds = Rebuilds::default();
        self.audit.repeat_page();
        for holder in &mut self.roster.holders {
            holder.deletions.resend();
            // In an epoch that this device never saw, a holder may have left the PG and deleted its shards (E2).
            if epoch != self.epoch.next() {
                holder.start_over();
            }
        }
        self.epoch = epoch;
    }

    fn sweep(&mut self, scope: &mut Scope<'_, '_, D>) {
        if self.roster.refresh(scope.base, scope.cx.now) {
            self.audit.end_backoff();
        }
        self.give_way_to_returned_holder();
        self.audit.on_tick(scope.cx.now);
        self.fail_unanswered_calls(scope);
        for id in self.fetches.keys().copied().collect::<Vec<_>>() {
            self.advance_fetch(scope, id);
        }
        if scope.primary.is_serving() {
            self.roster.propose(scope);
        }
    }
}
