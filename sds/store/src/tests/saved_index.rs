//! The derived tables at open: what is read, their conversion across a power loss, damage, and their format.

use std::{fmt::Write as _, fs, path::Path};

use pflex_common::testing::power_loss::simulate_power_loss;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::{
    paging_workload::{Build, open_checked},
    *,
};
use crate::{chunk_table::saved_index::Key, meta::commit_blocking, testing::meta_wrappers::FilteredMeta};

const CHUNKS: u64 = 14;
const UNITS: u32 = 40;

/// Writes each chunk, every other one also in a layer above 0, with a checkpoint after every third chunk.
fn fill(store: &mut Store, round: u64) {
    for index in 0..CHUNKS {
        for layer in 0..=index as u32 % 2 {
            let sequence = 100 * round + 2 * index + u64::from(layer) + 1;
            let layer = LayerId(layer * round as u32);
            let chunk = ChunkId { layer, ..chunk(index) };
            store.apply(write(pg(index as u32 % 3), chunk, sequence, run(round as u16, 2, 7))).unwrap();
        }
        if index % 3 == 0 {
            store.checkpoint.request();
        }
        store.advance();
        while store.stats().pending_changes > 0 || store.checkpoint.is_active() {
            poll_durable(store).unwrap();
        }
    }
}

fn summaries(store: &Store) -> Vec<ChunkSummary> {
    store.summaries(.., ChunkFilter::All).collect()
}

fn copy_of(device: &MemoryDevice) -> Arc<MemoryDevice> {
    device.after_power_loss(|_| [true; crate::device::SECTORS])
}

/// Returns a closed store that has a snapshot of the index, deltas and a slot bitmap, and its summaries.
fn closed() -> (Arc<MemoryDevice>, Arc<MemoryMeta>, Vec<ChunkSummary>) {
    let (device, meta) = formatted(UNITS);
    let (mut store, _) = open_checked(&device, &meta, Build::Current);
    (1..=2).for_each(|round| fill(&mut store, round));
    let expected = summaries(&store);
    close(store).unwrap();
    (device, meta, expected)
}

/// Fills a device that the current build has used as an older build would, and leaves changes in its journal.
fn downgraded(meta: Arc<dyn MetaStore>) -> (Arc<MemoryDevice>, Vec<ChunkSummary>) {
    let device = MemoryDevice::new(geometry(UNITS).total_bytes());
    Store::format(device.as_ref(), geometry(UNITS), meta.as_ref(), &FORMAT).unwrap();
    fill(&mut Store::open(device.clone(), meta.clone(), CONFIG).unwrap().0, 1);
    let (mut store, _) = Store::open(device.clone(), FilteredMeta::of_older_build(meta), CONFIG).unwrap();
    fill(&mut store, 2);
    (device, summaries(&store))
}

/// Opens a store twice: once to finish its conversion, and once with the converted tables, which must not change.
fn assert_converts(device: &Arc<MemoryDevice>, meta: &Arc<dyn MetaStore>, expected: &[ChunkSummary]) {
    for meta in [meta.clone(), FilteredMeta::failing_after(0, meta.clone())] {
        let (store, report) = Store::open(device.clone(), meta, CONFIG).unwrap();
        assert!(report.replayed_groups > 0);
        assert_eq!(summaries(&store), expected);
        store.assert_matches_rows();
    }
}

#[test]
fn opening_reads_only_the_rows_that_the_journal_changes() {
    let (device, meta, expected) = closed();
    let before = meta.chunk_reads();
    let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    assert_eq!(summaries(&store), expected);
    assert_eq!(meta.chunk_reads(), before, "a closed store opens and lists its chunks without a row");
    for (sequence, index) in (1000..).zip([3, 4, 3]) {
        store.apply(write(pg(index as u32 % 3), chunk(index), sequence, run(0, 1, 9))).unwrap();
        settle(&mut store);
    }
    // A batch without chunk rows must keep the saved index current too.
    store.record_journal_progress();
    let meta = meta.crash(0);
    drop(Store::open(device, meta.clone(), CONFIG).unwrap());
    assert_eq!(meta.chunk_reads(), 2);
}

#[test]
fn a_power_loss_at_any_step_of_a_conversion_only_repeats_it() {
    let old = MemoryMeta::new();
    let (device, expected) = downgraded(old.clone());
    let never_converted = old.after_power_loss(0);
    let mut batch = Batch::default();
    batch.clear(never_converted.as_ref(), FORMAT.uuid, Table::Index).unwrap();
    commit_blocking(never_converted.as_ref(), FORMAT.uuid, batch).unwrap();
    for old in [old, never_converted] {
        let is_interrupted = |batches: &usize| {
            let device = copy_of(&device);
            let meta: Arc<dyn MetaStore> = old.after_power_loss(0);
            let failed =
                Store::open(device.clone(), FilteredMeta::failing_after(*batches, meta.clone()), CONFIG).is_err();
            let (older, _) = Store::open(device.clone(), FilteredMeta::of_older_build(meta.clone()), CONFIG).unwrap();
            assert_eq!(summaries(&older), expected, "the way back stays open");
            assert_converts(&device, &meta, &expected);
            failed
        };
        assert!((0..).take_while(is_interrupted).count() >= 3, "the conversion takes several batches");
    }
}

