//! Ensures that only one process serves the devices.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use super::ServiceError;

/// How long a predecessor gets to finish exiting.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Locks the pid file. The lock is never released, because threads serve devices until the process exits.
pub(super) async fn hold_until_exit(path: &Path) -> Result<(), ServiceError> {
    let failed = |source| ServiceError::Io { path: path.to_owned(), source };
    let started = Instant::now();
    loop {
        if let Some(file) = try_lock(path).map_err(failed)? {
            std::mem::forget(file);
            return Ok(());
        }
        if started.elapsed() > EXIT_TIMEOUT {
            let pid = std::fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
            if !is_zombie(pid) {
                return Err(ServiceError::AlreadyRunning { pid });
            }
            // A thread of the killed process waits in the kernel for IO on one of the devices, and keeps the lock. Only
            // its successor can complete that IO.
            std::fs::remove_file(path).map_err(failed)?;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn try_lock(path: &Path) -> io::Result<Option<File>> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(path)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(None),
        Err(TryLockError::Error(error)) => return Err(error),
    }
    if file.metadata()?.nlink() == 0 {
        return Ok(None);
    }
    file.set_len(0)?;
    writeln!(file, "{}", std::process::id())?;
    Ok(Some(file))
}

fn is_zombie(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| status.contains("\nState:\tZ"))
}
