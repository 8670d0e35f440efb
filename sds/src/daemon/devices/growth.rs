//! Grows the devices whose entries have `grow_to`, while they serve: a file is extended, the store takes the space, and
//! the server registers the new capacity. Each step does nothing if it is done, so a reload completes an interrupted
//! growth. Every start registers the capacity too.

use std::{
    fs::{self, File},
    io::{self, Seek as _, SeekFrom},
    path::Path,
    time::Duration,
};

use pflex_proto::{ids::DeviceId, pb::RegisteredDevice, sizes_and_chunk_to_pg::CHUNK_SIZE};
use rustix::fs::{FallocateFlags, fallocate};
use tokio::sync::oneshot;
use tracing::{error, info};

use super::{content::DiskContent, hot_add::HotAdd};
use crate::{
    daemon::DeviceFile,
    device::FileConfig,
    store::{Geometry, OpenError},
    worker::{Command, DeviceHandle},
};

/// A hung disk must not keep the server from adding and reopening others.
const TIMEOUT: Duration = Duration::from_secs(60);
const UNIT: u64 = CHUNK_SIZE as u64;

/// The present size of a raw disk, or of a device file with its journal.
#[derive(Clone, Copy, Debug)]
pub struct DiskSize {
    /// The size in bytes.
    pub bytes: u64,
    /// Whether it is a raw disk, which only its owner can enlarge.
    pub is_raw: bool,
}

impl DiskSize {
    /// Measures a disk or file, which may be in service.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub fn of(path: &Path) -> io::Result<Self> {
        let journal = FileConfig::default_layout(path).journal_path;
        let front = journal.as_ref().map(fs::metadata).transpose()?.map_or(0, |found| found.len());
        Ok(Self { bytes: front + File::open(path)?.seek(SeekFrom::End(0))?, is_raw: journal.is_none() })
    }

    /// Returns the bytes that a device of this layout would gain by growing.
    pub fn unused_by(self, geometry: Geometry) -> u64 {
        geometry.grown(self.bytes, self.is_raw).map_or(0, |grown| grown.total_bytes() - geometry.total_bytes())
    }
}

impl HotAdd<'_> {
    pub(super) async fn grow_devices(&mut self, entries: &[DeviceFile]) {
        let mut rows = self.rows.clone();
        for entry in entries {
            let Some(limit) = entry.grow_to else { continue };
            let Some(row) = rows.iter_mut().find(|row| entry.is_registered_as(row)) else { continue };
            let device = DeviceId(row.device_id);
            let devices = self.server.devices();
            let Some(open) = devices.iter().find(|open| open.own.device == device) else { continue };
            match grow(open, entry, limit).await {
                Ok(bytes) if bytes > row.capacity_bytes => {
                    info!(%device, before = row.capacity_bytes, bytes, "the device has grown");
                    row.capacity_bytes = bytes;
                }
                Ok(_) => {}
                Err(error) => error!(%device, error = &error as &dyn std::error::Error, "cannot grow a device"),
            }
        }
        if rows == self.rows {
            return;
        }
        // A registration puts all its devices in service.
        let serving: Vec<RegisteredDevice> = rows.iter().filter(|row| !self.has_failed(row)).cloned().collect();
        match self.registration.register_again(self.identity, serving).await {
            Ok(revision) => (self.rows, self.registered) = (rows, revision),
            Err(error) => error!(%error, "cannot register the new capacity; reload or restart the server"),
        }
    }
}

/// Returns the device's capacity in bytes.
async fn grow(device: &DeviceHandle, entry: &DeviceFile, limit: u64) -> Result<u64, OpenError> {
    let entry = entry.clone();
    let (done, grown) = oneshot::channel();
    let growing = async {
        let extending = tokio::task::spawn_blocking(move || extend_file(&entry, limit));
        if let Err(error) = extending.await.expect("extending a file does not panic") {
            return Some(Err(error));
        }
        device.send(Command::Grow { limit, done }).await;
        grown.await.ok()
    };
    let answer = tokio::time::timeout(TIMEOUT, growing).await.ok().flatten();
    let units = answer.ok_or_else(|| OpenError::NotReady { what: "it does not respond".to_owned() })??;
    Ok(u64::from(units) * UNIT)
}

/// Extends a device file so that it has `bytes` with its journal. Does nothing to a raw disk.
pub(super) fn extend_file(entry: &DeviceFile, bytes: u64) -> Result<(), OpenError> {
    let failed = |source| OpenError::File { action: "extend", path: entry.path.clone(), source };
    let size = DiskSize::of(&entry.path).map_err(failed)?;
    let added = (bytes / UNIT * UNIT).saturating_sub(size.bytes);
    if size.is_raw || added == 0 {
        return Ok(());
    }
    let DiskContent::Device(superblock) = DiskContent::read(&entry.path)? else { return Err(OpenError::NotFormatted) };
    // Zeros must not take the place of data that was cut off.
    superblock.geometry.check_fits(size.bytes)?;
    let file = File::options().write(true).open(&entry.path).map_err(failed)?;
    let length = file.metadata().map_err(failed)?.len();
    if entry.preallocate
        && let Err(error) = fallocate(&file, FallocateFlags::KEEP_SIZE, length, added)
    {
        // This returns what was allocated before the file system was full.
        drop(file.set_len(length));
        return Err(failed(error.into()));
    }
    file.set_len(length + added).map_err(failed)
}