fn copy_files(from: &Path, to: &Path, is_wanted: impl Fn(&str) -> bool) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if is_wanted(file.file_name().to_str().unwrap()) {
            fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

#[test]
fn a_conversion_survives_a_torn_batch_in_rocksdb() {
    let directory = tempfile::tempdir().unwrap();
    let old = directory.path().join("old");
    let (device, expected) = downgraded(LocalDb::open(&old, &[]).unwrap());
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let is_interrupted = |batches: &usize| {
        let [running, after] = ["running", "after"].map(|name| directory.path().join(format!("{name}{batches}")));
        copy_files(&old, &running, |_| true);
        let device = copy_of(&device);
        let db = LocalDb::open(&running, &[]).unwrap();
        // RocksDB's own threads must not change the files while they are copied.
        db.db().wait_for_compact(&rocksdb::WaitForCompactOptions::default()).unwrap();
        let meta = FilteredMeta::failing_after(*batches, db.clone());
        drop(Store::open(device.clone(), meta.clone(), CONFIG));
        let Some(in_flight) = meta.interrupted.lock().unwrap().take() else { return false };
        copy_files(&running, &after, |_| true);
        commit_blocking(db.as_ref(), FORMAT.uuid, in_flight).unwrap();
        let files = fs::read_dir(&after).unwrap().map(Result::unwrap);
        for log in files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log")) {
            let mut bytes = fs::read(running.join(log.file_name())).unwrap();
            simulate_power_loss(&mut bytes, log.metadata().unwrap().len() as usize, &mut random);
            fs::write(log.path(), bytes).unwrap();
        }
        assert_converts(&device, &(LocalDb::open(&after, &[]).unwrap() as _), &expected);
        true
    };
    assert!((0..).take_while(is_interrupted).count() >= 3, "the conversion takes several batches");
}

#[test]
fn a_damaged_or_missing_row_of_the_derived_tables_causes_a_rebuild() {
    let (device, meta, expected) = closed();
    let table = meta.rows(FORMAT.uuid, Table::Index).unwrap();
    for kind in [Key::Header, Key::Stamp, Key::Segment, Key::Delta, Key::Slots] {
        let (key, row) = table.iter().find(|(key, _)| key[0] == kind as u8).unwrap_or_else(|| panic!("no {kind:?}"));
        for damaged in [None, Some(Vec::new()), Some(row[..row.len() - 1].to_vec()), Some(vec![0xff; row.len()])] {
            let meta = meta.after_power_loss(0);
            let batch = Batch::of(vec![(Table::Index, key.clone(), damaged.clone())]);
            commit_blocking(meta.as_ref(), FORMAT.uuid, batch).unwrap();
            let (store, _) = Store::open(copy_of(&device), meta.clone(), CONFIG).unwrap();
            assert!(meta.chunk_reads() >= CHUNKS, "{kind:?} is trusted as {damaged:?}");
            assert_eq!(summaries(&store), expected);
            store.assert_matches_rows();
        }
    }
}

#[test]
fn a_row_that_contradicts_the_index_is_not_served_and_causes_a_rebuild() {
    let (device, meta, _) = closed();
    let (key, mut row) = meta.rows(FORMAT.uuid, Table::Chunks).unwrap().swap_remove(0);
    // The low byte of the sequence, after the format, the PG and the epoch.
    row[17] ^= 1;
    commit_blocking(meta.as_ref(), FORMAT.uuid, Batch::of(vec![(Table::Chunks, key, Some(row))])).unwrap();
    let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    let error = read_now(&mut store, chunk(0), range(1, 1)).unwrap_err();
    assert!(format!("{error:?}").contains("differs from the chunk index"), "{error:?}");
    assert!(store.poison().is_some());
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    store.assert_matches_rows();
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(1, 1)).unwrap().data), [7]);
}

/// Each line of the sample is a key and a value in hex. Stored tables are trusted at open, so a change of their layout
/// needs a new format number in the header.
#[test]
fn the_derived_tables_keep_their_format() {
    let (_, meta, _) = closed();
    let mut text = String::new();
    for (key, row) in meta.rows(FORMAT.uuid, Table::Index).unwrap() {
        let [key, row] = [key, row].map(|bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>());
        writeln!(text, "{} {}", key.concat(), row.concat()).unwrap();
    }
    assert!(text == include_str!("saved_index.golden"), "the tables are now:\n{text}");
}

#[test]
fn older_builds_find_no_derived_row_under_a_device() {
    let directory = tempfile::tempdir().unwrap();
    let db = LocalDb::open(directory.path(), &[]).unwrap();
    commit_blocking(db.as_ref(), FORMAT.uuid, Batch::of(vec![(Table::Index, vec![9], Some(vec![1]))])).unwrap();
    assert_eq!(db.rows(FORMAT.uuid, Table::Notes).unwrap(), []);
    let key = [b"chunks\0".as_slice(), FORMAT.uuid.as_bytes(), &[9]].concat();
    assert_eq!(db.db().get(key).unwrap(), Some(vec![1]));
}
