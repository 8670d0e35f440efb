//! The store's IO pattern: checkpoints are written in small batches (slices), and some writes are evicted from the page
//! cache.

use std::{collections::VecDeque, sync::Mutex};

use super::*;
use crate::device::{Completion, Op};

/// A test device that completes all IO at once, except the batched writes of checkpoints.
struct RecordingDevice {
    memory: Arc<MemoryDevice>,
    slices: Mutex<VecDeque<(Op, Completion)>>,
    evicted: Mutex<Vec<(u64, u64)>>,
}

impl Device for RecordingDevice {
    fn capacity(&self) -> u64 {
        self.memory.capacity()
    }

    fn submit(&self, op: Op, done: Completion) {
        if let Op::WriteMany { .. } = op {
            return self.slices.lock().unwrap().push_back((op, done));
        }
        self.memory.submit(op, done);
    }

    fn evict_after_sync(&self, offset: u64, length: u64) {
        self.evicted.lock().unwrap().push((offset, length));
    }
}

/// A `journal_bytes` of 0 gives the smallest journal.
fn recording_device(journal_bytes: u64) -> (Arc<RecordingDevice>, Store) {
    let (memory, meta) = formatted_as(Geometry { units: 64, ..Geometry::for_size(1 << 30, journal_bytes).unwrap() });
    let device = Arc::new(RecordingDevice { memory, slices: Mutex::default(), evicted: Mutex::default() });
    (Arc::clone(&device), Store::open(device, meta, CONFIG).unwrap().0)
}

/// Makes a block durable that is not adjacent to any other, so that a checkpoint writes it separately.
fn write_block(store: &mut Store, sequence: &mut u64) {
    *sequence += 1;
    let block = run((*sequence % 128) as u16 * 2, 1, 7);
    store.apply(write(pg(0), chunk(*sequence / 128), *sequence, block)).unwrap();
    settle(store);
}

/// Completes the slice that is at the device, if there is one, and returns its number of blocks.
fn complete_slice(device: &RecordingDevice, store: &mut Store) -> Option<usize> {
    let (op, done) = device.slices.lock().unwrap().pop_front()?;
    assert!(device.slices.lock().unwrap().is_empty(), "one slice at a time");
    let Op::WriteMany { writes } = &op else { panic!("not a slice") };
    let blocks = writes.len();
    device.memory.submit(op, done);
    poll_durable(store).unwrap();
    Some(blocks)
}

#[test]
fn a_checkpoint_that_falls_behind_writes_larger_slices_as_the_ring_fills() {
    let (device, mut store) = recording_device(0);
    let mut sequence = 0;
    // Three fill levels of the 24 MiB journal.
    let blocks = [12_400, 13_000, 15_000].map(|used_kib| {
        while store.stats().journal_used_bytes < used_kib << 10 {
            write_block(&mut store, &mut sequence);
        }
        complete_slice(&device, &mut store).unwrap();
        let mut slices = device.slices.lock().unwrap();
        let [(Op::WriteMany { writes }, _)] = &slices.make_contiguous()[..] else { return 0 };
        writes.len()
    });
    assert!(blocks[0] < blocks[1] && blocks[1] <= 128 && blocks[2] == 512, "{blocks:?}");
}

#[test]
fn a_checkpoint_keeps_step_with_the_writes_and_ends_soon_without_them() {
    let (device, mut store) = recording_device(64 << 20);
    let mut sequence = 0;
    let mut written = 0;
    let mut largest = 0;
    while device.slices.lock().unwrap().is_empty() {
        write_block(&mut store, &mut sequence);
    }
    for _ in 0..400 {
        let blocks = complete_slice(&device, &mut store).unwrap_or(0);
        written += blocks;
        largest = largest.max(blocks);
        write_block(&mut store, &mut sequence);
    }
    assert!((480..=520).contains(&written) && largest <= 17, "{written} blocks, up to {largest} at a time");
    assert_eq!(store.stats().checkpoints, 0);
    for _ in 0..2 {
        write_block(&mut store, &mut sequence);
        store.housekeeping();
    }
    while store.stats().checkpoints == 0 {
        complete_slice(&device, &mut store).expect("the round no longer waits for writes");
    }
}

#[test]
fn large_writes_are_evicted_from_the_page_cache_only_on_a_secondary() {
    let (device, mut store) = recording_device(0);
    for (tag, lane) in [(1, Lane::Client), (2, Lane::Replication)] {
        store.apply(OrderedWrite { lane, ..write(pg(tag), chunk(tag.into()), 1, run(0, WHOLE, tag)) }).unwrap();
    }
    settle(&mut store);
    let [(offset, length)] = device.evicted.lock().unwrap()[..] else { panic!("not one eviction") };
    assert_eq!(tags(&crate::device::read_blocking(&*device, offset, length as usize).unwrap()), [2; WHOLE as usize]);
}

#[test]
fn a_range_around_a_repaired_sector_is_readable_before_the_next_checkpoint() {
    let (device, meta) = formatted(2);
    let (mut store, _) = Store::open(device.clone(), meta, CONFIG).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 256, 3))).unwrap();
    settle(&mut store);
    device.spoil(geometry(2).unit_offset(0) + 5 * 4096);
    let error = read_now(&mut store, chunk(0), BlockRange::WHOLE).unwrap_err();
    assert!(matches!(error, ReadError::Device { .. }), "{error}");
    store.repair(pg(0), chunk(0), version(1), run(5, 1, 3)).unwrap();
    settle(&mut store);
    assert!(device.run_now(Op::Read { offset: geometry(2).unit_offset(0), length: 1 << 20 }).is_err(), "still bad");
    assert_eq!(tags(&read_now(&mut store, chunk(0), BlockRange::WHOLE).unwrap().data), [3; 256]);
}
