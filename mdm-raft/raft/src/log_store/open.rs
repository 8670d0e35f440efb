//! Creating and opening the Raft log's database, `raft.db`. Every record is verified at open.

use std::path::Path;

use pflex_common::rocksdb_wal_checks::{self, SyncMark};
use pflex_proto::ids::{ClusterId, MdmId, StoreUuid};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, DBRecoveryMode, IteratorMode, Options, WriteBatch, WriteOptions,
};

use super::{Cached, Database, LOG, META};
use crate::{
    durable_fs,
    openraft_types::{LogId, Vote},
    pb,
    record_codec::{self, RecordError},
    store_error::StoreError,
    store_identity::{FORMAT, StoreIdentity},
};

pub(super) const NAME: &str = "raft.db";
pub(super) const HEADER: &[u8] = b"header";
pub(super) const VOTE: &[u8] = b"vote";
pub(super) const COMMITTED: &[u8] = b"committed";
pub(super) const PURGED: &[u8] = b"purged";

/// A log between two Raft snapshots is some megabytes; it should stay in the memtable and this cache.
const BLOCK_CACHE_BYTES: usize = 8 << 20;
const MEMTABLE_BYTES: usize = 16 << 20;
/// How many of RocksDB's own text log files are kept.
const INFO_LOGS: usize = 4;
const INFO_LOG_BYTES: usize = 4 << 20;

/// Overrides the RocksDB defaults that could lose data or hide its loss.
fn options(create: bool) -> Options {
    let mut options = Options::default();
    options.create_if_missing(create);
    options.create_missing_column_families(create);
    // A torn tail of RocksDB's write-ahead log was never acknowledged, so it may be dropped. The sync mark (a file with
    // the last synced position) detects whether synced data is missing too.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // In a recycled write-ahead log file, old records follow the tail and could be taken for new ones.
    options.set_recycle_log_file_num(0);
    // Writes only go to memory; the group commit thread passes them to the kernel and syncs. Writes run on the Raft
    // thread, and a write system call can wait 100 ms or more for the file system's journal commit of an unrelated
    // fsync.
    options.set_manual_wal_flush(true);
    // Only the group commit thread syncs the Raft log; RocksDB's background syncs would compete with it.
    options.set_wal_bytes_per_sync(0);
    // Refuse to open if a synced write-ahead log is missing or truncated.
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_paranoid_checks(true);
    options.set_keep_log_file_num(INFO_LOGS);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options
}

fn column_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(MEMTABLE_BYTES);
    // Disable compression: some builds of release 0.1.0 lack LZ4, RocksDB's default, and must be able to read this
    // database.
    options.set_compression_type(rocksdb::DBCompressionType::None);
    let mut blocks = BlockBasedOptions::default();
    blocks.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    options.set_block_based_table_factory(&blocks);
    options
}

pub(super) fn database(path: &Path, create: bool) -> Result<Database, StoreError> {
    if !create && !path.join("CURRENT").exists() {
        return Err(StoreError::Damaged { path: path.into(), what: "the database is missing".into() });
    }
    if !create {
        rocksdb_wal_checks::repair(path, |copy| {
            let copy = Database::open_cf_descriptors_read_only(&options(false), copy, columns(), false);
            copy.map(|copy| copy.latest_sequence_number()).map_err(StoreError::database("open", path))
        })?;
    }
    Database::open_cf_descriptors(&options(create), path, columns()).map_err(StoreError::database("open", path))
}

fn columns() -> [ColumnFamilyDescriptor; 2] {
    [LOG, META].map(|name| ColumnFamilyDescriptor::new(name, column_options()))
}

pub(super) fn create(path: &Path, identity: StoreIdentity) -> Result<(), StoreError> {
    durable_fs::remove_dir(path).map_err(StoreError::io("clear", path))?;
    durable_fs::make_dir(path).map_err(StoreError::io("create", path))?;
    let db = database(path, true)?;
    SyncMark::create(path)?;
    let header = pb::StoreHeader {
        format: FORMAT,
        cluster: identity.cluster.as_bytes().to_vec(),
        node: identity.node.get(),
        store: identity.store.as_bytes().to_vec(),
    };
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    let meta = db.cf_handle(META).expect("opened with this column family");
    db.put_cf_opt(&meta, HEADER, record_codec::seal(HEADER, &header), &synced)
        .map_err(StoreError::database("write", path))
}

