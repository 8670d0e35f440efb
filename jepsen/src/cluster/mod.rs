//! A cluster of real processes in one directory, driven by `pflex` commands, with faults injected by signals.
//!
//! By default `pflex up` creates and restarts the cluster, and single processes are started the way `up` would start
//! them. Alternatively each process runs in its own network namespace ([`multi_host_setup`]), and the cluster is set up
//! with an operator's commands. Signals are sent through a pidfd that was verified against the pid file and the command
//! line ([`process_signals`]), so no other process is ever hit. Dropping a [`Cluster`] kills all its processes and
//! removes its directory, unless the logs are to be kept.

mod access;
mod admin_cli_runner;
mod daemons;
pub mod default_ports;
mod erasure;
mod error;
mod features;
pub mod links;
mod membership;
mod multi_host_setup;
mod otlp_relay;
pub mod process_signals;
mod queries;
mod raw_disks;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

pub use access::Access;
pub use admin_cli_runner::Admin;
pub(crate) use erasure::Placement;
pub use erasure::Scheme;
pub use error::ClusterError;
pub(crate) use error::failed;
pub(crate) use features::Credentials;
pub use features::{Compression, Features};
use otlp_relay::OtlpRelay;
pub use otlp_relay::probe_otlp_endpoint;
use pflex_testing::Ports;
pub use process_signals::{Process, Role};

use crate::{
    command_line::print_note,
    network::{Host, Network},
    raw_disk::RawDisk,
};

/// Timeout for the cluster to come up. Generous, because builds may be running on the same machine.
const UP_TIMEOUT: Duration = Duration::from_secs(300);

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
    /// The size of each device. The file is sparse. Ignored with `hosts`, where it has 4 GiB.
    pub device_gib: u64,
    /// Whether each process gets its own network namespace, so that links between them can be broken.
    pub hosts: bool,
    /// The optional features. All but copies and erasure coding need `hosts`.
    pub features: Features,
    /// The OTLP endpoint to which the daemons send their telemetry, if any.
    pub otlp: Option<String>,
    /// Environment variables for all `pflex` processes.
    pub environment: Vec<(String, String)>,
}

/// A test cluster, whose processes may be running, paused or dead.
#[derive(Debug)]
pub struct Cluster {
    spec: ClusterSpec,
    /// The loopback ports, which are unused if processes have their own hosts.
    ports: Ports,
    /// The test cluster's daemons that the harness started individually, and so must reap.
    children: Vec<(Process, Child)>,
    /// The processes not killed since their last start. If one of them is missing, it exited unexpectedly.
    expected: BTreeSet<Process>,
    keep: bool,
    /// The test network, if processes have their own hosts. Removed after the processes are killed.
    network: Option<Network>,
    mdms: access::Mdms,
    /// The Raft id of each MDM. It differs from the number in the name once the MDM has been replaced.
    mdm_ids: BTreeMap<Process, u64>,
    /// The highest Raft id ever used.
    last_mdm_id: u64,
    /// The environment variables of single daemons.
    own_environment: BTreeMap<Process, Vec<(String, String)>>,
    otlp_relay: Option<OtlpRelay>,
    /// Present if the cluster uses TLS.
    credentials: Option<Credentials>,
    /// The simulated disks, if the servers have those instead of files.
    raw_disks: Vec<(Process, Arc<RawDisk>)>,
}

impl Cluster {
    /// Creates a cluster and waits until it is healthy.
    ///
    /// # Errors
    /// If any step fails; no process is left running.
    pub fn start(spec: ClusterSpec) -> Result<Self, ClusterError> {
        fs::create_dir_all(&spec.dir).map_err(failed(format!("create {}", spec.dir.display())))?;
        let mdm = |index| (Process { role: Role::Mdm, index }, u64::from(index) + 1);
        let mut cluster = Self {
            mdm_ids: (0..spec.mdm).map(mdm).collect(),
            last_mdm_id: spec.mdm.into(),
            spec,
            ports: Ports::for_cluster(),
            children: Vec::new(),
            expected: BTreeSet::new(),
            keep: false,
            network: None,
            mdms: Default::default(),
            own_environment: BTreeMap::new(),
            otlp_relay: None,
            credentials: None,
            raw_disks: Vec::new(),
        };
        if cluster.spec.hosts {
            let bootstrapped = cluster.bootstrap_on_hosts().and_then(|()| cluster.configure());
            // If the test network was never created, the failed cluster has no logs worth keeping.
            cluster.keep = bootstrapped.is_err() && cluster.network.is_some();
            return bootstrapped.map(|()| cluster);
        }
        let started = cluster.up().and_then(|()| cluster.configure());
        cluster.keep = started.is_err();
        started.map(|()| cluster)
    }

    /// Applies the settings of a new cluster.
    fn configure(&self) -> Result<(), ClusterError> {
        if let Some(copies) = self.spec.features.copies {
            self.expect("pool set-copies default --yes --wait --timeout 4m", &[&copies.to_string()])?;
        }
        if let Some(compression) = self.spec.features.compression {
            self.expect("pool set-compression default", &[compression.name()])?;
        }
        // In a long run every server looks like a flapping one, and would be kept out for longer than a round of faults
        // may take to heal.
        self.expect("settings set readmission.most_ms=5000", &[]).map(drop)
    }

    /// Returns all processes of the test cluster, running or not.
    pub fn processes(&self) -> Vec<Process> {
        let mut all = self.all_slots();
        all.retain(|process| process.role != Role::Mdm || self.mdm_ids.contains_key(process));
        all
    }

