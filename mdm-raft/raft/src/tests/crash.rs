//! Crashes of the log: a process killed while it appends, and a power cut that keeps only what was synced.

use std::{
    collections::HashMap,
    fs,
    io::{self, BufRead as _, Write as _},
    path::Path,
    process::{Command, Stdio},
    sync::{Arc, Mutex},
};

use openraft::{RaftLogReader as _, Vote, storage::RaftLogStorage as _};
use pflex_common::testing::power_loss;
use pflex_mdm_core::test_seeds::{self, Seeds};
use pflex_proto::ids::MdmId;
use rand::RngExt as _;

use super::harness::{Cluster, Synced, append, entry, has_domain, identity, no_failure};
use crate::{
    StoreError,
    log_store::{LogStore, WalSync},
};

const CHILD_DIRECTORY: &str = "PFLEX_TEST_CRASH_DIR";

/// Not a test: the child process that the next test starts and kills.
#[test]
#[ignore = "run as a child process by the next test"]
fn child_appends_until_killed() {
    let Ok(dir) = std::env::var(CHILD_DIRECTORY) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let mut store = LogStore::open(Path::new(&dir), identity(1), no_failure()).unwrap();
        let mut next = store.get_log_state().await.unwrap().last_log_id.map_or(0, |id| id.index + 1);
        loop {
            let batch: Vec<Synced> = vec![
                append(&mut store, [entry(1, next)]).await.unwrap(),
                append(&mut store, [entry(1, next + 1), entry(1, next + 2)]).await.unwrap(),
            ];
            next += 3;
            for synced in batch {
                synced.await.unwrap().unwrap();
            }
            println!("acknowledged {}", next - 1);
            io::stdout().flush().unwrap();
        }
    });
}

#[test]
fn a_kill_during_appends_loses_no_acknowledged_entry() {
    let dir = tempfile::tempdir().unwrap();
    LogStore::create(dir.path(), identity(1)).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let mut acknowledged = 0;
    for lines in [5, 20, 60] {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "tests::crash::child_appends_until_killed", "--ignored", "--nocapture"])
            .env(CHILD_DIRECTORY, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = io::BufReader::new(child.stdout.take().unwrap()).lines();
        let lines_read = output.map_while(Result::ok);
        let indexes = lines_read.filter_map(|line| line.split_once("acknowledged ")?.1.trim().parse::<u64>().ok());
        acknowledged = indexes.take(lines).last().expect("the child appends");
        child.kill().unwrap();
        child.wait().unwrap();

        let mut store = LogStore::open(dir.path(), identity(1), no_failure()).unwrap();
        let entries = runtime.block_on(store.try_get_log_entries(0..=acknowledged)).unwrap();
        assert!(entries.iter().cloned().eq((0..=acknowledged).map(|index| entry(1, index))));
    }
    assert!(acknowledged > 0);
}

/// The part of the Raft log that is sure to survive a simulated power loss.
#[derive(Clone, Default)]
struct DurableData {
    /// The length of each RocksDB write-ahead log file before the Raft log's last sync.
    lengths: HashMap<String, u64>,
    /// The sync mark (the file that records the synced position) before the last sync. It describes the previous sync,
    /// which those lengths cover.
    mark: Vec<u8>,
}

/// A `WalSync` that updates `DurableData` at each sync. With `skips_sync` it skips the sync.
struct RecordingSync {
    real: Box<dyn WalSync>,
    skips_sync: bool,
    dir: std::path::PathBuf,
    synced: Arc<Mutex<DurableData>>,
}

impl WalSync for RecordingSync {
    fn sync(&mut self) -> io::Result<()> {
        if self.skips_sync {
            return Ok(());
        }
        self.real.flush_to_os()?;
        let lengths = wal_lengths(&self.dir);
        let mark = fs::read(self.dir.join("synced-up-to"))?;
        self.real.sync()?;
        let mut synced = self.synced.lock().unwrap();
        synced.lengths.extend(lengths);
        synced.mark = mark;
        Ok(())
    }
}

