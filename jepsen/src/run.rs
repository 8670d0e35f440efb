//! One test run: starts a cluster, a workload and a nemesis, and checks the result.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    checker::{self, HistoryError, Report},
    cluster::{Cluster, ClusterError, ClusterSpec, Process, Role},
    command_line::print_note,
    history::{ProcessId, Recorder},
    nbd::NbdClient,
    nemesis::{Nemesis, Round, Schedule},
    partitions::{Outcome, Scenario, ScenarioContext},
    snapshots::{Method, SnapshotReport, SnapshotWorkload},
    workload::{Load, Workload, read_all},
};

/// The name of the file in a Jepsen test run's directory that records its reads, writes and faults.
pub const HISTORY: &str = "history.jsonl";
pub(crate) const VOLUME: &str = "jepsen";
const SDS: u32 = 3;
/// The clients' IO timeout. Longer than the SDC's IO deadline (120 s), so that its error reply arrives first.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(150);
/// The client id under which the final verification reads are recorded; no workload client uses it.
const LAST_READER: ProcessId = ProcessId(u32::MAX);
/// Timeout for opening the test volume's NBD export, which may appear shortly after the cluster is healthy.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the cluster to detect a killed server; far longer than detection should take.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a Jepsen test run could not be carried out.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The test cluster did not start or recover, or an operation on it failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The recorded history of reads and writes is malformed, which is a bug in the Jepsen harness.
    #[error("the history is malformed: {0}")]
    History(#[from] HistoryError),
    /// The Jepsen test run's history file or its directory cannot be accessed.
    #[error("history: {0}")]
    File(#[from] io::Error),
}

/// How a Jepsen test run chooses the faults to inject: at random, from a fixed list or by scenario.
#[derive(Clone, Debug)]
pub enum Faults {
    /// Inject random faults, derived from the test run's seed, for this long.
    For(Duration),
    /// Like `For`, but server faults overlap and the cluster is not left to recover between rounds.
    RoughFor(Duration),
    /// Inject exactly these rounds of faults instead of random ones.
    These(Vec<Round>),
    /// Named network partition scenarios, one after the other. Requires separate hosts.
    Checks {
        /// The network partition scenarios that the test runs, in order.
        checks: Vec<Scenario>,
        /// The maximum IO latency allowed in network partition scenarios that expect IO to continue.
        stall_limit: Duration,
    },
}

/// The configuration of a Jepsen test run: its cluster, workload and faults.
#[derive(Clone, Debug)]
pub struct Config {
    /// The `pflex` binary that the Jepsen run tests.
    pub pflex: PathBuf,
    /// The Jepsen test run's directory, for its recorded history and the test cluster's subdirectory.
    pub dir: PathBuf,
    /// Determines all random choices of the Jepsen test run, but not its timing.
    pub seed: u64,
    /// Whether each process gets its own network namespace, which adds network faults. Requires root.
    pub hosts: bool,
    /// The number of SDCs to which the volume is mapped read-write; clients are assigned round-robin.
    pub sdcs: u32,
    /// The number of concurrent clients that read and write during the Jepsen test run.
    pub clients: u32,
    /// The number of volume blocks that the Jepsen test's clients contend for.
    pub blocks: u64,
    /// The longest pause of a Jepsen test client between two of its reads or writes.
    pub max_think_time: Duration,
    /// The faults to inject into the cluster during the Jepsen test run.
    pub faults: Faults,
    /// At the end, read all blocks with each server down in turn, which verifies both replicas of every block.
    pub verify_each_replica: bool,
    /// If set, the Jepsen test also takes snapshots under load, with this method, and checks their consistency.
    pub snapshots: Option<Method>,
}

/// The result of a Jepsen test run.
#[derive(Debug)]
pub struct RunReport {
    /// What the consistency checkers found in the test run's history of reads and writes.
    pub report: Report,
    /// Product failures that the recorded reads and writes do not show, such as crashes or a cluster that does not
    /// recover.
    pub failures: Vec<String>,
    /// The number of rounds of injected faults, and of partition scenarios, in the Jepsen test run.
    pub rounds: usize,
    /// The results of the network partition scenarios in the Jepsen test run.
    pub checks: Vec<Outcome>,
    /// The results of the Jepsen test's snapshot consistency workload, if it ran.
    pub snapshots: SnapshotReport,
}

impl RunReport {
    /// Whether the Jepsen test run passed all its checks.
    pub fn passed(&self) -> bool {
        let checks = self.checks.iter().all(|outcome| outcome.failures.is_empty());
        self.report.findings.is_empty() && self.failures.is_empty() && self.snapshots.violations.is_empty() && checks
    }
}

impl fmt::Display for RunReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let report = &self.report;
        for outcome in &self.checks {
            writeln!(f, "{outcome}")?;
        }
        for finding in &report.findings {
            writeln!(f, "VIOLATION {finding}")?;
        }
        for violation in &self.snapshots.violations {
            writeln!(f, "VIOLATION snapshots: {violation}")?;
        }
        if self.snapshots.verified > 0 {
            writeln!(f, "{} group snapshots were consistent", self.snapshots.verified)?;
        }
        for failures in &self.failures {
            writeln!(f, "TROUBLE {failures}")?;
        }
        let word = if self.passed() { "linearizable" } else { "FAILED" };
        write!(
            f,
            "{word}: {} operations ({} reads, {} writes, {} writes unknown, {} failed), {} rounds of faults, \
             longest {} ms",
            report.operations,
            report.reads,
            report.writes,
            report.unknown,
            report.failed,
            self.rounds,
            report.longest_us / 1000
        )
    }
}

