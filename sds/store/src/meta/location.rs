//! Where a device's rows are: on the device itself, or in the server's `sds_local.db`.
//!
//! The store also sizes the area of a device's own database. The area grows by free units, ahead of the rows: what the
//! index says they will need decides, not what checkpoints have written so far. It never shrinks.

use std::sync::Arc;

use super::{
    MetaStore,
    conversion::Conversion,
    device_db::{DeviceCatalog, DeviceDb, MIN_AREA_BYTES, Sizes},
    progress_copy::ProgressCopy,
};
use crate::{OpenError, Store, Superblock, device::Device, journal::record::UnitId};

/// The most that a chunk takes without its blocks: its row, its record and its entries in the saved index and manifest.
const CHUNK_BYTES: u64 = 256;
/// What a row takes for each unit, layer and block of a layer.
const UNIT_BYTES: u64 = 1024;
const LAYER_BYTES: u64 = 96;
const LAYER_BLOCK_BYTES: u64 = 10;
/// What an extent of a scattered layer 0 takes in its row, and its share of the slot bitmap.
const EXTENT_BYTES: u64 = 10;

/// Where a device's metadata is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetadataLocation {
    /// In `sds_local.db`, without which the device cannot be read.
    Server,
    /// In `sds_local.db`, and being copied to the device.
    Converting {
        /// How much of it has been copied.
        percent: u8,
    },
    /// On the device, which is therefore self-contained.
    Device,
}

/// The databases of one device.
pub(crate) struct Databases {
    /// The device without timing and `io_uring`, for IO that blocks.
    pub(crate) device: Arc<dyn Device>,
    pub(crate) server: Arc<dyn MetaStore>,
    /// The database on the device, from the start of a conversion.
    pub(crate) own: Option<Arc<DeviceDb>>,
    pub(crate) conversion: Option<Conversion>,
    /// The last conversion could not start because the device's file system was full.
    pub(crate) lacks_file_space: bool,
    pub(crate) progress_copy: ProgressCopy,
}

impl Databases {
    /// Opens the database of a device. Writes nothing.
    pub(crate) fn open(
        device: &Arc<dyn Device>,
        server: &Arc<dyn MetaStore>,
        superblock: &Superblock,
    ) -> Result<Self, OpenError> {
        let own = superblock.self_contained.then(|| DeviceDb::open(Arc::clone(device), superblock, Some(server)));
        Ok(Self::new(device, server, own.transpose()?))
    }

    /// Like [`Self::open`] for a device whose data is discarded: its own database is recreated.
    pub(crate) fn create(
        device: &Arc<dyn Device>,
        server: &Arc<dyn MetaStore>,
        superblock: &Superblock,
    ) -> Result<Self, OpenError> {
        let geometry = superblock.geometry;
        let units = match geometry.metadata_units {
            // A converted device has no units set aside, but now all its others are free.
            0 => 0..DeviceDb::units_for(MIN_AREA_BYTES) as u32,
            count => geometry.units..geometry.units + count,
        };
        let create =
            || DeviceDb::create(Arc::clone(device), superblock, &units.map(UnitId).collect::<Vec<_>>(), Some(server));
        Ok(Self::new(device, server, superblock.self_contained.then(create).transpose()?))
    }

    /// Returns the database that has the rows of a device that was just opened.
    pub(crate) fn rows(&self) -> Arc<dyn MetaStore> {
        self.own.clone().map_or_else(|| Arc::clone(&self.server), |own| own as Arc<dyn MetaStore>)
    }

    /// Returns the units that the device's own database has.
    pub(crate) fn units(&self) -> Vec<UnitId> {
        self.own.as_ref().map(|own| own.units()).unwrap_or_default()
    }

    fn new(device: &Arc<dyn Device>, server: &Arc<dyn MetaStore>, own: Option<Arc<DeviceDb>>) -> Self {
        let device = Arc::clone(device);
        let server = Arc::clone(server);
        Self { device, server, own, conversion: None, lacks_file_space: false, progress_copy: ProgressCopy::default() }
    }
}

