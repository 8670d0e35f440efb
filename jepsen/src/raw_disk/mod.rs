//! A block device that behaves like a SATA disk: a loop device on a file of `nbdfuse`, whose IO goes to a `Drive`.
//!
//! A guard process holds the loop device, and lets go at EOF on a pipe, which the kernel closes even if the run is
//! killed. The mount is detached from the start, so it and `nbdfuse` end with the loop device. The image file stays.

mod drive;
mod server;
mod sickness;

use std::{
    fs::{self, File},
    io,
    os::{
        fd::OwnedFd,
        unix::{net::UnixStream, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

pub(crate) use drive::{DISCARD_TIME, Drive, SECTOR};
pub(crate) use sickness::{Request, Sickness};

use crate::network::tool;

/// The guard's script. `$1` becomes a link to the loop device, and `$2` is the directory of the daemon that uses it,
/// which would outlive a killed run. Stdout is the socket of the drive. Direct IO keeps a second cache out of the way.
const GUARD: &str = r#"trap '' HUP INT TERM
exec 3>&1 >&2
touch "$1.fuse"
nbdfuse "$1.fuse" --fd 3 &
until [ -s "$1.fuse" ]; do kill -0 $! || exit; sleep 0.02; done
loop=$(losetup --find --show --direct-io=on --sector-size 4096 "$1.fuse")
umount --lazy "$1.fuse"
exec 9<"$loop"
losetup --detach "$loop"
ln -s "$loop" "$1" && read -r _
pid=$(cat "$2/pid") && grep -qzxF -- "$2/config.toml" "/proc/$pid/cmdline" && kill -KILL "$pid"
rm -f "$1""#;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A simulated disk. Dropping it kills the daemon that uses it, and removes the block device.
#[derive(Debug)]
pub(crate) struct RawDisk {
    pub(crate) drive: Arc<Drive>,
    link: PathBuf,
    guard: Child,
}

/// Returns why this machine or user cannot simulate disks, if so.
pub fn unavailable() -> Option<String> {
    let has_devices = ["/dev/fuse", "/dev/loop-control"].iter().all(|node| Path::new(node).exists());
    if !has_devices || !rustix::process::geteuid().is_root() {
        return Some("it needs root, FUSE and loop devices".to_owned());
    }
    tool("nbdfuse").arg("-V").output().is_err().then(|| "nbdfuse is missing; install the package libnbd-bin".to_owned())
}

impl RawDisk {
    /// Creates a blank disk, which appears as the symbolic link `name` in the directory of its daemon.
    pub(crate) fn create(daemon_dir: &Path, name: &str, bytes: u64) -> io::Result<Self> {
        let link = daemon_dir.join(name);
        let drive = Arc::new(Drive::create(&link.with_extension("img"), bytes)?);
        let (ours, theirs) = UnixStream::pair()?;
        let served = Arc::clone(&drive);
        thread::spawn(move || server::serve(&served, &ours, bytes));
        let log = link.with_extension("log");
        let mut guard = tool("sh");
        guard.args(["-c", GUARD, "guard"]).args([&link, daemon_dir]).process_group(0);
        guard.stdin(Stdio::piped()).stdout(OwnedFd::from(theirs)).stderr(File::create(&log)?);
        let mut this = Self { drive, link, guard: guard.spawn()? };
        while !this.link.exists() {
            if this.guard.try_wait()?.is_some() {
                return Err(io::Error::other(fs::read_to_string(log)?.trim()));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(this)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.link
    }

    /// Empties the kernel's cache of the disk. While the drive is off, that loses the dirty pages, as a reboot would.
    pub(crate) fn drop_page_cache(&self) -> io::Result<()> {
        let flushed = tool("blockdev").arg("--flushbufs").arg(&self.link).output()?;
        if !flushed.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&flushed.stderr).trim()));
        }
        // Takes the errors of those pages, which the kernel would otherwise report to the next process that syncs.
        tool("sync").arg(&self.link).output().map(drop)
    }
}

impl Drop for RawDisk {
    fn drop(&mut self) {
        // A request that is held would keep the loop device busy.
        self.drive.power_on();
        drop(self.guard.stdin.take());
        drop(self.guard.wait());
    }
}

#[cfg(test)]
mod tests;
