//! Liveness checks, which find a cluster that looks healthy but is stuck. They run after the workloads have finished.
//!
//! Each check samples the cluster until a pure function accepts the sample, and fails only after [`TIMEOUT`].

mod map;
pub(crate) mod scrub;
mod space;
mod unmap;

use std::{
    thread,
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;

use super::journal::Journal;
use crate::{
    cluster::{Cluster, Process, Role},
    command_line::is_interrupted,
};

/// Timeout for each wait. The slowest legitimate step is garbage collection, with its grace period of a minute.
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

type Check = fn(&Cluster) -> Result<(), String>;

/// The checks in order. The first leaves a mapped volume with data, so that the others never run on an empty cluster.
const CHECKS: [(&str, Check); 4] = [
    ("every component follows the map", map::check),
    ("every unmap returns", unmap::check),
    ("a scrub ends clean", scrub::check),
    ("deleting everything frees its space", space::check),
];

/// Runs the checks on the healed cluster, and deletes all volumes. Returns each check's name and result.
/// An interrupt omits the checks that had not ended.
pub fn check(cluster: &Cluster, journal: &Journal) -> Vec<(String, Result<(), String>)> {
    let run = |(name, check): (&str, Check)| {
        journal.note(format!("liveness check: {name}"));
        (name.to_owned(), check(cluster))
    };
    CHECKS.into_iter().map(run).take_while(|_| !is_interrupted()).collect()
}

/// Repeats `attempt` until it succeeds. Returns its last error after [`TIMEOUT`], or if the run is interrupted.
fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(why) if started.elapsed() > TIMEOUT => return Err(format!("after {} s, {why}", TIMEOUT.as_secs())),
            Err(_) if !is_interrupted() => thread::sleep(POLL_INTERVAL),
            done => return done,
        }
    }
}

/// Runs a `pflex` command, split at whitespace.
fn run(cluster: &Cluster, command: &str) -> Result<String, String> {
    cluster.expect(command, &["--timeout", "60s"]).map_err(|error| error.to_string())
}

/// Runs a `pflex` command and parses its JSON output. A missing key is an error, so it cannot pass for a zero.
pub(crate) fn query<T: DeserializeOwned>(cluster: &Cluster, command: &str) -> Result<T, String> {
    let json = run(cluster, &format!("{command} -o json"))?;
    serde_json::from_str(&json).map_err(|error| format!("cannot parse the output of pflex {command}: {error}"))
}

fn processes(cluster: &Cluster, role: Role) -> Vec<Process> {
    cluster.processes().into_iter().filter(|process| process.role == role).collect()
}

/// Fails with the problem of each item that has one, or if there is no item to judge.
fn judge_all<T>(what: &str, items: &[T], problem: impl Fn(&T) -> Option<String>) -> Result<(), String> {
    if items.is_empty() {
        return Err(format!("there is no {what} to check"));
    }
    let problems: Vec<_> = items.iter().filter_map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
}
