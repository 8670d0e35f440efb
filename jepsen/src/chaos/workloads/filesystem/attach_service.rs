//! A private attach service, which leaves no device or process behind.

use std::{fs::File, path::PathBuf, process::Command, sync::mpsc, thread, time::Duration};

use rustix::process::{Pid, Signal, kill_process};

use super::{
    super::support::{CliError, Client},
    VOLUME,
};
use crate::command_line::print_note;

/// Longer than a command's own timeout.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The service that attaches the workload's volume. `pflex volume attach` starts its process.
#[derive(Debug)]
pub(super) struct AttachService {
    client: Client,
    root: PathBuf,
}

impl AttachService {
    pub(super) fn new(client: Client) -> Self {
        Self { root: client.context.dir.join("attach"), client }
    }

    /// Attaches the volume through an SDC to which it is mapped, and returns the device.
    pub(super) fn attach(&self, sdc: u32) -> Result<PathBuf, CliError> {
        let mut command = self.command();
        // A relative `--client-dir`, because commands are split at whitespace and the run's directory may contain some.
        command.current_dir(self.client.context.access.client_dir(sdc).expect("the cluster has two SDCs"));
        // `--shared`, because the volume is mapped to both SDCs. Only one uses it at a time.
        let words = format!("volume attach {VOLUME} --driver fuse --client-dir data --shared");
        self.client.run_with(command, "attach", &words).map(PathBuf::from)
    }

    /// Removes the device. This is refused until the unmount is complete.
    pub(super) fn detach(&self) -> Result<(), CliError> {
        self.client.run_with(self.command(), "detach", &format!("volume detach {VOLUME}")).map(drop)
    }

    /// Removes the device even if it is in use or the cluster is dead. Its waiting IO fails.
    pub(super) fn force_detach(&self) -> Result<(), CliError> {
        let words = format!("volume detach {VOLUME} --force");
        let detach = || self.client.numbered(1).run_with(self.command(), "detach", &words).map(drop);
        // A new process inherits the workload's open files. If it is the last to close them, it unmounts the file
        // system before it can run, which waits for IO that only a second detach ends.
        thread::scope(|scope| {
            let (sender, first) = mpsc::channel();
            scope.spawn(move || drop(sender.send(detach())));
            first.recv_timeout(STUCK_AFTER).unwrap_or_else(|_| detach())
        })
    }

    fn command(&self) -> Command {
        let mut command = self.client.context.access.command();
        command.env("PFLEX_ATTACH_ROOT", &self.root);
        command
    }

    /// Kills the service, if it runs, and waits until it has exited.
    fn kill(&self) {
        let Ok(lock) = File::open(self.root.join("run/pid")) else { return };
        let pid = std::io::read_to_string(&lock).ok().and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?));
        // The service holds the lock while it runs, so the pid is not another process's.
        if let (Err(_), Some(pid)) = (lock.try_lock(), pid)
            && kill_process(pid, Signal::KILL).is_ok()
        {
            drop(lock.lock());
        }
    }
}

impl Drop for AttachService {
    fn drop(&mut self) {
        match self.force_detach() {
            Ok(()) => self.kill(),
            // Killing the service now would leave a device whose IO waits forever.
            Err(error) => {
                print_note(format!("warning: {error}; repeat it with PFLEX_ATTACH_ROOT={}", self.root.display()))
            }
        }
    }
}
