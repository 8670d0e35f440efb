//! A cluster of real processes stays linearizable while they are killed and paused, and ends up healthy.
//!
//! `PFLEX_SEED` reproduces the victims and durations of the faults. Timing is not reproduced and never decides the
//! result: a slow machine only makes the test take longer.

use std::{
    fs,
    path::{Path, PathBuf},
    process,
    time::Duration,
};

use pflex_jepsen::{
    nemesis::{Fault, Round, Target},
    network::Network,
    partitions::Scenario,
    run::{Config, Faults, run},
    snapshots::Method,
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
fn rounds(seed: u64) -> Vec<Round> {
    let server = |nth: u64| Target::Sds(((seed + nth) % SERVERS) as u32);
    let around = |middle_ms: u64| middle_ms + seed * 397 % 1_500;
    vec![
        Round::single(1_500, Fault::Kill, Target::Leader, around(1_500)),
        Round::single(1_000, Fault::Kill, server(0), around(3_000)),
        Round::single(1_000, Fault::Pause, server(1), around(3_000)),
        Round::single(1_000, Fault::Kill, Target::All, 0),
        Round::single(1_000, Fault::Kill, server(2), around(0)),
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
        Round::single(1_500, Fault::Pause, server(0), around(4_000)),
        Round::single(1_000, Fault::Pause, sdc(0), around(4_000)),
        Round::single(1_000, Fault::Kill, sdc(1), around(500)),
        Round::single(1_000, Fault::Kill, server(1), around(1_500)),
        Round::single(1_000, Fault::Pause, sdc(1), around(7_000)),
        Round::single(1_000, Fault::Pause, server(2), around(2_500)),
    ];
    check_rounds(seed, 2, rounds);
}

/// Each process has its own host, and links between hosts break. `make partitions` also runs the slow scenarios.
#[test]
fn io_continues_under_network_partitions() {
    if let Err(why) = Network::is_allowed() {
        pflex_testing::skip(why);
        return;
    }
    let checks = QUICK_SCENARIOS.map(|name| Scenario::named(name).expect("one of the checks")).to_vec();
    // The limit on IO stalls is generous, because a strict one needs an otherwise idle machine.
    check_faults(seed(), 1, true, Faults::Checks { checks, stall_limit: Duration::from_secs(30) });
}

fn check_rounds(seed: u64, sdcs: u32, rounds: Vec<Round>) {
    check_faults(seed, sdcs, false, Faults::These(rounds));
}

fn check_faults(seed: u64, sdcs: u32, hosts: bool, faults: Faults) {
    let scratch = scratch();
    check_run(&Config { hosts, ..config(seed, sdcs, faults, &scratch) }, scratch);
}

/// Group snapshots are crash-consistent and immutable while the leader, servers and a client are killed.
#[test]
fn group_snapshots_are_consistent_under_faults() {
    let (seed, scratch) = (seed(), scratch());
    let mut rounds = rounds(seed);
    rounds.push(Round::single(1_000, Fault::Kill, Target::Sdc(1), 1_000));
    check_run(
        &Config { snapshots: Some(Method::Group), clients: 1, ..config(seed, 2, Faults::These(rounds), &scratch) },
        scratch,
    );
}

#[test]
fn snapshots_that_are_taken_one_by_one_do_not_pass_for_a_group() {
    let scratch = scratch();
    let planted =
        Config { snapshots: Some(Method::OneByOne), ..config(seed(), 1, Faults::These(Vec::new()), &scratch) };
    let verdict = run(&planted, &|| false).expect("the run completes");
    assert!(!verdict.passed() && verdict.to_string().contains("is in, but not write"), "{verdict}");
}

fn config(seed: u64, sdcs: u32, faults: Faults, scratch: &TempDir) -> Config {
    println!("PFLEX_SEED={seed}");
    Config {
        pflex: PathBuf::from(env!("CARGO_BIN_EXE_pflex")),
        dir: scratch.path().to_owned(),
        seed,
        hosts: false,
        sdcs,
        clients: 4 + sdcs,
        blocks: 6,
        max_think_time: Duration::from_millis(20),
        faults,
        verify_each_replica: false,
        snapshots: None,
    }
}

fn check_run(config: &Config, scratch: TempDir) {
    let seed = config.seed;
    let outcome = run(config, &|| false);
    let good = outcome.as_ref().is_ok_and(|verdict| verdict.passed());
    let verdict = match outcome {
        Ok(verdict) => verdict.to_string(),
        Err(error) => format!("error: {error}"),
    };
    println!("{verdict}");
    if !good {
        // Keep the recorded IO history and the daemons' logs for diagnosis.
        let kept = scratch.keep();
        panic!("seed {seed}: {verdict}\nhistory, logs and data are in {}", kept.display());
    }
}
