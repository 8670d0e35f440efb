//! A short chaos run passes, and its checkers catch each bug of `mdm-raft/core/src/planted_bugs.rs`.
//!
//! Each planted bug has a nemesis that forces it to show. The nemesis follows the run's journal, and takes its next
//! step only when the clients have done what the previous one needs.

use std::{
    cell::Cell,
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process,
    sync::{Mutex, PoisonError, RwLockWriteGuard},
    time::{Duration, Instant},
};

use pflex_jepsen::{
    chaos::{
        self, Options, Verdict,
        journal::{self, Event, Outcome},
        nemeses::{self, Nemesis, NemesisKind, Round},
        report, workloads,
    },
    cluster::{Cluster, ClusterError, Features, Process, Role},
    raw_disk,
};
use serde_json::Value;
use tempfile::TempDir;

const SHORT_RUN_NEMESES: [&str; 4] = ["kill-leader", "pause-leader", "partition-leader", "kill"];
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The number of its last answered changes that a client of the workload resends after a leader change.
const RESEND_WINDOW: usize = 8;

thread_local! {
    /// Ends this thread's run before the liveness checks, which say nothing about a planted bug.
    static STOP: Cell<bool> = const { Cell::new(false) };
}

/// With a second cluster, these would overload a small machine that runs other tests too.
const OFFSITE_WORKLOADS: [&str; 2] = ["backup", "replication"];

#[test]
fn a_short_run_of_the_light_workloads_passes() {
    // A debug build under saturation would starve itself and the tests beside it.
    short_run(|workload| workload != workloads::SATURATION && !OFFSITE_WORKLOADS.contains(&workload));
}

#[test]
#[ignore = "slow; run by `make test-offsite`"]
fn a_short_run_of_backups_and_replication_passes() {
    short_run(|workload| OFFSITE_WORKLOADS.contains(&workload));
}

fn short_run(is_selected: impl Fn(&str) -> bool) {
    let scratch = scratch();
    let mut nemeses = nemeses::all();
    nemeses.retain(|kind| SHORT_RUN_NEMESES.contains(&kind.name));
    assert_eq!(nemeses.len(), SHORT_RUN_NEMESES.len(), "a nemesis was renamed");
    nemeses.retain(|kind| can_run(kind.name, kind.unavailable));
    let workloads =
        workloads::ALL.into_iter().filter(|kind| is_selected(kind.name) && can_run(kind.name, kind.unavailable));
    let workloads: Vec<_> = workloads.collect();
    assert!(!workloads.is_empty(), "a workload was renamed");
    let options = Options { workloads, nemeses, ..options(&scratch) };
    let dir = scratch.keep();
    let verdict = run(&options);
    println!("{}", report::write(&dir, &verdict).expect("the report is written"));
    assert_eq!(verdict.problems(), Vec::<String>::new(), "the history and the logs are in {}", dir.display());
    assert!(!verdict.liveness.is_empty(), "liveness was checked");
    let mut leaders: Vec<_> = (journal::read(&dir.join(journal::FILE)).expect("the journal exists"))
        .filter_map(|entry| match entry.expect("a valid entry").event {
            Event::Leader { name } => name,
            _ => None,
        })
        .collect();
    leaders.dedup();
    assert!(leaders.len() > 1, "the journal has the leader changes: {leaders:?}");
    fs::remove_dir_all(dir).expect("the run's files can be removed");
}

#[test]
fn an_abandoned_half_stops_when_it_meets_the_recovered_cluster() {
    let scratch = scratch();
    let mut nemeses = nemeses::all();
    nemeses.retain(|kind| kind.name == "recover-split" && can_run(kind.name, kind.unavailable));
    let Some(nemesis) = nemeses.pop() else { return };
    let workloads = workloads::ALL.into_iter().filter(|kind| kind.name == "registers").collect();
    let parameters = chaos::Parameters { audit: false, liveness: false, ..Default::default() };
    let verdict = run(&Options { workloads, nemeses: vec![nemesis], parameters, ..options(&scratch) });
    assert_eq!(verdict.problems(), Vec::<String>::new());
    assert!(!verdict.expectations.is_empty());
}

