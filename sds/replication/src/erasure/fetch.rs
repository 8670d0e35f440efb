//! Fetches coded blocks, or the sources of a shard, from the holders, and has the driver check and decode them (E10).
//!
//! A fetch that fails reads the row again, because its stripe may just have been replaced and deleted. It never ends
//! with anything but verified data or an error (E11).

use std::sync::Arc;

use pflex_erasure::{ParityCheck, ShardPosition, StripeHeader, StripeId};
use pflex_proto::ids::{ChunkId, Member};

use super::{
    calls::Purpose,
    coder::{Coder, Scope},
    effect::{CodedEffect, Layout},
    event::{Assembled, PartialRead},
    message::{ShardReply, ShardRequest},
    sources::{Sources, Step, Wanted},
    types::{StripeKey, StripeRow},
};
use crate::types::{Extent, PgRejection, RequestId, Round};

/// One read of stripes. A seal's or a rebuild's has the id of that.
#[derive(Debug)]
pub(super) struct Fetch<D> {
    chunk: ChunkId,
    reader: Reader,
    goal: Goal<D>,
    stripes: Vec<Sources<D>>,
    stage: Stage<D>,
}

/// What waits for a fetch.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reader {
    Read(RequestId),
    /// A read-modify-write of these whole blocks.
    Merge(RequestId, Extent),
    Seal,
    Rebuild,
    /// A scrub that compares the shards. Each holder's own check finds what is lost.
    Scrub,
}

#[derive(Debug)]
enum Goal<D> {
    Blocks(Layout, PartialRead<D>),
    Shard(Arc<StripeHeader>, ShardPosition),
    Parity(Arc<StripeHeader>),
}

#[derive(Debug)]
enum Stage<D> {
    Fetching,
    Assembling,
    /// The row is read again, to see whether the result for this stripe still matters.
    Checking(StripeId, Result<D, FetchError>),
}

/// Why a fetch has no data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FetchError {
    /// The stripe is not needed any more.
    Replaced,
    /// A holder that has not answered may have what is missing.
    Unavailable,
    Lost,
    /// Good shards do not give the wanted one. The blocks may still be readable.
    Inconsistent,
    /// Shards disagree, and nothing shows which is wrong.
    Undecided,
}

impl<D> Fetch<D> {
    const fn is_salvage(&self) -> bool {
        matches!(self.goal, Goal::Blocks(Layout::Coded, _))
    }
}

impl FetchError {
    const fn new(is_lost: bool) -> Self {
        if is_lost { Self::Lost } else { Self::Unavailable }
    }

    const fn refusal(self) -> PgRejection {
        match self {
            Self::Replaced => PgRejection::Busy,
            Self::Unavailable => PgRejection::Unrepaired,
            Self::Lost | Self::Inconsistent | Self::Undecided => PgRejection::Unreadable,
        }
    }
}

impl<D: Clone> Coder<D> {
    pub(super) fn fetch_blocks(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        (id, reader): (Round, Reader),
        chunk: ChunkId,
        layout: Layout,
        read: PartialRead<D>,
    ) {
        let sources = read.coded.iter().map(|it| Sources::new(Arc::clone(it.header()), Wanted::Blocks(it.blocks())));
        let stripes = sources.collect();
        let goal = Goal::Blocks(layout, read);
        self.fetches.insert(id, Fetch { chunk, reader, goal, stripes, stage: Stage::Fetching });
        self.advance_fetch(scope, id);
    }

    /// Computes the shard that `target` lacks. A move's source has it at the same position.
    pub(super) fn fetch_shard(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        id: Round,
        (chunk, header): (ChunkId, Arc<StripeHeader>),
        (target, position): (Member, ShardPosition),
        has_bad_sector: bool,
    ) {
        let mut sources = Sources::new(Arc::clone(&header), Wanted::Shard(position));
        sources.exclude(target, position, has_bad_sector);
        let goal = Goal::Shard(header, position);
        let reader = Reader::Rebuild;
        self.fetches.insert(id, Fetch { chunk, reader, goal, stripes: vec![sources], stage: Stage::Fetching });
        self.advance_fetch(scope, id);
    }

    /// Fetches and compares all shards that can be had. The one at `verified` has just passed its digest.
    pub(super) fn fetch_stripe(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        id: Round,
        (chunk, header): (ChunkId, Arc<StripeHeader>),
        verified: ShardPosition,
    ) {
        let mut sources = Sources::new(Arc::clone(&header), Wanted::Shard(verified));
        sources.widen();
        let goal = Goal::Parity(header);
        let reader = Reader::Scrub;
        self.fetches.insert(id, Fetch { chunk, reader, goal, stripes: vec![sources], stage: Stage::Fetching });
        self.advance_fetch(scope, id);
    }