fn wal_lengths(dir: &Path) -> HashMap<String, u64> {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let named = files.map(|file| (file.file_name().into_string().unwrap(), file.path()));
    // A file may be deleted between the listing and the `metadata` call.
    named
        .filter(|(name, _)| name.ends_with(".log"))
        .filter_map(|(n, p)| Some((n, fs::metadata(p).ok()?.len())))
        .collect()
}

fn current_durable_data(dir: &Path) -> DurableData {
    DurableData { lengths: wal_lengths(dir), mark: fs::read(dir.join("synced-up-to")).unwrap() }
}

/// Copies the directory as a power loss may leave it. Each write-ahead log keeps its synced part; the rest may be
/// truncated or replaced by zeros, garbage or stale data.
fn simulate_power_loss(from: &Path, to: &Path, synced: &DurableData, rng: &mut impl rand::Rng) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        let mut bytes = fs::read(file.path()).unwrap();
        if name.ends_with(".log") {
            let kept = synced.lengths.get(&name).copied().unwrap_or(0);
            power_loss::simulate_power_loss(&mut bytes, kept as usize, rng);
        }
        if name == "synced-up-to" {
            bytes.clone_from(&synced.mark);
        }
        if name != "LOCK" {
            fs::write(to.join(name), bytes).unwrap();
        }
    }
}

/// Appends and votes at random, simulates a power loss, and returns an error if acknowledged data is missing.
async fn run_power_loss(seed: u64, skips_sync: bool) -> Result<(), String> {
    let mut rng = test_seeds::rng(seed);
    let dir = tempfile::tempdir().unwrap();
    let after = tempfile::tempdir().unwrap();
    LogStore::create(dir.path(), identity(1)).unwrap();
    // What was synced while the Raft log store was created also survives the simulated power loss.
    let database = dir.path().join("raft.db");
    let synced = Arc::new(Mutex::new(current_durable_data(&database)));
    let wrap = |real| {
        Box::new(RecordingSync { real, skips_sync, dir: database.clone(), synced: synced.clone() }) as Box<dyn WalSync>
    };
    let mut store = LogStore::open_with(dir.path(), identity(1), no_failure(), wrap).unwrap();
    let mut next = 0;
    let mut acknowledged = None;
    let mut voted = 0;
    let mut waiting: Vec<(u64, Synced)> = Vec::new();
    for _ in 0..rng.random_range(1..60) {
        if rng.random_bool(0.1) {
            voted += 1;
            store.save_vote(&Vote::new(voted, MdmId(1))).await.unwrap();
        }
        let count = rng.random_range(1..5);
        let entries = (next..next + count).map(|index| entry(1, index));
        next += count;
        waiting.push((next - 1, append(&mut store, entries).await.unwrap()));
        if rng.random_bool(0.5) {
            for (last, synced) in waiting.drain(..) {
                synced.await.unwrap().unwrap();
                acknowledged = Some(last);
            }
        }
    }
    // What was synced by now is at least what was acknowledged; the rest may or may not be there.
    let kept = synced.lock().unwrap().clone();
    simulate_power_loss(&database, &after.path().join("raft.db"), &kept, &mut rng);
    drop(store);

    let mut store = LogStore::open(after.path(), identity(1), no_failure()).map_err(|error| error.to_string())?;
    let last = store.get_log_state().await.unwrap().last_log_id.map(|id| id.index);
    if last < acknowledged {
        return Err(format!("acknowledged up to {acknowledged:?}, left with {last:?}"));
    }
    let entries = store.try_get_log_entries(..).await.unwrap();
    if !entries.iter().cloned().eq((0..entries.len() as u64).map(|index| entry(1, index))) {
        return Err("entries differ from what was appended".into());
    }
    match store.read_vote().await.unwrap().map_or(0, |vote| vote.leader_id.term) {
        found if found < voted => Err(format!("voted in term {voted}, left with {found}")),
        _ => Ok(()),
    }
}

#[tokio::test]
async fn a_power_loss_keeps_all_acknowledged_writes() {
    for seed in Seeds::new(25) {
        run_power_loss(seed, false).await.unwrap_or_else(|what| panic!("seed {seed}: {what}"));
    }
}

#[tokio::test]
async fn the_power_loss_test_detects_a_skipped_sync() {
    let mut found = 0;
    for seed in 0..10 {
        found += usize::from(run_power_loss(seed, true).await.is_err());
    }
    assert!(found > 0, "a disk that never syncs went unnoticed");
}