#[test]
fn a_generated_fault_of_links_costs_no_more_than_switching_hosts_off() {
    let scratch = scratch();
    let mut nemeses = nemeses::optional();
    nemeses.retain(|kind| kind.name == "links" && can_run(kind.name, kind.unavailable));
    let Some(nemesis) = nemeses.pop() else { return };
    // Without a plan, a client would wait for as long as the fault lasts.
    let parameters =
        chaos::Parameters { audit: false, liveness: false, stall_limit: STEP_TIMEOUT, sdcs: 3, ..Default::default() };
    let options = Options { workloads: Vec::new(), nemeses: vec![nemesis], seed: 1, parameters, ..options(&scratch) };
    let verdict = run(&options);
    assert_eq!(verdict.problems(), Vec::<String>::new());
    assert!(!verdict.expectations.is_empty());
}

fn can_run(name: &str, unavailable: fn() -> Option<String>) -> bool {
    !pflex_testing::skip_for(unavailable().map(|why| format!("{name}: {why}")))
}

#[test]
fn a_stale_read_is_caught() {
    let violations = run_with_bug("stale-read", |_| Ok(Box::new(Script(isolate_an_outdated_mdm))));
    assert!(violations.iter().any(|text| text.contains("not linearizable") && text.contains("List")), "{violations:?}");
}

#[test]
fn a_lost_deduplication_is_caught() {
    let violations = run_with_bug("lost-deduplication", |_| Ok(Box::new(Script(kill_the_leader_after_a_create))));
    let is_repeated_create = |text: &String| text.contains("not exactly once") && text.contains("Create");
    assert!(violations.iter().any(is_repeated_create), "{violations:?}");
}

#[test]
fn an_acknowledgement_before_the_quorum_is_caught() {
    let violations = run_with_bug("early-acknowledgement", |_| Ok(Box::new(Script(kill_a_leader_without_quorum))));
    assert!(!violations.is_empty());
}

#[test]
fn a_status_that_trusts_open_ports_is_caught() {
    let scratch = scratch();
    let options = Options {
        workloads: Vec::new(),
        nemeses: nemeses::all().into_iter().filter(|kind| kind.name == "pause-follower").collect(),
        environment: vec![("PLANTED_MDM_BUG".to_owned(), "tcp-probe".to_owned())],
        ..options(&scratch)
    };
    let failures = run(&options).failures.concat();
    let guards = "the guards: they allow the removal";
    for view in ["status: missed that mdm", "why: missed that mdm", "the console: missed that mdm", guards] {
        assert!(failures.contains(view), "{view}: {failures}");
    }
}

/// The disks are simulated, because a fast real one empties even an unbounded queue before a replica is overdue.
#[test]
#[ignore = "needs the whole machine; run by `make test-saturation`"]
fn saturation_passes_only_with_flow_control() {
    if pflex_testing::skip_for(raw_disk::unavailable()) {
        return;
    }
    let problems = |bug: &str| {
        let scratch = scratch();
        let options = Options {
            workloads: workloads::ALL.into_iter().filter(|kind| kind.name == workloads::SATURATION).collect(),
            environment: ["PLANTED_SDC_BUG", "PLANTED_SDS_BUG"].map(|name| (name.to_owned(), bug.to_owned())).into(),
            time: Duration::from_secs(20),
            features: Features { raw: true, ..Features::default() },
            ..options(&scratch)
        };
        run(&options).problems()
    };
    assert_eq!(problems("none"), Vec::<String>::new());
    let problems = problems("no-flow-control");
    assert!(problems.iter().any(|text| text.contains("violation: without a fault")), "{problems:?}");
}

