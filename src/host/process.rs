//! Starts and stops a daemon without systemd, and finds out why it has ended.

use std::{
    fmt::Display,
    fs::{self, File, OpenOptions},
    io::{Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    daemon::RunningDaemon,
};

/// A daemon's log file larger than this is rotated at its next start; one old file is kept.
const LOG_LIMIT_BYTES: u64 = 64 << 20;
/// How long a just-killed daemon gets to exit before it counts as still running.
pub(crate) const EXIT_WAIT: Duration = Duration::from_millis(150);
/// How much of a log's tail is searched for the daemon's last error.
const LOG_TAIL_BYTES: u64 = 16 << 10;
/// The `PFLEX_*` variables that daemons inherit. All others are removed, so that they cannot override the configuration
/// files.
const INHERITED_VARIABLES: [&str; 5] =
    ["PFLEX_LOG", "PFLEX_LOG_FORMAT", "PFLEX_METRICS_EVERY_VOLUME", "PFLEX_SEAL_AGE_MS", "PFLEX_TRACE_SLOW_MS"];
/// Time for all daemons of one kind to stop after SIGTERM: an SDC drains for 5 s, an SDS checkpoints, an MDM transfers
/// leadership.
pub(crate) const STOP_GRACE: Duration = Duration::from_secs(15);
/// Time to wait after SIGKILL, which takes effect once the current system call ends.
const KILL_WAIT: Duration = Duration::from_secs(5);

/// Returns the command that runs a detached daemon, and the offset in `log` at which its output begins.
pub(crate) fn daemon_command(kind: &str, config: &Path, log: PathBuf) -> std::io::Result<(Command, u64)> {
    let log = open_log(log)?;
    let log_start = log.metadata()?.len();
    let mut command = Command::new(std::env::current_exe()?);
    remove_overrides(command.arg(kind).arg("--config").arg(config).arg("--detach"));
    // A daemon must not keep a working directory that may be unmounted or removed.
    command.current_dir("/").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    Ok((command, log_start))
}

/// Keeps this process's `PFLEX_*` variables from a daemon, except [`INHERITED_VARIABLES`].
pub(crate) fn remove_overrides(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("PFLEX_") && !INHERITED_VARIABLES.contains(&&*text) {
            command.env_remove(&name);
        }
    }
}

pub(crate) fn open_log(path: PathBuf) -> std::io::Result<File> {
    if fs::metadata(&path).is_ok_and(|metadata| metadata.len() > LOG_LIMIT_BYTES) {
        fs::rename(&path, path.with_extension("old"))?;
    }
    OpenOptions::new().append(true).create(true).open(path)
}

/// The last error line after offset `start` of a daemon's log file, else its last line.
pub(crate) fn last_error_line(path: &PathBuf, start: u64) -> Option<String> {
    let mut file = File::open(path).ok()?;
    let end = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(start.max(end.saturating_sub(LOG_TAIL_BYTES)))).ok()?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let lines = || text.lines().rev().map(str::trim).filter(|line| !line.is_empty());
    let error = lines().find_map(|line| line.strip_prefix("error: "));
    error.or_else(|| lines().next()).map(ToOwned::to_owned)
}

/// Passes a daemon's exit status on as the command's; death by signal is `Failed`.
pub(crate) fn exit_of(code: Option<i32>) -> Exit {
    match code {
        Some(2) => Exit::Usage,
        Some(3) => Exit::NotFound,
        Some(4) => Exit::Conflict,
        Some(5) => Exit::NotAllowed,
        Some(6) => Exit::Unreachable,
        Some(7) => Exit::TimedOut,
        Some(_) | None => Exit::Failed,
    }
}

/// Stops these daemons together, and kills those that outlast `timeout`.
pub(crate) fn terminate(running: Vec<(impl Display, RunningDaemon)>, timeout: Duration) -> Result<(), Failure> {
    running.iter().try_for_each(|(_, found)| found.signal(Signal::TERM))?;
    let deadline = Instant::now() + timeout;
    for (process, found) in running {
        if found.wait(deadline.saturating_duration_since(Instant::now()))? {
            eprintln!("{process} stopped");
            continue;
        }
        eprintln!("{process} (pid {}) did not exit within {}; killing it", found.pid(), format_duration(timeout));
        found.signal(Signal::KILL)?;
        if !found.wait(KILL_WAIT)? {
            return Err(Failure::new(Exit::TimedOut, format!("{process} (pid {}) cannot be killed", found.pid()))
                .remedy("the process is stuck in the kernel, probably in disk IO; check its log and dmesg"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_line_comes_from_this_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let before = "INFO started\nerror: data port is taken\nINFO bye\n";
        let after = "INFO again\n";
        fs::write(&path, format!("{before}{after}")).unwrap();
        assert_eq!(last_error_line(&path, 0).as_deref(), Some("data port is taken"));
        assert_eq!(last_error_line(&path, before.len() as u64).as_deref(), Some("INFO again"));
        assert_eq!(last_error_line(&dir.path().join("none"), 0), None);
    }

    #[test]
    fn a_daemons_status_is_passed_on() {
        assert_eq!(exit_of(Some(4)), Exit::Conflict);
        assert_eq!(exit_of(None), Exit::Failed);
        assert_eq!(exit_of(Some(0)), Exit::Failed, "ending at once is a failure, however politely");
    }
}