/// Damage to the synced part of a write-ahead log is refused, never truncated away. A control without the sync mark
/// shows that the mark is what detects it.
#[tokio::test]
async fn loss_of_synced_data_is_detected_and_the_files_are_untouched() {
    let mut unnoticed_without_mark = 0;
    for seed in Seeds::half_fixed(25) {
        let mut rng = test_seeds::rng(seed);
        let dir = tempfile::tempdir().unwrap();
        LogStore::create(dir.path(), identity(1)).unwrap();
        let mut store = LogStore::open(dir.path(), identity(1), no_failure()).unwrap();
        for index in 0..50 {
            append(&mut store, [entry(1, index)]).await.unwrap().await.unwrap().unwrap();
        }
        // Copy the open database, as after a kill: a clean close may flush the memtable and empty the write-ahead log.
        let database = dir.path().join("raft.db");
        let after = tempfile::tempdir().unwrap();
        let all = current_durable_data(&database);
        simulate_power_loss(&database, &after.path().join("raft.db"), &all, &mut rng);
        drop(store);

        let (name, length) = all.lengths.iter().max_by_key(|(_, length)| **length).unwrap();
        let path = after.path().join("raft.db").join(name);
        let mut bytes = fs::read(&path).unwrap();
        let from = rng.random_range(*length / 4..*length) as usize;
        // Corrupt the write-ahead log until a byte really changes, since zeroing zeros is no damage.
        let whole = bytes.clone();
        while bytes == whole {
            match rng.random_range(0..4) {
                3 => bytes[from] ^= 1 << rng.random_range(0..8),
                page => power_loss::LostPage::ALL[page].damage(&mut bytes, from, *length as usize, &mut rng),
            }
        }
        fs::write(&path, &bytes).unwrap();
        match LogStore::open(after.path(), identity(1), no_failure()) {
            Err(StoreError::Damaged { .. }) => {}
            Err(other) => panic!("seed {seed}: {other}"),
            Ok(mut store) => {
                let last = store.get_log_state().await.unwrap().last_log_id;
                panic!("seed {seed}: opened with {last:?} of 50 acknowledged entries");
            }
        }
        assert!(fs::read(&path).unwrap() == bytes, "seed {seed}: what is refused is left as it is");
        fs::remove_file(after.path().join("raft.db/synced-up-to")).unwrap();
        bytes.truncate(from);
        fs::write(&path, &bytes).unwrap();
        unnoticed_without_mark += u64::from(LogStore::open(after.path(), identity(1), no_failure()).is_ok());
    }
    assert!(unnoticed_without_mark > 0);
}

/// `state.db` is never synced between snapshots; what a power loss takes from it is replayed from the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_state_lost_is_replayed_from_the_log() {
    for seed in Seeds::new(5) {
        let mut rng = test_seeds::rng(seed);
        let mut cluster = Cluster::start(1, 30).await;
        let commands = rng.random_range(1..80);
        cluster.propose_domains(0..commands).await;
        let member = &mut cluster.0[0];
        member.kill().await;
        let mut damaged = 0;
        for state in fs::read_dir(member.dir.path()).unwrap().map(Result::unwrap) {
            if state.file_name().to_string_lossy().starts_with("state-") {
                // Damage only the newest WAL: RocksDB syncs a closed WAL before it flushes data that later ones depend
                // on.
                if let Some(name) = wal_lengths(&state.path()).into_keys().max() {
                    let path = state.path().join(name);
                    let mut bytes = fs::read(&path).unwrap();
                    power_loss::simulate_power_loss(&mut bytes, 0, &mut rng);
                    fs::write(path, bytes).unwrap();
                    damaged += 1;
                }
            }
        }
        assert!(damaged > 0, "seed {seed}: the state has no write-ahead log");
        member.start().await;
        let lost = |name: &u64| !has_domain(member.group(), &format!("d{name}"));
        let lost: Vec<u64> = (0..commands).filter(lost).collect();
        assert!(lost.is_empty(), "seed {seed}: lost {lost:?} of {commands}");
        cluster.stop().await;
    }
}
