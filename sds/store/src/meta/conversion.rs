//! Moves a device's rows from `sds_local.db` to the device while it serves.
//!
//! The area grows to its size -> every batch goes to both databases, and the other rows are copied between batches ->
//! the superblock says that the device is self-contained -> batches go to the device alone.
//!
//! **Invariant:** the device's database gets batches and copied rows in the order in which `sds_local.db` committed,
//! and a batch is reported only when both have it. So once all rows are copied, a crash may continue with either.
//! **Invariant:** the superblock is the only commit point. After an earlier crash the area's units are free again.

use std::sync::{Arc, Weak};

use pflex_common::display::size::format_size;
use pflex_proto::{ids::DeviceUuid, sizes_and_chunk_to_pg::CHUNK_SIZE};

use super::{
    Batch, Committed, MetaStore, RowRead, RowResult, Table,
    device_db::{DeviceDb, Sizes},
    location::wanted_bytes,
};
use crate::{
    OpenError, Poison, Store, Superblock,
    device::{DeviceError, OpKind},
    error::MetaError,
    write_pipeline::Event,
};

/// The tables in the order in which they are copied.
const TABLES: [Table; 6] = [Table::Devices, Table::Pgs, Table::Configs, Table::Notes, Table::Index, Table::Chunks];
/// The rows of one step. Reading them delays the commits of the server's other devices.
const STEP_BYTES: usize = if cfg!(test) { 2 << 10 } else { 1 << 20 };

/// Why a conversion cannot start.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ConversionError {
    /// The device has too little free space for its metadata.
    #[error(
        "its metadata needs {}, but only {} is free; delete data, or add a device to its pool",
        format_size(*needed), format_size(*free)
    )]
    NoRoom {
        /// The bytes that the metadata area needs.
        needed: u64,
        /// The free bytes, without those that are kept for rebuilds.
        free: u64,
    },
    /// The device is out of service.
    #[error(transparent)]
    Poisoned(#[from] Poison),
}

/// The next row to copy, and how many chunk rows precede it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cursor {
    table: usize,
    key: Vec<u8>,
    chunks: usize,
}

/// The stage of a conversion in progress.
#[derive(Debug)]
pub(crate) enum Conversion {
    Growing,
    Copying { chunks: usize },
    Copied,
}

impl Conversion {
    /// Whether batches go to both databases.
    pub(super) const fn mirrors(&self) -> bool {
        !matches!(self, Self::Growing)
    }

    pub(super) fn percent(&self, total_chunks: usize) -> u8 {
        match self {
            Self::Growing => 0,
            Self::Copying { chunks } => (chunks * 100 / total_chunks.max(1)).min(99) as u8,
            Self::Copied => 99,
        }
    }
}

impl Store {
    /// Starts moving the device's metadata onto the device, unless it is there or on its way. Blocks for one sync.
    /// Earlier releases cannot open the device afterwards. A restart before the end undoes the conversion.
    ///
    /// # Errors
    /// The device is unchanged on error.
    pub fn start_conversion(&mut self) -> Result<(), ConversionError> {
        self.databases.lacks_file_space = false;
        self.check_conversion()?;
        if self.databases.own.is_some() {
            return Ok(());
        }
        let databases = &self.databases;
        let own = DeviceDb::create(Arc::clone(&databases.device), &self.superblock, &[], Some(&databases.server));
        if let Err(OpenError::Device(DeviceError::Io { kind: OpKind::Allocate, .. })) = own {
            self.databases.lacks_file_space = true;
            return self.check_conversion();
        }
        self.databases.own = Some(own.map_err(|error| self.poisoned_by("creating the metadata area", error))?);
        self.databases.conversion = Some(Conversion::Growing);
        self.advance();
        Ok(())
    }

    /// Checks whether [`Self::start_conversion`] would succeed.
    ///
    /// # Errors
    /// With the reason why it would not.
    pub fn check_conversion(&self) -> Result<(), ConversionError> {
        if let Some(poison) = self.poison() {
            return Err(poison.clone().into());
        }
        if self.databases.own.is_some() {
            return Ok(());
        }
        let needed = DeviceDb::units_for(wanted_bytes(self.row_bytes(), Sizes::default()));
        let free = self.space.available().saturating_sub(self.space.spare);
        let free = if self.databases.lacks_file_space { 0 } else { free };
        if free < needed {
            let bytes = |units| units as u64 * u64::from(CHUNK_SIZE);
            return Err(ConversionError::NoRoom { needed: bytes(needed), free: bytes(free) });
        }
        Ok(())
    }

