//! Compares the database with a map in memory, through power cuts inside commits and through damaged blocks.

use std::sync::{Arc, Mutex};

use pflex_proto::ids::DeviceUuid;
use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{DeviceDb, MIN_AREA_BYTES, area::UNIT, heap::PART_BYTES};
use crate::{
    Batch, MemoryMeta, MetaStore, OpenError, Superblock, Table,
    device::{
        ALIGNMENT, Completion, Device, Fault, FaultEffect, FaultyDevice, MemoryDevice, Op, OpKind, Outcome, SECTORS,
    },
    journal::record::UnitId,
    meta::commit_blocking,
    tests::{
        Bug, formatted_self_contained,
        random_crash_simulation::{assert_bugs_detected, seeds},
    },
};

const UUID: DeviceUuid = DeviceUuid::from_bytes([2; 16]);
const TABLES: [Table; 4] = [Table::Pgs, Table::Notes, Table::Chunks, Table::Index];
const CHUNKS: u64 = 150;

type Content = Vec<(Table, Vec<u8>, Vec<u8>)>;

/// A device that keeps what a power cut would leave just before each sync, and counts the bytes written.
struct Tap {
    device: Arc<MemoryDevice>,
    state: Mutex<TapState>,
    /// Runs just before the next read.
    before_read: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

struct TapState {
    random: ChaCha8Rng,
    images: Option<Vec<Arc<MemoryDevice>>>,
    written: u64,
}

impl Device for Tap {
    fn capacity(&self) -> u64 {
        self.device.capacity()
    }

    fn submit(&self, op: Op, done: Completion) {
        done(self.run_now(op));
    }

    fn run_now(&self, op: Op) -> Outcome {
        let hook = self.before_read.lock().unwrap().take_if(|_| op.kind() == OpKind::Read);
        if let Some(hook) = hook {
            hook();
        }
        let TapState { random, images, written } = &mut *self.state.lock().unwrap();
        if let (Op::Sync, Some(images)) = (&op, images) {
            // Random pages, and random sectors of them.
            images.push(self.device.after_power_loss(|_| [random.random(); SECTORS]));
            images.push(self.device.after_power_loss(|_| std::array::from_fn(|_| random.random_ratio(9, 10))));
        }
        *written += if op.kind() == OpKind::Write { op.extent().1 } else { 0 };
        self.device.run_now(op)
    }
}

struct World {
    random: ChaCha8Rng,
    superblock: Superblock,
    tap: Arc<Tap>,
    db: Arc<DeviceDb>,
    model: Arc<MemoryMeta>,
}

fn scheduler() -> Arc<dyn MetaStore> {
    MemoryMeta::new()
}

fn tap(device: Arc<MemoryDevice>, seed: u64) -> Arc<Tap> {
    let state = TapState { random: ChaCha8Rng::seed_from_u64(seed), images: None, written: 0 };
    Arc::new(Tap { device, state: Mutex::new(state), before_read: Mutex::default() })
}

fn content(db: &dyn MetaStore) -> Content {
    let rows = |table| db.rows(UUID, table).unwrap().into_iter().map(move |(key, row)| (table, key, row));
    TABLES.into_iter().flat_map(rows).collect()
}

fn chunk_key(number: u64) -> Vec<u8> {
    [&(number % 3).to_be_bytes()[..], &[0; 4], &(number * 1000).to_be_bytes()].concat()
}

impl World {
    fn new(seed: u64) -> Self {
        let (device, _) = formatted_self_contained(16);
        let superblock = Superblock::read(device.as_ref()).unwrap();
        let tap = tap(device, seed);
        let db = DeviceDb::create(tap.clone(), &superblock, &[UnitId(9)], Some(&scheduler())).unwrap();
        commit_blocking(db.as_ref(), UUID, Batch::default()).unwrap();
        Self { random: ChaCha8Rng::seed_from_u64(seed), superblock, tap, db, model: MemoryMeta::new() }
    }

    fn open(&self, device: Arc<dyn Device>) -> Result<Arc<DeviceDb>, OpenError> {
        DeviceDb::open(device, &self.superblock, Some(&scheduler()))
    }

    fn bytes(&mut self, length: usize) -> Vec<u8> {
        let first: u8 = self.random.random();
        (0..length).map(|at| first.wrapping_add((at % 251) as u8)).collect()
    }

