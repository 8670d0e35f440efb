//! One `state-*` directory: a RocksDB with one column family per table, and the `Applied` record with the applied
//! position.

use std::{
    collections::HashSet,
    io,
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use pflex_common::rocksdb_wal_checks;
use pflex_mdm_core::{
    backup::{self, BackupWriter, Head},
    state::{RowChange, State, Table},
};
use pflex_proto::ids::{ClusterGeneration, ClusterId, LogTime, Revision};
use rocksdb::{
    ColumnFamilyDescriptor, DB, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, IteratorMode, Options, WriteBatch,
    WriteOptions, checkpoint::Checkpoint,
};

use super::write_buffer::WriteBuffer;
use crate::{
    durable_fs,
    openraft_types::{LogId, StoredMembership, log_id},
    pb,
    record_codec::{self, RecordError},
    store_error::StoreError,
};

const APPLIED: &[u8] = b"applied";
/// The newest known format. It allows rows of volume trees and snapshot barriers, which older builds would treat as
/// corruption. A state without such rows is written as [`FORMAT_WITHOUT_LAYERS`], so that older builds can still read
/// it.
const FORMAT: u32 = 2;
/// The format version of a metadata database without rows of snapshot trees or barriers, which older builds can read.
const FORMAT_WITHOUT_LAYERS: u32 = 1;

/// How far a metadata state has applied the Raft log, and the membership at that point.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedPosition {
    pub(crate) last_applied: Option<LogId>,
    /// The index of the last command; below `last_applied` when blank or membership entries followed.
    pub revision: Revision,
    /// No command after this revision changed the cluster map.
    pub map_revision: Revision,
    pub log_time: LogTime,
    pub membership: StoredMembership,
    /// The metadata has rows of snapshot trees or snapshot barriers, which require on-disk format 2.
    pub(crate) layered: bool,
}

pub(crate) struct StateDatabase {
    // An `Option` only so that `drop` can close the database before deleting its directory.
    db: Option<DB>,
    path: PathBuf,
    cluster: ClusterId,
    replaced: AtomicBool,
    /// Metadata changes not yet in RocksDB; written before a backup, checkpoint, sync or close.
    pending: Mutex<WriteBuffer>,
}

impl StateDatabase {
    pub(super) fn create(path: &Path, cluster: ClusterId) -> Result<Self, StoreError> {
        durable_fs::make_dir(path).map_err(StoreError::io("create", path))?;
        let db =
            DB::open_cf_descriptors(&options(true), path, columns()).map_err(StoreError::database("open", path))?;
        let mut batch = WriteBatch::default();
        batch.put(APPLIED, record_codec::seal(APPLIED, &position_to_pb(&AppliedPosition::default(), cluster)));
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        db.write_opt(batch, &synced).map_err(StoreError::database("write", path))?;
        Ok(Self::new(db, path, cluster))
    }

    pub(super) fn open(path: &Path, cluster: ClusterId) -> Result<(Self, AppliedPosition, State), StoreError> {
        // Truncating a torn WAL is safe: any prefix of the batches is a valid state. The caller holds the lock of
        // `raft.db`, so no other process has this database open.
        rocksdb_wal_checks::truncate_torn(path)?;
        check_tables(path)?;
        let db =
            DB::open_cf_descriptors(&options(false), path, columns()).map_err(StoreError::database("open", path))?;
        let position = read_position(&db, path, cluster)?;
        let state = load(&db, path)?;
        Ok((Self::new(db, path, cluster), position, state))
    }

    fn new(db: DB, path: &Path, cluster: ClusterId) -> Self {
        Self { db: Some(db), path: path.into(), cluster, replaced: AtomicBool::new(false), pending: Mutex::default() }
    }

    pub(super) fn name(&self) -> String {
        self.path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }

    fn db(&self) -> &DB {
        self.db.as_ref().expect("closed only by drop")
    }

