//! `pflex pool scrub`: reads every chunk of a pool on every replica and compares the replicas.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    pb::{PoolScrub, StartScrubRequest},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::env::CommandEnv,
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    output::{Record, Value},
    terminal::progress::{Progress, Unit},
};

/// Default timeout of `--wait`. It suits small pools; scrubbing a large one takes days at the default rate.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a scrub. With `wait`, waits for it to end, or for the one that is already running.
pub(crate) async fn run(env: &CommandEnv, session: &Session, name: &str, wait: bool) -> Result<(), Failure> {
    let what = format!("scrub pool {name}");
    let request = StartScrubRequest { request: None, pool: name.to_owned() };
    match session.change(&what, Admin::start_scrub, request).await {
        Err(refusal) if wait && refusal.exit() == Exit::Conflict => eprintln!("waiting to start the scrub: {refusal}"),
        started => {
            started?;
        }
    }
    if !wait {
        return Ok(());
    }
    let deadline = Instant::now() + env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    let mut bar = Progress::new("scrub", Unit::Bytes);
    loop {
        let fresh = Freshness::Linearizable;
        let row = expect_one(
            mdm_read!(session, &what, fresh, Admin.list_pools(list_named(fresh, name)))?.pools,
            "pool",
            name,
        )?;
        if let Some(scrub) = row.scrub.filter(|scrub| scrub.ended_at_ms.is_some()) {
            return match scrub.unreadable_chunks {
                0 => Ok(()),
                chunks => Err(Failure::new(
                    Exit::Failed,
                    format!("{what}: the scrub found {chunks} chunks that are unreadable on every replica"),
                )
                .remedy("find them in `pflex event list` and the server logs, and restore that data from a backup")),
            };
        }
        let chunks = row.scrub.map_or(0, |scrub| scrub.chunks);
        bar.set(chunks.saturating_mul(CHUNK_SIZE.into()), Some(row.used_bytes));
        if Instant::now() >= deadline {
            let limit = format_duration(env.options.timeout.unwrap_or(WAIT_TIMEOUT));
            return Err(Failure::new(Exit::TimedOut, format!("{what}: still running after {limit}"))
                .remedy("`pflex pool show` shows the progress; raise the setting scrub.rate_mib_s to speed it up"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Adds the fields of a pool's latest scrub to its record.
pub(crate) fn columns(record: Record, scrub: Option<&PoolScrub>) -> Record {
    let state = match scrub {
        None => "never",
        Some(scrub) if scrub.ended_at_ms.is_none() => "running",
        Some(_) => "done",
    };
    let time = |ms: Option<u64>| ms.map_or(Value::Null, Value::Time);
    let count = |field: fn(&PoolScrub) -> u64| scrub.map(field);
    record
        .wide("scrub", "SCRUB", state)
        .detail("scrub_pass", "SCRUB PASS", count(|scrub| scrub.pass))
        .detail("scrub_started_at", "SCRUB STARTED", time(scrub.map(|scrub| scrub.started_at_ms)))
        .detail("scrub_ended_at", "SCRUB DONE", time(scrub.and_then(|scrub| scrub.ended_at_ms)))
        .detail("scrubbed_chunks", "CHUNKS COMPARED", count(|scrub| scrub.chunks))
        .detail("scrub_bad_blocks", "BAD BLOCKS FOUND", count(|scrub| scrub.bad_blocks))
        .detail("scrub_mismatches", "REPLICA MISMATCHES", count(|scrub| scrub.mismatches))
        .detail("unreadable_chunks", "UNREADABLE CHUNKS", count(|scrub| scrub.unreadable_chunks))
}
