//! Damaged and unreadable chunk rows on a self-contained device: a simulation with crashes, and read errors that pass.

use std::{collections::BTreeSet, ops::Range};

use pflex_proto::layer_tree::Tree;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{random_crash_simulation::assert_bugs_detected, *};
use crate::{
    chunk::row_key,
    chunk_table::damage::RETRY_INTERVAL,
    device::{ALIGNMENT, Fault, FaultEffect, FaultyDevice, Op, OpKind, SECTORS},
};

const CHUNKS: u64 = 8;
const BLOCKS: u16 = 6;
const UNITS: u32 = 24;

fn open(device: Arc<dyn Device>, config: StoreConfig) -> Result<Store, OpenError> {
    let (mut store, report) = Store::open(device, MemoryMeta::new(), config)?;
    assert!(!report.reinitialized);
    store.mark_registered(DeviceId(12))?;
    Ok(store)
}

fn row(store: &Store, index: u64) -> Option<Vec<u8>> {
    store.meta.get(FORMAT.uuid, Table::Chunks, &row_key(chunk(index))).unwrap()
}

/// Returns where the device has a chunk's row, and copies of it.
fn places_of_row(device: &MemoryDevice, store: &Store, index: u64) -> Vec<Range<u64>> {
    places_of_stack(device, store, chunk(index))
}

pub(super) fn places_of_stack(device: &MemoryDevice, store: &Store, id: ChunkId) -> Vec<Range<u64>> {
    let row = store.meta.get(FORMAT.uuid, Table::Chunks, &row_key(id)).unwrap();
    let Some(row) = row.filter(|row| !row.is_empty()) else { return Vec::new() };
    let geometry = store.superblock().geometry;
    let start = geometry.unit_offset(geometry.units);
    let area = crate::device::read_blocking(device, start, (geometry.total_bytes() - start) as usize).unwrap();
    let zeros = [0; ALIGNMENT];
    let used = (0..area.len()).step_by(ALIGNMENT).filter(|at| area[*at..][..ALIGNMENT] != zeros);
    let found = used.flat_map(|at| at..at + ALIGNMENT).filter(|at| area[*at..].starts_with(&row));
    found.map(|at| start + at as u64..start + (at + row.len()) as u64).collect()
}

/// What another replica has of a chunk: its last sequence, and each block's tag in two layers.
#[derive(Clone, Copy, Default)]
struct Image {
    sequence: u64,
    layers: [[u32; BLOCKS as usize]; 2],
}

struct World {
    random: ChaCha8Rng,
    device: Arc<MemoryDevice>,
    store: Store,
    images: [Image; CHUNKS as usize],
    sequence: u64,
    /// The chunks whose rows were destroyed, and those of them that the store has found so.
    hit: BTreeSet<u64>,
    found: BTreeSet<u64>,
}

impl World {
    fn new(seed: u64) -> Self {
        let device = formatted_self_contained(UNITS).0;
        let mut store = open(device.clone(), CONFIG).unwrap();
        let split = store.split_pgs(PoolPgCount { pool: pg(0).pool, pg_count: 1 }, 1, &[]);
        futures::executor::block_on(split).unwrap();
        let (images, hit, found) = Default::default();
        Self { random: ChaCha8Rng::seed_from_u64(seed), device, store, images, sequence: 0, hit, found }
    }

    /// Odd chunks have a second layer.
    fn write(&mut self, index: u64) {
        self.sequence += 1;
        let layer = self.random.random_range(0..=index as u32 % 2);
        let block = self.random.random_range(0..BLOCKS);
        let id = ChunkId { layer: LayerId(layer), ..chunk(index) };
        let tag = self.sequence as u32;
        let mut write = write(pg(0), id, self.sequence, run(block, 1, tag));
        write.origin.low_water = write.origin.operation;
        if self.store.apply(write).is_err() {
            return assert!(self.lacks(index), "chunk {index} refuses a write");
        }
        settle(&mut self.store);
        let image = &mut self.images[index as usize];
        image.sequence = self.sequence;
        image.layers[layer as usize][usize::from(block)] = tag;
    }

    fn lacks(&self, index: u64) -> bool {
        self.store.is_damaged(chunk(index)) || self.store.chunk(chunk(index)).is_some_and(|it| it.version.is_none())
    }

