//! The disk nemeses. Those that fill, slow down or cut off a disk need root, to give each MDM and server a file system
//! of its own.

mod canary;
mod damaged_blocks;
mod damaged_metadata;
pub(super) mod device_file;
pub(super) mod disks;
pub(super) mod file_system;
mod full_disk;
mod lost_boot_disk;
mod moved_disk;
mod power_cut;
pub(super) mod raw;
mod slow_disk;
mod victims;

use std::{
    io, thread,
    time::{Duration, Instant},
};

use super::NemesisKind;
use crate::{cluster::ClusterError, command_line::is_interrupted};

pub(super) const KINDS: &[NemesisKind] = &[
    full_disk::KIND,
    slow_disk::KIND,
    power_cut::KIND,
    damaged_blocks::KIND,
    damaged_metadata::KIND,
    lost_boot_disk::KIND,
    moved_disk::KIND,
];

/// Timeout for every wait of a disk nemesis. Generous: only a step that never ends is a failure.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Returns a function that wraps the cause of a failed step.
fn failed<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    what: impl Into<String>,
) -> impl FnOnce(E) -> ClusterError {
    move |cause| ClusterError::Io { what: what.into(), source: io::Error::other(cause) }
}

/// Polls `is_done` until it returns true. Fails on its first error, if the run is interrupted, or after [`TIMEOUT`].
fn wait_until(
    what: &str,
    interval: Duration,
    mut is_done: impl FnMut() -> Result<bool, ClusterError>,
) -> Result<(), ClusterError> {
    let started = Instant::now();
    while !is_done()? {
        if is_interrupted() {
            return Err(failed(format!("wait until {what}"))("interrupted"));
        }
        if started.elapsed() > TIMEOUT {
            return Err(failed(format!("wait until {what}"))(format!("timed out after {} s", TIMEOUT.as_secs())));
        }
        thread::sleep(interval);
    }
    Ok(())
}
