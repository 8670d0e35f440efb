//! Starts, stops and pauses the test cluster's daemons, and notices those that exit by themselves.

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io,
    path::Path,
    process::Stdio,
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{Cluster, ClusterError, Process, UP_TIMEOUT, failed, process_signals};

/// Timeout for a process to exit after a signal. After SIGTERM it first hands over its roles.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a new daemon to write its pid file, which is the first thing that it does.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of log lines quoted in the report of a test cluster's daemon that exited unexpectedly.
const LAST_LINES: usize = 4;

impl Cluster {
    /// Kills a process with SIGKILL and waits until it has exited.
    ///
    /// # Errors
    /// If the process was not running, or does not exit.
    pub fn kill(&mut self, process: Process) -> Result<(), ClusterError> {
        self.end(process, Signal::KILL)
    }

    /// Stops a process with SIGTERM and waits until it has exited.
    ///
    /// # Errors
    /// If the process was not running, or does not exit.
    pub fn terminate(&mut self, process: Process) -> Result<(), ClusterError> {
        self.end(process, Signal::TERM)
    }

    fn end(&mut self, process: Process, signal: Signal) -> Result<(), ClusterError> {
        let found = self.find(process).ok_or(ClusterError::NotRunning(process))?;
        self.expected.remove(&process);
        found.signal(signal).map_err(failed(format!("signal {process}")))?;
        self.wait_until_gone(process, &found)
    }

    /// Kills all processes as simultaneously as possible, and waits until they have exited.
    ///
    /// # Errors
    /// If a process does not exit.
    pub fn kill_all(&mut self) -> Result<(), ClusterError> {
        self.expected.clear();
        let all = self.processes();
        let found: Vec<_> = all.iter().filter_map(|process| Some((*process, self.find(*process)?))).collect();
        for (process, one) in &found {
            one.signal(Signal::KILL).map_err(failed(format!("kill {process}")))?;
        }
        found.iter().try_for_each(|(process, one)| self.wait_until_gone(*process, one))
    }

    fn wait_until_gone(&mut self, process: Process, found: &process_signals::Running) -> Result<(), ClusterError> {
        let gone = found.wait(EXIT_TIMEOUT).map_err(failed(format!("wait for {process}")))?;
        self.reap();
        if gone { Ok(()) } else { Err(ClusterError::DidNotExit(process)) }
    }

    /// Freezes a process with SIGSTOP, leaving its connections open.
    ///
    /// # Errors
    /// If the process is not running.
    pub fn pause(&self, process: Process) -> Result<(), ClusterError> {
        self.signal(process, Signal::STOP)
    }

    /// Resumes a paused process with SIGCONT.
    ///
    /// # Errors
    /// If the process is not running.
    pub fn resume(&self, process: Process) -> Result<(), ClusterError> {
        self.signal(process, Signal::CONT)
    }

    /// Has a server add the devices that are new in its configuration.
    ///
    /// # Errors
    /// If the process is not running.
    pub fn reload(&self, server: Process) -> Result<(), ClusterError> {
        self.signal(server, Signal::HUP)
    }

    fn signal(&self, process: Process, signal: Signal) -> Result<(), ClusterError> {
        let found = self.find(process).ok_or(ClusterError::NotRunning(process))?;
        found.signal(signal).map_err(failed(format!("signal {process}")))
    }