    /// Buffers changed rows and the new applied position. They are written with later changes, in one atomic, unsynced
    /// batch.
    pub(super) fn write(&self, rows: Vec<RowChange>, position: &AppliedPosition) -> Result<(), StoreError> {
        let is_due = {
            let mut pending = self.pending();
            pending.add(rows, position);
            pending.is_due()
        };
        if is_due { self.write_pending() } else { Ok(()) }
    }

    /// Writes the buffered changes. Holds the lock throughout so that batches stay in order, and keeps the rows after a
    /// failure so that none is skipped.
    fn write_pending(&self) -> Result<(), StoreError> {
        let mut pending = self.pending();
        let Some(position) = &pending.position else { return Ok(()) };
        let mut batch = WriteBatch::default();
        for ((table, key), value) in &pending.rows {
            match value {
                Some(value) => batch.put_cf(self.column(*table), key, value),
                None => batch.delete_cf(self.column(*table), key),
            }
        }
        batch.put(APPLIED, record_codec::seal(APPLIED, &position_to_pb(position, self.cluster)));
        self.db().write(batch).map_err(StoreError::database("write", self.path.clone()))?;
        *pending = WriteBuffer::default();
        Ok(())
    }

    fn pending(&self) -> MutexGuard<'_, WriteBuffer> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Durably writes the whole cluster metadata into an empty database.
    pub(super) fn write_state(&self, state: &State, position: &AppliedPosition) -> Result<(), StoreError> {
        let rows = state.dump().into_iter().map(|(table, key, value)| RowChange {
            table,
            key: key.into_vec(),
            value: Some(value.into_vec()),
        });
        self.write(rows.collect(), position)?;
        self.sync()
    }

    /// Durably records how far the metadata has applied the Raft log, and the membership at that point.
    pub(super) fn save(&self, position: &AppliedPosition) -> Result<(), StoreError> {
        self.write(Vec::new(), position)?;
        self.sync()
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.write_pending()?;
        self.db().flush_wal(true).map_err(StoreError::database("sync", self.path.clone()))
    }

