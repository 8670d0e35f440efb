//! Finds and signals a process of the test cluster, safe against pid reuse.

use std::{fmt, fs, io, os::fd::OwnedFd, path::Path, time::Duration};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

/// The kind of a daemon in the test cluster: metadata manager, storage server or client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A metadata manager process of the test cluster.
    Mdm,
    /// A storage server process of the test cluster.
    Sds,
    /// A storage client process of the test cluster, which serves volumes over NBD.
    Sdc,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mdm => "mdm",
            Self::Sds => "sds",
            Self::Sdc => "sdc",
        })
    }
}

/// Identifies one daemon. Its display name is also the name of its directory and of its object in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Process {
    /// Whether this test cluster process is a metadata manager, a storage server or a client.
    pub role: Role,
    /// The process's index among the test cluster's daemons of its role, from 0; names count from 1.
    pub index: u32,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.role, self.index + 1)
    }
}

/// A pidfd for a process that was running when it was found. Never refers to a later process with the same pid.
#[derive(Debug)]
pub struct Running {
    handle: OwnedFd,
}

impl Running {
    /// Finds the process that wrote `pid_file`, if it is running with `config` on its command line. A zombie has no
    /// command line, so it is not found.
    pub fn find(pid_file: &Path, config: &Path) -> Option<Self> {
        let pid: i32 = fs::read_to_string(pid_file).ok()?.trim().parse().ok()?;
        let handle = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        // Checked after opening the pidfd: if the pid still belongs to the daemon, the pidfd refers to it too.
        let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let config = config.as_os_str().as_encoded_bytes();
        command.split(|byte| *byte == 0).any(|word| word == config).then_some(Self { handle })
    }

    /// Sends a signal. Does nothing if the process has exited.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(&self.handle, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits up to `limit` for the process to exit, and returns whether it did.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn wait(&self, limit: Duration) -> io::Result<bool> {
        let timeout = Timespec { tv_sec: limit.as_secs() as i64, tv_nsec: limit.subsec_nanos().into() };
        loop {
            match poll(&mut [PollFd::new(&self.handle, PollFlags::IN)], Some(&timeout)) {
                Ok(ready) => return Ok(ready > 0),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    /// Spawns a shell that blocks on stdin, with `config` on its command line.
    fn sleeper(config: &Path) -> Child {
        Command::new("sh").args(["-c", "read line"]).arg(config).stdin(std::process::Stdio::piped()).spawn().unwrap()
    }

    #[test]
    fn only_the_process_with_that_configuration_is_found_and_it_dies() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("config.toml");
        let pid_file = dir.path().join("pid");
        assert!(Running::find(&pid_file, &config).is_none(), "no pid file");
        let mut child = sleeper(&config);
        fs::write(&pid_file, format!("{}\n", child.id())).unwrap();
        assert!(Running::find(&pid_file, &dir.path().join("other")).is_none(), "the pid belongs to another process");
        // The command line appears in `/proc` shortly after the spawn.
        let found = std::iter::repeat_with(|| Running::find(&pid_file, &config)).flatten().next().expect("endless");
        assert!(!found.wait(Duration::ZERO).unwrap());
        found.signal(Signal::KILL).unwrap();
        assert!(found.wait(Duration::from_secs(60)).unwrap());
        assert!(Running::find(&pid_file, &config).is_none(), "a zombie is not found");
        child.wait().unwrap();
        found.signal(Signal::KILL).unwrap();
    }
}
