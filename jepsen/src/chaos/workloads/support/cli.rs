//! Runs `pflex` commands as operations of the journal.

use std::{
    io,
    os::unix::process::CommandExt as _,
    process::{Command, Output, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{Client, Halt};
use crate::chaos::journal::Outcome;

const EXIT_NOT_FOUND: i32 = 3;
/// Longer than most faults, and short enough that a nemesis does not wait long for the metadata gate.
const COMMAND_TIMEOUT: &str = "20s";
const ABORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A `pflex` command that did not succeed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("pflex {words}: {message}")]
pub(crate) struct CliError {
    status: Option<i32>,
    words: String,
    message: String,
}

impl CliError {
    /// Whether the command was refused: usage, not found, conflict or not allowed. After any other failure it may have
    /// taken effect, or may do so later.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self.status, Some(2..=5))
    }
}

/// A row of `volume list` or `snapshot list`.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ListedVolume {
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) pool: Option<String>,
    pub(crate) mapped_to: Vec<String>,
}

impl Client {
    /// Runs a command, split at whitespace, without entering the metadata gate. Returns its stdout. The command
    /// is killed if the workload is aborted, because it would wait for a dead cluster until its timeout.
    pub(crate) fn run(&self, operation: &str, words: &str) -> Result<String, CliError> {
        self.execute(self.context.access.command(), operation, words, &|| self.phase.is_aborted())
    }

    /// Like [`Self::run`], for a `pflex` command that the caller has prepared. It is never killed, so it can clean up.
    pub(crate) fn run_with(&self, command: Command, operation: &str, words: &str) -> Result<String, CliError> {
        self.execute(command, operation, words, &|| false)
    }

    fn execute(
        &self,
        mut command: Command,
        operation: &str,
        words: &str,
        abort: &dyn Fn() -> bool,
    ) -> Result<String, CliError> {
        // In its own process group, the command survives a Ctrl-C, so the workload can still finish cleanly.
        command.args(words.split_whitespace()).args(["--timeout", COMMAND_TIMEOUT]).process_group(0);
        let invoke = self.invoke(operation, json!(words));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
        let (status, message) = match output_unless(command, abort) {
            Ok(output) if output.status.success() => {
                self.complete(invoke, Outcome::Ok, Value::Null);
                return Ok(text(&output.stdout));
            }
            Ok(output) => (output.status.code(), text(&output.stderr)),
            Err(error) => (None, error.to_string()),
        };
        let error = CliError { status, words: words.to_owned(), message };
        self.complete(invoke, if error.is_refusal() { Outcome::Fail } else { Outcome::Unknown }, json!(error.message));
        Err(error)
    }

    /// Runs a command that changes metadata.
    pub(crate) fn change(&self, operation: &str, words: &str) -> Result<String, CliError> {
        let _open = self.context.gate.enter();
        self.run(operation, words)
    }

    /// Runs a command that removes something, which may be gone already.
    pub(crate) fn remove(&self, operation: &str, words: &str) -> Result<(), CliError> {
        match self.change(operation, words) {
            Err(error) if error.status != Some(EXIT_NOT_FOUND) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Repeats a command that only reads until it succeeds, and parses its JSON output.
    pub(crate) fn query<T: DeserializeOwned>(&self, words: &str) -> Result<T, Halt> {
        let text = self.phase.retry(|| self.run("list", &format!("{words} -o json")))?;
        serde_json::from_str(&text).map_err(|error| Halt::GaveUp(format!("pflex {words}: {error}")))
    }

    /// Lists the snapshots and volumes whose names begin with `prefix`. The two lists are not read atomically.
    pub(crate) fn list(&self, prefix: &str) -> Result<Vec<ListedVolume>, Halt> {
        let mut listed = Vec::new();
        for words in ["snapshot list", "volume list"] {
            let rows: Vec<ListedVolume> = self.query(words)?;
            listed.extend(rows.into_iter().filter(|row| row.name.starts_with(prefix)));
        }
        Ok(listed)
    }

    /// Unmaps and deletes the snapshots and volumes whose names begin with `prefix`.
    pub(crate) fn delete_all(&self, prefix: &str) -> Result<(), Halt> {
        self.delete_unless(prefix, |_| false)
    }

    /// Like [`Self::delete_all`], but spares each name that `is_kept`.
    pub(crate) fn delete_unless(&self, prefix: &str, is_kept: impl Fn(&str) -> bool) -> Result<(), Halt> {
        let delete = |ListedVolume { name, mapped_to, .. }: &ListedVolume| {
            for sdc in mapped_to {
                // The deletion decides: an unmap also fails if it took effect while a server is unreachable.
                drop(self.remove("unmap", &format!("volume unmap {name} {sdc} --yes")));
            }
            let noun = if name.contains('@') { "snapshot" } else { "volume" };
            self.remove("delete", &format!("{noun} delete {name} --yes"))
        };
        while let Err(error) = self.list(prefix)?.iter().filter(|row| !is_kept(&row.name)).try_for_each(delete) {
            self.phase.back_off(error)?;
        }
        Ok(())
    }
}

/// Like [`Command::output`], but kills the command once `abort` returns true.
fn output_unless(mut command: Command, abort: &dyn Fn() -> bool) -> io::Result<Output> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pid = Pid::from_child(&child);
    let (sender, receiver) = mpsc::sync_channel(1);
    // Polling for the exit would record it late, which weakens the checks of what follows a command.
    thread::spawn(move || sender.send(child.wait_with_output()));
    loop {
        match receiver.recv_timeout(ABORT_POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) if abort() => {
                // The signal fails only if the command has just exited.
                kill_process(pid, Signal::KILL).ok();
                return receiver.recv().map_err(io::Error::other)?;
            }
            Err(RecvTimeoutError::Timeout) => {}
            result => return result.map_err(io::Error::other)?,
        }
    }
}