    /// Destroys a row alone, or its block with the neighbouring rows and index entries.
    fn damage(&mut self, index: u64) {
        let is_whole_block = self.random.random_bool(0.3);
        for place in places_of_row(&self.device, &self.store, index) {
            let block = place.start - place.start % ALIGNMENT as u64;
            let (offset, length) = if is_whole_block { (block, ALIGNMENT) } else { (place.start, 8) };
            let data = vec![vec![0xa5; length].into()];
            crate::device::run(self.device.as_ref(), Op::Write { offset, data }).unwrap();
            crate::device::run(self.device.as_ref(), Op::Sync).unwrap();
        }
        self.hit.extend((0..CHUNKS).filter(|index| row(&self.store, *index).is_some_and(|row| row.is_empty())));
    }

    /// Copies a chunk as a resync does, and stops after `steps` of its three steps.
    fn resync(&mut self, index: u64, steps: usize) {
        let id = chunk(index);
        let image = self.images[index as usize];
        // Finds damage as the request for checksums does.
        drop(self.store.checksums(id));
        self.store.note_compared(id);
        let blocks = (0..).zip(image.layers).flat_map(|(layer, tags)| (0..).zip(tags).map(move |it| (layer, it)));
        let runs = blocks.filter(|(_, (_, tag))| *tag != 0).map(|(layer, (block, tag))| LayerRun {
            layer: LayerId(layer),
            run: run(block, 1, tag),
            is_zero_marker: true,
        });
        let runs: Vec<_> = runs.collect();
        for step in 0..steps {
            settle(&mut self.store);
            match step {
                0 => self.store.mark_unsynced(pg(0), id),
                1 => self.store.write_layers(pg(0), id, runs.clone()),
                _ => self.store.set_version(pg(0), id, Some(version(image.sequence))),
            }
            .unwrap();
        }
        if steps == 3 {
            settle(&mut self.store);
            self.found.remove(&index);
        }
    }

    /// Cuts the power, and sometimes again while the device is being opened.
    fn crash(&mut self) {
        self.device = self.device.crash(&mut self.random);
        if self.random.random_bool(0.5) {
            let faulty = FaultyDevice::new(self.device.clone());
            let after = self.random.random_range(0..8);
            faulty.inject(Fault { kind: OpKind::Sync, after, within: None, effect: FaultEffect::Error });
            drop(Store::open(faulty, MemoryMeta::new(), CONFIG));
            self.device = self.device.crash(&mut self.random);
        }
        self.store = open(self.device.clone(), CONFIG).unwrap();
        for index in &self.found {
            assert!(self.lacks(*index), "the damage of chunk {index} is forgotten");
        }
    }

    fn check(&mut self, index: u64) {
        let id = chunk(index);
        let image = self.images[index as usize];
        let mut tree = Tree::new();
        let head = tree.add_layer(LayerId(0)).unwrap();
        let reads = [LayerId(0), head].map(|top| ready(self.store.read_through(&tree.view(top), id, range(0, BLOCKS))));
        let listed = self.store.chunk(id).map(|entry| entry.version);
        let expected = (image.sequence > 0).then_some(Some(version(image.sequence)));
        if self.lacks(index) {
            assert!(self.hit.contains(&index), "chunk {index} was intact");
            assert!(listed == expected || listed == Some(None), "chunk {index} has version {listed:?}");
            if self.store.is_damaged(id) {
                assert!(reads.iter().all(|read| matches!(read, Err(ReadError::Damaged { .. }))), "chunk {index}");
                assert!(self.store.sums(id, &tree).is_err());
                // Ranged queries skip a chunk that has a version and no blocks.
                assert!(listed == Some(None) || self.store.summary(id).unwrap().blocks() > 0);
                self.found.insert(index);
            }
            return;
        }
        let [base, upper] = image.layers;
        let seen = std::array::from_fn(|block| if upper[block] == 0 { base[block] } else { upper[block] });
        assert_eq!(reads.map(|read| tags(&read.unwrap().data)), [base, seen].map(Vec::from), "chunk {index}");
        assert_eq!(listed, expected, "chunk {index}");
    }

