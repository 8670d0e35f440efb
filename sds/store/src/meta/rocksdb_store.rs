//! `sds_local.db`: the SDS's local RocksDB, shared by the devices of one process. It has the rows of devices that are
//! not self-contained, and the `progress_copy` of those that are.
//!
//! One thread writes all batches with the WAL synced, so that the data thread never waits for a disk. Batches commit in
//! submission order. If synced data is missing at the next open ([`SyncMark`]), the database is refused and left
//! untouched. A pool of threads reads chunk rows that are not in the stores' caches.

use std::{path::Path, sync::Arc};

use pflex_common::rocksdb_wal_checks::{self, SyncMark};
use pflex_proto::ids::DeviceUuid;
use rocksdb::{BlockBasedOptions, DB, DBRecoveryMode, Options, ReadOptions, WriteBatch, WriteOptions};

use super::{Batch, Committed, MetaStore, RowRead, Table, read_timer::ReadTimer, toggled};
use crate::{device::thread_pool::IoThreadPool, error::MetaError};

/// Size of RocksDB's write buffer. Each checkpoint rewrites the same rows, so a small one is enough.
const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// Limit on the write buffers of all column families together.
const ALL_WRITE_BUFFERS_BYTES: usize = 48 << 20;
/// Size of a table file. Large files keep the number of open ones below a thousand for 100 TiB of chunks.
const FILE_BYTES: u64 = 128 << 20;
/// Threads that read rows, which is also the number of reads that can wait for the disk at once.
const READER_THREADS: usize = 8;
/// Precedes the device's uuid in the keys of [`Table::Index`], so that earlier releases never see those rows. No random
/// uuid starts with it, because its seventh byte holds its version.
const INDEX_PREFIX: &[u8] = b"chunks\0";

type Job = (DeviceUuid, Batch, Committed);

/// The server's local metadata database: the RocksDB implementation of `MetaStore`.
pub struct LocalDb {
    reader: Arc<Reader>,
    readers: IoThreadPool<(Table, Vec<u8>, RowRead)>,
    /// One thread, so that batches commit in order.
    writer: IoThreadPool<Job>,
}

/// Reads single rows, and measures how long that takes.
struct Reader {
    db: Arc<DB>,
    timer: ReadTimer,
}

impl Reader {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MetaError> {
        self.timer.time(|| self.db.get_cf(family(&self.db, table)?, key).map_err(to_meta_error))
    }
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
        options.set_db_write_buffer_size(ALL_WRITE_BUFFERS_BYTES);
        // Most rows that are read are not in a write buffer, and a Bloom filter saves searching it.
        options.set_memtable_prefix_bloom_ratio(0.01);
        options.set_memtable_whole_key_filtering(true);
        options.set_target_file_size_base(FILE_BYTES);
        options.set_block_based_table_factory(&table_options());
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
        let target = Arc::new((Arc::clone(&db), mark));
        let commit = move |(device, batch, done): Job| done(write(&target.0, &target.1, device, batch));
        let no_thread = |error: std::io::Error| MetaError { message: error.to_string() };
        let reader = Arc::new(Reader { db, timer: ReadTimer::default() });
        let shared = Arc::clone(&reader);
        let read = move |(table, key, done): (Table, Vec<u8>, RowRead)| done(shared.get(table, &key));
        let readers = IoThreadPool::start("db-read", READER_THREADS, read).map_err(no_thread)?;
        let writer = IoThreadPool::start("local-db", 1, commit).map_err(no_thread)?;
        Ok(Arc::new(Self { reader, readers, writer }))
    }

    /// Returns the server's RocksDB handle, for code that keeps its own column family in it.
    pub fn db(&self) -> &Arc<DB> {
        &self.reader.db
    }

    fn scan_within(
        &self,
        device: DeviceUuid,
        table: Table,
        (prefix, from): (&[u8], &[u8]),
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        let within = full_key(device, table, prefix);
        let mut options = ReadOptions::default();
        options.set_iterate_range(rocksdb::PrefixRange(within.as_slice()));
        let mut rows = self.db().raw_iterator_cf_opt(family(self.db(), table)?, options);
        rows.seek(full_key(device, table, from));
        while rows.item().is_some_and(|(key, value)| visit(&key[within.len() - prefix.len()..], value)) {
            rows.next();
        }
        rows.status().map_err(to_meta_error)
    }
}

impl MetaStore for LocalDb {
    fn scan(
        &self,
        device: DeviceUuid,
        table: Table,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.scan_within(device, table, (prefix, prefix), visit)
    }

    fn scan_from(
        &self,
        device: DeviceUuid,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.scan_within(device, table, (&[], from), visit)
    }

    fn get(&self, device: DeviceUuid, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MetaError> {
        self.reader.get(table, &full_key(device, table, key))
    }

    fn get_async(&self, device: DeviceUuid, table: Table, key: Vec<u8>, done: RowRead) {
        let job = (table, full_key(device, table, &key), done);
        if self.has_fast_reads() { self.readers.push_short(job) } else { self.readers.push(job) }
    }

    fn has_fast_reads(&self) -> bool {
        self.reader.timer.is_fast()
    }

    fn commit(&self, device: DeviceUuid, batch: Batch, done: Committed) {
        self.writer.push((device, batch, done));
    }
}

/// Makes a row read cost one disk read: each file's index and Bloom filter are resident, at 4 to 10 bytes per chunk.
fn table_options() -> BlockBasedOptions {
    let mut options = BlockBasedOptions::default();
    // The stores cache decoded rows, and the kernel caches the files.
    options.disable_cache();
    options.set_bloom_filter(10.0, false);
    // Share key prefixes in the index, which otherwise takes 40 bytes per block.
    options.set_index_block_restart_interval(16);
    options
}

fn full_key(device: DeviceUuid, table: Table, key: &[u8]) -> Vec<u8> {
    [if table == Table::Index { INDEX_PREFIX } else { &[] }, device.as_bytes(), key].concat()
}

fn write(db: &DB, mark: &SyncMark, device: DeviceUuid, batch: Batch) -> Result<(), MetaError> {
    let mut writes = WriteBatch::default();
    for (table, keys) in batch.deleted {
        let from = full_key(device, table, &keys.start);
        let to = full_key(device, table, &keys.end);
        writes.delete_range_cf(family(db, table)?, from, to);
    }
    let mut rows = batch.rows;
    for (key, toggles) in batch.toggles {
        // Only this thread writes, so the row cannot change between this read and the batch.
        let row = db.get_cf(family(db, Table::Index)?, full_key(device, Table::Index, &key)).map_err(to_meta_error)?;
        rows.push((Table::Index, key, toggled(row.as_deref(), toggles)));
    }
    for (table, key, value) in rows {
        let family = family(db, table)?;
        let key = full_key(device, table, &key);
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
