//! One chaos run: starts the cluster and the workloads, gives each nemesis its turns, and collects the verdict.

use std::{
    fs,
    path::Path,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{
    MetadataGate, Options, Parameters, Verdict,
    journal::{self, Event, Journal},
    leader_watch::LeaderWatch,
    liveness,
    nemeses::{Nemesis, Round, acceptance, audit, coded},
    stability::{self, Elections, Sample},
    truth::{BlockedIoWatch, Truth},
    workloads::{Checked, Context, SATURATION, Workload, WorkloadKind, registers},
};
use crate::{
    cluster::{Cluster, ClusterError, ClusterSpec},
    command_line::print_note,
};

/// Timeout for the cluster to become healthy after a round. Generous: only a cluster that never heals is a violation.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
/// The fault-free time before each round, in ms.
const GAP_MS: std::ops::Range<u64> = 1_000..3_000;
/// How long the saturating workload runs before the other workloads and the faults.
const ALONE: Duration = Duration::from_secs(20);
/// How long the workloads write before the devices are converted.
const FILL: Duration = Duration::from_secs(10);
/// How long after its end a fault may still evict a replica: the longest of the product's failure timeouts.
const AFTERMATH: Duration = Duration::from_secs(5);

/// On one host, a cluster has ports for this many servers.
const MAX_SERVERS_ON_ONE_HOST: u32 = 8;

/// Why a run could not be carried out.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The cluster did not start, or an operation on it failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The run's files cannot be written.
    #[error("history: {0}")]
    File(#[from] std::io::Error),
}

/// Executes a run. The journal and the logs stay in the directory, and after a failure the cluster's data does too.
/// `stop` ends the run early.
///
/// # Errors
/// If the run could not be carried out. Violations are reported in the [`Verdict`] instead.
pub fn run(options: &Options, stop: &dyn Fn() -> bool) -> Result<Verdict, RunError> {
    let dir = std::path::absolute(&options.dir)?;
    fs::create_dir_all(&dir)?;
    let Parameters { servers, sdcs, device_gib, hosts, .. } = options.parameters;
    let hosts = hosts
        || servers > MAX_SERVERS_ON_ONE_HOST
        || options.nemeses.iter().any(|kind| kind.needs_hosts)
        || !options.features.names().is_empty();
    let mut cluster = Cluster::start(ClusterSpec {
        pflex: std::path::absolute(&options.pflex)?,
        dir: dir.join("cluster"),
        mdm: options.mdms,
        sds: servers,
        sdc: sdcs,
        device_gib,
        hosts,
        features: options.features,
        otlp: options.otlp.clone(),
        environment: options.environment.clone(),
    })?;
    let mut nemeses = Vec::new();
    let mut result = run_on(&mut cluster, &mut nemeses, options, &dir, stop);
    if let Ok(verdict) = &mut result {
        let version = cluster.expect("--version", &[]).unwrap_or_default();
        let placement = if hosts { "each on its own host" } else { "on one host" };
        verdict.cluster =
            format!("{}: {} MDMs, {servers} servers and {sdcs} clients, {placement}", version.trim(), options.mdms);
        if let Some(scheme) = options.features.erasure {
            verdict.cluster += &format!(", with a {scheme} pool");
        }
        verdict.failures.extend(cluster.panics());
    }
    if !result.as_ref().is_ok_and(|verdict| verdict.problems().is_empty()) {
        cluster.keep();
    }
    cluster.kill_all()?;
    copy_logs(&cluster, &dir.join("logs"))?;
    drop(nemeses);
    result
}

fn run_on(
    cluster: &mut Cluster,
    nemeses: &mut Vec<(&'static str, Box<dyn Nemesis>)>,
    options: &Options,
    dir: &Path,
    stop: &dyn Fn() -> bool,
) -> Result<Verdict, RunError> {
    for kind in &options.nemeses {
        if acceptance::is_check(kind.name) {
            // Their limits hold for the product's defaults.
            cluster.expect("settings reset readmission.most_ms", &[])?;
        }
        nemeses.push((kind.name, (kind.create)(cluster)?));
    }
    cluster.wait_until_healthy(RECOVERY_TIMEOUT, stop)?;
    let journal = Arc::new(Journal::create(&dir.join(journal::FILE))?);
    let context = Context {
        access: cluster.access(),
        journal: Arc::clone(&journal),
        gate: MetadataGate::default(),
        faults: Arc::default(),
        seed: options.seed,
        dir: dir.to_owned(),
        parameters: options.parameters,
        registers: Arc::default(),
        pflex: std::path::absolute(&options.pflex)?,
    };
    let leader_watch = LeaderWatch::start(&context.access, &journal);
    let truth = Truth::start(cluster)?;
    let blocked_io = BlockedIoWatch::start(cluster.access(), Arc::clone(&journal));
    let mut verdict = Verdict::default();
    let mut running = Vec::new();
    let mut random = ChaCha8Rng::seed_from_u64(options.seed);
    let mut round = Round {
        cluster,
        random: &mut random,
        journal: &journal,
        gate: &context.gate,
        stop,
        options,
        context: &context,
        truth: &truth,
        expectations: Vec::new(),
    };
    let result = seal_archive(&round)
        .and_then(|()| start_workloads(&round, &mut running))
        .and_then(|()| convert_devices(&round))
        .and_then(|()| inject(&mut round, nemeses, &mut verdict));
    verdict.failures.extend(blocked_io.finish());
    let mut healthy = conclude(&mut round, result, &mut verdict)?;
    journal.note("the faults are over");
    // The final writes of `registers` would replace a stale block before the audit reads it.
    let registers: Vec<_> = running.extract_if(.., |(name, _)| *name == registers::NAME).collect();
    if healthy && let Some(registers) = context.registers.get() {
        registers.stop_clients();
    }
    verdict.workloads = finish(running, healthy);
    if healthy {
        nemeses.iter_mut().for_each(|(_, nemesis)| nemesis.end_io());
        let result = audit(&mut round, &mut verdict);
        healthy = conclude(&mut round, result, &mut verdict)?;
    }
    verdict.workloads.extend(finish(registers, healthy));
    if healthy && !stop() {
        if options.parameters.liveness {
            verdict.liveness = liveness::check(cluster, &journal);
        }
        report_crashes(cluster, &journal, &mut verdict.failures);
    }
    drop(leader_watch);
    journal.flush()?;
    Ok(verdict)
}

/// Records the result of a part of the run, and returns whether the run continues. If not, the cluster is killed.
fn conclude(round: &mut Round<'_>, result: Result<(), String>, verdict: &mut Verdict) -> Result<bool, ClusterError> {
    match result {
        // An interrupt fails the round's waits, and may leave its fault in place until the cluster is removed.
        result if (round.stop)() => {
            round.journal.note(result.map_or_else(|why| format!("interrupted: {why}"), |()| "interrupted".to_owned()));
        }
        Ok(()) => return Ok(true),
        Err(why) => {
            verdict.failures.push(why);
            save_status(round.cluster, &round.context.dir);
        }
    }
    round.context.faults.begin();
    // Without this, blocked clients would wait for their timeouts.
    round.cluster.kill_all()?;
    Ok(false)
}

/// In a coded pool, proves that data is sealed before any fault.
fn seal_archive(round: &Round<'_>) -> Result<(), String> {
    if round.options.features.erasure.is_none() {
        return Ok(());
    }
    coded::create_archive(round).map_err(|error| format!("before any fault: {error}"))
}

/// Starts the workloads and runs the fault-free phase, which is the whole run if there is no nemesis.
fn start_workloads(round: &Round<'_>, running: &mut Vec<(&'static str, Box<dyn Workload>)>) -> Result<(), String> {
    let Round { options, context, .. } = *round;
    let mut start = |kind: &WorkloadKind| {
        let workload =
            (kind.start)(context).map_err(|why| format!("the workload {} did not start: {why}", kind.name))?;
        running.push((kind.name, workload));
        Ok::<(), String>(())
    };
    let together = if options.nemeses.is_empty() { options.time } else { Duration::ZERO };
    let Some(saturation) = options.saturation() else {
        options.workloads.iter().try_for_each(start)?;
        round.hold(together);
        return Ok(());
    };
    // Preparing a nemesis may have restarted processes.
    round.hold(AFTERMATH);
    round.cluster.wait_until_healthy(RECOVERY_TIMEOUT, round.stop).map_err(|error| error.to_string())?;
    print_note(format!("{SATURATION} runs alone for {} s, without faults", ALONE.as_secs()));
    let idle = Sample::take(round.cluster)?;
    start(saturation)?;
    let loaded = stability::watch_since(round, idle, ALONE, Elections::Forbidden)?;
    options.workloads.iter().filter(|kind| kind.name != SATURATION).try_for_each(start)?;
    stability::watch_since(round, loaded, together, Elections::Forbidden).map(drop)
}

/// Converts the devices under the workloads' load, if the run is to.
fn convert_devices(round: &Round<'_>) -> Result<(), String> {
    if !round.options.features.converted {
        return Ok(());
    }
    round.hold(FILL);
    round.journal.note("convert all devices");
    round.cluster.convert_devices().map_err(|error| format!("the conversion failed: {error}"))
}

/// Runs rounds until the time is over. Returns an error if one fails, the cluster does not recover from it, or a
/// saturated cluster evicts a replica between two rounds.
fn inject(
    round: &mut Round<'_>,
    nemeses: &mut [(&'static str, Box<dyn Nemesis>)],
    verdict: &mut Verdict,
) -> Result<(), String> {
    let options = round.options;
    let context = round.context;
    let failures = &mut verdict.failures;
    if nemeses.is_empty() {
        return Ok(());
    }
    round.check_truth(&[]).map_err(|error| format!("before any fault: {error}"))?;
    let is_saturated = options.saturation().is_some();
    let started = Instant::now();
    for pass in 0.. {
        nemeses.shuffle(round.random);
        for (name, nemesis) in nemeses.iter_mut() {
            let gap = Duration::from_millis(round.random.random_range(GAP_MS));
            if is_saturated {
                stability::watch(round, gap, Elections::Allowed)?;
            } else {
                round.hold(gap);
            }
            if round.is_last() || (pass > 0 && (started.elapsed() > options.time || acceptance::is_check(name))) {
                return Ok(());
            }
            print_note(format!("{:>5} s  {name}", started.elapsed().as_secs()));
            round.journal.record(Event::FaultBegin { nemesis: (*name).to_owned() });
            context.faults.begin();
            let result = nemesis.round(round);
            round.journal.record(Event::FaultEnd);
            let expectations = round.expectations.drain(..);
            verdict.expectations.extend(expectations.map(|(text, is_met)| (format!("{name}: {text}"), is_met)));
            result.map_err(|error| format!("{name}: {error}"))?;
            let ended = Instant::now();
            let stuck = |error| format!("{name}: the cluster did not recover: {error}");
            recover(round, failures).map_err(stuck)?;
            context.faults.end();
            round.check_truth(&[]).map_err(|error| format!("{name}: after healing: {error}"))?;
            if is_saturated && ended.elapsed() < AFTERMATH {
                round.hold(AFTERMATH.saturating_sub(ended.elapsed()));
                recover(round, failures).map_err(stuck)?;
            }
        }
    }
    Ok(())
}

/// Reads everything from each replica alone. It precedes the final scrub, which would replace lost shards.
fn audit(round: &mut Round<'_>, verdict: &mut Verdict) -> Result<(), String> {
    if !round.options.parameters.audit || round.is_last() {
        return Ok(());
    }
    print_note("reading all volumes and snapshots from each replica alone");
    round.journal.record(Event::FaultBegin { nemesis: "audit".to_owned() });
    let result = audit::run(round);
    round.journal.record(Event::FaultEnd);
    verdict.expectations.extend(round.expectations.drain(..).map(|(text, is_met)| (format!("audit: {text}"), is_met)));
    result.map_err(|error| format!("audit: {error}"))?;
    recover(round, &mut verdict.failures).map_err(|error| format!("audit: the cluster did not recover: {error}"))
}

/// Waits until the cluster is healthy. A process that exits meanwhile is a failure, and is restarted.
fn recover(round: &mut Round<'_>, failures: &mut Vec<String>) -> Result<(), ClusterError> {
    let started = Instant::now();
    loop {
        if report_crashes(round.cluster, round.journal, failures) {
            round.cluster.up()?;
        }
        match round.cluster.wait_until_healthy(Duration::from_secs(1), round.stop) {
            Ok(()) => break,
            Err(error) if started.elapsed() > RECOVERY_TIMEOUT || (round.stop)() => return Err(error),
            Err(_) => {}
        }
    }
    round.journal.record(Event::Healthy);
    Ok(())
}

/// Reports the processes that exited without being killed, and returns whether there were any.
fn report_crashes(cluster: &mut Cluster, journal: &Journal, failures: &mut Vec<String>) -> bool {
    let crashed = cluster.take_crashed();
    for (process, log_tail) in &crashed {
        journal.note(format!("{process} exited unexpectedly"));
        failures.push(format!("{process} exited unexpectedly; the end of its log:\n{log_tail}"));
    }
    !crashed.is_empty()
}

/// Finishes the workloads in parallel, so that none keeps running while another's history is checked.
fn finish(running: Vec<(&'static str, Box<dyn Workload>)>, healthy: bool) -> Vec<(String, Checked)> {
    let threads: Vec<_> =
        running.into_iter().map(|(name, workload)| (name, thread::spawn(move || workload.finish(healthy)))).collect();
    let panicked = |_| Checked { inconclusive: vec!["the workload panicked".to_owned()], ..Checked::default() };
    threads.into_iter().map(|(name, thread)| (name.to_owned(), thread.join().unwrap_or_else(panicked))).collect()
}

/// Saves what a cluster that did not recover says about itself.
fn save_status(cluster: &Cluster, dir: &Path) {
    let output = |command: &str| {
        let text = cluster.expect(command, &["--timeout", "5s"]).unwrap_or_else(|error| error.to_string());
        format!("$ pflex {command}\n{text}\n")
    };
    let text =
        ["status", "cluster status", "health", "device list", "pool show default", "pg list -o json", "event list"]
            .map(output)
            .concat();
    if let Err(error) = fs::write(dir.join("status.txt"), text) {
        print_note(format!("warning: cannot save the cluster's status: {error}"));
    }
}

/// Copies the log of every process that ever ran, including removed MDMs.
fn copy_logs(cluster: &Cluster, logs: &Path) -> std::io::Result<()> {
    fs::create_dir_all(logs)?;
    for entry in fs::read_dir(cluster.dir())? {
        let entry = entry?;
        let log = entry.path().join("log");
        if log.is_file() {
            fs::copy(log, logs.join(entry.file_name()).with_extension("log"))?;
        }
    }
    Ok(())
}
