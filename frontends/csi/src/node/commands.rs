//! Runs external programs, such as `mkfs` and `mount`, on a volume.
//!
//! Anything that can block on a device's IO runs in a child: the wait is uninterruptible, and in a thread it would
//! keep a killed plugin from exiting. A child can therefore outlive the plugin. Its output goes to a file that is
//! locked with `flock`, so it holds the lock until it exits, and the next plugin waits for it. A pipe would kill the
//! child with SIGPIPE when the plugin exits.

use std::fs::{File, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tonic::Status;

use super::{Deadline, cannot};

/// How long a call waits for a program of an earlier plugin. The kubelet gives up after two minutes.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// How much of the end of a program's output is read. `dumpe2fs -h` prints about 2 KiB.
const MAX_OUTPUT_BYTES: u64 = 16 << 10;
/// How many words of the output an error quotes. Kubernetes truncates an event at 1 KiB.
const MAX_QUOTED_WORDS: usize = 60;

/// The locked output file of one volume.
pub(super) struct CommandRunner(File);

/// How a program ended, and what it wrote to stdout and stderr.
pub(super) struct Output {
    program: &'static str,
    pub(super) status: ExitStatus,
    pub(super) text: String,
}

impl CommandRunner {
    pub(super) async fn lock(path: &Path) -> Result<Self, Status> {
        let file = File::options().read(true).append(true).create(true).open(path).map_err(cannot("create", path))?;
        let deadline = Deadline::after(LOCK_TIMEOUT);
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self(file)),
                Err(TryLockError::Error(error)) => return Err(cannot("lock", path)(error)),
                Err(TryLockError::WouldBlock) if deadline.wait().await => {}
                Err(TryLockError::WouldBlock) => {
                    let cause = "a program that the previous node plugin started, such as mkfs, is still running";
                    return Err(Status::aborted(format!("{cause}; if its IO is paused, see `pflex status`")));
                }
            }
        }
    }

    /// Runs a program that must succeed, and returns its output.
    pub(super) async fn run(&self, program: &'static str, arguments: &[&str]) -> Result<String, Status> {
        let output = self.output(program, arguments).await?;
        if output.status.success() { Ok(output.text) } else { Err(Status::internal(output.failure())) }
    }

    /// Runs a program, whatever its exit status.
    pub(super) async fn output(&self, program: &'static str, arguments: &[&str]) -> Result<Output, Status> {
        let ran = async {
            self.0.set_len(0)?;
            let mut command = tokio::process::Command::new(program);
            command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null());
            let status = command.stdout(self.0.try_clone()?).stderr(self.0.try_clone()?).status().await?;
            let length = self.0.metadata()?.len();
            let mut end = vec![0; length.min(MAX_OUTPUT_BYTES) as usize];
            self.0.read_exact_at(&mut end, length.saturating_sub(MAX_OUTPUT_BYTES))?;
            std::io::Result::Ok(Output { program, status, text: String::from_utf8_lossy(&end).into_owned() })
        };
        ran.await.map_err(cannot("run", program))
    }
}

impl Output {
    /// Describes the failure on one line. It omits the arguments, because mount options may be confidential.
    pub(super) fn failure(&self) -> String {
        let words: Vec<_> = self.text.split_whitespace().collect();
        let end = words[words.len().saturating_sub(MAX_QUOTED_WORDS)..].join(" ");
        format!("{} failed ({}): {end}", self.program, self.status)
    }

    /// Returns the value of the line `KEY<separator>VALUE`.
    pub(super) fn field(&self, key: &str, separator: char) -> Option<&str> {
        self.text.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(separator)?.trim()))
    }
}
