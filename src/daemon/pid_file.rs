//! A daemon's pid file, which identifies the process and proves that it is alive.
//!
//! The daemon holds an exclusive lock on the file, which the kernel releases on exit. So a pid in an unlocked file is
//! stale even if the number was reused, and two daemons never share a directory.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Read as _, Seek as _, Write as _},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

use crate::base::error::{Exit, Failure};

/// How long to retry locking the pid file: another process that checks whether the daemon runs locks it briefly.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// A locked pid file, held for the daemon's lifetime.
#[derive(Debug)]
pub(crate) struct PidFile {
    file: File,
}

impl PidFile {
    /// Locks a daemon's pid file and writes this process's pid into it.
    pub(crate) fn acquire(path: &Path) -> Result<Self, Failure> {
        let failed = |error| Failure::io(format!("pid file {}", path.display()), error);
        let mut file =
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).map_err(failed)?;
        let started = Instant::now();
        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) if started.elapsed() < LOCK_TIMEOUT => std::thread::sleep(LOCK_RETRY),
                Err(TryLockError::WouldBlock) => {
                    let pid = read_pid(&mut file).map_or(String::new(), |pid| format!(" as pid {pid}"));
                    return Err(Failure::new(
                        Exit::Conflict,
                        format!("this daemon is already running{pid} (pid file {})", path.display()),
                    )
                    .remedy("stop the running daemon first"));
                }
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
        }
        file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id())).map_err(failed)?;
        Ok(Self { file })
    }
}

/// Empties the pid file on a clean exit. The kernel releases the lock on any exit.
impl Drop for PidFile {
    fn drop(&mut self) {
        drop(self.file.set_len(0));
    }
}

fn read_pid(file: &mut File) -> Option<i32> {
    let mut text = String::new();
    file.rewind().ok()?;
    file.read_to_string(&mut text).ok()?;
    text.trim().parse().ok().filter(|pid| *pid > 0)
}

/// A pidfd handle to a running daemon, which is immune to pid reuse.
#[derive(Debug)]
pub(crate) struct RunningDaemon {
    pid: i32,
    process: OwnedFd,
    path: PathBuf,
}

impl RunningDaemon {
    /// Returns the daemon that holds a pid file, or `None` if none is running.
    pub(crate) fn find(path: &Path) -> Result<Option<Self>, Failure> {
        let failed = |error| Failure::io(format!("pid file {}", path.display()), error);
        let mut file = match File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        if !is_locked(&file).map_err(failed)? {
            return Ok(None);
        }
        // A daemon locks the file before writing its pid, so an empty locked file means it is starting or exiting.
        let Some(pid) = read_pid(&mut file) else { return Ok(None) };
        let Some(process) = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok()) else {
            return Ok(None);
        };
        // The pid file was locked both before and after the pidfd was opened, so the pid was not reused in between.
        let same = is_locked(&file).map_err(failed)? && is_pflex(pid);
        Ok(same.then(|| Self { pid, process, path: path.to_owned() }))
    }

    pub(crate) const fn pid(&self) -> i32 {
        self.pid
    }

    /// Sends a signal to the daemon. A daemon that has already exited is not an error.
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Failure> {
        match pidfd_send_signal(&self.process, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(Failure::io(format!("signal pid {} ({})", self.pid, self.path.display()), error.into())),
        }
    }

    /// Waits for the daemon to exit; returns `false` on timeout.
    pub(crate) fn wait(&self, limit: Duration) -> Result<bool, Failure> {
        let started = Instant::now();
        loop {
            let left = limit.saturating_sub(started.elapsed());
            let timeout = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
            let mut fds = [PollFd::new(&self.process, PollFlags::IN)];
            match poll(&mut fds, Some(&timeout)) {
                Ok(0) => return Ok(false),
                Ok(_) => return Ok(true),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(Failure::io(format!("wait for pid {}", self.pid), error.into())),
            }
        }
    }
}

/// Whether another process has the pid file locked. The check briefly takes a shared lock.
fn is_locked(file: &File) -> io::Result<bool> {
    match file.try_lock_shared() {
        Ok(()) => file.unlock().map(|()| false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Checks that the process is pflex, as a last safeguard before signalling it.
fn is_pflex(pid: i32) -> bool {
    is_pflex_command(&String::from_utf8_lossy(&std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()))
}

/// Whether a process's command line is that of pflex; a renamed binary is recognized by its daemon arguments.
fn is_pflex_command(command: &str) -> bool {
    let mut words = command.split('\0');
    let name = Path::new(words.next().unwrap_or_default()).file_name().unwrap_or_default();
    name.to_string_lossy().starts_with("pflex")
        || (matches!(words.next(), Some("mdm" | "sds" | "sdc" | "mgmt"))
            && words.any(|word| word.starts_with("--config")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_daemon_is_refused_and_names_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        let first = PidFile::acquire(&path).unwrap();
        let failure = PidFile::acquire(&path).unwrap_err();
        assert_eq!(failure.exit(), Exit::Conflict);
        assert!(failure.to_string().contains(&format!("as pid {}", std::process::id())), "{failure}");
        drop(first);
        PidFile::acquire(&path).unwrap();
    }

    #[test]
    fn a_daemon_is_known_under_any_name_of_the_binary() {
        let is = |line: &str| is_pflex_command(&line.replace(' ', "\0"));
        assert!(is("/usr/bin/pflex sds") && is("/opt/old-pflex sds --config /c/sds1/config.toml --detach"));
        assert!(!is("flock /c/sds1/pid sleep 9") && !is("man sds") && !is(""));
    }

    #[test]
    fn a_stale_pid_is_not_trusted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        assert!(RunningDaemon::find(&path).unwrap().is_none(), "no file");
        // The test process is running but does not hold the pid file's lock, so its pid in the file is stale.
        std::fs::write(&path, std::process::id().to_string()).unwrap();
        assert!(RunningDaemon::find(&path).unwrap().is_none(), "an unlocked file");
    }

    #[test]
    fn the_holder_of_the_lock_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        let _held = PidFile::acquire(&path).unwrap();
        // The test process passes for a pflex daemon, because test binaries are named pflex-<hash>.
        let running = RunningDaemon::find(&path).unwrap().unwrap();
        assert_eq!(running.pid(), std::process::id() as i32);
        assert!(!running.wait(Duration::ZERO).unwrap(), "it has not ended");
    }
}
