//! Answers the replication cores' requests for lists of chunk versions without stalling the data thread.
//!
//! A list of recent changes needs no scan and is answered at once. Any other scans the store's index, one page per
//! request. Each iteration of the event loop has a budget for scans, and the PGs take turns, so a long list delays
//! neither client IO nor a short list.

use std::collections::VecDeque;

use pflex_proto::ids::{PgId, Sequence};

use super::table::PgTable;
use crate::{
    replication::{ChunkEntry, ChunkRange, Event, ListCursor, RoleName, Round, VersionPage, limits::LIST_PAGE},
    store::{self, ChunkFilter, Store},
};

/// Maximum entries per page. A resyncing PG holds about one page of each replica, and a device has hundreds of PGs.
const MAX_ENTRIES: usize = if cfg!(test) { 2 } else { 512 };
const _: () = assert!(MAX_ENTRIES <= LIST_PAGE);
/// Maximum chunks of its PG that one page examines, and the budget of one loop iteration: about 0.2 ms.
const MAX_EXAMINED: usize = if cfg!(test) { 24 } else { 4096 };
/// A scan skips about this many chunks of other PGs in the time that it takes to examine one.
const SKIPPED_PER_EXAMINED: u64 = 128;

/// The fields of `Effect::ListVersions`, and the PG that emitted it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ListRequest {
    pub(crate) pg: PgId,
    pub(crate) round: Round,
    pub(crate) above: Option<Sequence>,
    pub(crate) range: ChunkRange,
}

/// The list requests of one device that wait for their turn.
#[derive(Debug, Default)]
pub(crate) struct VersionLister {
    /// At most one request per PG, oldest first.
    waiting: VecDeque<ListRequest>,
    /// The cost of this loop iteration's scans, in chunks examined.
    spent: usize,
}

impl VersionLister {
    /// Answers a request now if that is cheap or within the budget, and queues it otherwise.
    pub(crate) fn request(&mut self, store: &Store, pgs: &mut PgTable, request: ListRequest) {
        // Drop the PG's older request: rounds of different primaries may be equal, so the core could take its answer
        // for that of the new one.
        self.waiting.retain(|older| older.pg != request.pg);
        if let Some(page) = page_without_scan(store, request) {
            pgs.push(request.pg, Event::Listed { round: request.round, page });
        } else if self.waiting.is_empty() && self.spent < MAX_EXAMINED {
            self.scan(store, pgs, request);
        } else {
            self.waiting.push_back(request);
        }
    }

