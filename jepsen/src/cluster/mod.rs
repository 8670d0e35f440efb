//! A cluster of real processes in one directory, driven by `pflex` commands, with faults injected by signals.
//!
//! By default `pflex up` creates and restarts the cluster, and single processes are started the way `up` would start
//! them. Alternatively each process runs in its own network namespace ([`multi_host_setup`]), and the cluster is set up
//! with an operator's commands. Signals are sent through a pidfd that was verified against the pid file and the command
//! line ([`process_signals`]), so no other process is ever hit. Dropping a [`Cluster`] kills all its processes and
//! removes its directory, unless the logs are to be kept.

mod access;
mod admin_cli_runner;
pub mod default_ports;
mod find_free_port_offset;
mod multi_host_setup;
pub mod process_signals;

use std::{
    collections::BTreeSet,
    fs::{self, OpenOptions},
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

pub use access::Access;
pub use admin_cli_runner::Admin;
pub use process_signals::{Process, Role};
use rustix::process::Signal;

use crate::{
    nbd::Address,
    network::{Host, Network, NetworkError},
};

/// Maximum port offsets to try: concurrent runs may pick the same free ports, and the later one must retry.
const MAX_PORT_ATTEMPTS: u16 = 40;
/// The exit status of `pflex` for a conflict, such as a port in use.
const EXIT_CONFLICT: i32 = 4;
/// Timeout for a process to exit after SIGKILL, which waits only for its current system call.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a new daemon to write its pid file, which is the first thing that it does.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of log lines quoted in the report of a test cluster's daemon that exited unexpectedly.
const LAST_LINES: usize = 4;

/// Why an operation on the test cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A file or process operation of the Jepsen test harness failed.
    #[error("{what}: {source}")]
    Io {
        /// The file or process operation that the Jepsen test harness could not perform.
        what: String,
        /// The OS error from the test harness's failed file or process operation.
        source: io::Error,
    },
    /// A `pflex` command that the harness ran against the test cluster failed.
    #[error("pflex {command}: exit status {status:?}: {stderr}")]
    Command {
        /// The arguments of the `pflex` command that failed on the test cluster.
        command: String,
        /// The exit status of the `pflex` command that failed on the test cluster.
        status: Option<i32>,
        /// The stderr and stdout of the `pflex` command that failed on the test cluster.
        stderr: String,
    },
    /// A daemon of the test cluster that should be running is not.
    #[error("{0} is not running")]
    NotRunning(Process),
    /// A daemon of the test cluster did not exit in time after the harness killed it.
    #[error("{0} was killed but has not exited")]
    DidNotExit(Process),
    /// The test cluster's metadata managers (MDMs) have no known leader.
    #[error("there is no MDM leader")]
    NoLeader,
    /// No range of free ports was found for the test cluster.
    #[error("no free ports in {MAX_PORT_ATTEMPTS} tries")]
    NoPorts,
    /// A network fault was requested, but the test cluster's processes all share one host.
    #[error("all processes are on one host, so there is no network to break")]
    NoHosts,
    /// Setting up or changing the test network failed.
    #[error("test hosts: {0}")]
    Network(#[from] NetworkError),
}

fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> ClusterError {
    let what = what.into();
    move |source| ClusterError::Io { what, source }
}

/// The size and location of the test cluster that the Jepsen harness starts.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The `pflex` binary that the test cluster runs.
    pub pflex: PathBuf,
    /// The directory for the test cluster's data and logs; it must be absent or empty.
    pub dir: PathBuf,
    /// The number of metadata managers in the test cluster.
    pub mdm: u32,
    /// The number of storage servers in the test cluster.
    pub sds: u32,
    /// The number of storage clients in the test cluster, each with an NBD server.
    pub sdc: u32,
    /// Seeds the random search for free ports for the test cluster.
    pub seed: u64,
    /// Whether each process gets its own network namespace, so that links between them can be broken.
    pub hosts: bool,
    /// The OTLP endpoint to which the daemons send their telemetry, if any.
    pub otlp: Option<String>,
    /// Environment variables for all `pflex` processes.
    pub environment: Vec<(String, String)>,
}

