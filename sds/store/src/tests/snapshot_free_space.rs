//! Reported free space is accurate with snapshots: holes in packed units count, and only a lack of space refuses a
//! write.

use pflex_proto::layer_tree::Tree;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const MIB: u64 = CHUNK_SIZE as u64;

/// Writes to a store as the data thread does: each write first reserves space and leaves the spare units alone.
struct Writer {
    store: Store,
    spare: usize,
    sequence: u64,
}

impl Writer {
    fn new(units: u32, spare: usize) -> Self {
        let (device, meta) = formatted(units);
        let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
        store.set_spare_units(spare);
        Self { store, spare, sequence: 0 }
    }

    /// Writes blocks to a snapshot layer of a chunk. Returns whether there was space.
    fn write(&mut self, index: u64, layer: LayerId, first: u16, count: u16) -> bool {
        let granted = match layer {
            LayerId(0) => self.store.reserve(pg(0), chunk(index), self.spare),
            _ => self.store.reserve_blocks(pg(0), count.into(), self.spare),
        };
        if granted {
            self.store.release_blocks(pg(0), None);
            self.sequence += 1;
            let target = ChunkId { layer, ..chunk(index) };
            let data = run(first, count, self.sequence as u32);
            self.store.apply(write(pg(0), target, self.sequence, data)).unwrap();
            settle(&mut self.store);
        }
        granted
    }

    /// Takes a volume snapshot and deletes the previous one. Returns the volume's new head layer.
    fn rotate(&mut self, tree: &mut Tree, head: LayerId) -> LayerId {
        let next = tree.add_layer(head).unwrap();
        tree.retire_unused(&[head, next].into());
        self.store.merge_some(|_| Some(tree), |_, _| false, None, usize::MAX).unwrap();
        self.flush();
        next
    }

    /// Runs one compaction pass over all chunks.
    fn compact(&mut self) {
        let mut after = self.store.compact_some(None, 8);
        self.flush();
        while after.is_some() {
            after = self.store.compact_some(after, 8);
            self.flush();
        }
    }

    fn flush(&mut self) {
        poll_durable(&mut self.store).unwrap();
        settle(&mut self.store);
        poll_durable(&mut self.store).unwrap();
    }

    fn free_bytes(&self) -> u64 {
        self.store.stats().free_bytes(self.spare)
    }

    fn stored_bytes(&self) -> u64 {
        let stacks = self.store.summaries(.., ChunkFilter::All);
        stacks.map(|stack| stack.blocks()).sum::<u64>() * u64::from(BLOCK_SIZE)
    }
}

#[test]
fn any_number_of_snapshots_with_one_changed_block_for_each_mib_can_be_written() {
    let mut writer = Writer::new(8, 0);
    let mut tree = Tree::new();
    let mut head = LayerId(0);
    (0..4).for_each(|index| assert!(writer.write(index, head, 0, WHOLE)));
    for snapshot in 0..126 {
        head = tree.add_layer(head).unwrap();
        (0..4).for_each(|index| assert!(writer.write(index, head, snapshot, 1), "snapshot {snapshot}"));
    }
    assert_eq!(writer.store.stats().layers, 4 * 126);
    assert_eq!(writer.free_bytes(), 4 * MIB - 4 * 126 * u64::from(BLOCK_SIZE));
}

#[test]
fn free_space_after_rotating_snapshots_is_what_new_chunks_can_take() {
    const UNITS: u32 = 40;
    // The second count of spare units exceeds the share of free units at which compaction begins.
    for spare in [4, 12] {
        let mut writer = Writer::new(UNITS, spare);
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let mut tree = Tree::new();
        let mut head = tree.add_layer(LayerId(0)).unwrap();
        // Every other block of these chunks is overwritten later, which leaves holes too short for a large write.
        (0..20).for_each(|index| assert!(writer.write(index, head, 0, WHOLE)));
        for index in 0..20 {
            head = writer.rotate(&mut tree, head);
            (0..WHOLE / 2).for_each(|block| assert!(writer.write(index, head, 2 * block, 1)));
            (0..4).for_each(|_| assert!(writer.write(index, head, 16 * random.random_range(0..16), 16)));
        }
        head = writer.rotate(&mut tree, head);
        writer.rotate(&mut tree, head);

        let free = writer.free_bytes();
        let stats = writer.store.stats();
        assert_eq!(writer.stored_bytes(), 20 * MIB);
        assert_eq!(free, (u64::from(UNITS) - spare as u64 - 20) * MIB, "{stats:?}");
        assert!(stats.blocks_packed >= u64::from(WHOLE), "the test must leave holes: {stats:?}");
        assert!(stats.units_available as usize > spare, "large runs took spare units: {stats:?}");

        let mut written = 0;
        while (0..4).any(|_| {
            writer.compact();
            writer.write(100 + written, LayerId(0), 0, WHOLE)
        }) {
            written += 1;
        }
        assert_eq!(written * MIB, free, "spare {spare}");
    }
}
