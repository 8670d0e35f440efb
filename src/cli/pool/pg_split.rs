//! `pflex pool set-pgs`: splits a pool's placement groups online, doubling their count until it reaches the target,
//! or leaves the count to the MDM.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, pool::Split};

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

/// The command is safe to interrupt, and resumes when run again.
pub(crate) async fn run(env: &CommandEnv, session: &Session, name: &str, target: PgCount) -> Result<(), Failure> {
    let what = format!("set the placement groups of pool {name}");
    let PgCount::Fixed(target) = target else {
        return session.change(&what, Admin::split_pool_automatically, name.to_owned()).await.map(drop);
    };
    let limit = env.options.timeout.unwrap_or(STEP_TIMEOUT);
    let mut deadline = Instant::now() + limit;
    loop {
        let row = fetch_pool(session, &what, name).await?;
        match session.leader().await?.split_pool(&row, target).await.map_err(session.unchanged(&what))? {
            Split::Done => return Ok(()),
            Split::Doubled(count) => {
                eprintln!("pool {name} has {count} placement groups");
                deadline = Instant::now() + limit;
            }
            Split::Waiting(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            Split::Waiting(left) => {
                let waited = format_duration(limit);
                let count = row.pool.unwrap_or_default().pg_count;
                let why = format!(
                    "{what}: timed out after {waited}: {left} devices have not applied the split to {count} PGs"
                );
                return Err(Failure::new(Exit::TimedOut, why).remedy(format!(
                    "find the lagging servers with `pflex sds list` and `pflex why pool {name}`, then run the \
                     command again"
                )));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pg_count_has_an_upper_bound() {
        assert_eq!(parse_pg_count("16384"), Ok(PgCount::Fixed(16_384)));
        assert!(parse_pg_count("32768").unwrap_err().contains("at most 16384"));
        assert!(parse_pg_count("3").unwrap_err().contains("power of two"));
    }
}
