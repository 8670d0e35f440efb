//! One chaos run: starts the cluster and the workloads, gives each nemesis its turns, and collects the verdict.

use std::{
    fs,
    path::Path,
    sync::{Arc, atomic::Ordering},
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
    nemeses::{Nemesis, Round, acceptance, coded, steps},
    stability::{self, Elections, Sample},
    truth::{BlockedIoWatch, Truth},
    workloads::{Checked, Context, SATURATION, Workload, WorkloadKind},
};
use crate::{
    cluster::{Cluster, ClusterError, ClusterSpec, Role},
    command_line::print_note,
};

/// Timeout for the cluster to detect a killed server; far longer than detection should take.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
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
        faults_have_begun: Arc::default(),
        seed: options.seed,
        dir: dir.to_owned(),
        parameters: options.parameters,
        registers: Arc::default(),
        cold: Arc::default(),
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
        .and_then(|()| inject(&mut round, nemeses, &mut verdict))
        .and_then(|()| read_without_parity(&mut round, &mut verdict.failures))
        .and_then(|()| read_each_replica(&mut round, &mut verdict.failures).map_err(|error| error.to_string()));
    verdict.failures.extend(blocked_io.finish());
    let healthy = match result {
        // An interrupt fails the round's waits, and may leave its fault in place until the cluster is removed.
        result if stop() => {
            journal.note(result.map_or_else(|why| format!("interrupted: {why}"), |()| "interrupted".to_owned()));
            false
        }
        Ok(()) => true,
        Err(why) => {
            verdict.failures.push(why);
            save_status(cluster, dir);
            false
        }
    };
    if !healthy {
        context.faults_have_begun.store(true, Ordering::SeqCst);
        // Without this, blocked clients would wait for their timeouts.
        cluster.kill_all()?;
    }
    journal.note("the faults are over");
    verdict.workloads = finish(running, healthy);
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
    let (options, context, failures) = (round.options, round.context, &mut verdict.failures);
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
            context.faults_have_begun.store(true, Ordering::SeqCst);
            let result = nemesis.round(round);
            round.journal.record(Event::FaultEnd);
            let expectations = round.expectations.drain(..);
            verdict.expectations.extend(expectations.map(|(text, is_met)| (format!("{name}: {text}"), is_met)));
            result.map_err(|error| format!("{name}: {error}"))?;
            let ended = Instant::now();
            let stuck = |error| format!("{name}: the cluster did not recover: {error}");
            recover(round, failures).map_err(stuck)?;
            round.check_truth(&[]).map_err(|error| format!("{name}: after healing: {error}"))?;
            if is_saturated && ended.elapsed() < AFTERMATH {
                round.hold(AFTERMATH.saturating_sub(ended.elapsed()));
                recover(round, failures).map_err(stuck)?;
            }
        }
    }
    Ok(())
}

/// In a coded pool, reads the data with m servers down. It precedes the final scrub, which would replace lost shards.
fn read_without_parity(round: &mut Round<'_>, failures: &mut Vec<String>) -> Result<(), String> {
    if round.options.features.erasure.is_none() || round.is_last() {
        return Ok(());
    }
    print_note("reading the data with as many servers down as the pool survives");
    round.journal.record(Event::FaultBegin { nemesis: "servers-down".to_owned() });
    round.context.faults_have_begun.store(true, Ordering::SeqCst);
    let result = coded::final_reads(round);
    round.journal.record(Event::FaultEnd);
    failures.extend(result.map_err(|error| format!("the final reads: {error}"))?);
    recover(round, failures).map_err(|error| format!("the cluster did not recover from the final reads: {error}"))
}

/// Kills each server in turn and reads every register. The clients stop first: a write would repair a stale replica.
fn read_each_replica(round: &mut Round<'_>, failures: &mut Vec<String>) -> Result<(), ClusterError> {
    let is_wanted = round.options.parameters.read_each_replica && !round.is_last();
    let Some(registers) = round.context.registers.get().filter(|_| is_wanted) else { return Ok(()) };
    registers.stop_clients();
    failures.extend(registers.final_reads("on a healthy cluster"));
    for server in round.cluster.processes_of(Role::Sds) {
        steps::kill(round, server)?;
        // Until the failure is detected the cluster reports healthy, even after the restart, and the next server would
        // be killed before this one has recovered.
        let missed =
            || ClusterError::Unexpected(format!("{server} was killed, but the cluster reports itself healthy"));
        round.cluster.wait_for(DETECTION_TIMEOUT, || round.cluster.health().err().ok_or_else(missed), round.stop)?;
        failures.extend(registers.final_reads(&format!("with {server} down")));
        round.cluster.up()?;
    }
    Ok(())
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
