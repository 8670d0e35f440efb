//! Compaction never undoes a change, although all blocks here have the same CRC32C.

use pflex_proto::layer_tree::Tree;

use super::*;
use crate::layers::BlockSlot;

/// A device that is short of units, with one chunk whose blocks are spread thinly over packed units.
struct Sparse {
    store: Store,
    tree: Tree,
    head: LayerId,
    sequence: u64,
}

fn blocks(first: u16, count: u16, tag: u32) -> Run {
    Run::data(range(first, count), self_checksummed(tag).repeat(count.into()).into())
}

impl Sparse {
    fn new(has_snapshot: bool) -> Self {
        let (device, meta) = formatted_self_contained(64);
        let (store, _) = Store::open(device, meta, CONFIG).unwrap();
        let mut tree = Tree::new();
        let head = if has_snapshot { tree.add_layer(LayerId(0)).unwrap() } else { LayerId(0) };
        let mut sparse = Self { store, tree, head, sequence: 0 };
        sparse.write(blocks(0, WHOLE, 1));
        sparse.flush();
        // Both kinds of chunk end up with a unit that holds only the first granule, and another that has room for it.
        sparse.write(blocks(16, WHOLE - 16, 1));
        sparse.flush();
        sparse.store.set_spare_units(64);
        sparse
    }

    fn write(&mut self, run: Run) {
        self.sequence += 1;
        self.store.apply(write(pg(0), ChunkId { layer: self.head, ..chunk(0) }, self.sequence, run)).unwrap();
    }

    fn flush(&mut self) {
        poll_durable(&mut self.store).unwrap();
        settle(&mut self.store);
        checkpoint(&mut self.store);
        poll_durable(&mut self.store).unwrap();
    }

    /// Starts the reads. The store sees their results when it is polled.
    fn start_compaction(&mut self) {
        self.store.compact_some(None, 8);
        assert!(!self.store.is_ready_to_compact(), "blocks are being read");
    }

    fn slot(&self, block: usize) -> BlockSlot {
        self.store.row(chunk(0)).unwrap().unwrap().stable.slots()[block]
    }

    fn assert_block(&mut self, block: u16, tag: u32) {
        self.flush();
        let read = ready(self.store.read_through(&self.tree.view(self.head), chunk(0), range(block, 1))).unwrap();
        assert!(read.data == self_checksummed(tag), "block {block} has write {}, not {tag}", read.data[0]);
    }
}

#[test]
fn a_write_during_the_read_stays_and_the_other_blocks_move() {
    let mut sparse = Sparse::new(true);
    let before = sparse.slot(4);
    sparse.start_compaction();
    sparse.write(blocks(3, 1, 2));
    sparse.assert_block(3, 2);
    sparse.assert_block(4, 1);
    assert_ne!(sparse.slot(4), before);
}

#[test]
fn a_write_that_was_pending_before_the_read_stays() {
    for has_snapshot in [true, false] {
        let mut sparse = Sparse::new(has_snapshot);
        let before = sparse.slot(3);
        sparse.write(blocks(3, 1, 2));
        sparse.start_compaction();
        sparse.assert_block(3, 2);
        assert_ne!(sparse.slot(3), before);
    }
}

#[test]
fn a_repair_or_a_resync_that_keeps_the_version_stays() {
    for (has_snapshot, is_repair) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut sparse = Sparse::new(has_snapshot);
        sparse.start_compaction();
        let Sparse { store, head, sequence, .. } = &mut sparse;
        let run = blocks(3, 1, 2);
        if is_repair {
            store.repair(pg(0), ChunkId { layer: *head, ..chunk(0) }, version(*sequence), run).unwrap();
        } else {
            store.mark_unsynced(pg(0), chunk(0)).unwrap();
            store.write_layers(pg(0), chunk(0), vec![LayerRun { layer: *head, run, is_zero_marker: true }]).unwrap();
            store.set_version(pg(0), chunk(0), Some(version(*sequence))).unwrap();
        }
        sparse.assert_block(3, 2);
    }
}

#[test]
fn a_block_that_a_checkpoint_writes_during_the_read_stays() {
    let mut sparse = Sparse::new(false);
    sparse.write(blocks(3, 1, 2));
    settle(&mut sparse.store);
    sparse.start_compaction();
    // The read has the block's old bytes, and its result arrives after the checkpoint.
    let late: Vec<_> = std::iter::from_fn(|| sparse.store.events.try_recv().ok()).collect();
    checkpoint(&mut sparse.store);
    late.into_iter().for_each(|event| sparse.store.sender.send(event).unwrap());
    sparse.assert_block(3, 2);
}