    /// Starts one process the way `up` would, and waits for its pid file: otherwise a following `up` would start it
    /// again and hit a port conflict. If the process exits instead, [`Self::take_crashed`] reports that.
    ///
    /// # Errors
    /// If the process cannot be spawned.
    pub fn start_one(&mut self, process: Process) -> Result<(), ClusterError> {
        self.reap();
        let what = || format!("start {process}");
        let log = OpenOptions::new().append(true).create(true).open(self.log_file(process)).map_err(failed(what()))?;
        let mut command = self.binary(|| self.host(process));
        command.current_dir(self.process_dir(process));
        command.arg(process.role.to_string()).arg("--config").arg(self.config_file(process)).arg("--detach");
        self.daemon_environment(&mut command);
        command.envs(self.own_environment.get(&process).into_iter().flatten().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed(what()))?).stderr(log);
        let child = command.spawn().map_err(failed(what()))?;
        let pid = child.id();
        self.children.push((process, child));
        self.expected.insert(process);
        let started = Instant::now();
        while started.elapsed() < START_TIMEOUT && self.find(process).is_none() && self.is_our_child(process) {
            thread::sleep(START_POLL_INTERVAL);
            self.reap();
        }
        if self.own_environment.contains_key(&process) {
            // libfaketime creates these for child processes, and would leak them at SIGKILL. The daemon has them open.
            for name in ["faketime_shm", "sem.faketime_sem"] {
                drop(fs::remove_file(format!("/dev/shm/{name}_{pid}")));
            }
        }
        Ok(())
    }

    /// Starts the stopped processes one by one and waits until the cluster is healthy, or until one of them exits.
    pub(super) fn start_stopped(&mut self) -> Result<(), ClusterError> {
        for process in self.processes() {
            if self.find(process).is_none() {
                self.start_one(process)?;
            }
        }
        self.wait_while_running(UP_TIMEOUT, || self.health())
    }

    /// Sets additional environment variables for one daemon, from its next start on.
    pub fn set_environment(&mut self, process: Process, variables: Vec<(String, String)>) {
        self.own_environment.insert(process, variables);
    }

    /// Restarts the servers, and never starts them through `pflex up` again, which passes on no `PFLEX_SDS_*` variable.
    ///
    /// # Errors
    /// If a server does not stop or start.
    pub fn restart_servers_directly(&mut self) -> Result<(), ClusterError> {
        for server in self.processes_of(super::Role::Sds) {
            self.own_environment.entry(server).or_default();
            self.terminate(server)?;
        }
        self.start_stopped()
    }

    /// Polls `probe` until it succeeds, for at most `limit`. Gives up as soon as a process exits unexpectedly, because
    /// nothing would restart it.
    ///
    /// # Errors
    /// The end of that process's log, or the last error of `probe`.
    pub fn wait_while_running<T>(
        &self,
        limit: Duration,
        probe: impl Fn() -> Result<T, ClusterError>,
    ) -> Result<T, ClusterError> {
        let exited = || self.expected.iter().copied().find(|process| self.find(*process).is_none());
        self.wait_for(limit, probe, &|| exited().is_some()).map_err(|error| match exited() {
            None => error,
            Some(process) => ClusterError::Unexpected(format!(
                "{process} exited unexpectedly; the end of its log:\n{}",
                self.last_lines(process)
            )),
        })
    }

    /// Returns the processes that exited without being killed, with their last log lines. Each is reported once.
    pub fn take_crashed(&mut self) -> Vec<(Process, String)> {
        self.reap();
        let started: BTreeSet<_> = self.children.iter().map(|(process, _)| *process).collect();
        let gone = |process: &Process| !started.contains(process) && self.find(*process).is_none();
        let crashed: Vec<_> = self.expected.iter().copied().filter(gone).collect();
        for process in &crashed {
            self.expected.remove(process);
        }
        crashed.into_iter().map(|process| (process, self.last_lines(process))).collect()
    }

    /// Returns the panic messages in the logs of all daemons that ever ran, including the workloads' own.
    pub fn panics(&self) -> Vec<String> {
        panics_in(self.dir()).unwrap_or_else(|error| vec![format!("cannot search the logs for panics: {error}")])
    }

    pub(super) fn find(&self, process: Process) -> Option<process_signals::Running> {
        process_signals::Running::find(&self.process_dir(process).join("pid"), &self.config_file(process))
    }

    /// Returns the id of a running process.
    pub fn pid(&self, process: Process) -> Option<u32> {
        self.find(process)?;
        fs::read_to_string(self.process_dir(process).join("pid")).ok()?.trim().parse().ok()
    }

    fn last_lines(&self, process: Process) -> String {
        let log = fs::read(self.log_file(process)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log).into_owned();
        let lines: Vec<_> = log.lines().rev().take(LAST_LINES).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join("\n")
    }

    fn is_our_child(&self, process: Process) -> bool {
        self.children.iter().any(|(child, _)| *child == process)
    }

    fn reap(&mut self) {
        self.children.retain_mut(|(_, child)| matches!(child.try_wait(), Ok(None)));
    }
}

/// Returns the panic messages in every `*/log` of `dir`, each with the name of its directory.
fn panics_in(dir: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let log = fs::read(entry.path().join("log")).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let panics = log.lines().filter(|line| line.contains("panicked at"));
        found.extend(panics.map(|line| format!("{}: {line}", entry.file_name().display())));
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_of_a_workloads_own_daemon_is_found() {
        let dir = tempfile::tempdir().unwrap();
        for (name, log) in [("sds1", "ready\n"), ("lifecycle-sds", "ready\nthread 'io' panicked at a.rs:1\n")] {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("log"), log).unwrap();
        }
        fs::write(dir.path().join("backup"), "").unwrap();
        assert_eq!(panics_in(dir.path()).unwrap(), ["lifecycle-sds: thread 'io' panicked at a.rs:1"]);
    }
}
