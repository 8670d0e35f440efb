//! Makes this process the only writer of a raw disk that several hosts may see (safety rule S37).
//!
//! The owner of a disk stops writing when its superblock changes. A new owner therefore rewrites the superblock, waits
//! for the former owner's last write, and only then recovers the device. The rewrite raises only the sequence, so after
//! a crash it is done again.

use std::{thread, time::Duration};

use super::{StoreConfig, Superblock, error::OpenError, startup::open_device};
use crate::device::{Device as _, FileConfig, FileDevice, ownership::LEASE};

/// The time that a write of the former owner may take from its start to the disk.
const IN_FLIGHT: Duration = Duration::from_secs(4);

/// Opens a device for writing. Blocks for seconds if it is a raw disk that comes from another server.
pub(super) fn open(files: &FileConfig, config: &StoreConfig) -> Result<FileDevice, OpenError> {
    let mut device = open_device(files)?;
    if device.disk_layout().is_none() {
        return Ok(device);
    }
    let superblock = match Superblock::read(&device) {
        Ok(found) if has_moved(&found, config) => {
            let claim = Superblock { sequence: found.sequence + 1, ..found };
            claim.write(&device)?;
            thread::sleep(LEASE + IN_FLIGHT);
            // Opening drops the cached pages.
            drop(device);
            device = open_device(files)?;
            if Superblock::read(&device)? != claim {
                return Err(OpenError::Busy { path: files.path.clone() });
            }
            claim
        }
        Ok(found) => found,
        Err(OpenError::Incomplete { superblock, .. }) => *superblock,
        Err(error) => return Err(error),
    };
    let failed = |source| OpenError::File { action: "open", path: files.path.clone(), source };
    device.write_only_while_unchanged(&[0, superblock.geometry.front_bytes()]).map_err(failed)?;
    Ok(device)
}

/// An outdated copy is not the disk that the former owner has open, and stays untouched if it is refused.
fn has_moved(device: &Superblock, config: &StoreConfig) -> bool {
    let may_adopt = config.may_adopt && device.self_contained && device.cluster == config.cluster;
    may_adopt && device.sds != config.sds && device.incarnation >= config.registered
}
