//! Direct writes: large data goes to blocks that no durable metadata references and is synced, and only then is its
//! record journaled, without the data (S13).
//!
//! A chunk's records reach the journal in call order, so its later changes wait behind a direct write. One that has
//! fresh slots, or blocks that were never written, writes its data meanwhile; otherwise sequential writes would wait
//! for a sync each.

use std::collections::BTreeMap;

use pflex_proto::{ids::ChunkId, sizes_and_chunk_to_pg::BLOCK_SIZE};

#[cfg(test)]
use super::tests::{Path, reach};
use super::{
    Store,
    block_bitmap::BlockSet,
    journal::{
        record::{Record, UnitId},
        ring::Ring,
    },
    layers::{BlockSlot, extent_map::Extent},
    types::{BlockRange, Lane, Ticket},
    write_pipeline::{Event, Work},
};
use crate::device::{Op, Outcome};

/// Limit on large writes in flight that bypass the journal. Bounds memory and reserved journal space (1 MiB each).
const MAX_DIRECT_WRITES: usize = 16;

/// The direct writes whose records are not queued for the journal yet.
#[derive(Default)]
pub(super) struct DirectWrites {
    placing: BTreeMap<Ticket, DirectWrite>,
    /// Those that are written and wait for the next sync.
    pub(super) placed: Vec<Ticket>,
    sync: Option<DataSync>,
}

struct DirectWrite {
    work: Work,
    to: Vec<Extent>,
    /// No earlier change of the chunk has yet to be queued for the journal.
    is_next: bool,
    is_synced: bool,
}

/// A data sync in flight, and the writes that it makes durable.
struct DataSync {
    placed: Vec<Ticket>,
    checkpoint: bool,
}

impl DirectWrites {
    pub(super) fn is_full(&self) -> bool {
        self.placing.len() >= MAX_DIRECT_WRITES
    }
}

impl Store {
    /// Passes a change that has journal space on to the journal, after its direct write if it has one.
    pub(super) fn dispatch_in_order(&mut self, work: Work) {
        if let Some(to) = work.record.fresh_extents().or_else(|| Some(vec![self.unwritten_extent(&work)?])) {
            self.write_directly(&work, to);
        }
        if work.record.kind.is_chunk_change()
            && let Some(chunk) = self.chunks.cache.get_mut(&work.record.chunk)
            && (chunk.placing || !chunk.blocked.is_empty())
        {
            #[cfg(test)]
            if self.pipeline.direct.placing.contains_key(&work.ticket) {
                reach(Path::WriteAhead);
            }
            return chunk.blocked.push_back(work);
        }
        self.dispatch(work);
    }

    fn dispatch(&mut self, work: Work) {
        if !self.pipeline.direct.placing.contains_key(&work.ticket)
            && let Some(to) = self.extent_in_own_unit(&work)
        {
            self.write_directly(&work, vec![to]);
        }
        let Some(write) = self.pipeline.direct.placing.get_mut(&work.ticket) else {
            return self.pipeline.journal.push_back((work, None));
        };
        write.is_next = true;
        planted!(JournalBeforeSync => write.is_synced |= work.record.fresh_extents().is_some());
        if write.is_synced {
            self.journal_placed(work.ticket);
        } else if let Some(chunk) = self.chunks.cache.get_mut(&work.record.chunk) {
            chunk.placing = true;
        }
    }

    fn write_directly(&mut self, work: &Work, to: Vec<Extent>) {
        let Some(mut rest) = work.record.large_run().and_then(|run| run.data.clone()) else { return };
        let piece = |extent: &Extent| (self.offset_of(extent.first), vec![rest.split_to(extent.bytes())]);
        let mut writes: Vec<_> = to.iter().map(piece).collect();
        let op = match writes.as_mut_slice() {
            [(offset, data)] => Op::Write { offset: *offset, data: std::mem::take(data) },
            _ => Op::WriteMany { writes },
        };
        let sender = self.sender.clone();
        let ticket = work.ticket;
        let write = DirectWrite { work: work.clone(), to, is_next: false, is_synced: false };
        self.pipeline.direct.placing.insert(ticket, write);
        let done = move |outcome: Outcome| drop(sender.send(Event::Placed(ticket, outcome.map(drop))));
        self.device.submit(op, Box::new(done));
    }

    /// Returns the position of a slot on the device.
    pub(super) fn offset_of(&self, slot: BlockSlot) -> u64 {
        let unit = slot.unit.0;
        planted!(NarrowBlock => let unit = unit.wrapping_mul(256) / 256);
        self.superblock.geometry.unit_offset(unit) + u64::from(slot.at) * u64::from(BLOCK_SIZE)
    }

