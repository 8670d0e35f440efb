//! Where a device's metadata is, for the rest of the process.

use std::sync::{
    Mutex, OnceLock, PoisonError,
    atomic::{AtomicBool, Ordering},
};

use pflex_proto::pb::{self, DeviceMetadata};

use crate::store::{DeviceCatalog, MetadataLocation, Store};

/// The data thread updates this, and any thread may read it.
#[derive(Debug, Default)]
pub(crate) struct MetadataStatus {
    report: Mutex<DeviceMetadata>,
    catalog: OnceLock<DeviceCatalog>,
    /// The device was opened with the old layout, and has not stored a catalog since.
    lacks_catalog: AtomicBool,
    catalog_failure: Mutex<Option<String>>,
}

impl MetadataStatus {
    pub(crate) fn publish(&self, store: &Store) {
        let (location, percent) = match store.metadata_location() {
            MetadataLocation::Server => (pb::MetadataLocation::DataDir, 0),
            MetadataLocation::Converting { percent } => (pb::MetadataLocation::Converting, percent.into()),
            MetadataLocation::Device => (pb::MetadataLocation::Device, 0),
        };
        match store.catalog() {
            Some(catalog) => drop(self.catalog.set(catalog)),
            None => self.lacks_catalog.store(true, Ordering::Relaxed),
        }
        let obstacle = store.check_conversion().err().map(|error| error.to_string()).unwrap_or_default();
        *self.report.lock().unwrap_or_else(PoisonError::into_inner) =
            DeviceMetadata { location: location.into(), percent, obstacle };
    }

    /// Returns the status for heartbeats. A conversion counts as finished once the device also has the catalog.
    pub(crate) fn report(&self) -> DeviceMetadata {
        let mut report = self.report.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if report.location() == pb::MetadataLocation::Device && self.lacks_catalog.load(Ordering::Relaxed) {
            report.location = pb::MetadataLocation::Converting.into();
            report.percent = 99;
        }
        report
    }

    /// Returns the device's copy of the catalog, or `None` while the device needs `sds_local.db`.
    pub(crate) fn catalog(&self) -> Option<&DeviceCatalog> {
        self.catalog.get()
    }

    /// Returns why the catalog cannot be written, if that lasts.
    pub(crate) fn catalog_failure(&self) -> Option<String> {
        self.catalog_failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_catalog_failure(&self, why: Option<&str>) {
        *self.catalog_failure.lock().unwrap_or_else(PoisonError::into_inner) = why.map(ToOwned::to_owned);
    }

    pub(crate) fn note_catalog_stored(&self) {
        self.lacks_catalog.store(false, Ordering::Relaxed);
    }
}