    /// Writes a point-in-time backup of the database and returns its row count. Apply continues meanwhile.
    pub(crate) fn back_up(
        &self,
        to: impl io::Write,
        generation: ClusterGeneration,
        wall_time_ms: u64,
    ) -> Result<u64, StoreError> {
        self.write_pending()?;
        let snapshot = self.db().snapshot();
        let read = |error| StoreError::database("read", self.path.clone())(error);
        let sent = |error| StoreError::io("send a backup of", self.path.clone())(error);
        let position = snapshot.get(APPLIED).map_err(read)?;
        let position = decode_position(position, &self.path, self.cluster)?;
        let last = position.last_applied.unwrap_or_else(|| log_id(0, 0));
        let head = Head {
            cluster: self.cluster.as_bytes().to_vec(),
            generation: generation.get(),
            revision: position.revision.get(),
            log_time_ms: position.log_time.get(),
            term: last.leader_id.term,
            index: last.index,
            wall_time_ms,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let mut writer = BackupWriter::new(to, &head, position.layered).map_err(sent)?;
        for table in Table::ALL.iter().copied().filter(|table| backup::is_backed_up(*table)) {
            for row in snapshot.iterator_cf(self.column(table), IteratorMode::Start) {
                let (key, value) = row.map_err(read)?;
                writer.row(table, &key, &value).map_err(sent)?;
            }
        }
        writer.finish().map_err(sent)
    }

    fn column(&self, table: Table) -> &rocksdb::ColumnFamily {
        self.db().cf_handle(table.name()).expect("opened with every table")
    }

    /// Creates a RocksDB checkpoint in `to`, which must not exist. Writes the buffered changes first.
    pub(crate) fn checkpoint(&self, to: &Path) -> Result<(), StoreError> {
        self.write_pending()?;
        let failed = |error| StoreError::database("copy", self.path.clone())(error);
        Checkpoint::new(self.db()).map_err(failed)?.create_checkpoint(to).map_err(failed)
    }

    /// Marks a replaced metadata database, so that its directory is deleted when it is dropped.
    pub(super) fn mark_replaced(&self) {
        self.replaced.store(true, Ordering::Relaxed);
    }
}

impl Drop for StateDatabase {
    fn drop(&mut self) {
        if let Err(error) = self.write_pending() {
            tracing::warn!(
                "cannot write the applied state at shutdown; the next start replays it from the Raft log: {error}"
            );
        }
        drop(self.db.take());
        if self.replaced.load(Ordering::Relaxed)
            && let Err(error) = durable_fs::remove_dir(&self.path)
        {
            // Only warn: a replaced metadata database's leftover directory is removed at the next start.
            tracing::warn!(
                path = %self.path.display(),
                "cannot remove the old state database that a Raft snapshot replaced: {error}"
            );
        }
    }
}

/// Opens a RocksDB checkpoint of the metadata read-only and returns how far it has applied the Raft log.
pub(crate) fn read_checkpoint(path: &Path, cluster: ClusterId) -> Result<AppliedPosition, StoreError> {
    check_tables(path)?;
    let db = DB::open_cf_descriptors_read_only(&options(false), path, columns(), false)
        .map_err(StoreError::database("open", path))?;
    read_position(&db, path, cluster)
}

fn options(create: bool) -> Options {
    let mut options = Options::default();
    options.create_if_missing(create);
    options.create_missing_column_families(true);
    // The metadata database may lose the tail of its WAL, because that is replayed from the Raft log.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Buffering the WAL in memory is safe for the same reason: the Raft log is purged only up to a checkpoint. It keeps
    // the Raft thread out of write system calls, which can wait for other files' fsyncs.
    options.set_manual_wal_flush(true);
    options.set_recycle_log_file_num(0);
    options.set_paranoid_checks(true);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(4 << 20);
    options
}

fn columns() -> Vec<ColumnFamilyDescriptor> {
    let tables = Table::ALL.iter().map(|table| table.name());
    tables.chain([DEFAULT_COLUMN_FAMILY_NAME]).map(|name| ColumnFamilyDescriptor::new(name, table_options())).collect()
}

/// Uses small memtables, because there are dozens of tables and all rows are in memory anyway.
fn table_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(4 << 20);
    // Disable compression: some builds of release 0.1.0 lack LZ4, RocksDB's default, and must be able to read this
    // database.
    options.set_compression_type(rocksdb::DBCompressionType::None);
    options
}

/// Refuses a database that is missing, would hang RocksDB, or has an unknown table, which means that a newer version
/// wrote it. Missing tables are created at open.
fn check_tables(path: &Path) -> Result<(), StoreError> {
    if !path.join("CURRENT").exists() {
        return Err(StoreError::Damaged { path: path.into(), what: "the database is missing".into() });
    }
    rocksdb_wal_checks::check(path)?;
    let known: HashSet<&str> =
        Table::ALL.iter().map(|table| table.name()).chain([DEFAULT_COLUMN_FAMILY_NAME]).collect();
    let found = DB::list_cf(&options(false), path).map_err(StoreError::database("open", path))?;
    match found.iter().find(|name| !known.contains(name.as_str())) {
        Some(_) => Err(StoreError::NewerFormat { path: path.into(), found: FORMAT + 1, known: FORMAT }),
        None => Ok(()),
    }
}

fn load(db: &DB, path: &Path) -> Result<State, StoreError> {
    let mut failure = None;
    let rows = Table::ALL.iter().flat_map(|table| {
        let column = db.cf_handle(table.name()).expect("opened with every table");
        db.iterator_cf(column, IteratorMode::Start).map(|row| row.map(|(key, value)| (*table, key, value)))
    });
    // `State::load` takes infallible rows, so stop at the first read error and report it afterwards.
    let rows = rows.map_while(|row| row.map_err(|error| failure = Some(error)).ok());
    let state = State::load(rows);
    if let Some(error) = failure {
        return Err(StoreError::database("read", path)(error));
    }
    state.map_err(|error| StoreError::Damaged { path: path.into(), what: error.to_string() })
}

fn read_position(db: &DB, path: &Path, cluster: ClusterId) -> Result<AppliedPosition, StoreError> {
    decode_position(db.get(APPLIED).map_err(StoreError::database("read", path))?, path, cluster)
}

