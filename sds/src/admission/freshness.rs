//! Limits which tokens this server accepts by the age of its last timestamp from an MDM leader.
//!
//! A revocation takes effect immediately on the servers that confirm it. On an unreachable server it takes effect when
//! the tokens expire, because the server extrapolates log time from its newest timestamp. That alone gives no bound:
//! the MDMs' log time can jump ahead of such a server (it catches up with other servers after an outage), and a token
//! issued after the jump would stay valid here longer by the length of the jump. A session therefore opens only if:
//!
//! - the newest timestamp is at most [`HEARD_WITHIN`] old. Tokens live 60 s, so during a quorum outage this rejects no
//!   unexpired token issued before the outage (S21);
//! - the token was issued at most [`AHEAD`] after that timestamp. A later one shows that this server has lost contact
//!   with a working leader.
//!
//! **Bound.** Assume that a timestamp is accepted at most [`STAMP_DELAY`] after it was made (`daemon::liveness` drops a
//! slower stream). Then, regardless of log time jumps and lost messages, no IO starts under a token of a revoked volume
//! epoch later than [`REVOKED_WITHIN`] of real time (68.5 s) after the revoking command was applied. Proof, by the
//! origin of the newest timestamp:
//!
//! - The leader that applied the command, or a later one, made it after the command. This server's log time is then at
//!   least the command's, so every older token expires within 60 s plus the delay.
//! - Any leader made it before the command. The token expires at most 60 s + `AHEAD` after that timestamp in this
//!   server's log time, which has been running since the timestamp arrived.
//! - A deposed leader made it after the command. That leader's log time may be behind by any jump, so the timestamp is
//!   no better than one from before the command. But a leader issues timestamps only while a quorum has answered a
//!   message that it sent less than [`LEADS_UNANSWERED`] ago, and no quorum answers messages sent after the command,
//!   which a majority accepted from its successor. The previous case therefore applies, delayed by that interval.
//!
//! Clock drift of 500 ppm adds 34 ms. A hypervisor that stops the clock is excluded, as for leases (S6).

use std::time::Duration;

#[cfg(test)]
use pflex_common::clock::LEADS_UNANSWERED;
use pflex_common::{
    clock::{LogTimeFollower, MonotonicTime},
    display::format_duration,
};
use pflex_proto::{data::RefusalCode, ids::LogTime, token::Token};

/// No session opens if the last MDM timestamp is older than this, which is a token's lifetime (S21).
pub(crate) const HEARD_WITHIN: Duration = Duration::from_secs(60);
/// How far a token's issue time may be ahead of the last timestamp. Timestamps arrive every second; an election and a
/// reconnect take up to 4 s.
pub(crate) const AHEAD: Duration = Duration::from_secs(5);
/// Maximum age of a timestamp when it is accepted.
pub(crate) const STAMP_DELAY: Duration = Duration::from_millis(2_500);
/// Maximum time until a revocation takes effect; the module documentation has the proof.
#[cfg(test)]
pub(crate) const REVOKED_WITHIN: Duration =
    HEARD_WITHIN.saturating_add(AHEAD).saturating_add(STAMP_DELAY).saturating_add(LEADS_UNANSWERED);

/// The newest timestamp received from an MDM leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Heard {
    /// The log time received, or the locally extrapolated one if that was later.
    pub(crate) stamp: LogTime,
    /// The time since it was received.
    pub(crate) age: Duration,
}

impl Heard {
    /// Returns the newest timestamp; `None` before the first since startup, and then nothing is admitted (S20).
    pub(crate) fn of(follower: &LogTimeFollower, now: MonotonicTime) -> Option<Self> {
        follower.newest().map(|(stamp, at)| Self { stamp, age: now.since(at) })
    }

