//! Grows the data area of a device that is in service: the disk's size is made durable -> superblock -> label -> the
//! allocator gets the new units.
//!
//! **Invariant:** the superblock is the only commit point. No new unit is used before both of its copies have it, nor
//! while the label names the former end of the disk, where firmware would restore a backup GPT.

use std::{io, sync::Arc};

use super::{OpenError, Store, Superblock};
use crate::device::Op;

impl Store {
    /// Grows the device to the present size of its disk or files, or to `limit` bytes if that is less. It never
    /// shrinks. Blocks for two flushes and a few small writes.
    ///
    /// # Errors
    /// If the disk has shrunk or fails; the store is out of service then.
    pub fn grow(&mut self, limit: u64) -> Result<(), OpenError> {
        if let Some(poison) = self.poison() {
            return Err(OpenError::NotReady { what: poison.to_string() });
        }
        self.try_grow(limit).inspect_err(|error| self.fail("growing the device", io::Error::other(error.to_string())))
    }

    fn try_grow(&mut self, limit: u64) -> Result<(), OpenError> {
        let device = Arc::clone(&self.databases.device);
        let before = self.superblock.geometry;
        device.update_capacity()?;
        before.check_fits(device.capacity())?;
        let Some(geometry) = before.grown(device.capacity().min(limit), device.disk_layout().is_some()) else {
            return Ok(());
        };
        // The first superblock copy of a file device is in the journal file, so it does not sync the data file's size.
        #[cfg(not(test))]
        device.run_now(Op::Sync)?;
        #[cfg(test)]
        if !super::tests::is_injected(super::tests::Bug::GrowBeforeSync) {
            device.run_now(Op::Sync)?;
        }
        self.change_superblock(Superblock { geometry, ..self.superblock })?;
        self.superblock.complete_label(device.as_ref())?;
        self.space.grow(before.units + before.metadata_units..geometry.units);
        self.retry_preallocation();
        Ok(())
    }
}
