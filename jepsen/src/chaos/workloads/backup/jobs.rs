//! Starts backup jobs and follows them. They are polled, because `--wait` would hold the metadata gate until they end.

use std::{thread, time::Duration};

use serde::Deserialize;

use crate::chaos::workloads::support::{Client, Halt};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Part of the problem of a job whose snapshot barrier was abandoned.
const NO_SNAPSHOT: &str = "could not be taken";

#[derive(Debug, Deserialize)]
pub(super) struct Job {
    id: u64,
    state: String,
    pub(super) backup: Option<String>,
    problem: Option<String>,
}

/// A job that the cluster has accepted.
pub(super) struct Started {
    id: u64,
    words: String,
    generation: u64,
}

#[derive(Deserialize)]
struct Status {
    generation: u64,
}

/// Runs `pflex backup WORDS`. Returns `None` if the command failed, which may have started a job all the same.
pub(super) fn start(client: &Client, words: &str) -> Result<Option<Started>, Halt> {
    let generation = generation(client)?;
    let operation = words.split(' ').next().unwrap_or(words);
    let words = format!("backup {words} -o json");
    match client.change(operation, &words) {
        Ok(text) => match serde_json::from_str::<Job>(&text) {
            Ok(job) => Ok(Some(Started { id: job.id, words, generation })),
            Err(error) => Err(Halt::GaveUp(format!("pflex {words}: {error}"))),
        },
        Err(error) => client.phase.back_off(error).map(|()| None),
    }
}

/// Waits for the end of a job, which must succeed whatever the faults. The result is `None` in the two cases in which it
/// may fail: a fault prevented its snapshots, as it would `snapshot create`, or a restore of the MDMs took it back.
pub(super) fn finish(client: &Client, started: Started) -> Result<Option<Job>, Halt> {
    let Started { id, words, generation: generation_before } = started;
    loop {
        let job: Job = client.query(&format!("backup job show {id}"))?;
        if job.state == "succeeded" {
            return Ok(Some(job));
        }
        if job.is_unfinished() {
            wait(client, &job)?;
        } else if job.problem.as_ref().is_some_and(|problem| problem.contains(NO_SNAPSHOT)) {
            return client.phase.back_off(job.describe()).map(|()| None);
        } else if generation(client)? != generation_before {
            return Ok(None);
        } else {
            return Err(Halt::Violation(format!("pflex {words}: {}", job.describe())));
        }
    }
}

/// Starts a job and waits for it.
pub(super) fn run(client: &Client, words: &str) -> Result<Option<Job>, Halt> {
    start(client, words)?.map_or(Ok(None), |started| finish(client, started))
}

/// Waits for all jobs, including those of commands whose outcome was unknown.
pub(super) fn finish_all(client: &Client) -> Result<(), Halt> {
    while let Some(job) = client.query::<Vec<Job>>("backup job list")?.iter().find(|job| job.is_unfinished()) {
        wait(client, job)?;
    }
    Ok(())
}

fn wait(client: &Client, job: &Job) -> Result<(), Halt> {
    thread::sleep(POLL_INTERVAL);
    client.phase.back_off(job.describe())
}

fn generation(client: &Client) -> Result<u64, Halt> {
    Ok(client.query::<Status>("cluster status")?.generation)
}

impl Job {
    fn is_unfinished(&self) -> bool {
        matches!(self.state.as_str(), "queued" | "running")
    }

    fn describe(&self) -> String {
        format!("job {} is {} ({})", self.id, self.state, self.problem.as_deref().unwrap_or("no problem reported"))
    }
}