    fn any_batch(&mut self) -> Batch {
        let mut batch = Batch::default();
        for _ in 0..*[0, 1, 5, 40].choose(&mut self.random).unwrap() {
            let number = self.random.random_range(0..CHUNKS);
            let (table, key) = match self.random.random_range(0..20) {
                0 => (Table::Pgs, (number % 5).to_be_bytes().to_vec()),
                1 => (Table::Notes, Vec::new()),
                2 => (Table::Index, vec![number as u8 % 2]),
                3..6 => (Table::Index, [&[3][..], &(number % 20).to_be_bytes()].concat()),
                _ => (Table::Chunks, chunk_key(number)),
            };
            let length = *[1, 70, 1100, 1100, 1100, PART_BYTES, 2 * PART_BYTES + 1].choose(&mut self.random).unwrap();
            let value = self.random.random_ratio(7, 8).then(|| self.bytes(length));
            batch.rows.push((table, key, value));
        }
        let number = self.random.random_range(0..20_u64);
        match self.random.random_range(0..30) {
            0..3 => {
                let key = |number: u64| [&[3][..], &number.to_be_bytes()].concat();
                batch.deleted.push((Table::Index, key(number)..key(number + 4)));
            }
            3 => batch.clear(self.db.as_ref(), UUID, Table::Index).unwrap(),
            4..14 => batch.toggles.push((vec![4, 0, 0, 0, number as u8 % 3], vec![1 << (number % 2); 256])),
            _ => {}
        }
        batch
    }

    fn commit(&mut self, batch: Batch) {
        commit_blocking(self.db.as_ref(), UUID, batch.clone()).unwrap();
        commit_blocking(self.model.as_ref(), UUID, batch).unwrap();
    }

    fn commit_any(&mut self) {
        let batch = self.any_batch();
        self.commit(batch);
    }

    /// Commits a batch, checks every power cut during it, and sometimes continues from one.
    fn commit_with_power_cuts(&mut self) {
        let model_before = self.model.after_power_loss(0);
        let batch = self.any_batch();
        self.tap.state.lock().unwrap().images = Some(Vec::new());
        self.commit(batch);
        let before = content(model_before.as_ref());
        let after = content(self.model.as_ref());
        assert!(content(self.db.as_ref()) == after, "reads see the commit");
        let durable = self.open(self.tap.device.after_power_loss(|_| [false; SECTORS])).unwrap();
        assert!(content(durable.as_ref()) == after, "the commit is durable");
        let images = self.tap.state.lock().unwrap().images.take().unwrap();
        for image in &images {
            let found = content(self.open(image.clone()).unwrap().as_ref());
            assert!(found == before || found == after, "a commit is atomic");
        }
        if self.random.random_ratio(1, 15) {
            self.tap = tap(images.choose(&mut self.random).unwrap().clone(), self.random.random());
            self.db = self.open(self.tap.clone()).unwrap();
            if content(self.db.as_ref()) != after {
                self.model = model_before;
            }
        }
    }

    fn copy(&self) -> Arc<MemoryDevice> {
        self.tap.device.after_power_loss(|_| [true; SECTORS])
    }