/// A test cluster, whose processes may be running, paused or dead.
#[derive(Debug)]
pub struct Cluster {
    spec: ClusterSpec,
    port_offset: u16,
    /// The test cluster's daemons that the harness started individually, and so must reap.
    children: Vec<(Process, Child)>,
    /// The processes not killed since their last start. If one of them is missing, it exited unexpectedly.
    expected: BTreeSet<Process>,
    keep: bool,
    /// The test network, if processes have their own hosts. Removed after the processes are killed.
    network: Option<Network>,
    mdm_addresses: access::MdmAddresses,
}

impl Cluster {
    /// Creates a cluster and waits until it is healthy.
    ///
    /// # Errors
    /// If any step fails; no process is left running.
    pub fn start(spec: ClusterSpec) -> Result<Self, ClusterError> {
        fs::create_dir_all(&spec.dir).map_err(failed(format!("create {}", spec.dir.display())))?;
        let mut cluster = Self {
            spec,
            port_offset: 0,
            children: Vec::new(),
            expected: BTreeSet::new(),
            keep: false,
            network: None,
            mdm_addresses: Default::default(),
        };
        if cluster.spec.hosts {
            let bootstrapped = cluster.bootstrap_on_hosts().and_then(|()| cluster.cap_readmission_backoff());
            // If the test network was never created, the failed cluster has no logs worth keeping.
            cluster.keep = bootstrapped.is_err() && cluster.network.is_some();
            return bootstrapped.map(|()| cluster);
        }
        for attempt in 0..MAX_PORT_ATTEMPTS {
            cluster.port_offset = find_free_port_offset::offset(cluster.spec.seed, attempt);
            if !find_free_port_offset::are_free(&cluster.processes(), cluster.port_offset) {
                continue;
            }
            match cluster.up() {
                Err(ClusterError::Command { status: Some(EXIT_CONFLICT), stderr, .. }) if stderr.contains("taken") => {}
                Err(error) => {
                    cluster.keep = true;
                    return Err(error);
                }
                Ok(()) => return cluster.cap_readmission_backoff().map(|()| cluster),
            }
        }
        Err(ClusterError::NoPorts)
    }

    /// Caps how long the MDM keeps a flapping server out. In a long run every server looks like a flapping one, and
    /// would be kept out for longer than a round of faults may take to heal.
    fn cap_readmission_backoff(&self) -> Result<(), ClusterError> {
        self.expect("settings set readmission.most_ms=5000", &[]).map(drop)
    }

    /// Returns all processes of the test cluster, running or not.
    pub fn processes(&self) -> Vec<Process> {
        let of = |role, count| (0..count).map(move |index| Process { role, index });
        of(Role::Mdm, self.spec.mdm).chain(of(Role::Sds, self.spec.sds)).chain(of(Role::Sdc, self.spec.sdc)).collect()
    }

    /// Starts all stopped processes and waits until the cluster is healthy.
    ///
    /// # Errors
    /// If a process does not start, or on timeout.
    pub fn up(&mut self) -> Result<(), ClusterError> {
        let ClusterSpec { mdm, sds, sdc, .. } = &self.spec;
        let (mdm, sds, sdc) = (mdm.to_string(), sds.to_string(), sdc.to_string());
        let (dir, offset) = (self.spec.dir.display().to_string(), self.port_offset.to_string());
        let flags = ["--dir", &dir, "--port-offset", &offset, "--no-mgmt", "--mdm", &mdm, "--sds", &sds, "--sdc", &sdc];
        let outcome = match self.network {
            None => self.expect("up --timeout 5m", &flags).map(drop),
            Some(_) => self.up_on_hosts(),
        };
        // Even if `pflex up` failed, the processes that did start are expected to keep running.
        self.expected = self.processes().into_iter().filter(|process| self.find(*process).is_some()).collect();
        outcome
    }

    /// Creates a volume and maps it to all SDCs. Returns their NBD addresses.
    ///
    /// # Errors
    /// When a command fails.
    pub fn create_volume(&self, name: &str, bytes: u64) -> Result<Vec<Address>, ClusterError> {
        self.expect("volume create", &[name, "--size", &bytes.to_string()])?;
        let map = |index| {
            self.expect("volume map", &[name, &Process { role: Role::Sdc, index }.to_string()])?;
            Ok(self.nbd_address(index))
        };
        (0..self.spec.sdc).map(map).collect()
    }