    /// Returns the current log time, extrapolated from the timestamp.
    pub(crate) fn now(self) -> LogTime {
        let age_ms = u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX);
        LogTime(self.stamp.0.saturating_add(age_ms))
    }

    /// Checks that this timestamp is recent enough to open a session with `token`.
    ///
    /// # Errors
    /// `NotReady`: the client keeps its token and retries, here or at another replica.
    pub(super) fn places(self, token: &Token) -> Result<(), (RefusalCode, String)> {
        if self.age > HEARD_WITHIN {
            let why = format!(
                "no contact with an MDM leader for {}, so token revocations may be missed",
                format_duration(self.age)
            );
            return Err((RefusalCode::NotReady, why));
        }
        if token.issued.0 > self.stamp.0.saturating_add(AHEAD.as_millis() as u64) {
            let why = format!("token {} is newer than this server's last contact with an MDM leader", token.id);
            return Err((RefusalCode::NotReady, why));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pflex_common::map::ClusterMap;
    use pflex_proto::ids::{ClusterId, ProcessId, SdcId, VolumeId};
    use rand::{RngExt as _, SeedableRng as _};
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::admission::{
        Authority, Surroundings,
        authority::tests::{map, token},
    };

    const RUNS: u64 = 40;
    /// The MDM's token lifetime.
    const TOKEN_LIFE_MS: u64 = 60_000;

    fn open(token: &Token, map: &ClusterMap, heard: Heard) -> Result<Authority, RefusalCode> {
        let now = Surroundings { map, heard: Some(heard) };
        let (cluster, process) = (ClusterId::from_bytes([9; 16]), ProcessId::from_bytes([1; 16]));
        Authority::new(token.clone(), cluster, SdcId(3), process, VolumeId(1), now).map_err(|refused| refused.code)
    }

    fn issued(at: u64) -> Token {
        Token { issued: LogTime(at), expires: LogTime(at + TOKEN_LIFE_MS), ..token() }
    }

    #[test]
    fn in_an_outage_tokens_from_before_it_open_sessions_to_their_end() {
        let map = map(1);
        let heard = |age_s| Heard { stamp: LogTime(100_000), age: Duration::from_secs(age_s) };
        assert!(open(&issued(99_000), &map, heard(58)).is_ok());
        assert_eq!(open(&issued(99_000), &map, heard(59)).err(), Some(RefusalCode::TokenExpired));
        assert_eq!(open(&issued(104_000), &map, heard(61)).err(), Some(RefusalCode::NotReady), "nobody heard for 61 s");
        assert_eq!(open(&issued(105_001), &map, heard(6)).err(), Some(RefusalCode::NotReady), "a leader went on");
    }

    /// An injected bug that breaks the bound.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Planted {
        Nothing,
        /// The server trusts every token until it expires.
        Trust,
        /// A deposed leader keeps issuing timestamps until it learns of its successor.
        Deposed,
    }

    /// Simulates a server that is partitioned at a random time and never learns of the revocation. Returns how long
    /// after the revocation IO can still start, in ms of real time. In half of the runs the leader is deposed, and the
    /// server follows it for as long as it issues timestamps.
    fn overrun(random: &mut ChaCha8Rng, planted: Planted) -> u64 {
        let map = map(1);
        let end = 400_000;
        let revoked = random.random_range(20_000..200_000_u64);
        let replaced = if random.random_bool(0.5) { end } else { random.random_range(10_000..revoked) };
        let goes_on = if planted == Planted::Deposed { end } else { LEADS_UNANSWERED.as_millis() as u64 };
        let cut = random.random_range(10_000..220_000_u64);
        let jumps: Vec<(u64, u64)> =
            (0..3).map(|_| (random.random_range(0..end), random.random_range(0..600_000))).collect();
        let mdm = |at: u64| at + jumps.iter().filter(|(when, _)| *when <= at).map(|(_, by)| by).sum::<u64>();
        // The old leader's clock does not include its successor's jumps.
        let stamp = |made: u64| match made.checked_sub(replaced) {
            Some(since) if since < goes_on => (1, mdm(replaced) + since),
            Some(_) => (2, mdm(made)),
            None => (1, mdm(made)),
        };
        let at = |ms| MonotonicTime::from_start(Duration::from_millis(ms));
        let (mut follower, mut sessions, mut last): (_, Vec<Authority>, _) = (LogTimeFollower::default(), vec![], 0);
        let (mut due, mut made) = (1_000, 0);
        for now in (0..end).step_by(100) {
            if now >= due && made < cut {
                // Timestamps arrive in order, delayed by up to `STAMP_DELAY`.
                made = made.max(now.saturating_sub(random.random_range(0..=STAMP_DELAY.as_millis() as u64)));
                let (term, log_time) = stamp(made);
                follower.observe(term, LogTime(log_time), at(now));
                due = now + random.random_range(800..2_400);
            }
            let Some(heard) = Heard::of(&follower, at(now)) else { continue };
            let heard =
                if planted == Planted::Trust { Heard { stamp: heard.now(), age: Duration::ZERO } } else { heard };
            let now_here = Surroundings { map: &map, heard: Some(heard) };
            sessions.retain(|session| session.is_in_force(now_here).is_ok());
            if !sessions.is_empty() {
                last = now;
            }
            if random.random_bool(0.2) {
                // The client presents any token issued so far, usually the newest.
                let newest = now.min(revoked);
                let when = if random.random_bool(0.7) { newest } else { random.random_range(0..=newest) };
                sessions.extend(open(&issued(mdm(when)), &map, heard));
            }
        }
        last.saturating_sub(revoked)
    }

    #[test]
    fn no_io_starts_later_than_the_bound_after_a_revocation() {
        let seed = pflex_proto::testing::seed_from_env().unwrap_or(20_u64);
        println!("PFLEX_SEED={seed}");
        let bound = REVOKED_WITHIN.as_millis() as u64;
        let mut longest = 0;
        for run in 0..RUNS {
            let mut random = ChaCha8Rng::seed_from_u64(seed.wrapping_add(run));
            let overrun = overrun(&mut random, Planted::Nothing);
            assert!(overrun <= bound, "{overrun} ms after the revocation; seed {}", seed.wrapping_add(run));
            longest = longest.max(overrun);
        }
        assert!(longest > bound / 2, "only {longest} ms: the test tries nothing");
        // Needs many runs: the old leader must catch up with a jump of its successor's time before the partition.
        let broken = |planted, limit| {
            let life = |run| overrun(&mut ChaCha8Rng::seed_from_u64(seed.wrapping_add(run)), planted);
            (0..20 * RUNS).any(|run| life(run) > limit)
        };
        assert!(broken(Planted::Trust, 2 * bound), "a server that trusts every token is not noticed");
        assert!(broken(Planted::Deposed, bound), "a leader that stamps on for ever is not noticed");
    }
}
