//! `sds_local.db`: the SDS's local RocksDB, shared by the devices of one process. Other parts of the SDS that need rows
//! can name extra column families at open.
//!
//! One thread writes all batches with the WAL synced, so that the data thread never waits for a disk. Batches commit in
//! submission order. If synced data is missing at the next open ([`SyncMark`]), the database is refused and left
//! untouched.

use std::{
    path::Path,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use pflex_common::rocksdb_wal_checks::{self, SyncMark};
use pflex_proto::ids::DeviceUuid;
use rocksdb::{DB, DBRecoveryMode, IteratorMode, Options, WriteBatch, WriteOptions};

use super::{Batch, Committed, MetaStore, Rows, Table};
use crate::store::error::MetaError;

/// Capacity of the metadata database's commit queue. Each device runs only one checkpoint at a time.
const QUEUE_BATCHES: usize = 256;
/// Size of RocksDB's write buffer. Each checkpoint rewrites the same rows, so a small one is enough.
const WRITE_BUFFER_BYTES: usize = 16 << 20;

type Job = (DeviceUuid, Batch, Committed);

/// The server's local metadata database: the RocksDB implementation of `MetaStore`.
pub struct LocalDb {
    db: Arc<DB>,
    /// The queue to the thread that commits metadata batches; `None` only during `drop`.
    queue: Option<mpsc::SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl LocalDb {
    /// Opens or creates the database, with the device tables and the `extra` column families.
    ///
    /// # Errors
    /// When RocksDB cannot open it, for instance because another process holds its lock, or when synced data is
    /// missing.
    pub fn open(path: &Path, extra: &[&str]) -> Result<Arc<Self>, MetaError> {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        // No compression: some builds of 0.1.0 lack LZ4, RocksDB's default, and must be able to read this database.
        options.set_compression_type(rocksdb::DBCompressionType::None);
        options.set_keep_log_file_num(4);
        // Tolerate a torn, unsynced tail of RocksDB's WAL. The separately recorded sync position detects whether synced
        // data is missing too.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        // Do not recycle WAL files: their old records would follow the tail and could be taken for new ones.
        options.set_recycle_log_file_num(0);
        let names = Table::ALL.map(Table::name).into_iter().chain(extra.iter().copied());
        let names: Vec<_> = names.collect();
        rocksdb_wal_checks::repair(path, |copy| {
            let copy = DB::open_cf_for_read_only(&options, copy, &names, false).map_err(to_meta_error)?;
            Ok::<_, MetaError>(copy.latest_sequence_number())
        })?;
        let families = names.iter().map(|name| (*name, options.clone()));
        let db = Arc::new(DB::open_cf_with_opts(&options, path, families).map_err(to_meta_error)?);
        let mark = SyncMark::open(path, db.latest_sequence_number())?;
        let (queue, jobs) = mpsc::sync_channel::<Job>(QUEUE_BATCHES);
        let writer = Arc::clone(&db);
        let body = move || {
            for (device, batch, done) in jobs {
                done(write(&writer, &mark, device, batch));
            }
        };
        let thread = thread::Builder::new()
            .name("local-db".into())
            .spawn(body)
            .map_err(|error| MetaError { message: error.to_string() })?;
        Ok(Arc::new(Self { db, queue: Some(queue), thread: Some(thread) }))
    }

    /// Returns the server's RocksDB handle, for code that keeps its own column family in it.
    pub const fn db(&self) -> &Arc<DB> {
        &self.db
    }
}

impl Drop for LocalDb {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            drop(thread.join());
        }
    }
}

impl MetaStore for LocalDb {
    fn rows(&self, device: DeviceUuid, table: Table) -> Result<Rows, MetaError> {
        let family = family(&self.db, table)?;
        let prefix = device.as_bytes();
        let mut rows = Vec::new();
        for row in self.db.iterator_cf(family, IteratorMode::From(prefix, rocksdb::Direction::Forward)) {
            let (key, value) = row.map_err(to_meta_error)?;
            let Some(rest) = key.strip_prefix(prefix) else { break };
            rows.push((rest.to_vec(), value.into_vec()));
        }
        Ok(rows)
    }

    fn commit(&self, device: DeviceUuid, batch: Batch, done: Committed) {
        let closed = || MetaError { message: "the database is closed".into() };
        let Some(queue) = &self.queue else { return done(Err(closed())) };
        if let Err(mpsc::SendError((.., done))) = queue.send((device, batch, done)) {
            done(Err(closed()));
        }
    }
}

fn write(db: &DB, mark: &SyncMark, device: DeviceUuid, batch: Batch) -> Result<(), MetaError> {
    let mut writes = WriteBatch::default();
    for (table, key, value) in batch.rows {
        let family = family(db, table)?;
        let key = [device.as_bytes().as_slice(), &key].concat();
        match value {
            Some(value) => writes.put_cf(family, key, value),
            None => writes.delete_cf(family, key),
        }
    }
    let mut options = WriteOptions::default();
    options.set_sync(true);
    // The RocksDB sequence number that is durable after this batch; each row takes one. With concurrent writers the
    // real one is higher, so this is a safe lower bound.
    let sequence = db.latest_sequence_number() + writes.len() as u64;
    db.write_opt(writes, &options).map_err(to_meta_error)?;
    mark.advance(sequence)
        .map_err(|error| MetaError { message: format!("cannot record the WAL sync position: {error}") })
}

fn family(db: &DB, table: Table) -> Result<&rocksdb::ColumnFamily, MetaError> {
    let missing = || MetaError { message: format!("column family {} is missing", table.name()) };
    db.cf_handle(table.name()).ok_or_else(missing)
}

fn to_meta_error(error: rocksdb::Error) -> MetaError {
    let message = error.into_string();
    let is_locked = message.contains("lock file") || message.contains("lock hold");
    MetaError {
        message: if is_locked { format!("another process is using the database ({message})") } else { message },
    }
}
