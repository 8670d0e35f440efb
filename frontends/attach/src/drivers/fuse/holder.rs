//! The process that keeps a FUSE connection and its journal open while the attach service restarts.
//!
//! It is `sleep`, with the two as its standard input and output: it never needs an upgrade, and killing every pflex
//! process does not hit it. The journal's name identifies it.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, WaitId, WaitIdOptions};
use uuid::Uuid;

use super::host_cgroup::leave_container_cgroup;
use crate::{lock, sdc_socket::wait};

/// The holders' pids by attachment. `/proc` is searched once; a pid is checked before it is used.
static PIDS: LazyLock<Mutex<HashMap<Uuid, Pid>>> = LazyLock::new(|| {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| Pid::from_raw(process.file_name().to_str()?.parse().ok()?));
    let own = rustix::process::getpid();
    Mutex::new(pids.filter(|pid| *pid != own).filter_map(|pid| Some((attachment_of(pid)?, pid))).collect())
});

/// A running holder. Dropping this leaves it running.
#[derive(Debug)]
pub(super) struct Holder {
    id: Uuid,
    process: OwnedFd,
}

impl Holder {
    pub(super) fn start(id: Uuid, connection: &File, journal: &File) -> io::Result<Self> {
        let mut sleep = Command::new("sleep");
        sleep.arg(i32::MAX.to_string()).current_dir("/").process_group(0);
        sleep.stdin(connection.try_clone()?).stdout(journal.try_clone()?).stderr(Stdio::null());
        let mut child = sleep.spawn().map_err(|error| io::Error::other(format!("cannot run `sleep`: {error}")))?;
        let pid = Pid::from_child(&child);
        let holder = rustix::process::pidfd_open(pid, PidfdFlags::empty()).map(|process| Self { id, process });
        // Fail now, not after a restart, if this process may not take the files back.
        let holder = holder.map_err(io::Error::from).and_then(|holder| holder.files().map(|_| holder));
        let holder = holder.and_then(|holder| leave_container_cgroup(pid).map(|()| holder));
        if holder.is_ok() {
            lock(&PIDS).insert(id, pid);
        } else {
            let _ = child.kill().and_then(|()| child.wait());
        }
        holder
    }

    pub(super) fn find(id: Uuid) -> io::Result<Option<Self>> {
        let Some(pid) = lock(&PIDS).get(&id).copied() else { return Ok(None) };
        match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Ok(process) => Ok((attachment_of(pid) == Some(id)).then_some(Self { id, process })),
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the FUSE connection and the journal.
    pub(super) fn files(&self) -> io::Result<(File, File)> {
        let take = |fd| {
            let taken = rustix::process::pidfd_getfd(&self.process, fd, PidfdGetfdFlags::empty());
            taken.map_err(|error| io::Error::other(format!("pidfd_getfd needs Linux 5.6 and CAP_SYS_PTRACE: {error}")))
        };
        Ok((take(0)?.into(), take(1)?.into()))
    }

    pub(super) fn has_exited(&self) -> bool {
        self.exits_within(Duration::ZERO)
    }

    /// Ends the holder, and reaps it if it is a child of this process.
    pub(super) fn stop(&self) {
        let _already_exited = rustix::process::pidfd_send_signal(&self.process, Signal::KILL);
        if self.exits_within(Duration::from_secs(5)) {
            let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
            let _not_a_child = rustix::process::waitid(WaitId::PidFd(self.process.as_fd()), options);
        }
        lock(&PIDS).remove(&self.id);
    }

    fn exits_within(&self, timeout: Duration) -> bool {
        let mut fds = [PollFd::new(&self.process, PollFlags::IN)];
        wait(&mut fds, timeout).is_ok() && !fds[0].revents().is_empty()
    }
}

/// Returns the attachment whose files a process holds. Any user can give a memory file such a name, so both the process
/// and the file must be root's. Opens no file, so that a shortage of descriptors does not hide a holder.
fn attachment_of(pid: Pid) -> Option<Uuid> {
    let process = format!("/proc/{}", pid.as_raw_nonzero());
    let journal = format!("{process}/fd/1");
    let name = std::fs::read_link(&journal).ok()?;
    let id = name.to_str()?.strip_prefix("/memfd:pflex-")?.strip_suffix(" (deleted)")?.parse().ok()?;
    let is_ours =
        |path: &str| rustix::fs::stat(path).is_ok_and(|stat| stat.st_uid == rustix::process::geteuid().as_raw());
    // The name is read again, because another user's process could have swapped the file before it became root's.
    (is_ours(&process) && is_ours(&journal) && std::fs::read_link(&journal).ok()? == name).then_some(id)
}