    /// Grows the metadata area, and moves a conversion to its next stage if it is ready for that.
    pub(crate) fn advance_metadata(&mut self) {
        let missing = self.grow_metadata();
        // A batch that is still on its way would be overtaken by one that takes the new way.
        let is_idle = self.progress.is_idle();
        planted!(SwitchWithBatchInFlight => let is_idle = true);
        match (&self.databases.conversion, &self.databases.own) {
            (Some(Conversion::Growing), Some(own)) if missing == 0 => {
                self.meta =
                    Arc::new(Mirror { source: Arc::clone(&self.databases.server), target: Arc::downgrade(own) });
                planted!(CopyWithoutMirror => self.meta = Arc::clone(&self.databases.server));
                self.copied(Some(Cursor::default()));
            }
            // Clients or the file system took the space that was free at the start. The area is still unused.
            (Some(Conversion::Growing), Some(own)) if self.space.available() <= self.space.spare => {
                own.units().into_iter().for_each(|unit| self.space.deallocate(unit, false));
                self.databases.own = None;
                self.databases.conversion = None;
            }
            (Some(Conversion::Copied), Some(own)) if is_idle => {
                let own = Arc::clone(own);
                if self.change_superblock(Superblock { self_contained: true, layered: true, ..self.superblock }).is_ok()
                {
                    self.meta = own;
                    self.databases.conversion = None;
                    tracing::info!(device = %self.superblock.device, "the device's metadata is now on the device");
                }
            }
            (Some(Conversion::Growing | Conversion::Copying { .. } | Conversion::Copied) | None, _) => {}
        }
    }

    /// Notes that the rows before `next` are copied, and copies the following ones.
    pub(crate) fn copied(&mut self, next: Option<Cursor>) {
        let stage = next.as_ref().map_or(Conversion::Copied, |next| Conversion::Copying { chunks: next.chunks });
        self.databases.conversion = Some(stage);
        let Some((cursor, own)) = next.zip(self.databases.own.as_ref()) else { return };
        let source = Arc::clone(&self.databases.server);
        let target = Arc::downgrade(own);
        let device = self.superblock.uuid;
        let sender = self.sender.clone();
        // The rows are read in the callback of an empty batch, which is between two other commits.
        let copy = move |result: Result<(), MetaError>| match result.and_then(|()| cursor.read(source.as_ref(), device))
        {
            Ok((batch, next)) => {
                let done = move |result: Result<(), _>| drop(sender.send(Event::RowsCopied(result.map(|()| next))));
                commit_to(&target, device, batch, Box::new(done));
            }
            Err(error) => drop(sender.send(Event::RowsCopied(Err(error)))),
        };
        self.databases.server.commit(device, Batch::default(), Box::new(copy));
    }
}

impl Cursor {
    /// Reads the rows of one step. Also returns the cursor behind them, or `None` at the end.
    fn read(mut self, source: &dyn MetaStore, device: DeviceUuid) -> Result<(Batch, Option<Self>), MetaError> {
        let mut batch = Batch::default();
        let mut bytes = 0;
        while let Some(&table) = TABLES.get(self.table) {
            let mut rest = None;
            source.scan_from(device, table, &self.key, &mut |key, row| {
                if bytes >= STEP_BYTES {
                    rest = Some(key.to_vec());
                    return false;
                }
                bytes += key.len() + row.len();
                self.chunks += usize::from(table == Table::Chunks);
                batch.rows.push((table, key.to_vec(), Some(row.to_vec())));
                true
            })?;
            match rest {
                Some(key) => return Ok((batch, Some(Self { key, ..self }))),
                None => (self.table, self.key) = (self.table + 1, Vec::new()),
            }
        }
        Ok((batch, None))
    }
}

/// Reads from `sds_local.db`, and commits to it and then to the device's database.
struct Mirror {
    source: Arc<dyn MetaStore>,
    /// Weak, so that a batch in the source's queue does not keep a closed device locked.
    target: Weak<DeviceDb>,
}

impl MetaStore for Mirror {
    fn scan(
        &self,
        device: DeviceUuid,
        table: Table,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.source.scan(device, table, prefix, visit)
    }

    fn get(&self, device: DeviceUuid, table: Table, key: &[u8]) -> RowResult {
        self.source.get(device, table, key)
    }

    fn get_async(&self, device: DeviceUuid, table: Table, key: Vec<u8>, done: RowRead) {
        self.source.get_async(device, table, key, done);
    }

    fn has_fast_reads(&self) -> bool {
        self.source.has_fast_reads()
    }

    fn commit(&self, device: DeviceUuid, batch: Batch, done: Committed) {
        let mut copy = batch.clone();
        let source = Arc::clone(&self.source);
        let target = self.target.clone();
        let mirror = move |result: Result<(), MetaError>| {
            // The target may not have the toggled rows yet, so it gets their new values.
            let result = result.and_then(|()| {
                std::mem::take(&mut copy.toggles).into_iter().try_for_each(|(key, _)| {
                    let row = source.get(device, Table::Index, &key)?;
                    copy.rows.push((Table::Index, key, row));
                    Ok(())
                })
            });
            if result.is_ok() { commit_to(&target, device, copy, done) } else { done(result) }
        };
        self.source.commit(device, batch, Box::new(mirror));
    }
}

fn commit_to(target: &Weak<DeviceDb>, device: DeviceUuid, batch: Batch, done: Committed) {
    match target.upgrade() {
        Some(target) => target.commit(device, batch, done),
        None => done(Err(MetaError { message: "the device is closed".into() })),
    }
}
