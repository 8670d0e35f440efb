//! A shell in private mount, PID and IPC namespaces, which runs the steps of the scripts in this folder.
//!
//! The kernel removes its mounts and processes however the run ends, even on SIGKILL.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
};

use crate::{
    chaos::nemeses::{Round, TICK},
    cluster::{Cluster, ClusterError, failed},
};

const LIBRARY: &str = concat!(include_str!("../../../../../scripts/lib/lib.sh"), include_str!("disk.sh"));
/// Answers each step with one line, its `$result`. A step that fails ends the shell.
const MAIN: &str = r#"set -euo pipefail
while read -r step; do result=''; eval "$step" </dev/null >&2; echo "$result"; done"#;
const UNSHARE: &str = "--pdeathsig KILL unshare --mount --pid --ipc --fork --kill-child --mount-proc bash -c";
const LOG: &str = "sandbox.log";

pub(super) struct Sandbox {
    child: Child,
    results: Receiver<String>,
}

pub(super) fn unavailable() -> Option<String> {
    let has_devices = ["/dev/fuse", "/dev/loop-control"].iter().all(|node| Path::new(node).exists());
    (!has_devices || !rustix::process::geteuid().is_root()).then(|| "it needs root, FUSE and loop devices".to_owned())
}

impl Sandbox {
    /// Starts a shell that has the functions of `disk.sh` and of `script`.
    pub(super) fn start(cluster: &Cluster, script: &str) -> Result<Self, ClusterError> {
        let mut command = Command::new("setpriv");
        command.args(UNSHARE.split(' ')).arg([LIBRARY, script, MAIN].concat()).env("cluster_dir", cluster.dir());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let child = File::create(cluster.dir().join(LOG)).and_then(|log| command.stderr(log).spawn());
        let mut child = child.map_err(failed("start a shell in private namespaces"))?;
        let lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        let (sender, results) = mpsc::sync_channel(1);
        thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Self { child, results })
    }

    /// Runs one step, and returns its result.
    pub(super) fn run(&self, round: &Round<'_>, step: &str) -> Result<String, ClusterError> {
        round.journal.note(step);
        writeln!(self.child.stdin.as_ref().expect("stdin is piped"), "{step}").map_err(failed(step))?;
        loop {
            match self.results.recv_timeout(TICK) {
                Ok(result) => return Ok(result),
                Err(RecvTimeoutError::Timeout) if !(round.stop)() => {}
                Err(_) => break,
            }
        }
        let log = fs::read_to_string(round.cluster.dir().join(LOG)).unwrap_or_default();
        let tail = log.rmatch_indices('\n').nth(5).map_or(&*log, |(at, _)| &log[at..]);
        Err(ClusterError::Unexpected(format!("{step} failed: {}", tail.trim())))
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
