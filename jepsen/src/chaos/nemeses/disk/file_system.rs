//! An ext4 file system on a loop device, which can be filled, frozen and cut off from power.
//!
//! A guard process removes it however the run ends: the guard waits for EOF on a pipe, which the kernel closes even if
//! the run is killed. The loop device detaches itself after the unmount. The image file stays.

use std::{
    cell::Cell,
    fs::{self, File, OpenOptions},
    io,
    os::{
        fd::AsFd as _,
        unix::{fs::MetadataExt as _, process::CommandExt as _},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rustix::{
    fs::{FallocateFlags, fallocate, statvfs, syncfs},
    io::Errno,
};

use super::{failed, wait_until};
use crate::{cluster::ClusterError, command_line::print_note};

/// The guard's script. `$1` is the mount point, and `$2` the directory of the daemon that uses it. The daemon would
/// outlive a killed run and keep the loop device busy; its command line shows that its pid was not reused.
const REMOVE: &str = r#"trap '' HUP INT TERM
read -r _
mountpoint -q "$1" && fsfreeze --unfreeze "$1"
pid=$(cat "$2/pid") && grep -qzxF -- "$2/config.toml" "/proc/$pid/cmdline" && kill -KILL "$pid"
umount --lazy "$1"
rmdir "$1""#;
/// - `discard` returns freed space to the host.
/// - `barrier=0` spares the host's disk the flushes; a power cut keeps whatever has reached the loop device anyway.
/// - `noauto_da_alloc` stops ext4 from syncing a file that a program renames without syncing it.
const MOUNT_OPTIONS: &str = "loop,discard,barrier=0,noauto_da_alloc";
const BLOCK_BYTES: u64 = 4096;
const FILLER: &str = "filler";
/// The programs that this module runs, with their Debian packages.
const TOOLS: [(&str, &str); 4] =
    [("mkfs.ext4", "e2fsprogs"), ("losetup", "mount"), ("fsfreeze", "util-linux"), ("xfs_io", "xfsprogs")];

/// A mounted file system. Dropping it kills the daemon that uses it, and unmounts it.
#[derive(Debug)]
pub(in crate::chaos::nemeses) struct FileSystem {
    mount_point: PathBuf,
    image: PathBuf,
    guard: Child,
    /// The loop device of the latest mount, as `st_dev`.
    device: Cell<Option<u64>>,
}

/// Blocks all writes to a file system until it is dropped.
pub(in crate::chaos::nemeses) struct Frozen<'a>(&'a FileSystem);

impl FileSystem {
    /// Returns why this machine or user cannot create file systems, if so.
    pub(in crate::chaos::nemeses) fn unavailable() -> Option<String> {
        if !rustix::process::geteuid().is_root() {
            return Some("mounting a file system needs root".to_owned());
        }
        if let Some((program, package)) = TOOLS.iter().find(|(program, _)| tool(program).arg("-V").output().is_err()) {
            return Some(format!("{program} is missing; install the package {package}"));
        }
        let has_loop_device = tool("losetup").arg("--find").output().is_ok_and(|output| output.status.success());
        (!has_loop_device).then(|| "there is no free loop device".to_owned())
    }

    /// Creates a sparse image beside `mount_point` and mounts it, for the daemon whose directory is `daemon_dir`.
    pub(super) fn create(mount_point: &Path, bytes: u64, daemon_dir: &Path) -> Result<Self, ClusterError> {
        let image = mount_point.with_extension("img");
        fs::create_dir_all(mount_point)
            .and_then(|()| File::create(&image)?.set_len(bytes))
            .map_err(failed(format!("create {}", image.display())))?;
        let mut guard = tool("sh");
        guard.args(["-c", REMOVE, "guard"]).args([mount_point, daemon_dir]);
        guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let guard = guard.spawn().map_err(failed("start the guard of a file system"))?;
        let this = Self { mount_point: mount_point.to_owned(), image, guard, device: Cell::new(None) };
        let options = ["-q", "-b", "4096", "-m", "0", "-N", "4096", "-J", "size=16", "-E", "lazy_journal_init=1"];
        this.run(tool("mkfs.ext4").args(options).arg(&this.image))?;
        this.mount()?;
        Ok(this)
    }

    pub(super) fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Returns the mount point if the file system is still mounted there. After an unmount by someone else, the path
    /// is on the host's file system, which no fault may hit.
    fn mounted_path(&self) -> Result<&Path, ClusterError> {
        match self.device.get() == Some(self.device_at_path()?) {
            true => Ok(self.path()),
            false => Err(failed(self.to_string())("is no longer the mount point of its loop device")),
        }
    }

    fn device_at_path(&self) -> Result<u64, ClusterError> {
        fs::metadata(self.path()).map(|metadata| metadata.dev()).map_err(failed(format!("stat {self}")))
    }

    /// Unmounts the file system and deletes its image.
    pub(super) fn delete(self) -> Result<(), ClusterError> {
        fs::remove_file(&self.image).map_err(failed(format!("remove {}", self.image.display())))
    }

    /// Copies a file or directory into the file system, durably. `sparse` turns runs of zeros into holes.
    pub(super) fn copy_in(&self, source: &Path, sparse: bool) -> Result<(), ClusterError> {
        let sparse = if sparse { "--sparse=always" } else { "--sparse=never" };
        self.run(tool("cp").args(["--archive", sparse]).args([source, self.path()]))?;
        File::open(self.path()).and_then(|root| Ok(syncfs(root)?)).map_err(failed(format!("sync {self}")))
    }

    /// Allocates all free space but `leave` bytes. Calling it again takes what has been freed since.
    pub(super) fn fill(&self, leave: u64) -> Result<(), ClusterError> {
        let path = self.mounted_path()?;
        let fill = || -> io::Result<()> {
            let filler = OpenOptions::new().append(true).create(true).open(path.join(FILLER))?;
            let space = statvfs(path)?;
            let excess = (space.f_bavail * space.f_frsize).saturating_sub(leave) / BLOCK_BYTES * BLOCK_BYTES;
            if excess == 0 {
                return Ok(());
            }
            match fallocate(&filler, FallocateFlags::empty(), filler.metadata()?.len(), excess) {
                // The daemon took some space meanwhile. ext4 keeps the part that it could allocate.
                Ok(()) | Err(Errno::NOSPC) => Ok(()),
                Err(error) => Err(error.into()),
            }
        };
        fill().map_err(failed(format!("fill {self}")))
    }

    /// Frees the space that [`Self::fill`] took.
    pub(super) fn free(&self) -> Result<(), ClusterError> {
        fs::remove_file(self.path().join(FILLER)).map_err(failed(format!("free the space of {self}")))
    }

    pub(in crate::chaos::nemeses) fn freeze(&self) -> Result<Frozen<'_>, ClusterError> {
        self.run(tool("fsfreeze").arg("--freeze").arg(self.mounted_path()?)).map(|_| Frozen(self))
    }

    /// Discards all data and metadata that is only in memory. Nothing works until [`Self::power_on`].
    pub(super) fn power_off(&self) -> Result<(), ClusterError> {
        // Without `-f`, the shutdown does not commit the journal.
        self.run(tool("xfs_io").args(["-x", "-c", "shutdown"]).arg(self.mounted_path()?)).map(drop)
    }

    /// Mounts the file system again, which replays its journal. No file on it may be open.
    pub(super) fn power_on(&self) -> Result<(), ClusterError> {
        self.run(tool("umount").arg("--lazy").arg(self.path()))?;
        // Each process on a simulated host has a mount namespace with a copy of the mount. Removing the mount point
        // detaches those copies, which would keep the dead file system alive.
        fs::remove_dir(self.path())
            .and_then(|()| fs::create_dir(self.path()))
            .map_err(failed(format!("recreate {self}")))?;
        wait_until(&format!("the loop device of {self} is detached"), Duration::from_millis(20), || {
            Ok(self.run(tool("losetup").arg("--associated").arg(&self.image))?.is_empty())
        })?;
        self.mount()
    }

    fn mount(&self) -> Result<(), ClusterError> {
        self.run(tool("mount").args(["-t", "ext4", "-o", MOUNT_OPTIONS]).args([&self.image, self.path()]))?;
        self.device.set(Some(self.device_at_path()?));
        Ok(())
    }

    /// Runs a command and returns its stdout. The command holds the guard's pipe open, so that a mount or a freeze
    /// cannot complete after the cleanup.
    fn run(&self, command: &mut Command) -> Result<String, ClusterError> {
        let what = format!("run {} for {self}", command.get_program().display());
        let pipe = self.guard.stdin.as_ref().expect("the pipe is open until the drop").as_fd().try_clone_to_owned();
        let output = pipe.and_then(|pipe| command.stdin(pipe).output()).map_err(failed(&what))?;
        if !output.status.success() {
            return Err(failed(what)(String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

impl std::fmt::Display for FileSystem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.mount_point.display().fmt(f)
    }
}

impl Drop for FileSystem {
    fn drop(&mut self) {
        drop(self.guard.stdin.take());
        drop(self.guard.wait());
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let thaw = |path| self.0.run(tool("fsfreeze").arg("--unfreeze").arg(path));
        if let Err(error) = self.0.mounted_path().and_then(thaw) {
            print_note(format!("warning: {error}"));
        }
    }
}

/// Returns a command that also finds administrators' programs. It has its own process group, so Ctrl-C spares it.
fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:/usr/bin:/usr/sbin:/sbin")).process_group(0);
    command
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::unix::fs::FileExt as _};

    use super::*;

    /// Returns a file system in `dir`, or `None` if this machine or user cannot create one.
    fn create(dir: &Path) -> Option<FileSystem> {
        if pflex_testing::skip_for(FileSystem::unavailable()) {
            return None;
        }
        Some(FileSystem::create(&dir.join("disk"), 64 << 20, dir).unwrap())
    }

    /// Starts a process that runs until its stdin is closed, and waits until it is ready.
    fn spawn_waiting(command: &mut Command, argument: &Path) -> Child {
        command.args(["-c", "echo; read -r _"]).arg(argument).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        child
    }

    #[test]
    fn a_power_cut_loses_an_unsynced_write_and_keeps_a_synced_one() {
        let dir = tempfile::tempdir().unwrap();
        let Some(disk) = create(dir.path()) else { return };
        // Like a daemon on a simulated host, this process has a copy of the mount.
        let mut bystander = spawn_waiting(tool("unshare").args(["--mount", "sh"]), dir.path());
        let path = disk.path().join("file");
        // Another program's `sync` may save the unsynced write, but not in every attempt.
        let is_lost = |_| {
            let file = File::create(&path).unwrap();
            file.write_all_at(b"synced", 0).unwrap();
            file.sync_all().unwrap();
            File::open(disk.path()).unwrap().sync_all().unwrap();
            file.write_all_at(b"cached", 0).unwrap();
            drop(file);
            disk.power_off().unwrap();
            disk.power_on().unwrap();
            let content = fs::read_to_string(&path).unwrap();
            assert!(content == "synced" || content == "cached", "{content:?}");
            content == "synced"
        };
        assert!((0..5).any(is_lost));
        bystander.wait().unwrap();
    }

    #[test]
    fn a_full_file_system_refuses_writes_until_it_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let Some(disk) = create(dir.path()) else { return };
        let mut file = File::create(disk.path().join("file")).unwrap();
        disk.fill(1 << 20).unwrap();
        file.write_all(&[1; 8192]).unwrap();
        disk.fill(0).unwrap();
        assert_eq!(file.write_all(&[1; 8192]).unwrap_err().kind(), io::ErrorKind::StorageFull);
        disk.free().unwrap();
        file.write_all(&[1; 8192]).unwrap();
    }

    #[test]
    fn no_fault_is_injected_after_an_outside_unmount() {
        let dir = tempfile::tempdir().unwrap();
        // Stands in for the host's file system, which a failure of this test must not hurt.
        let Some(host) = create(dir.path()) else { return };
        let disk = create(host.path()).unwrap();
        disk.run(tool("umount").arg("--lazy").arg(disk.path())).unwrap();
        for result in [disk.fill(0), disk.freeze().map(drop), disk.power_off()] {
            assert!(result.unwrap_err().to_string().contains("no longer the mount point"));
        }
    }

    #[test]
    fn the_guard_removes_a_frozen_file_system_that_a_daemon_uses() {
        let dir = tempfile::tempdir().unwrap();
        let Some(disk) = create(dir.path()) else { return };
        let mut daemon = spawn_waiting(tool("sh").current_dir(disk.path()), &dir.path().join("config.toml"));
        fs::write(dir.path().join("pid"), daemon.id().to_string()).unwrap();
        let mount_point = disk.mount_point.clone();
        let image = disk.image.clone();
        std::mem::forget(disk.freeze().unwrap());
        drop(disk);
        assert_eq!(daemon.wait().unwrap().code(), None, "the daemon was killed");
        assert!(!mount_point.exists());
        let is_detached = || Ok(tool("losetup").arg("--associated").arg(&image).output().unwrap().stdout.is_empty());
        wait_until("the loop device is detached", Duration::from_millis(20), is_detached).unwrap();
    }
}