/// Durably initialises an empty Raft log to start after `purged`, with `vote`.
pub(super) fn init_after(path: &Path, purged: LogId, vote: Vote) -> Result<(), StoreError> {
    let db = database(path, false)?;
    let meta = db.cf_handle(META).expect("opened with this column family");
    let mut batch = WriteBatch::default();
    batch.put_cf(&meta, PURGED, record_codec::seal(PURGED, &record_codec::log_id_to_pb(&purged)));
    batch.put_cf(&meta, COMMITTED, record_codec::seal(COMMITTED, &record_codec::log_id_to_pb(&purged)));
    batch.put_cf(&meta, VOTE, record_codec::seal(VOTE, &record_codec::vote_to_pb(&vote)));
    let mut synced = WriteOptions::default();
    synced.set_sync(true);
    db.write_opt(batch, &synced).map_err(StoreError::database("write", path))
}

/// Checks the database's header against the `STORE` file, to refuse a directory assembled from two stores.
pub(super) fn check_header(db: &Database, path: &Path, dir: &Path, mine: StoreIdentity) -> Result<(), StoreError> {
    let damaged = |what: String| StoreError::Damaged { path: path.into(), what };
    let Some(header) = get::<pb::StoreHeader>(db, path, HEADER)? else {
        return Err(damaged("it has no header".into()));
    };
    if header.format > FORMAT {
        return Err(StoreError::NewerFormat { path: path.into(), found: header.format, known: FORMAT });
    }
    let uuid = |error: pflex_proto::ids::BadUuid| damaged(format!("invalid header: {error}"));
    let dir = dir.to_path_buf();
    let cluster = ClusterId::from_slice(&header.cluster).map_err(uuid)?;
    if cluster != mine.cluster {
        return Err(StoreError::OtherCluster { dir, expected: mine.cluster, found: cluster });
    }
    let node = MdmId(header.node);
    if node != mine.node {
        return Err(StoreError::OtherNode { dir, expected: mine.node, found: node });
    }
    let part = StoreUuid::from_slice(&header.store).map_err(uuid)?;
    if part != mine.store {
        return Err(StoreError::Mixed { dir, header: mine.store, part });
    }
    Ok(())
}

/// Reads every record, so that a corrupt or missing one is found at startup instead of when a peer needs it.
pub(super) fn read_all(db: &Database, path: &Path) -> Result<Cached, StoreError> {
    let damaged = |what: String| StoreError::Damaged { path: path.into(), what };
    let purged = get::<pb::LogId>(db, path, PURGED)?.map(record_codec::log_id_from_pb);
    let mut cached = Cached {
        vote: get::<pb::VoteValue>(db, path, VOTE)?.map(record_codec::vote_from_pb),
        committed: get::<pb::LogId>(db, path, COMMITTED)?.map(record_codec::log_id_from_pb),
        last: purged,
        purged,
        ..Cached::default()
    };
    let log = db.cf_handle(LOG).expect("opened with this column family");
    // If nothing was purged, accept any first index: it is 0, or 1 if another MDM bootstrapped the Raft group.
    let mut expected = purged.map(|id| id.index + 1);
    for item in db.iterator_cf(&log, IteratorMode::Start) {
        let (key, value) = item.map_err(StoreError::database("read", path))?;
        let index =
            u64::from_be_bytes(key.as_ref().try_into().map_err(|_| damaged("a key is not a valid log index".into()))?);
        if let Some(expected) = expected
            && index != expected
        {
            return Err(damaged(format!("log entry {expected} is missing, the next is {index}")));
        }
        let entry: pb::Entry =
            record_codec::unseal(&key, &value).map_err(|error| damaged(format!("log entry {index}: {error}")))?;
        let entry =
            record_codec::entry_from_pb(entry).map_err(|error| damaged(format!("log entry {index}: {error}")))?;
        cached.last = Some(entry.log_id);
        expected = Some(index + 1);
    }
    Ok(cached)
}

fn get<M: prost::Message + Default>(db: &Database, path: &Path, key: &'static [u8]) -> Result<Option<M>, StoreError> {
    let meta = db.cf_handle(META).expect("opened with this column family");
    let value = db.get_pinned_cf(&meta, key).map_err(StoreError::database("read", path))?;
    let decoded = value.map(|value| record_codec::unseal(key, &value)).transpose();
    decoded.map_err(|error: RecordError| StoreError::Damaged {
        path: path.into(),
        what: format!("record {}: {error}", String::from_utf8_lossy(key)),
    })
}
