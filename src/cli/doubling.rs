//! `pflex pool set-pgs`: splits a pool's placement groups online, doubling their count until it reaches the target.

use std::time::{Duration, Instant};

use pflex_proto::pb::{PoolRow, SetPgCountRequest, admin_client::AdminClient};

use super::{
    Tool,
    names::{one, only},
};
use crate::{
    client::{Freshness, Session, ask, change},
    error::{Exit, Failure},
    units::format_duration,
};

/// The MDM's limit. Checked here too, because the MDM would reject a larger target only after the splits up to it.
const MOST: u32 = 4_096;
/// Default timeout for the servers to apply one split; they normally need seconds.
const LONG: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(500);

/// Parses a PG count: a power of two up to [`MOST`].
pub(super) fn count(text: &str) -> Result<u32, String> {
    match super::pool::power_of_two(text)? {
        count if count <= MOST => Ok(count),
        _ => Err(format!("a pool has at most {MOST} placement groups")),
    }
}

/// Doubles the PG count one step at a time. Each step is one atomic map change in which no PG loses its primary.
///
/// The next step waits until every in-service device of the pool has applied the new map, so no server is more than one
/// split behind. It does not wait for the on-disk split, during which servers keep serving and can absorb further
/// steps. The command is safe to interrupt, and resumes when run again.
pub(super) async fn run(tool: &Tool, session: &Session, name: &str, asked: u32) -> Result<(), Failure> {
    let what = format!("set the placement groups of pool {name}");
    let limit = tool.options.timeout.unwrap_or(LONG);
    let mut now = look(session, &what, name).await?.pool.unwrap_or_default().pg_count;
    loop {
        let request = SetPgCountRequest { request: None, pool: name.to_owned(), pg_count: step(now, asked) };
        let pool = change!(session, &what, AdminClient.set_pg_count(request))?;
        if pool.pg_count >= asked {
            return Ok(());
        }
        now = pool.pg_count;
        eprintln!("pool {name} has {now} placement groups");
        let deadline = Instant::now() + limit;
        loop {
            let row = look(session, &what, name).await?;
            let left = row.devices_to_follow;
            if left == 0 {
                break;
            }
            if Instant::now() >= deadline {
                let waited = format_duration(limit);
                let why =
                    format!("{what}: timed out after {waited}: {left} devices have not applied the split to {now} PGs");
                return Err(Failure::new(Exit::TimedOut, why).remedy(format!(
                    "find the lagging servers with `pflex sds list` and `pflex why pool {name}`, then run the \
                         command again"
                )));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// The PG count to request next. An unreachable target is passed on, so that the MDM's error names the valid ones.
fn step(now: u32, asked: u32) -> u32 {
    if asked > now { now.saturating_mul(2) } else { asked }
}

pub(super) async fn look(session: &Session, what: &str, name: &str) -> Result<PoolRow, Failure> {
    let fresh = Freshness::Linearizable;
    only(ask!(session, what, fresh, AdminClient.list_pools(one(fresh, name)))?.pools, "pool", name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_gets_there_by_doubling() {
        let mut steps = vec![64];
        while steps[steps.len() - 1] < 512 {
            steps.push(step(steps[steps.len() - 1], 512));
        }
        assert_eq!(steps, [64, 128, 256, 512]);
        assert_eq!(step(64, 64), 64, "a repeated request still goes to the MDM");
        assert_eq!(step(64, 32), 32, "the MDM rejects it and names the valid counts");
    }

    #[test]
    fn a_number_of_groups_has_a_bound() {
        assert_eq!(count("4096"), Ok(4_096));
        assert!(count("8192").unwrap_err().contains("at most 4096"));
        assert!(count("3").unwrap_err().contains("power of two"));
    }
}