    /// Returns the offsets of the blocks that the database has written.
    fn written_blocks(&self) -> Vec<u64> {
        let geometry = self.superblock.geometry;
        let units = self.db.units().into_iter().map(|unit| geometry.unit_offset(unit.0));
        let blocks = units.chain([geometry.front_bytes()]).flat_map(|start| (start..start + UNIT).step_by(ALIGNMENT));
        let is_written = |offset: &u64| {
            let block = crate::device::read_blocking(self.tap.device.as_ref(), *offset, ALIGNMENT).unwrap();
            *offset != geometry.front_bytes() && block.iter().any(|byte| *byte != 0)
        };
        blocks.filter(is_written).collect()
    }
}

fn overwrite(device: &MemoryDevice, offset: u64, byte: u8) {
    device.run_now(Op::Write { offset, data: vec![vec![byte; ALIGNMENT].into()] }).unwrap();
    device.run_now(Op::Sync).unwrap();
}

/// Asserts that only rows in the heap differ from the model, and that they read as empty. Returns their number.
fn damaged_rows(db: &dyn MetaStore, model: &dyn MetaStore) -> usize {
    let found = content(db);
    let expected = content(model);
    assert_eq!(found.len(), expected.len(), "no row is missing");
    let mut unordered = Vec::new();
    let mut add = |key: &[u8], row: &[u8]| {
        unordered.push((key.to_vec(), row.to_vec()));
        true
    };
    db.scan_unordered(UUID, Table::Chunks, &mut add).unwrap();
    unordered.sort();
    assert!(unordered == db.rows(UUID, Table::Chunks).unwrap(), "both scans find the same rows");
    let differing = found.iter().zip(&expected).filter(|(found, expected)| found != expected);
    differing
        .inspect(|((table, key, row), expected)| {
            assert!(
                row.is_empty() && *key == expected.1 && !super::tables::is_inline(*table, key),
                "{table:?} {key:?}"
            );
        })
        .count()
}

fn simulate(seed: u64) {
    let mut world = World::new(seed);
    for step in 0..120 {
        // Late and scattered grants, which reach the second page of the unit table.
        let unused = (0..16).map(|unit| UnitId(unit * 7 % 16)).find(|unit| !world.db.units().contains(unit));
        world.db.grant(unused.filter(|_| step > 70 && step % 8 == 0).as_slice());
        world.commit_with_power_cuts();
    }
    assert!(world.db.units().len() > 4 && world.db.writer.lock().unwrap().manifest_segments() < 20);
}

#[test]
fn a_power_cut_leaves_each_commit_whole_or_absent() {
    for seed in seeds(2) {
        assert!(std::panic::catch_unwind(|| simulate(seed)).is_ok(), "PFLEX_SEED={seed} fails");
    }
}

#[test]
fn power_cuts_detect_injected_bugs() {
    assert_bugs_detected(6, &[Bug::AnchorBeforeSync, Bug::FreeBeforeAnchor, Bug::TrimAtSweepStart], simulate);
}

fn damage_each_block(seed: u64) {
    let mut world = World::new(seed);
    (0..30).for_each(|_| world.commit_any());
    let mut total = 0;
    for (nth, offset) in world.written_blocks().into_iter().enumerate() {
        let device = world.copy();
        overwrite(&device, offset, [0, 0xa5][nth % 2]);
        let damaged = damaged_rows(world.open(device).unwrap().as_ref(), world.model.as_ref());
        assert!(damaged <= 20, "one block has damaged {damaged} rows");
        total += damaged;
    }
    assert!(total > 50, "the test reaches the heap");
}

#[test]
fn a_damaged_block_costs_only_the_rows_in_it() {
    damage_each_block(0);
    assert_bugs_detected(1, &[Bug::SingleManifest], damage_each_block);
}

#[test]
fn cleaning_keeps_the_rows_beside_damaged_ones_and_does_not_hide_the_damage() {
    let mut world = World::new(1);
    let cold = |number| (Table::Chunks, chunk_key(number), Some(vec![number as u8 + 1; 1100]));
    let hot = |number| (Table::Chunks, chunk_key(number), Some(vec![0xff; 1100]));
    world.commit(Batch::of((0..CHUNKS).map(cold).collect()));
    let heap = world.superblock.geometry.unit_offset(9);
    (1..40).step_by(8).for_each(|block| overwrite(&world.tap.device, heap + block * ALIGNMENT as u64, 0));
    let is_kept = |number: &u64| number.is_multiple_of(4);
    world.commit(Batch::of((0..CHUNKS).filter(|number| !is_kept(number)).map(hot).collect()));
    let damaged = damaged_rows(world.db.as_ref(), world.model.as_ref());
    // Each batch leaves rows behind, so that only cleaning frees a segment.
    for round in 0..80 {
        let rows = (0..CHUNKS).filter(|number| !is_kept(number)).take(22).chain(1000 + round * 3..1003 + round * 3);
        world.commit(Batch::of(rows.map(hot).collect()));
    }
    let first = crate::device::read_blocking(world.tap.device.as_ref(), heap + ALIGNMENT as u64, ALIGNMENT).unwrap();
    assert!(damaged > 0 && first.iter().any(|byte| *byte != 0), "the damaged segment was reused");
    assert_eq!(damaged_rows(world.open(world.copy()).unwrap().as_ref(), world.model.as_ref()), damaged);
}

#[test]
fn a_device_without_both_copies_of_its_structure_is_incomplete() {
    let world = World::new(2);
    let start = world.superblock.geometry.front_bytes();
    let manifest = world.superblock.geometry.unit_offset(9);
    for (first, second, what) in [
        (start + 2 * ALIGNMENT as u64, UNIT / 2, "anchor"),
        (start + 4 * ALIGNMENT as u64, UNIT / 2, "unit table"),
        (manifest, super::area::SEGMENT as u64 / 2, "manifest"),
    ] {
        let device = world.copy();
        [first, first + second].into_iter().for_each(|offset| overwrite(&device, offset, 1));
        let error = world.open(device).map(drop).unwrap_err();
        assert!(matches!(error, OpenError::Incomplete { .. }) && error.to_string().contains(what), "{error}");
    }
}

#[test]
fn a_failed_sync_fails_every_later_commit() {
    let world = World::new(3);
    let device = FaultyDevice::new(world.copy());
    let db = world.open(device.clone()).unwrap();
    device.inject(Fault { kind: OpKind::Sync, within: None, after: 0, effect: FaultEffect::Error });
    let batch = || Batch::of(vec![(Table::Chunks, chunk_key(1), Some(vec![1]))]);
    assert!((0..2).all(|_| commit_blocking(db.as_ref(), UUID, batch()).is_err()));
    assert_eq!(db.get(UUID, Table::Chunks, &chunk_key(1)).unwrap(), None);
}

#[test]
fn random_overwrites_write_less_than_two_rows_for_each() {
    const ROWS: u64 = 2000;
    let mut world = World::new(4);
    let units = DeviceDb::units_for(MIN_AREA_BYTES + ROWS * 1280 * 5 / 2) as u32;
    world.db.grant(&(0..units).filter(|unit| *unit != 9).take(units as usize - 1).map(UnitId).collect::<Vec<_>>());
    let row = |number| (Table::Chunks, chunk_key(number), Some(vec![1; 1100]));
    (0..ROWS / 200).for_each(|nth| world.commit(Batch::of((nth * 200..(nth + 1) * 200).map(row).collect())));
    let mut written = [0; 2];
    for written in &mut written {
        for _ in 0..50 {
            let batch = Batch::of((0..200).map(|_| row(world.random.random_range(0..ROWS))).collect());
            world.commit(batch);
        }
        *written = world.tap.state.lock().unwrap().written;
    }
    let for_each = (written[1] - written[0]) / (50 * 200);
    assert!(for_each < 2 * 1100, "{for_each} bytes for each row");
    assert!(content(world.open(world.copy()).unwrap().as_ref()) == content(world.model.as_ref()));
}

#[test]
fn the_threads_commit_in_order_while_rows_are_read() {
    let mut world = World::new(5);
    let db = DeviceDb::open(world.copy(), &world.superblock, None).unwrap();
    let (sender, receiver) = std::sync::mpsc::channel();
    for number in 0..300 {
        let batch = world.any_batch();
        let committed = sender.clone();
        let read = sender.clone();
        db.commit(UUID, batch.clone(), Box::new(move |result| committed.send(result.is_ok()).unwrap()));
        commit_blocking(world.model.as_ref(), UUID, batch).unwrap();
        let is_whole = move |row: Result<Option<Vec<u8>>, _>| read.send(row.is_ok_and(|row| row != Some(Vec::new())));
        db.get_async(UUID, Table::Chunks, chunk_key(number % CHUNKS), Box::new(move |row| is_whole(row).unwrap()));
    }
    assert!(receiver.iter().take(600).all(|is_ok| is_ok));
    assert!(content(db.as_ref()) == content(world.model.as_ref()));
}

#[test]
fn commits_overtake_a_slow_read_and_reuse_its_segment() {
    for (length, commits) in [1100, 2 * PART_BYTES + 1].into_iter().flat_map(|length| (1..40).map(move |n| (length, n)))
    {
        let mut world = World::new(6);
        // Later versions move within the segments, or take the very place of the first.
        let version = move |number: u8| {
            let before = (Table::Chunks, chunk_key(0), (number % 3 == 1).then(|| vec![0xff; 700]));
            Batch::of(vec![before, (Table::Chunks, chunk_key(1), Some(vec![number; length]))])
        };
        world.commit(version(0));
        let db = Arc::clone(&world.db);
        *world.tap.before_read.lock().unwrap() = Some(Box::new(move || {
            assert!(db.shared.tables.try_write().is_ok(), "the read holds no lock");
            (1..=commits).for_each(|number| commit_blocking(db.as_ref(), UUID, version(number)).unwrap());
        }));
        let row = world.db.get(UUID, Table::Chunks, &chunk_key(1)).unwrap().unwrap();
        assert!(row == vec![0; length] || row == vec![commits; length], "{length} bytes, {commits} commits");
    }
}

#[test]
fn concurrent_reads_return_the_rows_in_order() {
    let mut world = World::new(7);
    (0..10).for_each(|_| world.commit_any());
    let keys: Vec<_> = (0..CHUNKS).map(chunk_key).collect();
    let rows = world.db.shared.get_concurrently(Table::Chunks, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let expected = keys.iter().map(|key| world.model.get(UUID, Table::Chunks, key).unwrap());
    assert!(rows.into_iter().map(Result::unwrap).eq(expected));
}
