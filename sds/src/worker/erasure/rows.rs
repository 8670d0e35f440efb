//! Reads a replica's rows for the primary of a coded PG: the stripes that they name, and the layers to seal.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use pflex_erasure::{BlockBitmap, StripeHeader};
use pflex_proto::{
    ids::{ChunkId, PgId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use crate::{
    replication::{
        ChunkRange, ListCursor, LiveLayer, Round, Trees,
        erasure::{CodedEvent, StripeRow},
    },
    store::{BlockRange, CodedRun, ReadData, ReadError, RowError, Store, shard_stack_of, views::Reads},
    worker::{
        context::env::Env,
        disk::{
            conversions::partial_read,
            reader::{DiskReader, ReadCompletion},
        },
        pg::{coding::coded_event, table::PgTable},
    },
};

/// The rows in a page of an audit: those of a holder's page, if the volume is dense.
const PAGE_ROWS: usize = if cfg!(test) { 1 } else { 512 };
/// The rows that are read ahead at a time.
const READ_AHEAD: usize = 32;

/// The requests that wait for rows. The cores bound their number.
#[derive(Debug, Default)]
pub(crate) struct RowReader {
    /// Requests for one row. Clients may wait for them, so they do not queue behind an audit's pages.
    single: VecDeque<(PgId, Round, ChunkId)>,
    pages: VecDeque<Page>,
}

#[derive(Debug)]
struct Page {
    pg: PgId,
    id: Round,
    end: ListCursor,
    unread: VecDeque<ChunkId>,
    rows: Vec<StripeRow>,
}

impl RowReader {
    pub(crate) fn read_row(
        &mut self,
        env: &Env,
        store: &mut Reads,
        pgs: &mut PgTable,
        request: (PgId, Round, ChunkId),
    ) {
        self.single.push_back(request);
        self.read_single_rows(env, store, pgs);
    }

    /// Starts reading the rows of a page. Returns their number, and the blocks that their stripes take on a holder.
    pub(crate) fn list_rows(&mut self, store: &Store, pg: PgId, id: Round, range: ChunkRange) -> (usize, u64) {
        let (chunks, end) =
            range.bounds().map(|bounds| store.chunks_of_shards(pg, bounds, PAGE_ROWS)).unwrap_or_default();
        let widths = chunks.iter().map(|summary| u64::from(summary.usage().stripe_widths)).sum();
        let end = end.map_or(range.to, ListCursor::After);
        let unread = chunks.iter().map(|it| it.id).collect();
        self.pages.push_back(Page { pg, id, end, unread, rows: Vec::new() });
        (chunks.len(), widths)
    }

    /// Answers the requests whose rows have arrived, but at most one page. Runs in every loop iteration.
    pub(crate) fn advance(&mut self, env: &Env, store: &mut Reads, pgs: &mut PgTable) {
        self.read_single_rows(env, store, pgs);
        let Some(page) = self.pages.front_mut() else { return };
        while let Some(chunk) = page.unread.pop_front_if(|chunk| store.read_ahead(*chunk)) {
            // An incomplete page would have shards deleted. A failed store has no coders left to answer.
            let Some(row) = stripe_row(env, store, pgs.trees(), chunk) else { return self.clear() };
            page.rows.push(row);
        }
        page.unread.iter().take(READ_AHEAD).for_each(|chunk| _ = store.read_ahead(*chunk));
        if let Some(Page { pg, id, end, rows, .. }) = self.pages.pop_front_if(|page| page.unread.is_empty()) {
            pgs.push(pg, coded_event(CodedEvent::RowsListed { id, end, rows }));
        }
    }

    /// Returns whether a page can continue without waiting for a row.
    pub(crate) fn has_work(&self, store: &Store) -> bool {
        !self.pages.is_empty() && !store.is_reading_ahead()
    }

    /// Forgets all requests, because their coders have ended.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    fn read_single_rows(&mut self, env: &Env, store: &mut Reads, pgs: &mut PgTable) {
        while let Some((pg, id, chunk)) = self.single.pop_front_if(|(.., chunk)| store.read_ahead(*chunk)) {
            if let Some(row) = stripe_row(env, store, pgs.trees(), chunk) {
                pgs.push(pg, coded_event(CodedEvent::RowRead(id, row)));
            }
        }
        self.single.iter().take(READ_AHEAD).for_each(|(.., chunk)| _ = store.read_ahead(*chunk));
    }
}

impl DiskReader<'_> {
    /// Reads the data blocks of a live layer, without gaps.
    pub(crate) fn read_for_seal(&mut self, pg: PgId, id: Round, chunk: ChunkId, LiveLayer { layer, tree }: LiveLayer) {
        let tree = tree.unwrap_or_default();
        let sums = self.store.sums(chunk, &tree).unwrap_or_default().into_iter().find(|sums| sums.layer == layer);
        let (blocks, checksums) = sums.map(|it| (BlockBitmap::from_words(it.written), it.sums)).unwrap_or_default();
        let span = blocks.iter().next().zip(blocks.iter().last());
        let Some(range) = span.and_then(|(first, last)| BlockRange::new(first.into(), u16::from(last - first) + 1))
        else {
            let read = partial_read(ReadData { data: Bytes::new(), checksums, version: None }, Vec::new(), &[]);
            return self.pgs.push(pg, coded_event(CodedEvent::LayerRead { id, blocks, read }));
        };
        let (read, coded) = self.store.read_located(Some(&tree.layer_view(layer)), chunk, range).into_parts();
        let completions = self.completions.clone();
        read.when_done(move |outcome: Result<ReadData, ReadError>| {
            let local = outcome.inspect_err(|error| tracing::error!(%pg, %error, "disk read failed")).ok();
            // With the row's own checksums, the new stripe is checked against what the replicas have (E16).
            let local =
                local.map(|it| ReadData { data: without_gaps(it.data, range, blocks), checksums, version: None });
            let read = local.and_then(|local| partial_read(local, coded, &[]));
            let found = coded_event(CodedEvent::LayerRead { id, blocks, read });
            // Sending fails only if the device's event loop has ended.
            drop(completions.send(ReadCompletion::Event { pg, found }));
        });
    }
}

