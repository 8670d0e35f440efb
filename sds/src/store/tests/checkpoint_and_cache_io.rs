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

fn recording_device() -> (Arc<RecordingDevice>, Store) {
    let (memory, meta) = formatted(64);
    let device = Arc::new(RecordingDevice { memory, slices: Mutex::default(), evicted: Mutex::default() });
    (Arc::clone(&device), Store::open(device, meta, CONFIG).unwrap().0)
}

#[test]
fn a_checkpoint_has_one_slice_at_the_device_and_larger_ones_as_the_ring_fills() {
    let (device, mut store) = recording_device();
    let mut sequence = 0;
    // Measure the checkpoint's write batches at three fill levels of the 24 MiB journal.
    let blocks = [12_400, 13_000, 15_000].map(|used_kib| {
        while store.stats().journal_used_bytes < used_kib << 10 {
            sequence += 1;
            // The blocks are not adjacent, so each is a separate write.
            let block = run((sequence % 128) as u16 * 2, 1, 7);
            store.apply(write(pg(0), chunk(sequence / 128), sequence, block)).unwrap();
            settle(&mut store);
        }
        let (op, done) = device.slices.lock().unwrap().pop_front().unwrap();
        device.memory.submit(op, done);
        poll_durable(&mut store).unwrap();
        let mut slices = device.slices.lock().unwrap();
        let [(Op::WriteMany { writes }, _)] = slices.make_contiguous() else { panic!("not one slice at a time") };
        writes.len()
    });
    assert_eq!(blocks, [64, 128, 512]);
}

#[test]
fn large_writes_are_evicted_from_the_page_cache_only_on_a_secondary() {
    let (device, mut store) = recording_device();
    for (tag, lane) in [(1, Lane::Client), (2, Lane::Replication)] {
        store.apply(OrderedWrite { lane, ..write(pg(tag), chunk(tag.into()), 1, run(0, WHOLE, tag)) }).unwrap();
    }
    settle(&mut store);
    let [(offset, length)] = device.evicted.lock().unwrap()[..] else { panic!("not one eviction") };
    assert_eq!(tags(&crate::device::read_blocking(&*device, offset, length as usize).unwrap()), [2; WHOLE as usize]);
}