/// Leaves a follower that has missed a new volume as the only running MDM, until it has answered a read.
fn isolate_an_outdated_mdm(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let (leader, [outdated, follower]) = mdms(round.cluster)?;
    round.cluster.kill(outdated)?;
    let missed = wait_for(round, mark(round), "a create", |done| done.iter().find_map(Operation::created_id));
    let _gate = close_gate_when(round, "a volume that the follower lacks", || {
        let volumes = next_list(round);
        volumes.iter().any(|volume| volume["id"].as_u64() >= Some(missed)).then_some(())
    });
    round.cluster.kill(leader)?;
    round.cluster.kill(follower)?;
    round.cluster.start_one(outdated)?;
    next_list(round);
    round.cluster.up()
}

/// Changes the leader while a client still has a successful create to resend. A second execution of that cannot give
/// the same reply.
fn kill_the_leader_after_a_create(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let (gate, create) = close_gate_when(round, "a recent create", || {
        let changes = answered(round, 0).into_iter().filter(Operation::is_change);
        changes.rev().take(RESEND_WINDOW / 2).find(|change| change.created_id().is_some())
    });
    let leader = round.cluster.leader()?;
    round.cluster.kill(leader)?;
    let killed = mark(round);
    drop(gate);
    let is_resend = |operation: &Operation| operation.arguments["of"] == create.index;
    wait_for(round, killed, "the resend", |done| done.iter().any(is_resend).then_some(()));
    round.cluster.up()
}

/// Lets a leader without followers acknowledge a create, and replaces it. Its successor gives the same id to another
/// request.
fn kill_a_leader_without_quorum(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let gate = round.gate.close();
    let (leader, followers) = mdms(round.cluster)?;
    followers.iter().try_for_each(|follower| round.cluster.kill(*follower))?;
    // A change that arrives earlier waits for the quorum, and blocks its client.
    poll(round, "the loss of the quorum", || {
        let status = round.cluster.expect("cluster status --stale -o json", &[]).ok()?;
        serde_json::from_str::<Value>(&status).ok()?.get("leader")?.as_null()
    });
    let alone = mark(round);
    drop(gate);
    // A resend would repeat the lost create at the new leader, and so could hide the loss.
    wait_for(round, alone, "a create that is too old to be resent", |done| {
        let changes_since = |create: &Operation| {
            done.iter()
                .filter(|later| later.is_change() && later.client == create.client && later.index > create.index)
                .count()
        };
        done.iter().any(|create| create.created_id().is_some() && changes_since(create) >= RESEND_WINDOW).then_some(())
    });
    round.cluster.kill(leader)?;
    let killed = mark(round);
    followers.iter().try_for_each(|follower| round.cluster.start_one(*follower))?;
    wait_for(round, killed, "a create at the new leader", |done| done.iter().find_map(Operation::created_id));
    round.cluster.up()
}

/// Runs the `metadata` workload against MDMs with `bug`, for one round of a nemesis, and returns its violations.
fn run_with_bug(bug: &'static str, create: fn(&mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError>) -> Vec<String> {
    let scratch = scratch();
    let options = Options {
        workloads: workloads::ALL.into_iter().filter(|kind| kind.name == "metadata").collect(),
        nemeses: vec![NemesisKind { name: bug, description: "", needs_hosts: false, unavailable: || None, create }],
        environment: vec![("PLANTED_MDM_BUG".to_owned(), bug.to_owned())],
        ..options(&scratch)
    };
    let verdict = run(&options);
    println!("{}", verdict.problems().join("\n"));
    assert_eq!(verdict.failures, Vec::<String>::new());
    verdict.workloads.into_iter().flat_map(|(_, checked)| checked.violations).collect()
}

/// Executes one run at a time, because several would overload a small machine.
fn run(options: &Options) -> Verdict {
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    STOP.set(false);
    chaos::run(options, &|| STOP.get()).expect("the run completes")
}

