//! A store that cannot be trusted is refused with a message that tells the operator what to do.

use std::path::Path;

use pflex_common::net::TlsContext;
use pflex_proto::ids::{ClusterId, MdmId};
use rocksdb::{DB, Options};
use tempfile::TempDir;
use uuid::Uuid;

use super::harness::{CLUSTER, append, domain, entry, has_domain, identity, no_failure};
use crate::{GroupConfig, MemberRecord, RaftGroup, log_store::LogStore};

const ADVICE: &str = "cluster replace-node";

pub(super) fn config(cluster: ClusterId, node: u64) -> GroupConfig {
    GroupConfig::new(cluster, MdmId(node), "127.0.0.1:0".parse().unwrap(), &TlsContext::plaintext())
}

/// Returns the error message of a Raft member that must refuse to start on the store in `dir`.
async fn refusal(dir: &Path, config: GroupConfig) -> String {
    match RaftGroup::open(dir, config).await {
        Ok(group) => {
            group.stop().await;
            panic!("it started");
        }
        Err(error) => error.to_string(),
    }
}

/// Creates the data directory of a single-member Raft group with a few commands in it.
pub(super) async fn store() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    RaftGroup::create_store(dir.path(), identity(1)).unwrap();
    let group = RaftGroup::open(dir.path(), config(CLUSTER, 1)).await.unwrap();
    let node = MemberRecord {
        raft_address: group.raft_address().to_string(),
        api_address: "127.0.0.1:1".into(),
        store: identity(1).store,
    };
    group.bootstrap([(MdmId(1), node)].into()).await.unwrap();
    let mut leader = group.leader();
    leader.wait_for(|view| view.is_leader).await.unwrap();
    group.propose(super::harness::bootstrap()).await.unwrap();
    for name in ["a", "b", "c"] {
        group.propose(domain(name)).await.unwrap();
    }
    group.stop().await;
    dir
}

/// Dropping a member must close its databases synchronously. One that is still closing at exit aborts the process, so a
/// failed start would end with a signal.
#[tokio::test]
async fn a_member_dropped_without_shutdown_closes_its_databases() {
    let dir = store().await;
    for _ in 0..10 {
        drop(RaftGroup::open(dir.path(), config(CLUSTER, 1)).await.unwrap());
        drop(LogStore::open(dir.path(), identity(1), no_failure()).unwrap());
    }
}

fn tamper(database: &Path, change: impl FnOnce(&DB)) {
    let columns = DB::list_cf(&Options::default(), database).unwrap();
    let db = DB::open_cf(&Options::default(), database, columns).unwrap();
    change(&db);
    db.flush_wal(true).unwrap();
}

pub(super) fn state_dir(dir: &Path) -> std::path::PathBuf {
    let all = std::fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path());
    let mut state =
        all.filter(|path| path.is_dir() && path.file_name().unwrap().to_string_lossy().starts_with("state-"));
    state.next().expect("a state")
}

#[tokio::test]
async fn a_missing_log_entry_is_reported_with_a_remedy() {
    let dir = tempfile::tempdir().unwrap();
    RaftGroup::create_store(dir.path(), identity(1)).unwrap();
    let mut log = LogStore::open(dir.path(), identity(1), no_failure()).unwrap();
    append(&mut log, (0..10).map(|index| entry(1, index))).await.unwrap().await.unwrap().unwrap();
    drop(log);
    tamper(&dir.path().join("raft.db"), |db| {
        db.delete_cf(db.cf_handle("log").unwrap(), 6_u64.to_be_bytes()).unwrap();
    });
    let message = refusal(dir.path(), config(CLUSTER, 1)).await;
    assert!(message.contains("log entry 6 is missing") && message.contains(ADVICE), "{message}");
}

#[tokio::test]
async fn a_foreign_store_is_reported_and_untouched() {
    let dir = store().await;
    let other = ClusterId(Uuid::from_u128(0x07e4));
    let message = refusal(dir.path(), config(other, 1)).await;
    assert!(message.contains(&CLUSTER.to_string()) && message.contains(&other.to_string()), "{message}");
    assert!(message.contains("point the MDM at its own data directory"), "{message}");
    let message = refusal(dir.path(), config(CLUSTER, 2)).await;
    assert!(message.contains("belongs to MDM 1") && message.contains("its own data directory"), "{message}");
    // The refused attempts to start an MDM on this store changed nothing: it still opens.
    RaftGroup::open(dir.path(), config(CLUSTER, 1)).await.unwrap().stop().await;
}

