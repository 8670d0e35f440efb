//! The device's copy of the catalog: bytes that the store does not interpret, in rows that are numbered from 0.

use std::sync::{Arc, Weak, atomic::Ordering, mpsc};

use super::{DeviceDb, Shared, area::SEGMENT, key::Key, writer::Writer};
use crate::{
    error::MetaError,
    meta::{Batch, Table},
};

/// The size of one row, which bounds what damage to the row costs.
const ROW_BYTES: usize = 1 << 20;

/// Reads and writes the catalog of an open device, from any thread. It does not keep the device open.
#[derive(Clone, Debug)]
pub struct DeviceCatalog(pub(super) Weak<DeviceDb>);

impl DeviceCatalog {
    /// Replaces the content atomically, and blocks until that is durable.
    ///
    /// # Errors
    /// If the device is closed, has failed, or has no room yet. The content is then the old or the new one. Lack of
    /// room makes the metadata area grow within a second, if the device has free space.
    pub fn replace(&self, content: Vec<u8>) -> Result<(), MetaError> {
        self.write(content, true)
    }

    /// Like [`Self::replace`], but appends to the content.
    ///
    /// # Errors
    /// As [`Self::replace`].
    pub fn append(&self, content: Vec<u8>) -> Result<(), MetaError> {
        self.write(content, false)
    }

    /// Returns the content up to its first damaged part, or `None` if the device is closed. Blocks.
    pub fn read(&self) -> Option<Vec<u8>> {
        self.0.upgrade().map(|db| db.read_catalog())
    }

    fn write(&self, content: Vec<u8>, replaces: bool) -> Result<(), MetaError> {
        let closed = || MetaError { message: "the device is closed".into() };
        let (sender, receiver) = mpsc::channel();
        let db = self.0.upgrade().ok_or_else(closed)?;
        db.with_writer(move |writer| drop(sender.send(writer.write_catalog(&content, replaces))));
        drop(db);
        receiver.recv().unwrap_or_else(|_| Err(closed()))
    }
}

impl DeviceDb {
    pub(crate) fn catalog(self: &Arc<Self>) -> DeviceCatalog {
        DeviceCatalog(Arc::downgrade(self))
    }

    /// Returns the catalog up to its first damaged row.
    pub(crate) fn read_catalog(&self) -> Vec<u8> {
        let mut content = Vec::new();
        self.shared.scan(Table::Catalog, &[], &mut |_, row| {
            content.extend_from_slice(row);
            !row.is_empty()
        });
        content
    }
}

impl Shared {
    /// Returns the number of the catalog's rows, and their size.
    pub(super) fn catalog_size(&self) -> (u64, u64) {
        let tables = self.tables();
        let records = tables.directory.from(Key::before(Table::Catalog, &[]));
        records.take_while(|(key, _)| key.is_in(Table::Catalog)).fold((0, 0), |(rows, bytes), (key, location)| {
            (rows + u64::from(key.is_first_part()), bytes + location.bytes() as u64)
        })
    }
}

impl Writer {
    fn write_catalog(&mut self, content: &[u8], replaces: bool) -> Result<(), MetaError> {
        let (rows, bytes) = self.shared.catalog_size();
        // The area grows for the old and the new content, because a replacement needs both.
        self.shared.catalog_bytes.store(bytes + content.len() as u64, Ordering::Relaxed);
        self.grow();
        // A full area would take the device out of service, so the catalog never uses its second half.
        if self.segments.total_live() + content.len() as u64 > (self.segments.count() * SEGMENT / 2) as u64 {
            return Err(MetaError { message: "the device's metadata area has no room for the catalog".into() });
        }
        let numbered = (if replaces { 0 } else { rows }..).zip(content.chunks(ROW_BYTES));
        let row = |(number, row): (u64, &[u8])| (Table::Catalog, number.to_be_bytes().to_vec(), Some(row.to_vec()));
        let mut batch = Batch::of(numbered.map(row).collect());
        if replaces {
            batch.deleted.push((Table::Catalog, Vec::new()..vec![u8::MAX]));
        }
        self.commit(batch)
    }
}