    fn step(&mut self) {
        let index = self.random.random_range(0..CHUNKS);
        match self.random.random_range(0..100) {
            0..40 => self.write(index),
            40..55 => checkpoint(&mut self.store),
            55..61 => self.damage(index),
            61..85 => self.check(index),
            85..94 if self.lacks(index) => {
                let steps = self.random.random_range(1..=3);
                self.resync(index, steps);
                if self.random.random_bool(0.5) { self.crash() } else { settle(&mut self.store) }
            }
            94.. => self.crash(),
            _ => _ = self.store.read_ahead(chunk(index)),
        }
        assert!(self.store.poison().is_none());
    }
}

/// Returns how many chunks were damaged.
fn simulate(seed: u64) -> usize {
    let mut world = World::new(seed);
    (0..150).for_each(|_| world.step());
    // The cache may hide damage.
    world.crash();
    for index in 0..CHUNKS {
        world.check(index);
        if world.lacks(index) {
            world.resync(index, 3);
        }
    }
    checkpoint(&mut world.store);
    let damaged = std::mem::take(&mut world.hit).len();
    world.crash();
    (0..CHUNKS).for_each(|index| world.check(index));
    world.store.assert_matches_rows();
    world.store.trim_volume(pg(0), chunk(0).vtree).unwrap();
    settle(&mut world.store);
    checkpoint(&mut world.store);
    poll_durable(&mut world.store).unwrap();
    let stats = world.store.stats();
    assert_eq!((stats.units_available, stats.blocks_packed), (stats.units_total, 0), "space has leaked");
    damaged
}

#[test]
fn damaged_rows_cost_only_their_chunks_across_crashes() {
    let run = |seed| std::panic::catch_unwind(|| simulate(seed)).unwrap_or_else(|_| panic!("seed {seed} fails"));
    assert!((0..12).map(run).sum::<usize>() > 24);
}

#[test]
fn the_damage_simulation_detects_injected_bugs() {
    assert_bugs_detected(12, &[Bug::ForgetDamage, Bug::ReplayWithoutRow], simulate);
}

/// Returns a device with two checkpointed chunks, its store, and a way to make the next reads of chunk 0's row fail.
fn with_read_errors() -> (Arc<FaultyDevice>, Store, impl Fn(usize)) {
    with_read_errors_after(|_| {})
}

fn with_read_errors_after(change: fn(&mut Store)) -> (Arc<FaultyDevice>, Store, impl Fn(usize)) {
    let device = formatted_self_contained(UNITS).0;
    let mut store = open(device.clone(), CONFIG).unwrap();
    for index in 0..2 {
        store.apply(write(pg(0), chunk(index), index + 1, run(0, 2, 7))).unwrap();
    }
    change(&mut store);
    close(store).unwrap();
    let faulty = FaultyDevice::new(device.clone());
    let store = open(faulty.clone(), CONFIG).unwrap();
    let place = places_of_row(&device, &store, 0).remove(0);
    let failing = faulty.clone();
    let fault = Fault { kind: OpKind::Read, after: 0, within: Some(place), effect: FaultEffect::Error };
    (faulty, store, move |reads| (0..reads).for_each(|_| failing.inject(fault.clone())))
}

fn first_tags(store: &mut Store, index: u64) -> Option<Vec<u32>> {
    read_now(store, chunk(index), range(0, 2)).ok().map(|read| tags(&read.data))
}

fn retry_rows(store: &mut Store) {
    (0..RETRY_INTERVAL).for_each(|_| store.housekeeping());
}

#[test]
fn an_unsynced_chunk_stays_damaged_when_its_read_error_passes() {
    let (_, mut store, fail) = with_read_errors_after(|store| _ = store.mark_unsynced(pg(0), chunk(0)).unwrap());
    fail(1);
    assert_eq!(first_tags(&mut store, 0), None);
    retry_rows(&mut store);
    assert!(store.is_damaged(chunk(0)));
}

#[test]
fn a_chunk_returns_when_its_read_error_passes() {
    let (device, mut store, fail) = with_read_errors();
    fail(1);
    assert_eq!([0, 0, 1].map(|index| first_tags(&mut store, index)), [None, None, Some(vec![7, 7])]);
    assert!(store.mark_unsynced(pg(0), chunk(0)).is_err(), "a resync that saw its checksums must start over");
    let mut store = open(device, CONFIG).unwrap();
    assert_eq!(store.damaged_chunks(pg(0)), [chunk(0)].into());
    retry_rows(&mut store);
    assert_eq!(first_tags(&mut store, 0), Some(vec![7, 7]));
}