#[tokio::test]
async fn a_newer_format_asks_for_the_newer_version() {
    let dir = store().await;
    let file = dir.path().join("STORE");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("format 1", "format 2")).unwrap();
    let message = refusal(dir.path(), config(CLUSTER, 1)).await;
    assert!(message.contains("format 2") && message.contains("start the version that wrote it"), "{message}");
    std::fs::write(&file, text).unwrap();

    // Add a RocksDB table that this version does not know, as a newer release would.
    let state = state_dir(dir.path());
    let columns = DB::list_cf(&Options::default(), &state).unwrap();
    let mut db = DB::open_cf(&Options::default(), &state, columns).unwrap();
    db.create_cf("of_tomorrow", &Options::default()).unwrap();
    drop(db);
    let message = refusal(dir.path(), config(CLUSTER, 1)).await;
    assert!(message.contains("start the version that wrote it"), "{message}");
}

#[tokio::test]
async fn a_lost_store_is_never_recreated() {
    let dir = store().await;
    let empty = tempfile::tempdir().unwrap();
    let message = refusal(empty.path(), config(CLUSTER, 1)).await;
    assert!(message.contains("holds no MDM store") && message.contains(ADVICE), "{message}");
    std::fs::remove_file(dir.path().join("STORE")).unwrap();
    let message = refusal(dir.path(), config(CLUSTER, 1)).await;
    assert!(message.contains(ADVICE), "{message}");
    std::fs::remove_dir_all(dir.path().join("raft.db")).unwrap();
    assert!(RaftGroup::create_store(dir.path(), identity(1)).is_err(), "a partial store is never overwritten");
}

/// RocksDB loops forever on a WAL in which one bit of a record's type is flipped.
#[tokio::test]
async fn a_corrupt_record_causes_no_hang_and_missing_state_is_replayed() {
    for part in ["raft.db", "state"] {
        let dir = store().await;
        let database = if part == "state" { state_dir(dir.path()) } else { dir.path().join(part) };
        let files: Vec<_> = std::fs::read_dir(&database).unwrap().flatten().map(|entry| entry.path()).collect();
        let log = files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "log"));
        let log = log.max_by_key(|path| path.metadata().unwrap().len()).expect("a write-ahead log");
        let mut bytes = std::fs::read(log).unwrap();
        assert!((1..=4).contains(&bytes[6]), "{part}: the type of the first record");
        bytes[6] |= 4;
        bytes[6] = bytes[6].clamp(5, 8);
        std::fs::write(log, bytes).unwrap();
        if part == "state" {
            let group = RaftGroup::open(dir.path(), config(CLUSTER, 1)).await.unwrap();
            let mut leader = group.leader();
            leader.wait_for(|view| view.is_leader).await.unwrap();
            group.propose(domain("d")).await.unwrap();
            assert!(["a", "b", "c", "d"].iter().all(|name| has_domain(&group, name)));
            group.stop().await;
        } else {
            let message = refusal(dir.path(), config(CLUSTER, 1)).await;
            assert!(message.contains("invalid type") && message.contains(ADVICE), "{part}: {message}");
        }
    }
}

/// The store must be private, because it holds the cluster's keys.
#[tokio::test]
async fn new_and_existing_stores_are_accessible_only_to_their_owner() {
    use std::{fs, os::unix::fs::PermissionsExt as _};
    let mode = |dir: &Path| fs::metadata(dir).unwrap().permissions().mode() & 0o777;
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("store");
    RaftGroup::create_store(&dir, identity(1)).unwrap();
    assert_eq!(mode(&dir), 0o700);
    fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
    RaftGroup::open(&dir, config(CLUSTER, 1)).await.unwrap().stop().await;
    assert_eq!(mode(&dir), 0o700);
}
