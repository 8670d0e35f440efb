//! Compares usage accounting with a count over all rows, and checks what it costs.

use pflex_proto::{
    ids::{ByteOffset, VolumeId},
    pb::VolumeCensus,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IteratorRandom as _};

use super::{counts::unshared_usage, segment_count::SEGMENT_CHUNKS, *};
use crate::{
    store::{BlockRange, ChunkFilter, VolumeAccumulator},
    worker::testing::paged_device::{PG_COUNT, PagedDevice, Volume},
};

/// The pause between two rounds in a small cluster.
const PAUSE_TICKS: usize = 20;
/// Ticks in which a few rounds finish.
const SETTLE_TICKS: usize = 4 * PAUSE_TICKS;

fn reported(device: &PagedDevice) -> DeviceCensus {
    device.worker.env.counters.usage.borrow().clone()
}

/// Counts every chunk from its row.
fn expected(device: &PagedDevice) -> DeviceCensus {
    let store = &device.worker.store;
    let primaries = &device.primaries;
    let mut census = DeviceCensus {
        revision: device.worker.env.map.revision.0,
        pgs: primaries.len() as u32,
        pool_pg_count: PG_COUNT,
        replica_blocks: primaries.iter().chain(&[1]).map(|index| (*index, 0)).collect(),
        ..DeviceCensus::default()
    };
    for id in store.vtrees() {
        let volumes = || device.volumes.iter().filter(|(_, volume)| volume.tree == id);
        let heads: Vec<_> = volumes().map(|(_, volume)| (volume.head, volume.frozen)).collect();
        let tree = device.trees.get(&id);
        let mut accumulators = tree.map_or(Vec::new(), |tree| VolumeAccumulator::all(tree, &heads));
        for summary in store.summaries(.., ChunkFilter::All).filter(|summary| summary.id.vtree == id) {
            let stack = store.stack(summary.id).unwrap().unwrap();
            let index = stack.pg.index.0;
            let allocated = stack.allocated_blocks();
            *census.replica_blocks.get_mut(&index).unwrap_or(&mut census.other_blocks) += allocated;
            if let Some(tree) = tree {
                let found = census.trees.entry(id.0).or_default();
                found.unmerged_chunks += u64::from(stack.is_unmerged(tree));
                if primaries.contains(&index) {
                    found.blocks += stack.blocks();
                    found.snapshot_blocks += stack.add_usage(tree, &mut accumulators);
                }
            } else if primaries.contains(&index) && !heads.is_empty() {
                *census.volumes.entry(id.0).or_default() += stack.blocks();
                let space = census.allocations.entry(id.0).or_default();
                *space = unshared_usage(space.allocated_blocks + allocated);
            }
        }
        for ((id, _), it) in volumes().zip(accumulators).filter(|(_, it)| it.space != VolumeCensus::default()) {
            census.volumes.insert(id.0, it.blocks);
            census.allocations.insert(id.0, it.space);
        }
    }
    census.allocations.retain(|id, space| *space != unshared_usage(census.volumes[id]));
    census
}

fn change_at_random(device: &mut PagedDevice, random: &mut StdRng) {
    let Some((id, volume)) = device.volumes.iter().map(|(id, volume)| (*id, *volume)).choose(random) else {
        device.create();
        return device.publish();
    };
    match (random.random_range(0..24), volume.frozen) {
        (0..14, false) => {
            for _ in 0..random.random_range(1..8) {
                let blocks = BlockRange::new(random.random_range(0..4), random.random_range(1..3)).unwrap();
                device.write(id, random.random_range(0..30), blocks, random.random_ratio(3, 4));
            }
            return;
        }
        (14..17, false) => drop(device.snapshot(id)),
        // The index cannot list layers that are this far apart.
        (17, false) => (0..35).for_each(|_| _ = device.raise_head(id)),
        (18, false) => {
            device.raise_head(id);
            let size = random.random_range(0..30 * CHUNK_SIZE) / CHUNK_SIZE * CHUNK_SIZE;
            let size = ByteOffset((size + random.random_range(0..3) * BLOCK_SIZE).into());
            device.trees.get_mut(&volume.tree).unwrap().shrink(device.volumes[&id].head, size).unwrap();
        }
        (0..6, true) => {
            let head = device.trees.get_mut(&volume.tree).unwrap().add_layer(volume.head).unwrap();
            device.add(Volume { head, frozen: false, ..volume });
        }
        (6..12, true) | (19, _) => drop(device.volumes.remove(&id)),
        (20, _) => device.primaries = (0..PG_COUNT).filter(|_| random.random()).collect(),
        (21, _) => drop(device.create()),
        (22, _) => return device.allow_merging(),
        _ => return device.checkpoint(),
    }
    device.publish();
}

