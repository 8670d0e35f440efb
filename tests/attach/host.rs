//! A test cluster with a private attach service, which leaves no device, mount or process behind.

use std::{
    fs::{File, OpenOptions},
    io::{Seek, SeekFrom},
    ops::Deref,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{BLOCK, block, eventually, wait_for_json},
    stderr,
};

pub(crate) struct Host(Cluster);

/// A mounted file system; unmounted on drop.
pub(crate) struct Mount(tempfile::TempDir);

/// A block that is aligned for direct IO.
#[repr(align(4096))]
struct Aligned([u8; BLOCK as usize]);

impl Deref for Host {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let listed = serde_json::from_slice::<Vec<Value>>(&self.run("volume attachments -o json", &[]).stdout);
        for attachment in listed.unwrap_or_default() {
            self.run("volume detach --force", &[attachment["volume"].as_str().unwrap_or_default()]);
        }
        self.signal_service(Signal::KILL);
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(self.attach_root().join("run/log")).unwrap_or_default());
        }
    }
}

impl Host {
    pub(crate) fn start(counts: &str) -> Option<Self> {
        let opens = |node: &str| OpenOptions::new().read(true).write(true).open(node).is_ok();
        let can_attach = rustix::process::geteuid().is_root() && opens("/dev/fuse") && opens("/dev/loop-control");
        if pflex_testing::skip_if(!can_attach, "attaching needs root, /dev/fuse and loop devices") {
            return None;
        }
        Some(Self(Cluster::start_with(counts)))
    }

    /// Attaches a volume, with more flags if `words` has them, and returns the path that is printed.
    pub(crate) fn attach(&self, words: &str) -> PathBuf {
        self.expect(0, &format!("volume attach --driver fuse {words}")).trim().into()
    }

    /// Asserts that a command exits with `status` and that its message contains `reason`.
    pub(crate) fn refuses(&self, status: i32, words: &str, reason: &str) {
        let output = self.run(words, &[]);
        let message = stderr(&output);
        assert!(
            output.status.code() == Some(status) && message.contains(reason),
            "{words}: {}: {message}",
            output.status
        );
    }

    /// Waits until the only attachment is in `state`, and returns it.
    pub(crate) fn wait_for_state(&self, state: &str) -> Value {
        let only = || self.json("volume attachments -o json")[0].take();
        eventually(state, || Some(only()).filter(|attachment| attachment["state"] == state))
    }

    /// Waits until `pflex limits` shows this use of a limit of 4,096.
    pub(crate) fn wait_for_limit(&self, name: &str, used: u64) {
        let is_it = |row: &Value| row["name"] == name && row["used"] == used && row["limit"] == 4096;
        wait_for_json(self, "limits", |rows| rows.as_array().is_some_and(|rows| rows.iter().any(is_it)));
    }

    /// Signals the attach service, if it runs, and waits until it has exited.
    pub(crate) fn signal_service(&self, signal: Signal) {
        signal_service_in(&self.attach_root(), signal);
    }

    /// Returns the process that holds the FUSE connection of an attached volume.
    pub(crate) fn holder(&self, volume: &str) -> Option<Pid> {
        let record = std::fs::read(self.attach_root().join(format!("state/{volume}.json"))).ok()?;
        holder_of(serde_json::from_slice::<Value>(&record).ok()?["instance"]["id"].as_str()?)
    }
}

impl Mount {
    /// Runs `mkfs`, unless it is empty, and mounts the device.
    pub(crate) fn new(device: &Path, mkfs: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        if !mkfs.is_empty() {
            sh(&format!("{mkfs} {}", device.display()));
        }
        sh(&format!("mount {} {}", device.display(), dir.path().display()));
        Self(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.0.disable_cleanup(std::thread::panicking());
        let path = self.path().display();
        // After a failure the device may be paused, and the unmount ends only when the volume is detached.
        sh(&if std::thread::panicking() {
            format!("umount --lazy {path} >/dev/null 2>&1 &")
        } else {
            format!("umount {path}")
        });
    }
}

pub(super) fn signal_service_in(root: &Path, signal: Signal) {
    let Ok(lock) = File::open(root.join("run/pid")) else { return };
    let pid = std::io::read_to_string(&lock).ok().and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?));
    // The service holds the lock while it runs, so the pid is not another process's.
    if let (Err(_), Some(pid)) = (lock.try_lock(), pid) {
        let _ = kill_process(pid, signal);
        lock.lock().expect("the lock is released");
    }
}

/// Runs a shell command that must succeed, and returns its output.
pub(crate) fn sh(command: &str) -> String {
    let output = Command::new("sh").args(["-c", command]).output().expect("the shell runs");
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    assert!(output.status.success(), "{command}: {printed} {}", stderr(&output));
    printed
}

fn holder_of(id: &str) -> Option<Pid> {
    std::fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        std::fs::read_link(process.path().join("fd/1")).ok().filter(|file| file.to_string_lossy().contains(id))?;
        Pid::from_raw(process.file_name().to_str()?.parse().ok()?)
    })
}

/// Opens a file or device for IO that bypasses the page cache.
pub(crate) fn open_direct(path: &Path) -> File {
    let direct = rustix::fs::OFlags::DIRECT.bits() as i32;
    OpenOptions::new().read(true).write(true).custom_flags(direct).open(path).expect("it can be opened")
}

pub(crate) fn write_block(file: &File, number: u64, stamp: u64) -> std::io::Result<()> {
    file.write_all_at(&Aligned(block(stamp).try_into().expect("one block")).0, number * BLOCK)
}

pub(crate) fn has_block(file: &File, number: u64, stamp: u64) -> bool {
    let mut read = Aligned([0; BLOCK as usize]);
    file.read_exact_at(&mut read.0, number * BLOCK).expect("the block can be read");
    read.0[..] == block(stamp)
}

pub(crate) fn size_of(device: &Path) -> u64 {
    File::open(device).and_then(|mut device| device.seek(SeekFrom::End(0))).expect("the device has a size")
}