    /// Kills a process with SIGKILL and waits until it has exited.
    ///
    /// # Errors
    /// If the process was not running, or does not exit.
    pub fn kill(&mut self, process: Process) -> Result<(), ClusterError> {
        let found = self.find(process).ok_or(ClusterError::NotRunning(process))?;
        self.expected.remove(&process);
        found.signal(Signal::KILL).map_err(failed(format!("kill {process}")))?;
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
        self.environment(&mut command);
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed(what()))?).stderr(log);
        let child = command.spawn().map_err(failed(what()))?;
        self.children.push((process, child));
        self.expected.insert(process);
        let started = Instant::now();
        while started.elapsed() < START_TIMEOUT && self.find(process).is_none() && self.is_our_child(process) {
            thread::sleep(START_POLL_INTERVAL);
            self.reap();
        }
        Ok(())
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

    /// Returns the panic messages in the logs of the test cluster's daemons.
    pub fn panics(&self) -> Vec<String> {
        let mut found = Vec::new();
        for process in self.processes() {
            let log = fs::read(self.log_file(process)).unwrap_or_default();
            let log = String::from_utf8_lossy(&log);
            found.extend(
                log.lines().filter(|line| line.contains("panicked at")).map(|line| format!("{process}: {line}")),
            );
        }
        found
    }

    /// Returns the process of the MDM leader.
    ///
    /// # Errors
    /// If there is no leader, or the status query fails.
    pub fn leader(&self) -> Result<Process, ClusterError> {
        let json = self.expect("cluster status -o json --timeout 5s", &[])?;
        let json: serde_json::Value =
            serde_json::from_str(&json).map_err(|error| failed("read cluster status")(error.into()))?;
        let id = json["leader"].as_u64().filter(|id| *id > 0).ok_or(ClusterError::NoLeader)?;
        Ok(Process { role: Role::Mdm, index: id as u32 - 1 })
    }

    /// Returns the names of the servers that the MDM leader considers down.
    ///
    /// # Errors
    /// If the query fails.
    pub fn down_servers(&self) -> Result<Vec<String>, ClusterError> {
        let rows = self.rows("sds list -o json --timeout 5s", &[])?;
        let down = rows.iter().filter(|row| row["alive"] != true);
        Ok(down.filter_map(|row| Some(row["name"].as_str()?.to_owned())).collect())
    }

    /// Returns the chunks of a volume for which `server` has an in-sync replica.
    ///
    /// # Errors
    /// If the query fails.
    pub fn chunks_of(&self, volume: &str, server: Process) -> Result<BTreeSet<u64>, ClusterError> {
        let rows = self.rows("volume chunks -o json", &[volume])?;
        // `pflex volume chunks` lists each replica as SERVER/DEVICE.
        let on = format!("{server}/");
        let is_there = |copy: &serde_json::Value| copy.as_str().is_some_and(|copy| copy.starts_with(&on));
        let held =
            rows.iter().filter(|row| row["in_sync"].as_array().is_some_and(|copies| copies.iter().any(is_there)));
        Ok(held.filter_map(|row| row["chunk"].as_u64()).collect())
    }

    fn rows(&self, subcommand: &str, more: &[&str]) -> Result<Vec<serde_json::Value>, ClusterError> {
        serde_json::from_str(&self.expect(subcommand, more)?)
            .map_err(|error| failed(format!("read {subcommand}"))(error.into()))
    }

    /// Checks the cluster's health with `status --check`.
    ///
    /// # Errors
    /// The command's output, if the cluster is not healthy.
    pub fn health(&self) -> Result<(), ClusterError> {
        self.expect("status --check --timeout 5s", &[]).map(drop)
    }

    /// Waits until the cluster is healthy, for at most `limit` or until `stop` returns true.
    ///
    /// # Errors
    /// The last failed health check.
    pub fn wait_until_healthy(&self, limit: Duration, stop: &dyn Fn() -> bool) -> Result<(), ClusterError> {
        self.wait_for(limit, || self.health(), stop)
    }

    /// Polls `probe` until it succeeds, for at most `limit` or until `stop` returns true.
    fn wait_for(
        &self,
        limit: Duration,
        probe: impl Fn() -> Result<(), ClusterError>,
        stop: &dyn Fn() -> bool,
    ) -> Result<(), ClusterError> {
        let started = Instant::now();
        loop {
            match probe() {
                Ok(()) => return Ok(()),
                Err(error) if started.elapsed() > limit || stop() => return Err(error),
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Keeps the test cluster's data and logs, which are otherwise deleted when the cluster is dropped.
    pub fn keep(&mut self) {
        self.keep = true;
    }

    /// Runs a `pflex` command and returns its stdout.
    ///
    /// # Errors
    /// If the command cannot be run or exits with an error.
    pub fn expect(&self, subcommand: &str, more: &[&str]) -> Result<String, ClusterError> {
        let output = self.pflex(subcommand, more).map_err(failed(format!("run pflex {subcommand}")))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        // `status --check` reports problems on stdout.
        let messages =
            [&output.stderr[..], &output.stdout[..]].map(|text| String::from_utf8_lossy(text).trim().to_owned());
        Err(ClusterError::Command {
            command: [&[subcommand], more].concat().join(" "),
            status: output.status.code(),
            stderr: messages.join("\n").trim().to_owned(),
        })
    }

    fn pflex(&self, subcommand: &str, more: &[&str]) -> io::Result<Output> {
        self.admin().0.args(subcommand.split_whitespace()).args(more).stdin(Stdio::null()).output()
    }

    /// Returns a handle with which another thread can run `pflex` commands against the test cluster.
    pub fn admin(&self) -> Admin {
        let mut command = self.binary(|| self.admin_host());
        self.environment(&mut command);
        if self.network.is_some() {
            command.env("PFLEX_MDM", self.members());
        }
        Admin(command)
    }

    /// Returns the host that runs admin commands, which is numbered after the hosts of all daemons.
    fn admin_host(&self) -> Host {
        Host(self.processes().len() as u8)
    }

    /// Returns a command for the `pflex` binary, which runs on `host` if processes have their own hosts.
    fn binary(&self, host: impl FnOnce() -> Host) -> Command {
        match &self.network {
            None => Command::new(&self.spec.pflex),
            Some(network) => network.command(host(), &self.spec.pflex),
        }
    }

    /// Sets a private environment, so that the command neither reads nor changes the user's client configuration.
    fn environment(&self, command: &mut Command) {
        command.env_clear().env("HOME", &self.spec.dir).env("XDG_CONFIG_HOME", self.spec.dir.join("client"));
        command.envs(self.spec.environment.iter().map(|(name, value)| (name, value)));
        for name in ["PFLEX_LOG", "RUST_BACKTRACE"] {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
    }

    fn find(&self, process: Process) -> Option<process_signals::Running> {
        process_signals::Running::find(&self.process_dir(process).join("pid"), &self.config_file(process))
    }

    /// Returns the directory with a process's configuration, data and log.
    pub fn process_dir(&self, process: Process) -> PathBuf {
        self.spec.dir.join(process.to_string())
    }

    /// Returns a process's configuration file.
    pub fn config_file(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("config.toml")
    }

    /// Returns a process's log file.
    pub fn log_file(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("log")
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

    /// Returns the directory with the test cluster's data and logs.
    pub fn dir(&self) -> &Path {
        &self.spec.dir
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.kill_all() {
            eprintln!("warning: {error}");
        }
        // `kill_all` misses a process that has not written its pid file yet.
        for (_, child) in &mut self.children {
            drop(child.kill());
            drop(child.wait());
        }
        if self.keep || thread::panicking() {
            eprintln!("logs and data of the cluster are in {}", self.spec.dir.display());
        } else if let Err(error) = fs::remove_dir_all(&self.spec.dir) {
            eprintln!("warning: remove {}: {error}", self.spec.dir.display());
        }
    }
}
