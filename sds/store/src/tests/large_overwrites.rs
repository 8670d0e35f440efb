//! What large overwrites cost on a device that is 80 % full: bytes written for each byte, and reads for each MiB.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use pflex_proto::layer_tree::Tree;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    snapshot_crash_simulation::{assert_no_leak, of_layer, read_through},
    *,
};
use crate::device::{Completion, Op};

const UNITS: u32 = 30;
const FULL: u64 = 24;
const DEPTH: u64 = 2;
/// Checkpoints are frequent, because on a large device two writes rarely share a row or a block.
const WRITES_PER_CHECKPOINT: u64 = 16;

struct CountingDevice {
    memory: Arc<MemoryDevice>,
    written_bytes: AtomicUsize,
    reads: AtomicUsize,
    syncs: AtomicUsize,
}

impl Device for CountingDevice {
    fn capacity(&self) -> u64 {
        self.memory.capacity()
    }

    fn submit(&self, op: Op, done: Completion) {
        let bytes = match &op {
            Op::Write { data, .. } => data.iter().map(Bytes::len).sum(),
            Op::WriteMany { writes } => writes.iter().flat_map(|(_, data)| data).map(Bytes::len).sum(),
            Op::WriteDurable { data, .. } => data.len(),
            Op::Read { .. } | Op::Sync | Op::Allocate { .. } | Op::Discard { .. } => 0,
        };
        self.written_bytes.fetch_add(bytes, Relaxed);
        self.reads.fetch_add(usize::from(matches!(op, Op::Read { .. })), Relaxed);
        self.syncs.fetch_add(usize::from(matches!(op, Op::Sync)), Relaxed);
        self.memory.submit(op, done);
    }
}

/// A volume that fills 80 % of its device, together with its snapshot if it has one.
struct Volume {
    device: Arc<CountingDevice>,
    meta: Arc<MemoryMeta>,
    store: Store,
    tree: Tree,
    head: LayerId,
    tags: Vec<Vec<u32>>,
    random: ChaCha8Rng,
    sequence: u64,
}