fn decode_position(record: Option<Vec<u8>>, path: &Path, cluster: ClusterId) -> Result<AppliedPosition, StoreError> {
    let damaged = |what: String| StoreError::Damaged { path: path.into(), what };
    let record = record.ok_or_else(|| damaged("the record of its last applied entry is missing".into()))?;
    let applied: pb::Applied = record_codec::unseal(APPLIED, &record).map_err(|error| damaged(error.to_string()))?;
    if applied.format > FORMAT {
        return Err(StoreError::NewerFormat { path: path.into(), found: applied.format, known: FORMAT });
    }
    let found = ClusterId::from_slice(&applied.cluster).map_err(|error| damaged(error.to_string()))?;
    if found != cluster {
        return Err(StoreError::OtherCluster { dir: path.into(), expected: cluster, found });
    }
    position_from_pb(applied).map_err(|error| damaged(error.to_string()))
}

fn position_to_pb(position: &AppliedPosition, cluster: ClusterId) -> pb::Applied {
    pb::Applied {
        format: if position.layered { FORMAT } else { FORMAT_WITHOUT_LAYERS },
        cluster: cluster.as_bytes().to_vec(),
        last_applied: position.last_applied.as_ref().map(record_codec::log_id_to_pb),
        revision: position.revision.get(),
        map_revision: Some(position.map_revision.get()),
        log_time_ms: position.log_time.get(),
        membership: Some(record_codec::stored_membership_to_pb(&position.membership)),
    }
}

fn position_from_pb(applied: pb::Applied) -> Result<AppliedPosition, RecordError> {
    Ok(AppliedPosition {
        layered: applied.format > FORMAT_WITHOUT_LAYERS,
        last_applied: applied.last_applied.map(record_codec::log_id_from_pb),
        revision: Revision(applied.revision),
        map_revision: Revision(applied.map_revision.unwrap_or(applied.revision)),
        log_time: LogTime(applied.log_time_ms),
        membership: record_codec::stored_membership_from_pb(applied.membership.unwrap_or_default())?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::harness::identity;

    #[test]
    fn a_position_without_a_map_revision_assumes_that_its_last_command_changed_the_map() {
        let position = AppliedPosition { revision: Revision(9), map_revision: Revision(4), ..Default::default() };
        let stored = position_to_pb(&position, identity(1).cluster);
        let of_release_0_3 = pb::Applied { map_revision: None, ..stored.clone() };
        assert_eq!(position_from_pb(stored).unwrap().map_revision, Revision(4));
        assert_eq!(position_from_pb(of_release_0_3).unwrap().map_revision, Revision(9));
    }

    #[test]
    fn buffered_rows_are_written_with_their_position_when_due_checkpointed_or_closed() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = identity(1).cluster;
        let path = dir.path().join("state");
        let copy = dir.path().join("copy");
        let database = StateDatabase::create(&path, cluster).unwrap();
        let write = |revision, bytes: Option<usize>| {
            let row = RowChange { table: Table::Events, key: vec![1], value: bytes.map(|bytes| vec![0; bytes]) };
            database
                .write(vec![row], &AppliedPosition { revision: Revision(revision), ..AppliedPosition::default() })
                .unwrap();
        };
        let stored = || {
            let row = database.db().get_cf(database.column(Table::Events), [1]).unwrap();
            (read_position(database.db(), &path, cluster).unwrap().revision.get(), row.map(|row| row.len()))
        };
        write(1, Some(1));
        assert_eq!(stored(), (0, None));
        write(2, Some(1 << 20));
        assert_eq!(stored(), (2, Some(1 << 20)));

        write(3, Some(3));
        write(4, None);
        database.checkpoint(&copy).unwrap();
        assert_eq!(stored(), (4, None));
        assert_eq!(read_checkpoint(&copy, cluster).unwrap().revision, Revision(4));

        write(5, None);
        drop(database);
        assert_eq!(read_checkpoint(&path, cluster).unwrap().revision, Revision(5));
    }
}