    pub(super) fn on_piece(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, call: Round, reply: ShardReply<D>) {
        let Some(fetch) = self.fetches.get_mut(&id) else { return };
        if let Some(sources) = fetch.stripes.iter_mut().find(|sources| sources.calls().any(|of| of == call)) {
            sources.on_reply(call, reply);
        }
        // A salvage has a plan for each block, which must not all be made again after each reply.
        if !(fetch.is_salvage() && fetch.stripes.iter().any(Sources::is_waiting)) {
            self.advance_fetch(scope, id);
        }
    }

    pub(super) fn advance_fetch(&mut self, scope: &mut Scope<'_, '_, D>, id: Round) {
        let Some(fetch) = self.fetches.get_mut(&id).filter(|fetch| matches!(fetch.stage, Stage::Fetching)) else {
            return;
        };
        let chunk = fetch.chunk;
        let now = scope.cx.now;
        let mut is_ready = true;
        let is_salvage = fetch.is_salvage();
        let mut lost = Vec::new();
        for (index, sources) in fetch.stripes.iter_mut().enumerate() {
            let key = StripeKey { chunk, id: sources.header.id() };
            let requests = match sources.step(&mut self.roster, now) {
                Step::Ready => continue,
                Step::Ask(requests) => requests,
                Step::Fail { is_lost: true } if is_salvage => {
                    lost.push(index);
                    continue;
                }
                Step::Fail { is_lost } => return self.check_row(scope, id, key.id, Err(FetchError::new(is_lost))),
            };
            is_ready = false;
            for (holder, range) in requests {
                let (call, record) =
                    scope.call(holder, Purpose::Fetch(id), ShardRequest::Get(key, range.offsets.clone()));
                self.calls.insert(call, record);
                sources.on_request(call, holder, range, now);
            }
        }
        // A salvage fetches each block by itself, and takes those that it can get.
        if let Goal::Blocks(_, read) = &mut fetch.goal {
            for index in lost.into_iter().rev() {
                read.coded.remove(index);
                fetch.stripes.remove(index);
            }
        }
        if !is_ready {
            return;
        }
        fetch.stage = Stage::Assembling;
        let pieces = fetch.stripes.iter().map(Sources::pieces);
        scope.emit(match &fetch.goal {
            Goal::Blocks(layout, PartialRead { local, coded }) => {
                let stripes = coded.iter().cloned().zip(pieces).collect();
                CodedEffect::Assemble { id, layout: *layout, local: local.clone(), stripes }
            }
            Goal::Shard(header, position) => {
                let header = Arc::clone(header);
                let pieces = pieces.flatten().collect();
                CodedEffect::RebuildShard { id, header, position: *position, pieces }
            }
            Goal::Parity(header) => CodedEffect::CheckParity(id, Arc::clone(header), pieces.flatten().collect()),
        });
    }

    pub(super) fn on_parity_checked(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, check: ParityCheck<D>) {
        let Some(fetch) = self.fetches.get_mut(&id).filter(|fetch| matches!(fetch.stage, Stage::Assembling)) else {
            return;
        };
        let stripe = fetch.stripes[0].header.id();
        let result = match check {
            ParityCheck::Passed => {
                self.remove_fetch(id);
                return self.end_parity_check(id);
            }
            ParityCheck::Misbuilt => Err(FetchError::Inconsistent),
            ParityCheck::Undecided => Err(FetchError::Undecided),
            ParityCheck::Wrong(position, shard) => {
                let holder = fetch.stripes[0].source_of(position).expect("the wrong shard was fetched");
                fetch.reader = Reader::Rebuild;
                self.redirect_rebuild(id, holder, position);
                Ok(shard)
            }
        };
        self.check_row(scope, id, stripe, result);
    }

    pub(super) fn on_assembled(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, assembled: Assembled<D>) {
        let Some(fetch) = self.fetches.get_mut(&id).filter(|fetch| matches!(fetch.stage, Stage::Assembling)) else {
            return;
        };
        match assembled {
            Assembled::Verified(data, wrong) => {
                for (sources, wrong) in fetch.stripes.iter().zip(wrong) {
                    for holder in sources.bad_holders(wrong) {
                        self.rebuilds.suspect(&self.roster, fetch.chunk, &sources.header, holder);
                    }
                }
                match &fetch.goal {
                    Goal::Blocks(Layout::Coded, read) => {
                        let found = read.coded.iter().flat_map(|coded| coded.blocks().iter()).collect();
                        self.narrow_seal(id, found);
                        self.end_fetch(scope, id, Ok(data));
                    }
                    Goal::Blocks(..) => self.end_fetch(scope, id, Ok(data)),
                    // The stripe may be dead, and this holder the first to delete its shard. A rebuild would make an
                    // orphan.
                    Goal::Shard(header, _) | Goal::Parity(header) => {
                        let stripe = header.id();
                        self.check_row(scope, id, stripe, Ok(data));
                    }
                }
            }
            Assembled::Mismatch(index) => self.on_mismatch(scope, id, index, FetchError::Lost),
            Assembled::Inconsistent => self.on_mismatch(scope, id, 0, FetchError::Inconsistent),
        }
    }

