//! The database on a device, which makes the device self-contained. `docs/dev/store-design.md` has the design.
//!
//! Large rows are records in a log-structured `heap`. Small rows, and the `directory` of the records, are resident
//! (`tables`) and logged in the mirrored `manifest`. The `anchor` commits both. They live in the `segments` of an
//! `area` of units that the store grants. The `writer` commits, the `cleaner` frees segments, and the `reader`
//! waits for neither.
//!
//! A row whose record is damaged reads as empty, which no decoder accepts. One that the disk fails to read is an error
//! when it is read alone, and empty in a scan.

mod anchor;
mod area;
mod catalog;
mod cleaner;
mod directory;
mod executor;
mod heap;
mod key;
mod manifest;
mod reader;
mod segment_scan;
mod segments;
mod tables;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::{
    Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
    atomic::{AtomicU64, Ordering},
};

use pflex_proto::ids::DeviceUuid;

pub use self::catalog::DeviceCatalog;
pub(crate) use self::reader::RowPlace;
use self::{
    anchor::Anchor,
    area::{Area, SEGMENT},
    executor::Executor,
    key::Key,
    manifest::Manifest,
    segments::Segments,
    tables::Tables,
    writer::Writer,
};
use super::{Batch, Committed, MetaStore, RowRead, RowResult, Table, read_timer::ReadTimer};
use crate::{
    Superblock,
    device::Device,
    error::{MetaError, OpenError},
    journal::record::UnitId,
};

/// The size of an area without rows: room for the manifest, for one commit, and for cleaning.
pub(super) const MIN_AREA_BYTES: u64 = 16 * SEGMENT as u64;

/// The metadata database of one device. It ignores the device ids that [`MetaStore`] passes.
pub(crate) struct DeviceDb {
    // Dropped first, so that queued commits finish while the device is open.
    executor: Executor,
    shared: Arc<Shared>,
    writer: Arc<Mutex<Writer>>,
}

/// The sizes that decide how large the area must be, and the memory of the database.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sizes {
    pub(crate) units: usize,
    pub(crate) area_bytes: u64,
    pub(crate) inline_bytes: u64,
    pub(crate) catalog_bytes: u64,
    pub(crate) resident_bytes: u64,
}

/// What readers and the writer share.
struct Shared {
    uuid: DeviceUuid,
    salt: u32,
    area: Area,
    tables: RwLock<Tables>,
    timer: ReadTimer,
    // Copies of sizes, so that the data thread does not wait for `tables`.
    inline_bytes: AtomicU64,
    catalog_bytes: AtomicU64,
    resident_bytes: AtomicU64,
}

impl DeviceDb {
    /// Creates an empty database in `units`, in place of any earlier one. It is durable after its first commit.
    /// `server` is the server's database.
    pub(crate) fn create(
        device: Arc<dyn Device>,
        superblock: &Superblock,
        units: &[UnitId],
        server: Option<&Arc<dyn MetaStore>>,
    ) -> Result<Arc<Self>, OpenError> {
        #[cfg(any(test, feature = "testing"))]
        let is_aged = crate::testing::aged::units(superblock.geometry.units, device.is_thin()).is_some();
        let area = Area::new(device, superblock.geometry);
        area.preallocate(units)?;
        Anchor::erase(&area)?;
        area.extend(units);
        let salt = crc32c::crc32c(&[&superblock.uuid.as_bytes()[..], &superblock.sequence.to_le_bytes()].concat());
        let shared = Shared::new(superblock.uuid, salt, area, Tables::default());
        let anchor = Anchor { salt, ..Anchor::default() };
        #[cfg(any(test, feature = "testing"))]
        let anchor = if is_aged { anchor.aged() } else { anchor };
        Self::start(Writer::new(shared, anchor, Manifest::default(), Segments::default(), 0), server)
    }

    /// Opens the database of a self-contained device. Writes nothing.
    pub(crate) fn open(
        device: Arc<dyn Device>,
        superblock: &Superblock,
        server: Option<&Arc<dyn MetaStore>>,
    ) -> Result<Arc<Self>, OpenError> {
        let damaged = |why: &str| OpenError::Incomplete {
            superblock: Box::new(*superblock),
            what: format!("the metadata on the device is damaged or incomplete: {why}"),
        };
        let area = Area::new(device, superblock.geometry);
        let anchor = Anchor::read(&area, superblock.uuid).ok_or_else(|| damaged("it has no valid anchor"))?;
        let units = anchor.units as usize;
        let saved = match area.load_table(units, anchor.table_checksum) {
            0 => return Err(damaged("both copies of its unit table are unreadable")),
            // The next commit repairs the other copy.
            1 => 0,
            _ => units,
        };
        let (manifest, tables) = Manifest::replay(&area, &anchor).map_err(|why| damaged(&why))?;
        let records = tables.directory.from(Key::default()).map(|(_, location)| location);
        let segments = Segments::of(area::segments_of(units), records, &manifest.segments());
        let segments = segments.ok_or_else(|| damaged("a row lies outside its area"))?;
        let shared = Shared::new(superblock.uuid, anchor.salt, area, tables);
        shared.catalog_bytes.store(shared.catalog_size().1, Ordering::Relaxed);
        Self::start(Writer::new(shared, anchor, manifest, segments, saved), server)
    }

