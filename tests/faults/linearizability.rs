//! A cluster of real processes stays linearizable while they are killed and paused, and ends up healthy.
//!
//! `PFLEX_SEED` reproduces the victims and durations of the faults. Timing is not reproduced and never decides the
//! result: a slow machine only makes the test take longer.

use std::{
    cell::RefCell,
    fs,
    path::{Path, PathBuf},
    process,
    time::Duration,
};

use pflex_jepsen::{
    chaos::{
        Options, Parameters,
        nemeses::{
            Nemesis, NemesisKind, Round,
            mixed::{Fault, Plan, Target},
            scenarios,
        },
        run,
        workloads::{registers, snapshots},
    },
    cluster::ClusterError,
    network::Network,
};
use tempfile::TempDir;

/// The number of storage servers in the cluster that the Jepsen-style test harness starts.
const SERVERS: u64 = 3;

/// The network partition scenarios that are short enough for every run of the test suite.
const QUICK_SCENARIOS: [&str; 4] = ["raft-links", "one-way", "data-rejected", "server-without-mdms"];

fn seed() -> u64 {
    pflex_proto::test_seed::seed_from_env().unwrap_or(u64::from(process::id()))
}

/// Each fault that the product must survive, once. Durations are both below and above the heartbeat timeout of 3 s.
fn rounds(seed: u64) -> Vec<Plan> {
    let server = |nth: u64| Target::Sds(((seed + nth) % SERVERS) as u32);
    let around = |middle_ms: u64| middle_ms + seed * 397 % 1_500;
    vec![
        Plan::single(Fault::Kill, Target::Leader, around(1_500)),
        Plan::single(Fault::Kill, server(0), around(3_000)),
        Plan::single(Fault::Pause, server(1), around(3_000)),
        Plan::single(Fault::Kill, Target::All, 0),
        Plan::single(Fault::Kill, server(2), around(0)),
    ]
}

/// Creates a temporary directory under the build directory, which is on a real disk; /tmp may be a tmpfs.
fn scratch() -> TempDir {
    let parent = Path::new(env!("CARGO_TARGET_TMPDIR"));
    fs::create_dir_all(parent).expect("cargo's temporary directory can be created");
    tempfile::Builder::new().prefix("cluster-").tempdir_in(parent).expect("a temporary directory")
}

#[test]
fn what_clients_saw_under_faults_is_linearizable() {
    let seed = seed();
    check_rounds(seed, 1, rounds(seed));
}

/// With two SDCs writing to one volume, each block is still a linearizable register, even when an SDC or a server is
/// killed, or is paused with writes in flight and resumes late.
#[test]
fn what_clients_of_two_sdcs_saw_of_one_volume_is_linearizable() {
    let seed = seed();
    let server = |nth: u64| Target::Sds(((seed + nth) % SERVERS) as u32);
    let sdc = |nth: u64| Target::Sdc(((seed + nth) % 2) as u32);
    let around = |middle_ms: u64| middle_ms + seed * 397 % 1_500;
    let rounds = vec![
        Plan::single(Fault::Pause, server(0), around(4_000)),
        Plan::single(Fault::Pause, sdc(0), around(4_000)),
        Plan::single(Fault::Kill, sdc(1), around(500)),
        Plan::single(Fault::Kill, server(1), around(1_500)),
        Plan::single(Fault::Pause, sdc(1), around(7_000)),
        Plan::single(Fault::Pause, server(2), around(2_500)),
    ];
    check_rounds(seed, 2, rounds);
}

/// Each process has its own host, and links between hosts break. `make partitions` also runs the slow scenarios.
#[test]
fn io_continues_under_network_partitions() {
    if pflex_testing::skip_for(Network::is_allowed().err()) {
        return;
    }
    let nemeses =
        QUICK_SCENARIOS.map(|name| *scenarios::KINDS.iter().find(|kind| kind.name == name).expect("it exists"));
    let scratch = scratch();
    check_run(&options(seed(), 1, nemeses.to_vec(), &scratch), scratch);
}

fn check_rounds(seed: u64, sdcs: u32, rounds: Vec<Plan>) {
    let scratch = scratch();
    check_run(&options(seed, sdcs, planned(rounds), &scratch), scratch);
}

/// Group snapshots are crash-consistent and immutable while the leader, servers and a client are killed.
#[test]
fn group_snapshots_are_consistent_under_faults() {
    let seed = seed();
    let scratch = scratch();
    let mut rounds = rounds(seed);
    rounds.push(Plan::single(Fault::Kill, Target::Sdc(1), 1_000));
    let mut options = options(seed, 2, planned(rounds), &scratch);
    options.workloads.push(snapshots::KIND);
    options.parameters.clients = 1;
    check_run(&options, scratch);
}

#[test]
fn snapshots_that_are_taken_one_by_one_do_not_pass_for_a_group() {
    let scratch = scratch();
    let planted = Options { workloads: vec![snapshots::PLANTED_BUG], ..options(seed(), 1, Vec::new(), &scratch) };
    let problems = run(&planted, &|| false).expect("the run completes").problems().concat();
    assert!(problems.contains("is in, but not write"), "{problems}");
}

thread_local! {
    /// The remaining rounds of this thread's run.
    static PLANS: RefCell<Vec<Plan>> = const { RefCell::new(Vec::new()) };
}

struct Planned;

impl Nemesis for Planned {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        PLANS.with_borrow_mut(|plans| plans.remove(0)).execute(round)
    }
}

/// Returns nemeses that execute these plans in order, one in each round.
fn planned(plans: Vec<Plan>) -> Vec<NemesisKind> {
    let kind = NemesisKind {
        name: "planned",
        description: "",
        needs_hosts: false,
        unavailable: || None,
        create: |_| Ok(Box::new(Planned)),
    };
    let nemeses = vec![kind; plans.len()];
    PLANS.set(plans);
    nemeses
}

fn options(seed: u64, sdcs: u32, nemeses: Vec<NemesisKind>, scratch: &TempDir) -> Options {
    println!("PFLEX_SEED={seed}");
    Options {
        pflex: PathBuf::from(env!("CARGO_BIN_EXE_pflex")),
        dir: scratch.path().to_owned(),
        seed,
        time: Duration::ZERO,
        mdms: 3,
        workloads: vec![registers::KIND],
        nemeses,
        features: Default::default(),
        otlp: None,
        environment: Vec::new(),
        parameters: Parameters {
            servers: SERVERS as u32,
            sdcs,
            clients: 4 + sdcs,
            blocks: 6,
            max_think_time: Duration::from_millis(20),
            // Generous, because a strict limit needs an otherwise idle machine.
            stall_limit: Duration::from_secs(30),
            audit: false,
            liveness: false,
            ..Parameters::default()
        },
    }
}

fn check_run(options: &Options, scratch: TempDir) {
    let problems = run(options, &|| false).map_or_else(|error| vec![error.to_string()], |verdict| verdict.problems());
    assert!(problems.is_empty(), "{}\nhistory, logs and data are in {}", problems.join("\n"), scratch.keep().display());
}
