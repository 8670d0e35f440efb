//! `sds_local.db` after a power loss: it opens with every committed batch, whatever happened to a batch in flight. If a
//! committed batch is missing, the database is refused and left untouched.

use std::{collections::BTreeMap, fs, path::Path};

use pflex_common::testing::power_loss;
use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rocksdb::{WriteBatch, WriteOptions};

use super::{random_crash_simulation::seeds, *};
use crate::meta::commit_blocking;

const DEVICE: DeviceUuid = DeviceUuid::from_bytes([5; 16]);
const NAME: &str = "sds_local.db";

type Logs = BTreeMap<String, usize>;

/// Returns the RocksDB write-ahead log files of the metadata database, and their lengths.
fn logs(database: &Path) -> Logs {
    let files = fs::read_dir(database).unwrap().map(Result::unwrap);
    let logs = files.filter(|file| file.path().extension().is_some_and(|extension| extension == "log"));
    logs.map(|file| (file.file_name().into_string().unwrap(), file.metadata().unwrap().len() as usize)).collect()
}

fn value(number: u64, random: &mut impl Rng) -> Vec<u8> {
    // Some values are larger than a block of RocksDB's write-ahead log, so that their records span blocks.
    let length = if random.random_ratio(1, 4) { 40_000 } else { random.random_range(8..600) };
    number.to_le_bytes().iter().copied().cycle().take(length).collect()
}

/// Commits some batches and simulates a power loss during another. With `lost`, committed batches may be lost too, as
/// on a disk that ignores flushes.
fn after_power_loss(seed: u64, lost: bool) -> (tempfile::TempDir, u64) {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let after = tempfile::tempdir().unwrap();
    let path = dir.path().join(NAME);
    let db = LocalDb::open(&path, &[]).unwrap();
    let committed: u64 = random.random_range(2..30);
    let lie_from = random.random_range(1..committed);
    let mut synced = Logs::new();
    for number in 0..committed {
        if !lost || number == lie_from {
            synced = logs(&path);
        }
        let row = (Table::Chunks, number.to_be_bytes().to_vec(), Some(value(number, &mut random)));
        commit_blocking(db.as_ref(), DEVICE, Batch::of(vec![row])).unwrap();
    }
    if !lost {
        synced = logs(&path);
    }
    let mut unsynced = WriteOptions::default();
    unsynced.set_sync(false);
    let mut in_flight = WriteBatch::default();
    let key = [DEVICE.as_bytes().as_slice(), &committed.to_be_bytes()].concat();
    in_flight.put_cf(db.db().cf_handle(Table::Chunks.name()).unwrap(), key, value(committed, &mut random));
    db.db().write_opt(in_flight, &unsynced).unwrap();

    fs::create_dir(after.path().join(NAME)).unwrap();
    for file in fs::read_dir(&path).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        let mut bytes = fs::read(file.path()).unwrap();
        if name.ends_with(".log") {
            power_loss::simulate_power_loss(&mut bytes, synced.get(&name).copied().unwrap_or(0), &mut random);
        }
        fs::write(after.path().join(NAME).join(name), bytes).unwrap();
    }
    (after, committed)
}

fn rows(db: &LocalDb) -> u64 {
    let rows = db.rows(DEVICE, Table::Chunks).unwrap();
    for (number, (key, value)) in (0_u64..).zip(&rows) {
        assert!(*key == number.to_be_bytes() && value[..8] == number.to_le_bytes(), "there is no gap");
    }
    rows.len() as u64
}

#[test]
fn after_a_power_loss_the_database_opens_with_every_committed_batch() {
    for seed in seeds(60) {
        let (after, committed) = after_power_loss(seed, false);
        let db =
            LocalDb::open(&after.path().join(NAME), &[]).unwrap_or_else(|error| panic!("PFLEX_SEED={seed}: {error}"));
        let found = rows(&db);
        assert!(found == committed || found == committed + 1, "PFLEX_SEED={seed}: {found} of {committed}");
    }
}

#[test]
fn a_lost_committed_batch_is_detected_by_the_sync_mark() {
    let mut without_mark = 0;
    for seed in seeds(40) {
        let (after, committed) = after_power_loss(seed, true);
        let path = after.path().join(NAME);
        let before = logs(&path);
        match LocalDb::open(&path, &[]) {
            // The database may open despite the simulated loss, if all committed batches reached the disk after all.
            Ok(db) => assert!(rows(&db) >= committed, "PFLEX_SEED={seed}: a lost batch was not detected"),
            Err(error) => {
                assert!(error.message.contains("is damaged"), "PFLEX_SEED={seed}: {error}");
                assert_eq!(logs(&path), before, "PFLEX_SEED={seed}: the database is untouched");
                fs::remove_file(path.join("synced-up-to")).unwrap();
                without_mark += u64::from(LocalDb::open(&path, &[]).is_ok_and(|db| rows(&db) < committed));
            }
        }
    }
    assert!(without_mark > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "the sync mark detects some loss");
}

/// Without the store's own check of the write-ahead log, RocksDB would loop forever on the corrupt record.
#[test]
fn a_corrupt_record_type_fails_the_open_without_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(NAME);
    let db = LocalDb::open(&path, &[]).unwrap();
    for number in 0..3_u64 {
        let row = (Table::Chunks, number.to_be_bytes().to_vec(), Some(vec![7; 100]));
        commit_blocking(db.as_ref(), DEVICE, Batch::of(vec![row])).unwrap();
    }
    let copy = tempfile::tempdir().unwrap();
    for file in fs::read_dir(&path).unwrap().map(Result::unwrap) {
        let mut bytes = fs::read(file.path()).unwrap();
        if file.path().extension().is_some_and(|extension| extension == "log") && !bytes.is_empty() {
            let second = 7 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
            bytes[second + 6] |= 4;
        }
        fs::write(copy.path().join(file.file_name()), bytes).unwrap();
    }
    let error = LocalDb::open(copy.path(), &[]).map(drop).unwrap_err();
    assert!(error.message.contains("has a record of an invalid type"), "{error}");
}