/// Returns the first difference from the count over all rows. With `loses_changes` the store's change log is lost.
fn run(seed: u64, loses_changes: bool) -> Result<(), String> {
    let mut device = PagedDevice::new(512);
    let mut random = StdRng::seed_from_u64(seed);
    device.meta.set_manual_reads(seed % 2 == 1);
    let first = device.create();
    device.fill(first, 0..30, 0);
    device.publish();
    for check in 0..12 {
        for _ in 0..8 {
            change_at_random(&mut device, &mut random);
            if loses_changes {
                device.worker.store.take_changed_chunks();
            }
            // Leaves scans unfinished, with rows in flight.
            (0..random.random_range(0..PAUSE_TICKS)).for_each(|_| device.worker.tick_scans());
        }
        device.tick(SETTLE_TICKS);
        let reported = reported(&device);
        let expected = expected(&device);
        if reported != expected {
            return Err(format!("PFLEX_SEED={seed}, check {check}: {reported:?}, not {expected:?}"));
        }
    }
    Ok(())
}

#[test]
fn usage_equals_a_count_over_all_rows() {
    for seed in pflex_proto::test_seed::seed_from_env().map_or(0..16, |seed| seed..seed + 1) {
        run(seed, false).unwrap();
    }
}

#[test]
fn the_comparison_detects_a_missed_change() {
    assert!((0..10).any(|seed| run(seed, true).is_err()));
}

/// Returns a device with one volume whose chunks all have two layers, and their rows evicted.
fn layered(chunks: u64) -> (PagedDevice, VolumeId) {
    let mut device = PagedDevice::new(128);
    let volume = device.create();
    for block in 0..2 {
        device.snapshot(volume);
        device.fill(volume, 0..chunks, block);
    }
    device.evict_all();
    device.publish();
    (device, volume)
}

fn row_reads_to_settle(device: &mut PagedDevice) -> u64 {
    device.evict_all();
    let before = device.meta.chunk_reads();
    device.tick(SETTLE_TICKS);
    let reads = device.meta.chunk_reads() - before;
    assert_eq!(reported(device), expected(device));
    reads
}

#[test]
fn only_the_rows_of_changed_segments_are_read_again() {
    let (mut device, volume) = layered(200);
    assert_eq!(row_reads_to_settle(&mut device), 200);
    assert_eq!(row_reads_to_settle(&mut device), 0, "an idle device");
    device.fill(volume, 0..200, 1);
    assert_eq!(row_reads_to_settle(&mut device), 0, "overwrites");
    device.fill(volume, 100..101, 2);
    assert!((1..=SEGMENT_CHUNKS).contains(&row_reads_to_settle(&mut device)), "one new block");

    let other = device.create();
    device.fill(other, 0..50, 0);
    device.snapshot(other);
    device.publish();
    assert_eq!(row_reads_to_settle(&mut device), 0, "another tree, whose chunks are plain");
    device.primaries.clear();
    device.publish();
    assert_eq!(row_reads_to_settle(&mut device), 0, "secondaries");
}

#[test]
fn a_recount_neither_blocks_nor_delays_a_small_volume_and_is_not_reported_early() {
    let (mut device, large) = layered(200);
    let small = device.create();
    device.publish();
    row_reads_to_settle(&mut device);
    let before = reported(&device);

    device.meta.set_manual_reads(true);
    let snapshot = device.snapshot(large);
    device.fill(small, 0..3, 0);
    device.publish();
    let blocking_loads = device.worker.store.stats().blocking_loads;
    // A slow disk delivers one row in each tick.
    for _ in 0..SETTLE_TICKS {
        device.meta.step_read();
        device.poll_store();
        device.worker.tick_scans();
    }
    let during = reported(&device);
    assert_eq!(during.volumes.get(&small.0), Some(&3));
    assert_eq!((during.revision, during.volumes[&large.0]), (before.revision, 400), "the old count stays");
    assert!(!during.volumes.contains_key(&snapshot.0));

    device.tick(SETTLE_TICKS);
    assert_eq!(device.worker.store.stats().blocking_loads, blocking_loads);
    assert_eq!(reported(&device), expected(&device));
}

#[test]
fn a_failed_row_read_leaves_the_last_report() {
    let (mut device, volume) = layered(20);
    row_reads_to_settle(&mut device);
    let before = reported(&device);
    device.meta.set_failing_reads(true);
    device.snapshot(volume);
    device.publish();
    device.tick(SETTLE_TICKS);
    assert!(device.worker.store.poison().is_some());
    assert_eq!(reported(&device), before);
}
