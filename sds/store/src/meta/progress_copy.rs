//! The progress copy: a copy of a self-contained device's progress record in `sds_local.db`, at most a second old.
//!
//! A device that was rolled back as a whole is consistent in itself, so only a record elsewhere reveals it (safety rule
//! S26). The device does not depend on the progress copy: if it is missing or cannot be written, the MDM's record and
//! the other replicas remain.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use pflex_proto::ids::DeviceUuid;

use super::{Batch, MetaStore, Table, commit_blocking, location::Databases};
use crate::{error::MetaError, journal::rollback_detection::ProgressRecord};

/// What the progress copy of an open device says.
#[derive(Debug, Default)]
pub(crate) struct ProgressCopy {
    group: AtomicU64,
    /// At most one write is in flight, so that a hung boot disk never blocks the device.
    is_writing: Arc<AtomicBool>,
}

/// Returns the progress copy of a device, if there is a readable one.
pub(crate) fn read(server: &dyn MetaStore, device: DeviceUuid) -> Option<ProgressRecord> {
    ProgressRecord::decode_row(&server.get(device, Table::Notes, &[]).ok()??).ok()
}

impl ProgressRecord {
    /// Fails if a device in this generation, whose journal ends at group `last`, is behind this progress copy.
    pub(crate) fn check_device(&self, generation: u64, last: u64) -> Result<(), String> {
        match generation.cmp(&self.generation) {
            std::cmp::Ordering::Less => Err(format!(
                "the device's files are older than sds_local.db: they have generation {generation}, but sds_local.db \
                 recorded {}",
                self.generation
            )),
            std::cmp::Ordering::Equal => self.check_journal(last, "sds_local.db"),
            std::cmp::Ordering::Greater => Ok(()),
        }
    }
}

impl Databases {
    /// Replaces the progress copy of a device that was just opened. Also deletes the rows that a conversion has left.
    pub(crate) fn reset_progress_copy(&self, device: DeviceUuid, progress: ProgressRecord) {
        let reset = |server: &dyn MetaStore| -> Result<(), MetaError> {
            let mut batch = row(progress);
            if server.get(device, Table::Devices, &[])?.is_some() {
                batch.clear_all(server, device)?;
            }
            commit_blocking(server, device, batch)
        };
        if let Err(error) = reset(self.server.as_ref()) {
            tracing::warn!(%device, %error, "cannot record the device's progress in sds_local.db");
        }
        self.progress_copy.group.store(progress.group, Ordering::Relaxed);
    }

    /// Updates the progress copy in the background if the journal has advanced.
    pub(crate) fn update_progress_copy(&self, device: DeviceUuid, progress: ProgressRecord) {
        let ProgressCopy { group, is_writing } = &self.progress_copy;
        if progress.group > group.load(Ordering::Relaxed) && !is_writing.swap(true, Ordering::Relaxed) {
            group.store(progress.group, Ordering::Relaxed);
            let is_writing = Arc::clone(is_writing);
            self.server.commit(device, row(progress), Box::new(move |_| is_writing.store(false, Ordering::Relaxed)));
        }
    }
}

fn row(progress: ProgressRecord) -> Batch {
    Batch::of(vec![(Table::Notes, Vec::new(), Some(progress.encode_row()))])
}