fn without_gaps(data: Bytes, range: BlockRange, blocks: BlockBitmap) -> Bytes {
    if blocks.len() == usize::from(range.count()) {
        return data;
    }
    let all = range.blocks().zip(data.chunks(BLOCK_SIZE as usize));
    let kept = all.filter(|(block, _)| blocks.contains(*block as u8)).map(|(_, bytes)| bytes);
    kept.collect::<Vec<_>>().concat().into()
}

/// Returns `None` if the store has failed.
fn stripe_row(env: &Env, store: &Store, trees: &Trees, chunk: ChunkId) -> Option<StripeRow> {
    let named = store.named_stripes(chunk).map(headers).and_then(|named| {
        let in_use = match trees.get(&chunk.vtree) {
            _ if env.map.is_tree_deleted(chunk.vtree) => Vec::new(),
            Some(tree) => headers(store.stripes_in_use(chunk, tree)?),
            // A restored MDM may not know this tree. The tree's data is kept, so all its stripes count as in use.
            None => named.clone(),
        };
        Ok((in_use, named))
    });
    let (is_damaged, (in_use, mut unused)) = match named {
        Ok(named) => (false, named),
        Err(RowError::Damaged { .. }) => (true, Default::default()),
        Err(RowError::Poisoned(_)) => return None,
    };
    unused.retain(|header| in_use.binary_search_by_key(&header.id(), |used| used.id()).is_err());
    Some(StripeRow { chunk, shard_stack: shard_stack_of(chunk), is_damaged, in_use, unused })
}

/// Returns each stripe once, by ascending id.
fn headers(runs: Vec<CodedRun>) -> Vec<Arc<StripeHeader>> {
    let mut headers: Vec<_> = runs.into_iter().map(|run| run.coded.header).collect();
    headers.sort_unstable_by_key(|header| header.id());
    headers.dedup_by_key(|header| header.id());
    headers
}