    /// Returns where a large write to layer 0 can go in a unit that the chunk has or gets for itself. `None` means that
    /// the data goes through the journal.
    fn extent_in_own_unit(&mut self, work: &Work) -> Option<Extent> {
        let record = &work.record;
        let range = record.large_run()?.blocks;
        if !range.is_whole() {
            return self.unwritten_extent(work);
        }
        // No durable metadata references a unit allocated for this change, so a direct write to it is safe.
        record.unit.or_else(|| self.space.allocate_optional()).map(|unit| extent_at(unit, range))
    }

    /// Returns the place in its chunk's unit of a large write to a part of layer 0, if neither the durable state nor an
    /// earlier change has anything there. Those changes then need not be durable first.
    fn unwritten_extent(&mut self, work: &Work) -> Option<Extent> {
        let record = &work.record;
        let range = record.large_run().map(|run| run.blocks).filter(|range| !range.is_whole())?;
        let chunk = self.chunks.cache.get(&record.chunk)?;
        let blocks = BlockSet::from_range(range);
        planted!(OverwriteReferenced => return chunk.stable.unit.map(|unit| extent_at(unit, range)));
        let earlier = || chunk.pending.iter().take_while(|pending| pending.ticket < work.ticket).map(|it| &it.record);
        if chunk.stable.written.intersects(&blocks) || earlier().any(|earlier| may_affect(earlier, &blocks)) {
            return None;
        }
        let unit = chunk.stable.unit.or_else(|| earlier().find_map(|earlier| earlier.unit)).or(record.unit)?;
        #[cfg(test)]
        if earlier().next().is_some() {
            reach(Path::FirstWriteAhead);
        }
        // Zeroed blocks could be written directly, unless an earlier read or the checkpoint still accesses them.
        let busy = self.checkpoint.is_writing(unit, &blocks)
            || self.readers.is_pinned(unit, Some(&blocks), &self.awaits_readers);
        (!busy).then(|| extent_at(unit, range))
    }

    /// Starts a data sync if one is needed and none is in flight. It covers all writes completed before it starts.
    pub(super) fn sync_data(&mut self) {
        let checkpoint = self.checkpoint.wants_sync();
        if self.pipeline.direct.sync.is_some() || (self.pipeline.direct.placed.is_empty() && !checkpoint) {
            return;
        }
        if checkpoint {
            self.checkpoint.sync_started();
        }
        let placed = std::mem::take(&mut self.pipeline.direct.placed);
        let writes = placed.iter().filter_map(|ticket| self.pipeline.direct.placing.get(ticket));
        // Only primaries serve reads, so a secondary's data would just push useful pages out of the cache.
        for extent in writes.filter(|write| write.work.lane == Lane::Replication).flat_map(|write| &write.to) {
            self.device.evict_after_sync(self.offset_of(extent.first), extent.bytes() as u64);
        }
        self.pipeline.direct.sync = Some(DataSync { placed, checkpoint });
        let sender = self.sender.clone();
        let done = move |outcome: Outcome| drop(sender.send(Event::DataSynced(outcome.map(drop))));
        self.device.submit(Op::Sync, Box::new(done));
    }

    pub(super) fn data_synced(&mut self) {
        let Some(sync) = self.pipeline.direct.sync.take() else { return };
        for ticket in sync.placed {
            let Some(write) = self.pipeline.direct.placing.get_mut(&ticket) else { continue };
            write.is_synced = true;
            if write.is_next {
                let id = write.work.record.chunk;
                self.journal_placed(ticket);
                self.unblock(id);
            }
        }
        if sync.checkpoint {
            self.commit_checkpoint();
        }
    }

    /// Queues the record of a synced direct write for the journal, and returns the journal space of its data.
    fn journal_placed(&mut self, ticket: Ticket) {
        let Some(DirectWrite { mut work, to, .. }) = self.pipeline.direct.placing.remove(&ticket) else { return };
        let cost = Ring::cost(work.record.encoded_bytes(true));
        self.ring.unreserve(work.ring_bytes - cost);
        work.ring_bytes = cost;
        self.pipeline.journal.push_back((work, Some(to[0].first.unit)));
    }

    /// Dispatches the chunk's changes that waited behind a direct write, up to the next one that is not synced.
    fn unblock(&mut self, id: ChunkId) {
        let Some(chunk) = self.chunks.cache.get_mut(&id) else { return };
        chunk.placing = false;
        while let Some(chunk) = self.chunks.cache.get_mut(&id)
            && !chunk.placing
            && let Some(work) = chunk.blocked.pop_front()
        {
            self.dispatch(work);
        }
    }
}

fn extent_at(unit: UnitId, range: BlockRange) -> Extent {
    Extent { first: BlockSlot { unit, at: range.first() as u8 }, count: range.count() }
}

/// Whether a change touches these blocks of layer 0, or may take layer 0 out of its unit.
fn may_affect(record: &Record, blocks: &BlockSet) -> bool {
    let overlaps = record.runs.iter().any(|run| BlockSet::from_range(run.blocks).intersects(blocks));
    planted!(WriteOverPending => let overlaps = false);
    overlaps || record.drops_content() || record.moved.is_some() || record.merges_base_layer()
}