/// A nemesis with one round.
struct Script(fn(&mut Round<'_>) -> Result<(), ClusterError>);

impl Nemesis for Script {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        // A client cannot open its session later, without a quorum.
        wait_for(round, 0, "a session", |done| done.iter().any(Operation::is_change).then_some(()));
        let result = (self.0)(round);
        STOP.set(true);
        result
    }
}

/// An answered operation of the workload.
struct Operation {
    index: u64,
    client: u32,
    name: String,
    arguments: Value,
    reply: Value,
}

impl Operation {
    fn created_id(&self) -> Option<u64> {
        self.reply["volume"].as_u64().filter(|_| self.name == "create")
    }

    fn is_change(&self) -> bool {
        !self.arguments["name"].is_null()
    }
}

/// Returns the answered operations that were invoked after the journal entry `after`.
fn answered(round: &Round<'_>, after: u64) -> Vec<Operation> {
    round.journal.flush().expect("the journal is writable");
    let entries = journal::read(&round.cluster.dir().with_file_name(journal::FILE)).expect("the journal exists");
    let mut open = BTreeMap::new();
    let mut done = Vec::new();
    // The last line may be incomplete.
    for entry in entries.map_while(Result::ok).filter(|entry| entry.index > after) {
        match entry.event {
            Event::Invoke { client, operation, value, .. } => {
                drop(open.insert(entry.index, (client, operation, value)))
            }
            Event::Complete { invoke: index, outcome: Outcome::Ok, value: reply } => {
                let invoked = open.remove(&index);
                done.extend(invoked.map(|(client, name, arguments)| Operation {
                    index,
                    client,
                    name,
                    arguments,
                    reply,
                }));
            }
            _ => {}
        }
    }
    done
}

/// Returns a position in the journal that is after everything so far.
fn mark(round: &Round<'_>) -> u64 {
    round.journal.record(Event::Note { text: "next step".to_owned() })
}

/// Returns the volumes of the next list that any MDM answers.
fn next_list(round: &Round<'_>) -> Vec<Value> {
    wait_for(round, mark(round), "a list", |done| {
        done.iter().find_map(|read| read.reply["volumes"].as_array().cloned())
    })
}

fn wait_for<T>(round: &Round<'_>, after: u64, what: &str, find: impl Fn(&[Operation]) -> Option<T>) -> T {
    poll(round, what, || find(&answered(round, after)))
}

/// Suspends the changes at a moment when `find` succeeds.
fn close_gate_when<'a, T>(
    round: &Round<'a>,
    what: &str,
    find: impl Fn() -> Option<T>,
) -> (RwLockWriteGuard<'a, ()>, T) {
    poll(round, what, || Some((round.gate.close(), find()?)))
}

fn poll<T>(round: &Round<'_>, what: &str, probe: impl Fn() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(started.elapsed() < STEP_TIMEOUT, "timed out waiting for {what}");
        round.hold(POLL_INTERVAL);
    }
}

/// Returns the leader and the followers.
fn mdms(cluster: &Cluster) -> Result<(Process, [Process; 2]), ClusterError> {
    let leader = cluster.leader()?;
    Ok((leader, [1, 2].map(|nth| Process { role: Role::Mdm, index: (leader.index + nth) % 3 })))
}

/// Creates a temporary directory under the build directory, which is on a real disk; /tmp may be a tmpfs.
fn scratch() -> TempDir {
    let parent = Path::new(env!("CARGO_TARGET_TMPDIR"));
    fs::create_dir_all(parent).expect("cargo's temporary directory can be created");
    tempfile::Builder::new().prefix("chaos-").tempdir_in(parent).expect("a temporary directory")
}

/// Returns the options of a run in which each nemesis has one round.
fn options(scratch: &TempDir) -> Options {
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or(u64::from(process::id()));
    println!("PFLEX_SEED={seed}");
    Options {
        pflex: PathBuf::from(env!("CARGO_BIN_EXE_pflex")),
        dir: scratch.path().to_owned(),
        seed,
        time: Duration::ZERO,
        mdms: 3,
        workloads: Vec::new(),
        nemeses: Vec::new(),
        features: Features::default(),
        otlp: None,
        environment: Vec::new(),
        parameters: Default::default(),
    }
}