    /// Returns the fewest units of an area of `bytes`.
    pub(crate) fn units_for(bytes: u64) -> usize {
        let at_least = bytes.div_ceil(area::UNIT) as usize;
        (at_least..).find(|units| area_bytes(*units) >= bytes).expect("the area grows with its units")
    }

    /// Returns the units that the database owns.
    pub(crate) fn units(&self) -> Vec<UnitId> {
        self.shared.area.units()
    }

    /// Gives free units to the database for good. The next commit records them; after an earlier crash they are free.
    pub(crate) fn grant(&self, units: &[UnitId]) {
        self.shared.area.extend(units);
    }

    pub(crate) fn sizes(&self) -> Sizes {
        let Shared { area, inline_bytes, catalog_bytes, resident_bytes, .. } = &*self.shared;
        let units = area.unit_count();
        Sizes {
            units,
            area_bytes: area_bytes(units),
            inline_bytes: inline_bytes.load(Ordering::Relaxed),
            catalog_bytes: catalog_bytes.load(Ordering::Relaxed),
            resident_bytes: resident_bytes.load(Ordering::Relaxed),
        }
    }

    fn start(writer: Writer, server: Option<&Arc<dyn MetaStore>>) -> Result<Arc<Self>, OpenError> {
        let executor = Executor::start(server)?;
        let shared = Arc::clone(&writer.shared);
        Ok(Arc::new(Self { executor, shared, writer: Arc::new(Mutex::new(writer)) }))
    }

    fn with_writer(&self, job: impl FnOnce(&mut Writer) + Send + 'static) {
        let writer = Arc::clone(&self.writer);
        self.executor.write(move || job(&mut writer.lock().unwrap_or_else(PoisonError::into_inner)));
    }
}

impl MetaStore for DeviceDb {
    fn scan(
        &self,
        _: DeviceUuid,
        table: Table,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.shared.scan(table, prefix, visit);
        Ok(())
    }

    fn scan_unordered(
        &self,
        _: DeviceUuid,
        table: Table,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        self.shared.scan_segments(table, visit);
        Ok(())
    }

    fn get(&self, _: DeviceUuid, table: Table, key: &[u8]) -> RowResult {
        self.shared.timer.time(|| self.shared.get(table, key))
    }

    fn get_async(&self, _: DeviceUuid, table: Table, key: Vec<u8>, done: RowRead) {
        let shared = Arc::clone(&self.shared);
        self.executor.read(self.has_fast_reads(), move || shared.timer.time(|| shared.get(table, &key)), done);
    }

    fn has_fast_reads(&self) -> bool {
        #[cfg(any(test, feature = "testing"))]
        if let Executor::Simulated(server) = &self.executor {
            return server.has_fast_reads();
        }
        self.shared.timer.is_fast()
    }

    fn commit(&self, _: DeviceUuid, batch: Batch, done: Committed) {
        let writer = Arc::clone(&self.writer);
        self.executor.write(move || {
            let result = writer.lock().unwrap_or_else(PoisonError::into_inner).commit(batch);
            done(result);
        });
    }
}

impl Shared {
    fn new(uuid: DeviceUuid, salt: u32, area: Area, tables: Tables) -> Arc<Self> {
        let (inline_bytes, catalog_bytes, resident_bytes) = Default::default();
        let tables = RwLock::new(tables);
        let timer = ReadTimer::default();
        let shared = Self { uuid, salt, area, tables, timer, inline_bytes, catalog_bytes, resident_bytes };
        shared.publish_sizes(&shared.tables());
        Arc::new(shared)
    }

    fn tables(&self) -> RwLockReadGuard<'_, Tables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn tables_mut(&self) -> RwLockWriteGuard<'_, Tables> {
        self.tables.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish_sizes(&self, tables: &Tables) {
        self.inline_bytes.store(tables.inline_bytes() as u64, Ordering::Relaxed);
        self.resident_bytes
            .store((tables.inline_bytes() + tables.directory.resident_bytes()) as u64, Ordering::Relaxed);
    }
}

const fn area_bytes(units: usize) -> u64 {
    (area::segments_of(units) * SEGMENT) as u64
}
