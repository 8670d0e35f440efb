//! The blocks that compaction is reading, and which of them have been written since.
//!
//! Neither a checksum nor a version can tell that: different blocks may have one checksum, and a repair or a resync may
//! keep the version. A version would also stop compaction in a chunk that is written all the time.

use std::collections::BTreeMap;

use pflex_proto::ids::ChunkId;

use crate::{block_bitmap::BlockSet, journal::record::Record, types::BlockRange};

/// The reads of compaction that are in flight.
#[derive(Debug, Default)]
pub(crate) struct Moving {
    blocks: usize,
    stacks: BTreeMap<ChunkId, Watched>,
}

#[derive(Debug, Default)]
struct Watched {
    blocks: usize,
    /// In any layer, since the first of the reads began.
    written: BlockSet,
}

impl Moving {
    pub(super) const fn blocks(&self) -> usize {
        self.blocks
    }

    pub(super) fn begin(&mut self, stack: ChunkId, range: BlockRange) {
        self.blocks += usize::from(range.count());
        self.stacks.entry(stack).or_default().blocks += usize::from(range.count());
    }

    /// Ends a read. Returns whether its blocks are still as they were when it began.
    pub(super) fn end(&mut self, stack: ChunkId, range: BlockRange) -> bool {
        let watched = self.stacks.get_mut(&stack).expect("the read has begun");
        let is_unchanged = !watched.written.intersects(&BlockSet::from_range(range));
        self.blocks -= usize::from(range.count());
        watched.blocks -= usize::from(range.count());
        if watched.blocks == 0 {
            self.stacks.remove(&stack);
        }
        is_unchanged
    }

    /// Notes the blocks whose content a record may change.
    pub(crate) fn on_change(&mut self, record: &Record) {
        let Some(watched) = self.stacks.get_mut(&record.chunk) else { return };
        if record.drops_content() {
            watched.written = BlockSet::EMPTY.complement();
        }
        record.all_runs().for_each(|run| watched.written.add(&BlockSet::from_range(run.blocks)));
        let stripes = record.upper.iter().flat_map(|above| &above.stripes);
        stripes.flat_map(|stripes| &stripes.coded).for_each(|run| watched.written.add(&run.coded.as_set()));
    }
}
