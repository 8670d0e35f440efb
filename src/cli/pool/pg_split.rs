//! `pflex pool set-pgs`: splits a pool's placement groups online, doubling their count until it reaches the target,
//! or leaves the count to the MDM.

use std::time::{Duration, Instant};

use pflex_admin::mdm_write;
use pflex_proto::pb::SetPgCountRequest;

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::env::CommandEnv,
    connection::session::Session,
    steps::pool::fetch_pool,
};

/// The MDM's limit on PGs per pool. Checked here too, because the MDM would reject a larger target only after all the
/// splits up to the limit.
const MAX_PG_COUNT: u32 = 16_384;
/// Default timeout for the servers to apply one PG split; they normally need seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The PG count that an operator asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PgCount {
    Automatic,
    Fixed(u32),
}

/// Parses a PG count: `auto`, or a power of two up to [`MAX_PG_COUNT`].
pub(crate) fn parse_pg_count(text: &str) -> Result<PgCount, String> {
    if text == "auto" {
        return Ok(PgCount::Automatic);
    }
    match super::parse_power_of_two(text).map_err(|why| format!("{why}, or auto"))? {
        count if count <= MAX_PG_COUNT => Ok(PgCount::Fixed(count)),
        _ => Err(format!("a pool has at most {MAX_PG_COUNT} placement groups")),
    }
}

/// Doubles the PG count one step at a time. Each step is one atomic map change in which no PG loses its primary.
///
/// The next step waits until every in-service device of the pool has applied the new map, so no server is more than one
/// split behind. It does not wait for the on-disk split, during which servers keep serving and can absorb further
/// steps. The command is safe to interrupt, and resumes when run again.
pub(crate) async fn run(env: &CommandEnv, session: &Session, name: &str, target: PgCount) -> Result<(), Failure> {
    let what = format!("set the placement groups of pool {name}");
    let request = |pg_count, automatic| SetPgCountRequest { request: None, pool: name.to_owned(), pg_count, automatic };
    let PgCount::Fixed(target) = target else {
        let request = request(0, true);
        return mdm_write!(session, &what, Admin.set_pg_count(request)).map(drop);
    };
    let limit = env.options.timeout.unwrap_or(STEP_TIMEOUT);
    let mut current = fetch_pool(session, &what, name).await?.pool.unwrap_or_default().pg_count;
    loop {
        let request = request(next_pg_count(current, target), false);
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
        assert_eq!(parse_pg_count("16384"), Ok(PgCount::Fixed(16_384)));
        assert!(parse_pg_count("32768").unwrap_err().contains("at most 16384"));
        assert!(parse_pg_count("3").unwrap_err().contains("power of two"));
    }
}