#[test]
fn a_chunk_that_was_reported_as_empty_is_emptied_even_if_its_row_returns() {
    for is_readable_first in [false, true] {
        let (device, mut store, fail) = with_read_errors();
        fail(1);
        assert!(store.checksums(chunk(0)).is_err());
        store.note_compared(chunk(0));
        if is_readable_first {
            retry_rows(&mut store);
        }
        store.mark_unsynced(pg(0), chunk(0)).unwrap();
        store.write_blocks(pg(0), chunk(0), vec![run(1, 1, 8)]).unwrap();
        store.set_version(pg(0), chunk(0), Some(version(3))).unwrap();
        settle(&mut store);
        assert_eq!(store.stats().units_available, UNITS - 2, "the old unit is free");
        for mut store in [store, open(device, CONFIG).unwrap()] {
            assert_eq!(first_tags(&mut store, 0), Some(vec![0, 8]));
        }
    }
}

#[test]
fn a_read_error_at_open_costs_a_journaled_chunk_only_with_permission() {
    let (device, mut store, fail) = with_read_errors();
    store.apply(write(pg(0), chunk(0), 3, run(1, 1, 8))).unwrap();
    settle(&mut store);
    // Replay, the rebuild and its second attempt each read the row.
    fail(3);
    assert!(matches!(open(device.clone(), CONFIG), Err(OpenError::Incomplete { .. })));
    assert_eq!(first_tags(&mut open(device.clone(), CONFIG).unwrap(), 0), Some(vec![7, 8]));
    fail(3);
    drop(open(device.clone(), REINITIALIZING).unwrap());
    let mut store = open(device, CONFIG).unwrap();
    retry_rows(&mut store);
    assert_eq!([0, 1].map(|index| first_tags(&mut store, index)), [None, Some(vec![7, 7])], "the old row is gone");
    assert_eq!(store.chunk(chunk(0)).unwrap().version, Some(version(3)));
}

#[test]
fn only_a_write_of_the_whole_chunk_replaces_a_damaged_one() {
    let device = formatted_self_contained(UNITS).0;
    let mut store = open(device.clone(), CONFIG).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 2, 7))).unwrap();
    settle(&mut store);
    checkpoint(&mut store);
    places_of_row(&device, &store, 0).into_iter().for_each(|place| device.corrupt(place.start));
    assert!(store.apply_or_replace(write(pg(0), chunk(0), 2, run(0, 1, 8))).is_err());
    assert!(store.apply(write(pg(0), chunk(0), 2, run(0, WHOLE, 8))).is_err());
    store.apply_or_replace(write(pg(0), chunk(0), 2, run(0, WHOLE, 9))).unwrap();
    settle(&mut store);
    for mut store in [open(device.after_power_loss(|_| [false; SECTORS]), CONFIG).unwrap(), store] {
        assert_eq!(first_tags(&mut store, 0), Some(vec![9, 9]));
        assert_eq!(store.stats().units_available, UNITS - 1);
    }
}

#[test]
fn a_row_of_the_slot_bitmap_that_misses_a_change_is_not_trusted_later() {
    let device = formatted_self_contained(UNITS).0;
    let faulty = FaultyDevice::new(device.clone());
    let mut store = open(faulty.clone(), CONFIG).unwrap();
    let upper = |index| ChunkId { layer: LayerId(1), ..chunk(index) };
    store.apply(write(pg(0), upper(0), 1, run(0, 1, 7))).unwrap();
    settle(&mut store);
    checkpoint(&mut store);
    // One slot is taken and another freed, so the number of slots does not reveal a stale bitmap.
    store.apply(write(pg(0), upper(1), 2, run(0, 1, 8))).unwrap();
    store.set_version(pg(0), chunk(0), None).unwrap();
    settle(&mut store);
    faulty.inject(Fault { kind: OpKind::Read, after: 0, within: None, effect: FaultEffect::Error });
    close(store).unwrap();
    open(device, CONFIG).unwrap().assert_matches_rows();
}
