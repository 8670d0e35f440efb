//! Decides when a forced promotion is safe (safety rule S12): once no token issued before the freeze is usable.
//!
//! No token is issued for the pool after the freeze. Every older token is unusable [`TOKEN_EXPIRY_WAIT`] of real time
//! later on each SDS, even one without contact to an MDM; the proof is in the SDS's
//! `io_authorization::mdm_timestamp_freshness`. This MDM measures on its monotonic clock from when it first saw the
//! freeze in its state, so it may wait too long but never too briefly. A new leader may restart the wait.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::state::{State, limits::REVOKED_WITHIN_MS, model::Freeze};
use pflex_proto::ids::{LogTime, PgId, PgIndex, Revision};

const TOKEN_EXPIRY_WAIT: Duration = Duration::from_millis(REVOKED_WITHIN_MS);

/// When this MDM first saw each current PG freeze, the wait for IO tokens to expire before a replica is force-promoted.
#[derive(Debug, Default)]
pub(crate) struct Freezes(Mutex<BTreeMap<(PgId, Revision), (Instant, LogTime)>>);

impl Freezes {
    /// Starts the timer of each PG newly frozen for a forced promotion, and drops those of freezes that have ended.
    pub(crate) fn observe(&self, state: &State) {
        let frozen: Vec<(PgId, Revision)> = state
            .all_pools()
            .flat_map(|pool| {
                let id = |index: &PgIndex| PgId { pool: pool.id, index: *index };
                pool.frozen.iter().map(move |(index, freeze)| (id(index), freeze.at))
            })
            .collect();
        let now = Instant::now();
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.retain(|freeze, _| frozen.contains(freeze));
        for freeze in frozen {
            seen.entry(freeze).or_insert((now, state.log_time()));
        }
    }

    /// Returns why the forced promotion of a replica is safe now, or as the error the time left to wait. `dead` means
    /// that all old replicas are proven dead.
    pub(crate) fn check_safe(&self, pg: PgId, freeze: Freeze, dead: bool) -> Result<String, Duration> {
        let seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = seen.get(&(pg, freeze.at)).map_or(Duration::ZERO, |(since, _)| since.elapsed());
        safety_reason(waited, dead)
    }

    /// Returns a log time after which no token was issued for the pool of a frozen PG.
    pub(crate) fn issued_by(&self, pg: PgId, freeze: Freeze) -> LogTime {
        let seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&(pg, freeze.at)).map_or(LogTime(u64::MAX), |(_, log_time)| *log_time)
    }
}

fn safety_reason(waited: Duration, dead: bool) -> Result<String, Duration> {
    if dead {
        return Ok(
            "all previous replicas are proven dead: their devices have registered a newer incarnation".to_owned()
        );
    }
    match TOKEN_EXPIRY_WAIT.checked_sub(waited) {
        Some(left) if !left.is_zero() => Err(left),
        Some(_) | None => {
            Ok(format!("all IO tokens from before the freeze have expired (waited {} s)", TOKEN_EXPIRY_WAIT.as_secs()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promotion_needs_proof_of_death_or_the_full_wait() {
        assert!(safety_reason(Duration::ZERO, true).is_ok());
        assert_eq!(safety_reason(Duration::ZERO, false), Err(TOKEN_EXPIRY_WAIT));
        assert_eq!(
            safety_reason(Duration::from_secs(60), false),
            Err(Duration::from_secs(10)),
            "one token lifetime is not enough"
        );
        assert!(safety_reason(TOKEN_EXPIRY_WAIT, false).is_ok());
    }
}