/// Executes a run. The history stays in `dir`, and after a failure so do the cluster's logs and data. `stop` ends the
/// run early.
///
/// # Errors
/// If the run could not be carried out. Violations are reported in the [`RunReport`] instead.
pub fn run(config: &Config, stop: &dyn Fn() -> bool) -> Result<RunReport, RunError> {
    let dir = std::path::absolute(&config.dir)?;
    std::fs::create_dir_all(&dir)?;
    let recorder = Arc::new(Recorder::create(&dir.join(HISTORY))?);
    let shape = ClusterSpec {
        pflex: std::path::absolute(&config.pflex)?,
        dir: dir.join("cluster"),
        mdm: 3,
        sds: SDS,
        sdc: config.sdcs,
        hosts: config.hosts,
        features: Default::default(),
        otlp: None,
        environment: Vec::new(),
    };
    let mut cluster = Cluster::start(shape)?;
    let outcome = inject_and_check(config, &mut cluster, &recorder, stop);
    if !outcome.as_ref().is_ok_and(RunReport::passed) {
        cluster.keep();
    }
    // Flush the recorded history to disk, whether or not the test run succeeded.
    drop(recorder.events()?);
    outcome
}

fn inject_and_check(
    config: &Config,
    cluster: &mut Cluster,
    recorder: &Arc<Recorder>,
    stop: &dyn Fn() -> bool,
) -> Result<RunReport, RunError> {
    let mut load = Load {
        // The NBD addresses are filled in below: creating the volume needs the size that `load` computes.
        servers: Vec::new(),
        export: VOLUME.to_owned(),
        clients: config.clients,
        blocks: config.blocks,
        seed: config.seed,
        timeout: IO_TIMEOUT,
        max_think_time: config.max_think_time,
    };
    load.servers = cluster.create_volume(VOLUME, load.volume_bytes())?;
    recorder.fault(format!("seed {}", config.seed));
    let snapshots =
        config.snapshots.map(|method| SnapshotWorkload::start(cluster, method, config.seed, recorder)).transpose()?;
    let workload = Workload::start(&load, recorder);
    let schedule = |rough| {
        let schedule = Schedule::new(config.seed, SDS, config.sdcs, rough);
        if config.hosts { schedule.on_hosts() } else { schedule }
    };
    let (rough, rounds, until): (_, Box<dyn Iterator<Item = Round>>, _) = match &config.faults {
        Faults::For(time) => (false, Box::new(schedule(false)), Some(*time)),
        Faults::RoughFor(time) => (true, Box::new(schedule(true)), Some(*time)),
        Faults::These(rounds) => (false, Box::new(rounds.clone().into_iter()), None),
        Faults::Checks { .. } => (false, Box::new(std::iter::empty()), None),
    };
    let started = Instant::now();
    let over = || stop() || until.is_some_and(|until| started.elapsed() > until);
    let mut nemesis = Nemesis::new(cluster, recorder, rough, stop);
    let mut count = 0;
    let mut outcomes = Vec::new();
    let injected = rounds.take_while(|_| !over()).try_for_each(|round| {
        count += 1;
        nemesis.round(&round)
    });
    let injected = injected.and_then(|()| {
        let Faults::Checks { checks, stall_limit } = &config.faults else { return Ok(()) };
        for check in checks.iter().take_while(|_| !stop()) {
            print_note(format!("{}: {}", check.name, check.description));
            let outcome = ScenarioContext::run(*check, &mut nemesis, recorder, &load, stop, *stall_limit)?;
            outcomes.push(outcome);
            count += 1;
        }
        Ok(())
    });
    // Continue even if fault injection failed: the history up to that point is still worth checking.
    let healed = injected.and_then(|()| nemesis.heal());
    let mut failures = nemesis.into_failures();
    let snapshots = snapshots.map(SnapshotWorkload::stop).unwrap_or_default();
    if let Err(error) = healed {
        failures.push(format!("the cluster did not recover: {error}"));
        // Kill the cluster, or blocked clients would wait for their timeout only to end with an unknown outcome.
        cluster.kill_all()?;
        workload.stop();
    } else {
        workload.stop();
        final_reads(&load, cluster, recorder, &mut failures, "all servers up");
        if config.verify_each_replica && !stop() {
            verify_each_replica(&load, cluster, recorder, &mut failures)?;
        }
    }
    failures.extend(cluster.panics());
    Ok(RunReport { report: checker::check(&recorder.events()?)?, failures, rounds: count, checks: outcomes, snapshots })
}