    /// Returns whether requests wait, so that the event loop must not sleep.
    pub(crate) fn has_work(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Answers waiting requests until the budget is spent. Reconciliation goes first, because client IO waits for it.
    pub(crate) fn answer_waiting(&mut self, store: &Store, pgs: &mut PgTable) {
        while self.has_work() && self.spent < MAX_EXAMINED {
            let position = self.waiting.iter().position(|request| is_reconciling(pgs, request.pg));
            if let Some(request) = self.waiting.remove(position.unwrap_or(0)) {
                self.scan(store, pgs, request);
            }
        }
    }

    /// Renews the budget at the end of a loop iteration.
    pub(crate) const fn end_iteration(&mut self) {
        self.spent = 0;
    }

    fn scan(&mut self, store: &Store, pgs: &mut PgTable, request: ListRequest) {
        let page = scan_page(store, request, MAX_ENTRIES, MAX_EXAMINED);
        // Any scan may have to skip the whole index to find its PG's next chunk.
        self.spent += 1 + page.examined + (store.stats().chunks / SKIPPED_PER_EXAMINED) as usize;
        pgs.push(request.pg, Event::Listed { round: request.round, page });
    }
}

fn is_reconciling(pgs: &PgTable, pg: PgId) -> bool {
    let role = pgs.get(&pg).map(|replica| replica.core.status().role);
    matches!(role, Some(RoleName::Opening { .. } | RoleName::Secondary { .. }))
}

/// Returns the whole requested range if the PG is empty or the store's list of its newest chunks suffices.
fn page_without_scan(store: &Store, ListRequest { pg, above, range, .. }: ListRequest) -> Option<VersionPage> {
    let all = if store.chunk_count(pg) == 0 { Vec::new() } else { store.recent_versions(pg, above)? };
    let entries: Vec<_> = all.iter().filter(|entry| range.contains(entry.chunk)).map(core_entry).collect();
    let page = VersionPage { range, examined: entries.len(), pg_chunks: all.len(), entries };
    (page.entries.len() <= MAX_ENTRIES).then_some(page)
}

/// Lists the start of the requested range, until either limit is reached.
fn scan_page(store: &Store, request: ListRequest, max_entries: usize, max_examined: usize) -> VersionPage {
    let ListRequest { pg, above, range, .. } = request;
    let mut page = VersionPage { range, entries: Vec::new(), examined: 0, pg_chunks: store.chunk_count(pg) };
    let Some(bounds) = range.bounds() else { return page };
    for summary in store.summaries(bounds, ChunkFilter::Pg(pg)) {
        let entry = core_entry(&summary.entry());
        page.examined += 1;
        if above.zip(entry.version).is_none_or(|(above, version)| version.sequence > above) {
            page.entries.push(entry);
        }
        if page.entries.len() == max_entries || page.examined == max_examined {
            page.range.to = ListCursor::After(entry.chunk);
            break;
        }
    }
    page
}

const fn core_entry(entry: &store::ChunkEntry) -> ChunkEntry {
    ChunkEntry { chunk: entry.chunk, version: entry.version }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{ChunkId, ChunkIndex};

    use super::*;
    use crate::worker::testing::many_chunks::{pg, worker_with_chunks};

    fn request(pg: PgId, above: Option<u64>) -> ListRequest {
        ListRequest { pg, round: Round(1), above: above.map(Sequence), range: ChunkRange::ALL }
    }

    fn answered(pgs: &mut PgTable) -> Vec<PgId> {
        pgs.events_mut().drain(..).map(|(pg, _)| pg).collect()
    }

    #[tokio::test]
    async fn the_pages_of_a_scan_add_up_to_the_whole_list() {
        let (mut worker, _reports) = worker_with_chunks(3, 300).await;
        worker.store.mark_unsynced(pg(1), ChunkId { index: ChunkIndex(4), ..ChunkId::default() }).unwrap();
        for (above, listed) in [(None, 300), (Some(100), 201), (Some(300), 1)] {
            let mut request = request(pg(1), above);
            let mut entries = Vec::new();
            let mut expected: Vec<_> = worker.store.versions(pg(1), request.above).iter().map(core_entry).collect();
            expected.sort_by_key(|entry| entry.chunk);
            loop {
                let page = scan_page(&worker.store, request, 7, 20);
                assert!(page.entries.len() <= 7 && page.examined <= 20 && page.pg_chunks == 300, "{page:?}");
                entries.extend_from_slice(&page.entries);
                let Some(rest) = page.rest() else { break };
                request.range = rest;
            }
            assert_eq!((entries.len(), entries), (listed, expected));
        }
    }

    #[tokio::test]
    async fn scans_take_turns_within_a_budget_and_a_short_list_does_not_wait() {
        let (mut worker, _reports) = worker_with_chunks(12, 10).await;
        let store = &worker.store;
        let pgs = &mut worker.pgs;
        let mut lister = VersionLister::default();
        (0..11).for_each(|index| lister.request(store, pgs, request(pg(index), None)));
        assert_eq!(answered(pgs), (0..8).map(pg).collect::<Vec<_>>());
        for index in [9, 11] {
            lister.request(store, pgs, request(pg(index), Some(9)));
        }
        lister.answer_waiting(store, pgs);
        assert_eq!(answered(pgs), [pg(9), pg(11)], "only short lists are answered once the budget is spent");
        lister.end_iteration();
        lister.request(store, pgs, request(pg(0), None));
        lister.answer_waiting(store, pgs);
        assert_eq!(answered(pgs), [pg(8), pg(10), pg(0)], "the superseded request is dropped");
        assert!(!lister.has_work());
    }
}
