//! Runs the reads by which replicas are compared: digests for a primary or a scrub, and deltas for another replica.

use std::collections::{BTreeSet, VecDeque};

use pflex_proto::ids::{ChunkId, PgId};

use super::{
    page::Page,
    reader::{DiskReader, ReadCompletion},
};
use crate::{
    checksummed_payload::Payload,
    replication::{ChunkDelta, Digests, Event, RoleName, Round},
    store::RowError,
    worker::peers::progress::ReadNumber,
};

/// Maximum pages that a device reads for its peers before those of resyncs wait. Each takes up to 1 MiB, and every
/// other device may be a resync's source.
const MAX_RUNNING: usize = 16;

/// A request to read one page of a chunk stack.
#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) pg: PgId,
    pub(crate) round: Round,
    pub(crate) chunk: ChunkId,
    pub(crate) purpose: Purpose,
    /// The tree and the layers to read. For a delta, also the other replica's blocks.
    pub(crate) theirs: Digests,
}

/// The effect that a page is read for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    Digests(ReadNumber),
    Verify,
    Delta,
}

/// The requests for digests that primaries wait for. Each has a few in a PG at most, which bounds the queue.
#[derive(Debug, Default)]
pub(crate) struct DigestReads {
    last: ReadNumber,
    running: BTreeSet<ReadNumber>,
    waiting: VecDeque<(ReadNumber, Comparison)>,
}

impl DigestReads {
    pub(crate) const fn next_number(&mut self) -> ReadNumber {
        self.last.0 += 1;
        self.last
    }

    pub(crate) const fn last(&self) -> ReadNumber {
        self.last
    }

    pub(crate) fn oldest_unanswered(&self) -> Option<ReadNumber> {
        self.running.first().into_iter().chain(self.waiting.front().map(|(number, _)| number)).min().copied()
    }
}

impl DiskReader<'_> {
    /// Starts reading a page. Only a resync waits for its turn: clients wait for a reconciliation.
    pub(crate) fn compare(&mut self, request: Comparison) {
        if let Purpose::Digests(number) = request.purpose {
            let joins = self.pgs.get(&request.pg).is_some_and(|it| it.core.status().role == RoleName::Joiner);
            if joins && self.digests.running.len() >= MAX_RUNNING {
                return self.digests.waiting.push_back((number, request));
            }
            self.digests.running.insert(number);
        }
        self.read_page(request, false);
    }

    /// Delivers a page's result, and starts the requests that have waited for it.
    pub(super) fn end_comparison(&mut self, pg: PgId, purpose: Purpose, result: Option<Event<Payload>>) {
        self.deliver(pg, purpose, result);
        self.start_waiting();
    }

    /// Repeats a failed read block by block.
    pub(super) fn retry_comparison(&mut self, request: Comparison) {
        self.read_page(request, true);
        self.start_waiting();
    }

    fn start_waiting(&mut self) {
        while self.digests.running.len() < MAX_RUNNING
            && let Some((_, request)) = self.digests.waiting.pop_front()
        {
            self.compare(request);
        }
    }

    fn deliver(&mut self, pg: PgId, purpose: Purpose, result: Option<Event<Payload>>) {
        if let Purpose::Digests(number) = purpose {
            self.digests.running.remove(&number);
        }
        result.into_iter().for_each(|event| self.pgs.push(pg, event));
    }

    fn read_page(&mut self, request: Comparison, by_block: bool) {
        let Comparison { pg, round, chunk, purpose, .. } = request;
        let page = Page::read(self.store, &request, by_block);
        if matches!(purpose, Purpose::Digests(_)) {
            self.store.note_compared(chunk);
        }
        let stored = self.store.chunk(chunk).map(|entry| entry.version);
        let delta = |delta| Some(Event::DeltaRead { round, chunk, delta, next: None });
        let tree = request.theirs.tree.clone();
        let nothing = || Some(Event::DigestsRead { round, chunk, digests: Digests::empty(tree.clone()) });
        let result = match (purpose, page) {
            // A scrub is interrupted by `Damaged`, and every PG of a failed store is about to get `StoreFailed`.
            (_, Err(RowError::Poisoned(_))) | (Purpose::Verify, Err(_)) => None,
            (Purpose::Delta, Err(_)) => delta(None),
            // An unsynced chunk would pass for an absent one, and be deleted on the other replica.
            (Purpose::Delta, _) if stored == Some(None) => delta(None),
            (Purpose::Delta, _) if tree.is_none() && self.has_deleted_stripes(chunk) => {
                delta(Some(ChunkDelta { version: stored.flatten(), tree: None, runs: Vec::new(), more: false }))
            }
            // A joiner gets the whole of a damaged chunk, and a secondary leaves.
            (Purpose::Digests(_), Err(_)) => nothing(),
            (Purpose::Digests(_), _) if stored.is_none() => nothing(),
            (_, Ok(page)) => {
                let completions = self.completions.clone();
                let allows_loss = by_block && self.may_copy_losses(pg);
                tokio::task::spawn_local(async move {
                    let page = page.finish().await;
                    let completion = if by_block || page.is_readable() {
                        ReadCompletion::PageRead { pg, purpose, result: answer(request, &page, allows_loss).await }
                    } else {
                        ReadCompletion::PageUnreadable(Box::new(request))
                    };
                    // Sending fails only if the device's event loop has ended.
                    drop(completions.send(completion));
                });
                return;
            }
        };
        self.deliver(pg, purpose, result);
    }

    /// A move ends by deleting a replica, whose disk may yet give the block. A server of 0.6.0 knows no lost blocks.
    fn may_copy_losses(&self, pg: PgId) -> bool {
        let map = &self.env.map;
        let (Some(config), Some(pool)) = (map.pgs.get(&pg), map.pools.get(&pg.pool)) else { return false };
        let is_moving = match &config.coding {
            Some(coding) => coding.leaving.is_some(),
            None => config.replicas.len() > pool.copies as usize,
        };
        map.content_checks && !is_moving
    }

    /// Coded blocks can be sent only by their tree. Those of a deleted one wait to be purged.
    fn has_deleted_stripes(&self, chunk: ChunkId) -> bool {
        self.env.map.is_tree_deleted(chunk.vtree) && self.store.summary(chunk).is_some_and(|it| it.stripe_count() > 0)
    }
}

async fn answer(request: Comparison, page: &Page, allows_loss: bool) -> Event<Payload> {
    let Comparison { round, chunk, purpose, theirs, .. } = request;
    match purpose {
        Purpose::Digests(_) => Event::DigestsRead { round, chunk, digests: page.describe(theirs).await.digests },
        Purpose::Verify => Event::Verified { round, chunk, verified: page.describe(theirs).await },
        Purpose::Delta => {
            let delta = page.delta(theirs).await.filter(|delta| allows_loss || delta.lost_blocks() == 0);
            Event::DeltaRead { round, chunk, delta, next: page.next() }
        }
    }
}