    /// Returns the optional features that the cluster uses.
    pub const fn features(&self) -> Features {
        self.spec.features
    }

    /// Returns the processes of one role, running or not.
    pub fn processes_of(&self, role: Role) -> Vec<Process> {
        self.processes().into_iter().filter(|process| process.role == role).collect()
    }

    /// Returns every process that has a host or ports of its own: the initial ones, then the spare MDM.
    fn all_slots(&self) -> Vec<Process> {
        self.initial_processes().into_iter().chain([self.spare_mdm()]).collect()
    }

    fn initial_processes(&self) -> Vec<Process> {
        let of = |role, count| (0..count).map(move |index| Process { role, index });
        of(Role::Mdm, self.spec.mdm).chain(of(Role::Sds, self.spec.sds)).chain(of(Role::Sdc, self.spec.sdc)).collect()
    }

    /// Starts all stopped processes and waits until the cluster is healthy.
    ///
    /// # Errors
    /// If a process does not start, or on timeout.
    pub fn up(&mut self) -> Result<(), ClusterError> {
        // `pflex up` knows only the MDMs that it created, and gives all daemons the same environment.
        let unchanged = self.last_mdm_id == u64::from(self.spec.mdm) && self.own_environment.is_empty();
        if self.network.is_some() || !unchanged {
            return self.start_stopped();
        }
        let outcome = self.pflex_up();
        // Even if `pflex up` failed, the processes that did start are expected to keep running.
        self.expected = self.processes().into_iter().filter(|process| self.find(*process).is_some()).collect();
        outcome
    }

    fn pflex_up(&self) -> Result<(), ClusterError> {
        let ClusterSpec { mdm, sds, sdc, dir, otlp, .. } = &self.spec;
        let offset = self.ports.base();
        let timeout = UP_TIMEOUT.as_secs();
        let up =
            format!("up --timeout {timeout}s --port-offset {offset} --no-mgmt --mdm {mdm} --sds {sds} --sdc {sdc}");
        let dir = dir.display().to_string();
        let size = format!("{}GiB", self.spec.device_gib);
        let mut flags = vec!["--dir", &dir, "--device-size", &size];
        flags.extend(otlp.iter().flat_map(|url| ["--otlp", url]));
        let scheme = self.spec.features.erasure.map(|scheme| scheme.to_string());
        flags.extend(scheme.iter().flat_map(|scheme| ["--erasure", scheme]));
        let mut command = Command::new(&self.spec.pflex);
        self.daemon_environment(&mut command);
        output_of(command, &up, &flags).map(drop)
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
        output_of(self.admin().0, subcommand, more)
    }

    /// Returns a handle with which another thread can run `pflex` commands against the test cluster.
    pub fn admin(&self) -> Admin {
        self.admin_on(self.admin_host())
    }

    fn admin_on(&self, host: Host) -> Admin {
        let mut command = self.binary(|| host);
        self.environment(&mut command);
        command.env("PFLEX_MDM", self.mdm_seeds().join(","));
        // Commands are split at whitespace, which an absolute path may contain.
        command.current_dir(self.dir());
        Admin(command)
    }

    /// Returns the host that runs admin commands, which is numbered after the hosts of all daemons.
    fn admin_host(&self) -> Host {
        Host(self.all_slots().len() as u8)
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

    /// Adds the settings of daemons. Admin commands get no telemetry: each would wait for its export before it exits.
    fn daemon_environment(&self, command: &mut Command) {
        self.environment(command);
        // By default a restored cluster keeps garbage for a day, which would hide a leak.
        command.env("PFLEX_SDS_RESTORE_GRACE_S", "60");
        if self.spec.features.erasure.is_some() {
            command.env("PFLEX_SEAL_AGE_MS", erasure::SEAL_AGE_MS);
        }
        let Some(url) = &self.spec.otlp else { return };
        // The caller's endpoints for single signals would take precedence over the URL.
        let is_setting = |name: &str| name.starts_with("OTEL_") && !name.ends_with("_ENDPOINT");
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_setting)));
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", url);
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

    /// Returns the directory with the test cluster's data and logs.
    pub fn dir(&self) -> &Path {
        &self.spec.dir
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.kill_all() {
            print_note(format!("warning: {error}"));
        }
        // `kill_all` misses a process that has not written its pid file yet.
        for (_, child) in &mut self.children {
            drop(child.kill());
            drop(child.wait());
        }
        self.raw_disks.clear();
        if self.keep || thread::panicking() {
            print_note(format!("logs and data of the cluster are in {}", self.spec.dir.display()));
        } else if let Err(error) = fs::remove_dir_all(&self.spec.dir) {
            print_note(format!("warning: remove {}: {error}", self.spec.dir.display()));
        }
    }
}

/// Runs `pflex` with these arguments and returns its stdout.
fn output_of(mut command: Command, subcommand: &str, more: &[&str]) -> Result<String, ClusterError> {
    command.args(subcommand.split_whitespace()).args(more).stdin(Stdio::null());
    let output = command.output().map_err(failed(format!("run pflex {subcommand}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    // `status --check` reports problems on stdout.
    let messages = [&output.stderr[..], &output.stdout[..]].map(|text| String::from_utf8_lossy(text).trim().to_owned());
    Err(ClusterError::Command {
        command: [&[subcommand], more].concat().join(" "),
        status: output.status.code(),
        stderr: messages.join("\n").trim().to_owned(),
    })
}