/// Kills each server in turn and reads every block, so that each replica gets read.
fn verify_each_replica(
    load: &Load,
    cluster: &mut Cluster,
    recorder: &Recorder,
    failures: &mut Vec<String>,
) -> Result<(), RunError> {
    for index in 0..SDS {
        let victim = Process { role: Role::Sds, index };
        recorder.fault(format!("kill {victim} for the final reads"));
        cluster.kill(victim)?;
        // Wait until the failure is detected. Until then the cluster reports healthy, even after the restart, and the
        // next server would be killed before this one has recovered.
        let noticed = until(DETECTION_TIMEOUT, || cluster.health().is_err());
        if !noticed {
            failures.push(format!(
                "{victim} was killed, but {} s later the cluster still reports itself healthy",
                DETECTION_TIMEOUT.as_secs()
            ));
        }
        final_reads(load, cluster, recorder, failures, &format!("{victim} down"));
        recorder.fault("up");
        cluster.up()?;
        recorder.fault("healthy");
    }
    Ok(())
}

fn final_reads(load: &Load, cluster: &Cluster, recorder: &Recorder, failures: &mut Vec<String>, when: &str) {
    recorder.fault(format!("final reads, {when}"));
    for (nth, server) in (1..).zip(&load.servers) {
        let open = || NbdClient::open(server.clone(), &load.export, load.timeout).is_ok();
        let outcome = until(OPEN_TIMEOUT, open).then(|| read_all(load, server, LAST_READER, recorder));
        let why = match outcome {
            Some(Ok(())) => continue,
            Some(Err(error)) => error.to_string(),
            None => "the export does not open".to_owned(),
        };
        let health = cluster.health().map_or_else(|error| error.to_string(), |()| "healthy".to_owned());
        failures.push(format!("{when}: not all blocks can be read at sdc{nth}: {why}; the cluster says: {health}"));
    }
}

/// Polls `condition` until it returns true. Returns false if `limit` passes first.
pub(crate) fn until(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        if condition() {
            return true;
        }
        if started.elapsed() > limit {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Checks a recorded history again.
///
/// # Errors
/// If the history cannot be read or is malformed.
pub fn check_history_file(history: &Path) -> Result<RunReport, RunError> {
    let report = checker::check(&crate::history::load(history)?)?;
    Ok(RunReport { report, failures: Vec::new(), rounds: 0, checks: Vec::new(), snapshots: SnapshotReport::default() })
}