/// Returns how many units to set aside on a new device: enough for filling it without snapshots.
pub(crate) fn initial_units(data_units: u32) -> u32 {
    DeviceDb::units_for(wanted_bytes(u64::from(data_units) * (CHUNK_BYTES + UNIT_BYTES), Sizes::default())) as u32
}

/// Returns the size of an area in which cleaning moves less than one old row for each new one.
pub(super) fn wanted_bytes(row_bytes: u64, sizes: Sizes) -> u64 {
    MIN_AREA_BYTES.max(MIN_AREA_BYTES / 2 + 8 * sizes.inline_bytes) + (row_bytes + sizes.catalog_bytes) * 5 / 2
}

impl Store {
    /// Returns where the device's metadata is.
    pub fn metadata_location(&self) -> MetadataLocation {
        match &self.databases.conversion {
            Some(conversion) => MetadataLocation::Converting { percent: conversion.percent(self.chunks.len()) },
            None if self.superblock.self_contained => MetadataLocation::Device,
            None => MetadataLocation::Server,
        }
    }

    /// Returns the device's copy of the catalog. Only a self-contained device has one.
    pub fn catalog(&self) -> Option<DeviceCatalog> {
        self.databases.own.as_ref().filter(|_| self.superblock.self_contained).map(DeviceDb::catalog)
    }

    /// Returns how many units of the data area hold metadata.
    pub(crate) fn units_of_metadata(&self) -> u32 {
        self.databases.own.as_ref().map_or(0, |own| own.sizes().units as u32) - self.superblock.geometry.metadata_units
    }

    /// Grants the device's own database the units that it lacks, as far as there are any. Returns how many it still
    /// lacks.
    pub(crate) fn grow_metadata(&mut self) -> usize {
        let Some(own) = &self.databases.own else { return 0 };
        let sizes = own.sizes();
        let wanted = wanted_bytes(self.row_bytes(), sizes);
        if wanted <= sizes.area_bytes {
            return 0;
        }
        let missing = DeviceDb::units_for(wanted) - sizes.units;
        let granted: Vec<_> = std::iter::from_fn(|| self.space.allocate_for_metadata()).take(missing).collect();
        own.grant(&granted);
        missing - granted.len()
    }

    /// Whether the area is nearly full and the device has no unit for it. Work that can wait, or be refused before it
    /// is ordered, must then not add to the rows.
    pub(crate) fn is_metadata_full(&self) -> bool {
        self.is_area_below(|rows| 2 * rows)
    }

    /// Whether even an ordered write must not add to the rows, because a full area takes the device out of service.
    pub(crate) fn is_metadata_exhausted(&self) -> bool {
        self.is_area_below(|rows| rows * 3 / 2)
    }

    fn is_area_below(&self, needed: impl Fn(u64) -> u64) -> bool {
        let is_in_use =
            self.superblock.self_contained || self.databases.conversion.as_ref().is_some_and(Conversion::mirrors);
        let own = self.databases.own.as_ref().filter(|_| is_in_use && self.space.available() == 0);
        own.map(|own| own.sizes()).is_some_and(|sizes| {
            sizes.area_bytes < MIN_AREA_BYTES / 2 + 6 * sizes.inline_bytes + needed(self.row_bytes())
        })
    }

    /// Returns the most that the chunk rows take once all durable changes are checkpointed.
    pub(super) fn row_bytes(&self) -> u64 {
        let index = &self.chunks.index;
        self.chunks.len() as u64 * CHUNK_BYTES
            + self.space.in_use() as u64 * UNIT_BYTES
            + index.layers() * LAYER_BYTES
            + index.layer_blocks() * LAYER_BLOCK_BYTES
            + index.extents() * EXTENT_BYTES
            + index.stripe_bytes()
    }
}