impl Volume {
    fn new(layout: Layout, has_snapshot: bool) -> Self {
        let (memory, meta) = layout.format(UNITS);
        let device = Arc::new(CountingDevice { memory, written_bytes: 0.into(), reads: 0.into(), syncs: 0.into() });
        let (store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
        let chunks = if has_snapshot { FULL / 2 } else { FULL };
        let tags = vec![vec![0; WHOLE.into()]; chunks as usize];
        let random = ChaCha8Rng::seed_from_u64(1);
        let mut volume = Self { device, meta, store, tree: Tree::new(), head: LayerId(0), tags, random, sequence: 0 };
        volume.fill();
        if has_snapshot {
            volume.head = volume.tree.add_layer(LayerId(0)).unwrap();
            volume.fill();
        }
        volume
    }

    fn fill(&mut self) {
        (0..self.tags.len() as u64).for_each(|index| self.write(index, 0, WHOLE));
        self.checkpoint();
    }

    fn write(&mut self, index: u64, first: u16, count: u16) {
        self.sequence += 1;
        let target = of_layer(chunk(index), self.head);
        let tag = self.sequence as u32;
        let mut write = write(pg(0), target, self.sequence, run(first, count, tag));
        write.origin.low_water = OperationId(self.sequence.saturating_sub(DEPTH));
        self.store.apply(write).unwrap();
        self.tags[index as usize][first.into()..][..count.into()].fill(tag);
        if self.sequence.is_multiple_of(WRITES_PER_CHECKPOINT) {
            self.checkpoint();
            self.compact();
        } else if self.sequence.is_multiple_of(DEPTH) {
            settle(&mut self.store);
        }
    }

    fn checkpoint(&mut self) {
        settle(&mut self.store);
        if self.store.stats().dirty > 0 {
            self.store.checkpoint.request();
            self.store.advance();
        }
        poll_durable(&mut self.store).unwrap();
    }

    fn compact(&mut self) {
        let mut after = None;
        loop {
            after = self.store.compact_some(after, 8);
            poll_durable(&mut self.store).unwrap();
            self.checkpoint();
            if after.is_none() {
                return;
            }
        }
    }

    /// Overwrites the volume's size at random. Returns the bytes that the device got for each byte.
    fn overwrite(&mut self, count: u16, alignment: u16) -> f64 {
        let before = self.device.written_bytes.load(Relaxed);
        let writes = self.tags.len() * usize::from(WHOLE / count);
        for _ in 0..writes {
            let index = self.random.random_range(0..self.tags.len() as u64);
            let first = self.random.random_range(0..=(WHOLE - count) / alignment) * alignment;
            self.write(index, first, count);
        }
        self.checkpoint();
        (self.device.written_bytes.load(Relaxed) - before) as f64 / (writes * range(0, count).bytes()) as f64
    }

    /// Checks the content and the free space after a restart. Returns the device reads for each MiB.
    fn read_all(&mut self) -> f64 {
        self.store = Store::open(self.device.clone(), self.meta.clone(), CONFIG).unwrap().0;
        assert_no_leak(&self.store);
        let mut reads = 0;
        for (index, tags) in (0..).zip(&self.tags) {
            self.store.load(chunk(index)).unwrap();
            let before = self.device.reads.load(Relaxed);
            assert_eq!(read_through(&mut self.store, &self.tree.view(self.head), chunk(index)), *tags);
            reads += self.device.reads.load(Relaxed) - before;
        }
        reads as f64 / self.tags.len() as f64
    }

    fn free_mib(&self) -> u64 {
        self.store.stats().free_bytes(0) / u64::from(CHUNK_SIZE)
    }
}

/// Returns the bytes for each byte in the steady state, and the reads for each MiB afterwards.
fn cost(layout: Layout, has_snapshot: bool, count: u16, alignment: u16) -> (f64, f64) {
    let mut volume = Volume::new(layout, has_snapshot);
    let [.., bytes] = [(); 3].map(|()| volume.overwrite(count, alignment));
    assert_eq!(volume.free_mib(), u64::from(UNITS) - FULL, "overwrites take no space");
    assert!(volume.store.stats().units_available >= 3, "holes are reused: {:?}", volume.store.stats());
    let reads = volume.read_all();
    let size = count * 4;
    let alignment = alignment * 4;
    println!("{layout:?}, snapshot {has_snapshot}, {size} KiB at {alignment} KiB: {bytes:.2} bytes, {reads:.1} reads");
    (bytes, reads)
}

fn assert_written_once(has_snapshot: bool) {
    let cases = [(16, 1.15), (32, 1.08), (128, 1.03)];
    let costs = cases.map(|(count, _)| cost(Layout::Device, has_snapshot, count, count));
    for ((count, limit), (bytes, reads)) in cases.into_iter().zip(costs) {
        assert!(bytes < limit && reads <= f64::from(WHOLE / count));
    }
}

#[test]
fn large_overwrites_are_written_once() {
    assert_written_once(false);
}

#[test]
fn large_rewrites_after_a_snapshot_are_written_once() {
    assert_written_once(true);
}

#[test]
fn concurrent_first_writes_to_a_chunk_are_written_once_and_share_a_sync() {
    for (layout, count) in [(Layout::Device, 16), (Layout::Device, 25), (Layout::Device, 128), (Layout::Server, 32)] {
        let (memory, meta) = layout.format(4);
        let device = Arc::new(CountingDevice { memory, written_bytes: 0.into(), reads: 0.into(), syncs: 0.into() });
        let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
        let bytes = device.written_bytes.load(Relaxed);
        let syncs = device.syncs.load(Relaxed);
        let mut expected = vec![0; WHOLE.into()];
        for nth in 0..WHOLE / count {
            let tag = u32::from(nth) + 1;
            store.apply(write(pg(0), chunk(0), tag.into(), run(nth * count, count, tag))).unwrap();
            expected[(nth * count).into()..][..count.into()].fill(tag);
        }
        settle(&mut store);
        let syncs = device.syncs.load(Relaxed) - syncs;
        close(store).unwrap();
        let data_bytes = range(0, WHOLE / count * count).bytes();
        let cost = (device.written_bytes.load(Relaxed) - bytes) as f64 / data_bytes as f64;
        assert!(cost < 1.15 && syncs <= 2, "{layout:?}, {count} blocks: {cost:.2} bytes for a byte, {syncs} syncs");
        let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
        assert_eq!(tags(&read_now(&mut store, chunk(0), BlockRange::WHOLE).unwrap().data), expected);
    }
}

#[test]
fn of_an_unaligned_overwrite_only_the_ends_are_written_twice() {
    for has_snapshot in [false, true] {
        let (bytes, reads) = cost(Layout::Device, has_snapshot, 64, 1);
        assert!(bytes < 1.3 && reads <= 16.0);
    }
}

#[test]
fn an_unconverted_device_overwrites_in_place() {
    let (bytes, reads) = cost(Layout::Server, false, 32, 32);
    assert!(bytes > 1.9 && reads == 1.0);
}

#[test]
fn a_write_of_the_whole_chunk_gives_it_a_unit_again() {
    let mut volume = Volume::new(Layout::Device, false);
    volume.overwrite(16, 16);
    assert!(volume.read_all() > 8.0);
    // Each such write takes a unit and leaves holes, so on a full device it depends on compaction.
    (0..6).for_each(|_| volume.fill());
    assert_eq!((volume.read_all(), volume.store.stats().units_available), (1.0, UNITS - FULL as u32));
}

#[test]
fn compaction_turns_the_holes_between_scattered_chunks_into_units() {
    let mut volume = Volume::new(Layout::Device, false);
    (0..2).for_each(|_| _ = volume.overwrite(16, 16));
    for index in FULL / 2..FULL {
        volume.store.set_version(pg(0), chunk(index), None).unwrap();
    }
    volume.tags.truncate(FULL as usize / 2);
    volume.checkpoint();
    assert!(volume.store.stats().blocks_packed > 8 * u64::from(WHOLE), "the test must leave holes");
    for index in 0..volume.free_mib() {
        let has_space = (0..4).any(|_| {
            volume.compact();
            volume.store.reserve(pg(0), chunk(FULL / 2 + index), 0)
        });
        assert!(has_space, "{:?}", volume.store.stats());
        volume.tags.push(vec![0; WHOLE.into()]);
        volume.write(FULL / 2 + index, 0, WHOLE);
    }
    assert_eq!(volume.tags.len(), UNITS as usize);
    assert!(volume.overwrite(32, 32) > 1.8, "a full device overwrites through its journal");
    assert!(volume.read_all() <= 16.0);
}

#[test]
fn an_overwrite_leaves_reserved_space_alone() {
    let mut volume = Volume::new(Layout::Device, false);
    volume.overwrite(16, 16);
    let free = volume.store.stats().free_bytes(0) as usize / BLOCK_SIZE as usize;
    assert!(volume.store.reserve_blocks(pg(1), free, 0));
    let before = volume.store.stats();
    volume.store.apply(write(pg(0), chunk(0), volume.sequence + 1, run(0, 16, 9))).unwrap();
    let after = volume.store.stats();
    assert!(before.blocks_packed >= 16 && after.blocks_packed == before.blocks_packed);
}
