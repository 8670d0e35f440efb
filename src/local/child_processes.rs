//! The daemons that this `up` started: detached from its terminal, and monitored only until the cluster is healthy.

use std::{
    fs::{self, File, OpenOptions},
    io::{Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use super::{
    cluster_file::ClusterFile,
    grafana,
    names_dirs_ports::{Layout, Process},
};
use crate::{
    daemon::RunningDaemon,
    error::{Exit, Failure},
};

/// A daemon's log file larger than this is rotated at its next start; one old file is kept.
const LOG_LIMIT_BYTES: u64 = 64 << 20;
/// How long a just-killed daemon of a local cluster gets to exit before it counts as still running.
pub(crate) const EXIT_WAIT: Duration = Duration::from_millis(150);
/// How much of a log's tail is searched for the daemon's last error.
const LOG_TAIL_BYTES: u64 = 16 << 10;
/// The `PFLEX_*` variables that daemons inherit. All others are removed, so that they cannot override the configuration
/// files.
const INHERITED_VARIABLES: [&str; 5] =
    ["PFLEX_LOG", "PFLEX_LOG_FORMAT", "PFLEX_METRICS_EVERY_VOLUME", "PFLEX_SEAL_AGE_MS", "PFLEX_TRACE_SLOW_MS"];

/// A daemon that this run of `pflex up` started.
struct ChildProcess {
    process: Process,
    child: Child,
    /// The offset in the daemon's log file at which its output since this `pflex up` begins.
    log_start: u64,
}

/// Whether a daemon that `pflex up` started is still running, or how it ended.
#[derive(PartialEq, Eq, Debug)]
enum ChildState {
    Running,
    /// The daemon that `pflex up` started exited because another instance, `pid`, already held its pid file.
    Replaced {
        pid: i32,
    },
}

impl ChildProcess {
    fn poll(&mut self, layout: &Layout) -> Result<ChildState, Failure> {
        let process = self.process;
        let ended = self.child.try_wait().map_err(|error| Failure::io(format!("watch {process}"), error))?;
        let Some(status) = ended else { return Ok(ChildState::Running) };
        let exit = exit_of(status.code());
        if exit == Exit::Conflict
            && let Some(other) = find(layout, process)?
        {
            return Ok(ChildState::Replaced { pid: other.pid() });
        }
        let log = layout.log_file(process);
        let words = last_error_line(&log, self.log_start).unwrap_or_else(|| status.to_string());
        Err(Failure::new(exit, format!("{process} did not start: {words}"))
            .remedy(format!("its log is {}", log.display())))
    }
}

/// All daemons that this run of `pflex up` started.
#[derive(Default)]
pub(super) struct Children(Vec<ChildProcess>);

impl Children {
    /// Starts one daemon of a local cluster with its configuration file.
    pub(super) fn start(
        &mut self,
        layout: &Layout,
        process: Process,
        cluster_file: &ClusterFile,
    ) -> Result<(), Failure> {
        let failed = |error| Failure::io(format!("start {process}"), error);
        let kind = process.kind.to_string();
        let config = layout.config_file(process);
        let (mut command, log_start) = daemon_command(&kind, &config, layout.log_file(process)).map_err(failed)?;
        if let Some(url) = &cluster_file.otlp {
            command.env("OTEL_EXPORTER_OTLP_ENDPOINT", url);
        }
        if cluster_file.grafana.is_some() {
            command.envs(grafana::variables(cluster_file));
        }
        let child = command.spawn().map_err(failed)?;
        self.0.push(ChildProcess { process, child, log_start });
        Ok(())
    }

    /// Fails with a child's last error and exit status if it has exited. A child that lost a race to another instance
    /// of the same daemon is not a failure: `up` waits for that instance instead.
    pub(super) fn check(&mut self, layout: &Layout) -> Result<(), Failure> {
        let mut failure = None;
        self.0.retain_mut(|started| match started.poll(layout) {
            Ok(ChildState::Running) => true,
            Ok(ChildState::Replaced { pid }) => {
                eprintln!("{} is already running as pid {pid}", started.process);
                false
            }
            Err(why) => {
                failure.get_or_insert(why);
                true
            }
        });
        failure.map_or(Ok(()), Err)
    }

    /// Returns a message for each daemon that exited since the last call; for `pflex up --foreground`.
    pub(super) fn take_exited(&mut self) -> Vec<String> {
        let mut ended = Vec::new();
        self.0.retain_mut(|started| match started.child.try_wait() {
            Ok(Some(status)) => {
                ended.push(format!("{} exited ({status}); run `pflex up` to restart it", started.process));
                false
            }
            Ok(None) | Err(_) => true,
        });
        ended
    }

    /// Kills and stops tracking a daemon that `pflex up` is stopping on purpose.
    pub(super) fn forget(&mut self, process: Process) {
        self.0.retain_mut(|started| {
            if started.process == process {
                // Kill the child directly: the normal stop goes by pid file, which it may not have written yet.
                drop(started.child.kill());
                drop(started.child.wait());
            }
            started.process != process
        });
    }

    /// Kills all started daemons; used when a new cluster fails to start, so there is no data to save.
    pub(super) fn kill(&mut self) {
        for started in &mut self.0 {
            drop(started.child.kill());
            drop(started.child.wait());
        }
        self.0.clear();
    }
}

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

/// Finds a running daemon of the local cluster, even if this run of `pflex up` did not start it.
pub(super) fn find(layout: &Layout, process: Process) -> Result<Option<RunningDaemon>, Failure> {
    RunningDaemon::find(&layout.pid_file(process))
}

/// Returns the running `processes`, after a short wait: a just-killed process keeps its pid and lock until the kernel
/// has torn it down, and would look healthy.
pub(super) fn running_processes(layout: &Layout, processes: &[Process]) -> Result<Vec<Process>, Failure> {
    let mut found = Vec::new();
    for process in processes {
        if let Some(running) = find(layout, *process)? {
            found.push((*process, running));
        }
    }
    let deadline = Instant::now() + EXIT_WAIT;
    let mut alive = Vec::new();
    for (process, running) in found {
        if !running.wait(deadline.saturating_duration_since(Instant::now()))? {
            alive.push(process);
        }
    }
    Ok(alive)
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

/// Passes a daemon's exit status on as that of `pflex up`; death by signal is `Failed`.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::names_dirs_ports::{DirectoryNumbering, Kind};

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

    /// Returns a stand-in for a daemon of `pflex up` that has exited with `status`.
    fn ended(process: Process, status: &str) -> ChildProcess {
        let mut child = Command::new("sh").args(["-c", &format!("exit {status}")]).spawn().unwrap();
        child.wait().unwrap();
        ChildProcess { process, child, log_start: 0 }
    }

    #[test]
    fn losing_a_start_race_is_not_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path().to_owned(), 0, DirectoryNumbering::FromOne);
        let process = layout.process(Kind::Sds, 1);
        fs::create_dir(layout.process_dir(process)).unwrap();

        let refused = Children(vec![ended(process, "4")]).check(&layout).unwrap_err();
        assert_eq!(refused.exit(), Exit::Conflict, "nobody else runs: it was refused for another reason");

        // The test process holds the pid file, standing in for another instance of the daemon that started first.
        let _first = crate::daemon::PidFile::acquire(&layout.pid_file(process)).unwrap();
        let mut children = Children(vec![ended(process, "4")]);
        children.check(&layout).unwrap();
        assert!(children.0.is_empty(), "it is somebody else's now");
        let broken = Children(vec![ended(process, "1")]).check(&layout).unwrap_err();
        assert_eq!(broken.exit(), Exit::Failed, "any other end is one");
    }

    #[test]
    fn a_daemons_status_is_passed_on() {
        assert_eq!(exit_of(Some(4)), Exit::Conflict);
        assert_eq!(exit_of(None), Exit::Failed);
        assert_eq!(exit_of(Some(0)), Exit::Failed, "ending at once is a failure, however politely");
    }
}
