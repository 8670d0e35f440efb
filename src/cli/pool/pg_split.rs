//! `pflex pool set-pgs`: splits a pool's placement groups online, doubling their count until it reaches the target.

use std::time::{Duration, Instant};

use pflex_admin::{mdm_read, mdm_write};
use pflex_proto::pb::{PoolRow, SetPgCountRequest};

use crate::{
    cli::{
        CommandEnv,
        shared::id_to_name_lookup::{expect_one, list_named},
    },
    error::{Exit, Failure},
    mdm_client::{Freshness, Session},
    units::format_duration,
};

/// The MDM's limit on PGs per pool. Checked here too, because the MDM would reject a larger target only after all the
/// splits up to the limit.
const MAX_PG_COUNT: u32 = 4_096;
/// Default timeout for the servers to apply one PG split; they normally need seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Parses a PG count: a power of two up to [`MAX_PG_COUNT`].
pub(crate) fn parse_pg_count(text: &str) -> Result<u32, String> {
    match super::parse_power_of_two(text)? {
        count if count <= MAX_PG_COUNT => Ok(count),
        _ => Err(format!("a pool has at most {MAX_PG_COUNT} placement groups")),
    }
}

/// Doubles the PG count one step at a time. Each step is one atomic map change in which no PG loses its primary.
///
/// The next step waits until every in-service device of the pool has applied the new map, so no server is more than one
/// split behind. It does not wait for the on-disk split, during which servers keep serving and can absorb further
/// steps. The command is safe to interrupt, and resumes when run again.
pub(crate) async fn run(env: &CommandEnv, session: &Session, name: &str, target: u32) -> Result<(), Failure> {
    let what = format!("set the placement groups of pool {name}");
    let limit = env.options.timeout.unwrap_or(STEP_TIMEOUT);
    let mut current = fetch_pool(session, &what, name).await?.pool.unwrap_or_default().pg_count;
    loop {
        let request =
            SetPgCountRequest { request: None, pool: name.to_owned(), pg_count: next_pg_count(current, target) };
        let pool = mdm_write!(session, &what, Admin.set_pg_count(request))?;
        if pool.pg_count >= target {
            return Ok(());
        }
        current = pool.pg_count;
        eprintln!("pool {name} has {current} placement groups");
        let deadline = Instant::now() + limit;
        loop {
            let row = fetch_pool(session, &what, name).await?;
            let left = row.devices_to_follow;
            if left == 0 {
                break;
            }
            if Instant::now() >= deadline {
                let waited = format_duration(limit);
                let why = format!(
                    "{what}: timed out after {waited}: {left} devices have not applied the split to {current} PGs"
                );
                return Err(Failure::new(Exit::TimedOut, why).remedy(format!(
                    "find the lagging servers with `pflex sds list` and `pflex why pool {name}`, then run the \
                         command again"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The PG count to request next. A target that doubling cannot reach is sent unchanged, so that the MDM's error names
/// the valid counts.
fn next_pg_count(current: u32, target: u32) -> u32 {
    if target > current { current.saturating_mul(2) } else { target }
}

pub(crate) async fn fetch_pool(session: &Session, what: &str, name: &str) -> Result<PoolRow, Failure> {
    let fresh = Freshness::Linearizable;
    expect_one(mdm_read!(session, what, fresh, Admin.list_pools(list_named(fresh, name)))?.pools, "pool", name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pg_count_doubles_until_it_reaches_the_target() {
        let mut steps = vec![64];
        while steps[steps.len() - 1] < 512 {
            steps.push(next_pg_count(steps[steps.len() - 1], 512));
        }
        assert_eq!(steps, [64, 128, 256, 512]);
        assert_eq!(next_pg_count(64, 64), 64, "a repeated request still goes to the MDM");
        assert_eq!(next_pg_count(64, 32), 32, "the MDM rejects it and names the valid counts");
    }

    #[test]
    fn pg_count_has_an_upper_bound() {
        assert_eq!(parse_pg_count("4096"), Ok(4_096));
        assert!(parse_pg_count("8192").unwrap_err().contains("at most 4096"));
        assert!(parse_pg_count("3").unwrap_err().contains("power of two"));
    }
}
