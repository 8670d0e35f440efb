//! Small reads: against a model while writes, checkpoints and row reads interleave, and through a real ring.

use std::{collections::BTreeMap, future::poll_fn, os::unix::fs::FileExt as _};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::device::{FileConfig, FileDevice};

const CHUNKS: u64 = 4;
/// Requests stay within these blocks of a chunk, so that they often overlap.
const BLOCKS: u16 = 4;

/// Runs one seed. Returns how many reads got data although their row was not cached, or the first wrong outcome.
fn simulate(seed: u64) -> Result<usize, String> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let (device, meta) = formatted(64);
    let mut store = Store::open(device.clone(), meta.clone(), CONFIG).unwrap().0;
    device.set_manual(true);
    meta.set_manual_reads(true);
    let mut model = [[0; BLOCKS as usize]; CHUNKS as usize];
    let mut started = BTreeMap::new();
    let mut beside_row = 0;
    for step in 1..1500 {
        let index = random.random_range(0..CHUNKS);
        let first = random.random_range(0..BLOCKS);
        let blocks = range(first, random.random_range(1..=BLOCKS - first));
        let content = &mut model[index as usize];
        let of_blocks = usize::from(first)..usize::from(blocks.blocks().end);
        match random.random_range(0..40) {
            kind @ 0..3 => {
                let tag = if random.random_ratio(1, 8) { 0 } else { step as u32 };
                let is_whole = kind == 0 && random.random_ratio(1, 4);
                let data = if is_whole { run(0, WHOLE, tag) } else { run(first, blocks.count(), tag) };
                if store.apply(write(pg(0), chunk(index), step, data)).is_ok() {
                    content[if is_whole { 0..BLOCKS.into() } else { of_blocks }].fill(tag);
                }
            }
            3..9 => {
                let is_miss = store.reads_beside_row(chunk(index), blocks);
                if store.start_small_read(SmallRead { pg: pg(0), tag: step, chunk: chunk(index), range: blocks }) {
                    started.insert(step, (content[of_blocks].to_vec(), is_miss));
                }
            }
            9..13 => {
                store.checkpoint.request();
                store.advance();
            }
            13..16 => _ = meta.step_any_read(&mut random),
            16..28 => _ = device.step(&mut random),
            _ => _ = poll_durable(&mut store).unwrap(),
        }
        while let Some((read, outcome)) = store.next_small_read() {
            let (expected, is_miss) = started.remove(&read.tag).expect("a read ends once");
            match outcome.map(|result| result.map(|(data, _)| tags(&data))) {
                Some(Ok(found)) if found == expected => beside_row += usize::from(is_miss),
                None => assert!(is_miss, "only a row can show that the blocks are elsewhere"),
                Some(wrong) => return Err(format!("seed {seed}: {read:?} gave {wrong:?}, and not {expected:?}")),
            }
        }
    }
    while device.step(&mut random) | meta.step_read() | (store.stats().pending_changes > 0) {
        poll_durable(&mut store).unwrap();
    }
    poll_durable(&mut store).unwrap();
    assert_eq!(std::iter::from_fn(|| store.next_small_read()).count(), started.len(), "every read ends");
    Ok(beside_row)
}

#[test]
fn a_small_read_returns_what_the_chunk_held_when_it_started() {
    let beside_row: usize = (0..40).map(|seed| simulate(seed).unwrap()).sum();
    assert!(beside_row > 100, "{beside_row} reads ran beside their rows");
}

#[test]
fn a_small_read_that_does_not_pin_its_blocks_is_noticed() {
    INJECTED_BUG.set(Some(Bug::UnpinnedSmallRead));
    assert!((0..400).any(|seed| simulate(seed).is_err()));
}

async fn small_read(store: &mut Store, index: u64, blocks: BlockRange) -> SmallOutcome {
    // A row from the page cache shows at once that the read is of another kind.
    store.start_small_read(SmallRead { pg: pg(0), tag: 0, chunk: chunk(index), range: blocks }).then_some(())?;
    poll_fn(|context| {
        while store.poll_durable(context).is_ready() {}
        store.next_small_read().map_or(Poll::Pending, |(_, outcome)| Poll::Ready(outcome))
    })
    .await
}

#[tokio::test(flavor = "local")]
async fn the_ring_reads_the_row_and_the_data_and_leaves_a_damaged_row_to_the_database() {
    let directory = tempfile::tempdir().unwrap();
    let meta = MemoryMeta::new();
    let files = FileConfig::default_layout(&directory.path().join("device"));
    let geometry = Geometry { metadata_units: meta::location::initial_units(16), ..geometry(16) };
    let device = FileDevice::create(&files, geometry.front_bytes(), geometry.total_bytes(), false).unwrap();
    Store::format(&device, geometry, meta.as_ref(), &FORMAT).unwrap();
    let mut store = Store::open(Arc::new(device), meta.clone(), CONFIG).unwrap().0;
    store.mark_registered(DeviceId(12)).unwrap();
    for index in 0..10 {
        store.apply(write(pg(0), chunk(index), index + 1, run(0, WHOLE - 1, index as u32 + 1))).unwrap();
    }
    store.close().await.unwrap();
    let mut store = Store::open_files(&files, meta.clone(), CONFIG).unwrap().0;
    if pflex_testing::skip_for(store.use_uring().err().map(|error| format!("the kernel refuses io_uring: {error}"))) {
        return;
    }
    // The database's own reads now never end.
    meta.set_manual_reads(true);
    let blocking_loads = store.stats().blocking_loads;
    for index in 0..8 {
        assert!(store.reads_beside_row(chunk(index), range(7, 2)));
        let (data, _) = small_read(&mut store, index, range(7, 2)).await.unwrap().unwrap();
        assert_eq!(tags(&data), [index as u32 + 1; 2]);
    }
    assert!(small_read(&mut store, 8, range(WHOLE - 1, 1)).await.is_none(), "a hole");
    assert_eq!(store.stats().blocking_loads, blocking_loads);

    meta.set_manual_reads(false);
    let area = vec![0xAB; geometry.metadata_units as usize * CHUNK_SIZE as usize];
    let file = std::fs::File::options().write(true).open(&files.path).unwrap();
    file.write_all_at(&area, geometry.unit_offset(geometry.units) - geometry.front_bytes()).unwrap();
    assert!(small_read(&mut store, 9, range(0, 1)).await.is_none() && store.is_damaged(chunk(9)));
}