    /// Asks the stripe's other holders. Once all have answered, the fetch fails with `error`.
    fn on_mismatch(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, index: usize, error: FetchError) {
        let Some(fetch) = self.fetches.get_mut(&id) else { return };
        let Some(sources) = fetch.stripes.get_mut(index) else {
            return self.end_fetch(scope, id, Err(FetchError::Unavailable));
        };
        if let Goal::Blocks(Layout::Coded, read) = &mut fetch.goal {
            // A salvage leaves this block lost.
            read.coded.remove(index);
            fetch.stripes.remove(index);
        } else if !sources.widen() {
            let error = if sources.have_all_answered(&self.roster) { error } else { FetchError::Unavailable };
            let stripe = sources.header.id();
            return self.check_row(scope, id, stripe, Err(error));
        }
        fetch.stage = Stage::Fetching;
        self.advance_fetch(scope, id);
    }

    fn check_row(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, stripe: StripeId, result: Result<D, FetchError>) {
        if let Some(fetch) = self.fetches.get_mut(&id) {
            fetch.stage = Stage::Checking(stripe, result);
            scope.emit(CodedEffect::ReadRow(id, fetch.chunk));
        }
    }

    pub(super) fn on_row_for_fetch(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, row: &StripeRow) {
        let Some(fetch) = self.fetches.get_mut(&id) else { return };
        let Stage::Checking(stripe, result) = &fetch.stage else { return };
        let key = StripeKey { chunk: fetch.chunk, id: *stripe };
        let reader = fetch.reader;
        let is_rebuild = matches!(reader, Reader::Rebuild | Reader::Scrub);
        // Only a stripe in use is rebuilt or lost (E8). With a damaged row, any may be in use, but none is known to be.
        let result = match result.clone() {
            result if row.uses(key.id) => result,
            result @ (Ok(_) | Err(FetchError::Unavailable)) if row.is_damaged => result,
            // A read by an older view would find the stripe again.
            _ if row.may_name(key.id) && !is_rebuild => Err(FetchError::Unavailable),
            _ => Err(FetchError::Replaced),
        };
        if matches!(result, Err(FetchError::Lost)) && !matches!(reader, Reader::Scrub) {
            scope.emit(CodedEffect::Lost(key));
            // No shard can be rebuilt across a bad sector. The other blocks regain their redundancy in a new stripe.
            if is_rebuild && fetch.stripes.iter().any(Sources::has_bad_sector) {
                scope.emit(CodedEffect::Salvage(key));
            }
        } else if matches!(result, Err(FetchError::Inconsistent)) {
            scope.emit(CodedEffect::Inconsistent(key));
        } else if matches!(result, Err(FetchError::Undecided)) {
            scope.emit(CodedEffect::Undecided(key));
        }
        self.end_fetch(scope, id, result);
    }

    fn end_fetch(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, result: Result<D, FetchError>) {
        let Some(reader) = self.remove_fetch(id) else { return };
        match (reader, result) {
            // The leases and the overlapping writes are checked only now (S5).
            (Reader::Read(request), Ok(data)) => scope.primary.on_read_done(scope.base, scope.cx, request, Some(data)),
            (Reader::Read(request), Err(FetchError::Replaced)) => scope.primary.read_again(scope.cx, request),
            (Reader::Read(request), Err(error)) => scope.primary.refuse_read(scope.cx, request, error.refusal()),
            (Reader::Merge(request, extent), Ok(data)) => {
                scope.primary.on_merged(scope.base, scope.cx, request, Some((extent, data)));
            }
            (Reader::Merge(request, _), Err(error)) => {
                scope.primary.refuse_merge(scope.base, scope.cx, request, error.refusal());
            }
            (Reader::Seal, Ok(data)) => self.encode(scope, id, data),
            (Reader::Seal, Err(error)) => self.end_seal(scope, id, error.refusal()),
            (Reader::Rebuild, result) => self.on_shard_rebuilt(scope, id, result),
            (Reader::Scrub, _) => self.end_parity_check(id),
        }
    }

    /// Forgets a fetch with its unanswered requests, and returns what waited for it.
    pub(super) fn remove_fetch(&mut self, id: Round) -> Option<Reader> {
        let fetch = self.fetches.remove(&id)?;
        for call in fetch.stripes.iter().flat_map(Sources::calls) {
            self.calls.remove(&call);
        }
        Some(fetch.reader)
    }
}
