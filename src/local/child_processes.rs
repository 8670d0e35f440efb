//! The daemons that this `up` started: detached from its terminal, and monitored only until the cluster is healthy.

use std::{process::Child, time::Instant};

use super::{
    cluster_file::ClusterFile,
    grafana,
    layout::{Layout, Process},
};
use crate::{
    base::error::{Exit, Failure},
    daemon::RunningDaemon,
    host::process::{EXIT_WAIT, daemon_command, exit_of, last_error_line},
};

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

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;
    use crate::local::layout::{DirectoryNumbering, Kind};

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
}
