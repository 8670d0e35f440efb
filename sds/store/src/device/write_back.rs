//! Sends dirty pages to the disk, without flushing the disk's cache.

use std::{fs::File, io, os::fd::AsRawFd as _};

/// Writes all dirty pages of a file, and waits for them.
pub(super) fn all(file: &File) -> io::Result<()> {
    sync_file_range(file, 0, 0, libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER)
}

/// Starts to write the dirty pages of a range. Waits only for an earlier write of the same pages.
pub(super) fn start(file: &File, offset: u64, length: u64) -> io::Result<()> {
    sync_file_range(file, offset, length, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE)
}

#[expect(unsafe_code, reason = "rustix has no sync_file_range")]
fn sync_file_range(file: &File, offset: u64, length: u64, flags: u32) -> io::Result<()> {
    // SAFETY: the call takes no pointer, and the descriptor is open while it is borrowed.
    if unsafe { libc::sync_file_range(file.as_raw_fd(), offset.cast_signed(), length.cast_signed(), flags) } == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // Where a sandbox lacks or forbids `sync_file_range`, the next sync does all the writeback.
    if matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) { Ok(()) } else { Err(error) }
}
