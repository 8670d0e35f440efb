//! Limits which tokens this server accepts by the age of its last timestamp from an MDM leader.
//!
//! A revocation takes effect immediately on the servers that confirm it. On an unreachable server it takes effect when
//! the tokens expire, because the server extrapolates log time from its newest timestamp. That alone gives no bound:
//! the MDMs' log time can jump ahead of such a server (it catches up with other servers after an outage), and a token
//! issued after the jump would stay valid here longer by the length of the jump. A session therefore opens only if:
//!
//! - the newest timestamp is at most [`MAX_TIMESTAMP_AGE`] old. Tokens live 60 s, so during a quorum outage this
//!   rejects no unexpired token issued before the outage (safety rule S21);
//! - the token was issued at most [`MAX_TOKEN_LEAD`] after that timestamp. A later one shows that this server has lost
//!   contact with a working leader.
//!
//! **Bound.** Assume that a timestamp is accepted at most [`MAX_STAMP_DELAY`] after it was made (`daemon::heartbeat`
//! drops a slower stream). Then, regardless of log time jumps and lost messages, no IO starts under a token of a
//! revoked volume epoch later than [`MAX_REVOCATION_DELAY`] of real time (68.5 s) after the revoking command was
//! applied. Proof, by the origin of the newest timestamp:
//!
//! - The leader that applied the command, or a later one, made it after the command. This server's log time is then at
//!   least the command's, so every older token expires within 60 s plus the delay.
//! - Any leader made it before the command. The token expires at most 60 s + `MAX_TOKEN_LEAD` after that timestamp in
//!   this server's log time, which has been running since the timestamp arrived.
//! - A deposed leader made it after the command. That leader's log time may be behind by any jump, so the timestamp is
//!   no better than one from before the command. But a leader issues timestamps only while a quorum has answered a
//!   message that it sent less than [`MAX_QUORUM_ACK_AGE`] ago, and no quorum answers messages sent after the command,
//!   which a majority accepted from its successor. The previous case therefore applies, delayed by that interval.
//!
//! The grace ([`pflex_common::grace`]) waives the first condition and the expiry, and has its own bound.
//!
//! Clock drift of 500 ppm adds 34 ms. A hypervisor that stops the clock is excluded, as for leases (S6).

use std::time::Duration;

#[cfg(test)]
use pflex_common::clock::MAX_QUORUM_ACK_AGE;
use pflex_common::{
    clock::{LogTimeFollower, MonotonicTime},
    display::format_duration,
    grace::MAX_TOKEN_LEAD_MS,
};
use pflex_proto::{auth::io_token::Token, data::RefusalCode, ids::LogTime};

/// No IO session opens if the last timestamp from an MDM leader is older than this, which is an IO token's lifetime:
/// the server may have missed revocations (safety rule S21).
pub(crate) const MAX_TIMESTAMP_AGE: Duration = Duration::from_secs(60);
/// How far an IO token's issue time may be ahead of this server's last timestamp from an MDM leader.
pub(crate) const MAX_TOKEN_LEAD: Duration = Duration::from_millis(MAX_TOKEN_LEAD_MS);
/// Maximum time that a timestamp from the MDM leader may have been in transit; a later one is not accepted.
pub(crate) const MAX_STAMP_DELAY: Duration = Duration::from_millis(2_500);
/// Maximum time until the revocation of an IO token takes effect, even on a partitioned server; the module
/// documentation has the proof.
#[cfg(test)]
pub(crate) const MAX_REVOCATION_DELAY: Duration =
    MAX_TIMESTAMP_AGE.saturating_add(MAX_TOKEN_LEAD).saturating_add(MAX_STAMP_DELAY).saturating_add(MAX_QUORUM_ACK_AGE);

/// The newest timestamp received from an MDM leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaderTime {
    /// The MDMs' clock (log time) as received, or this server's extrapolation of it if that was later.
    pub(crate) stamp: LogTime,
    /// The time since the MDM leader's timestamp was received.
    pub(crate) age: Duration,
}

impl LeaderTime {
    /// Returns the newest timestamp from an MDM leader. `None` before the first since startup: token expiry cannot be
    /// checked then, so no IO is admitted (safety rule S20).
    pub(crate) fn latest(follower: &LogTimeFollower, now: MonotonicTime) -> Option<Self> {
        follower.newest().map(|(stamp, at)| Self { stamp, age: now.since(at) })
    }

    /// Returns the current time on the MDMs' clock (log time), extrapolated from their last timestamp.
    pub(crate) fn now(self) -> LogTime {
        let age_ms = u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX);
        LogTime(self.stamp.0.saturating_add(age_ms))
    }

    /// Checks that this timestamp is recent enough to open a session with `token`.
    ///
    /// # Errors
    /// `NotReady`: the client keeps its token and retries, here or at another replica.
    pub(super) fn check_fresh(self, token: &Token, has_grace: bool) -> Result<(), (RefusalCode, String)> {
        if self.age > MAX_TIMESTAMP_AGE && !has_grace {
            let why = format!(
                "no contact with an MDM leader for {}, so IO token revocations may be missed",
                format_duration(self.age)
            );
            return Err((RefusalCode::NotReady, why));
        }
        if token.issued.0 > self.stamp.0.saturating_add(MAX_TOKEN_LEAD.as_millis() as u64) {
            let why = format!("IO token {} is newer than this server's last contact with an MDM leader", token.id);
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
    use crate::io_authorization::{
        AuthContext, Authorization,
        token_permissions::tests::{map, token},
    };

    const RUNS: u64 = 40;
    /// The lifetime of the IO tokens that the MDM issues.
    const TOKEN_LIFETIME_MS: u64 = 60_000;

    fn open(token: &Token, map: &ClusterMap, leader_time: LeaderTime) -> Result<Authorization, RefusalCode> {
        let now = AuthContext { map, leader_time: Some(leader_time), grace: None };
        let cluster = ClusterId::from_bytes([9; 16]);
        let process = ProcessId::from_bytes([1; 16]);
        Authorization::new(token.clone(), cluster, SdcId(3), process, VolumeId(1), now).map_err(|refused| refused.code)
    }

    fn issued(at: u64) -> Token {
        Token { issued: LogTime(at), expires: LogTime(at + TOKEN_LIFETIME_MS), ..token() }
    }

    #[test]
    fn tokens_issued_before_an_mdm_outage_open_sessions_until_they_expire() {
        let map = map(1);
        let leader_time = |age_s| LeaderTime { stamp: LogTime(100_000), age: Duration::from_secs(age_s) };
        assert!(open(&issued(99_000), &map, leader_time(58)).is_ok());
        assert_eq!(open(&issued(99_000), &map, leader_time(59)).err(), Some(RefusalCode::TokenExpired));
        assert_eq!(
            open(&issued(104_000), &map, leader_time(61)).err(),
            Some(RefusalCode::NotReady),
            "no leader contact for 61 s"
        );
        assert_eq!(
            open(&issued(105_001), &map, leader_time(6)).err(),
            Some(RefusalCode::NotReady),
            "the token is ahead of the last timestamp"
        );
    }

    /// A bug injected into the simulation to show that it would break the bound on the delay of token revocation.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum InjectedBug {
        Nothing,
        /// The server accepts every IO token until it expires, however old its last MDM timestamp is.
        Trust,
        /// A deposed MDM leader keeps issuing timestamps until it learns of its successor.
        Deposed,
    }

    /// Simulates a server that is partitioned at a random time and never learns of the revocation. Returns how long
    /// after the revocation IO can still start, in ms of real time. In half of the runs the leader is deposed, and the
    /// server follows it for as long as it issues timestamps.
    fn overrun(random: &mut ChaCha8Rng, injected: InjectedBug) -> u64 {
        let map = map(1);
        let end = 400_000;
        let revoked = random.random_range(20_000..200_000_u64);
        let replaced = if random.random_bool(0.5) { end } else { random.random_range(10_000..revoked) };
        let deposed_until = if injected == InjectedBug::Deposed { end } else { MAX_QUORUM_ACK_AGE.as_millis() as u64 };
        let partitioned_at = random.random_range(10_000..220_000_u64);
        let jumps: Vec<(u64, u64)> =
            (0..3).map(|_| (random.random_range(0..end), random.random_range(0..600_000))).collect();
        let mdm = |at: u64| at + jumps.iter().filter(|(when, _)| *when <= at).map(|(_, by)| by).sum::<u64>();
        // The deposed MDM leader's clock does not include the forward jumps of its successor's clock.
        let stamp = |issued_at: u64| match issued_at.checked_sub(replaced) {
            Some(since) if since < deposed_until => (1, mdm(replaced) + since),
            Some(_) => (2, mdm(issued_at)),
            None => (1, mdm(issued_at)),
        };
        let at = |ms| MonotonicTime::from_start(Duration::from_millis(ms));
        let mut follower = LogTimeFollower::default();
        let mut sessions: Vec<Authorization> = vec![];
        let mut last = 0;
        let mut due = 1_000;
        let mut issued_at = 0;
        for now in (0..end).step_by(100) {
            if now >= due && issued_at < partitioned_at {
                // The MDM leader's timestamps arrive in order, delayed by up to `MAX_STAMP_DELAY`.
                issued_at =
                    issued_at.max(now.saturating_sub(random.random_range(0..=MAX_STAMP_DELAY.as_millis() as u64)));
                let (term, log_time) = stamp(issued_at);
                follower.observe(term, LogTime(log_time), at(now));
                due = now + random.random_range(800..2_400);
            }
            let Some(leader_time) = LeaderTime::latest(&follower, at(now)) else { continue };
            let leader_time = if injected == InjectedBug::Trust {
                LeaderTime { stamp: leader_time.now(), age: Duration::ZERO }
            } else {
                leader_time
            };
            let now_here = AuthContext { map: &map, leader_time: Some(leader_time), grace: None };
            sessions.retain(|session| session.check_valid(now_here).is_ok());
            if !sessions.is_empty() {
                last = now;
            }
            if random.random_bool(0.2) {
                // The client presents any token issued so far, usually the newest.
                let newest = now.min(revoked);
                let when = if random.random_bool(0.7) { newest } else { random.random_range(0..=newest) };
                sessions.extend(open(&issued(mdm(when)), &map, leader_time));
            }
        }
        last.saturating_sub(revoked)
    }

    #[test]
    fn no_io_starts_later_than_the_bound_after_a_revocation() {
        let seed = pflex_proto::test_seed::seed_from_env().unwrap_or(20_u64);
        println!("PFLEX_SEED={seed}");
        let bound = MAX_REVOCATION_DELAY.as_millis() as u64;
        let mut longest = 0;
        for run in 0..RUNS {
            let mut random = ChaCha8Rng::seed_from_u64(seed.wrapping_add(run));
            let overrun = overrun(&mut random, InjectedBug::Nothing);
            assert!(overrun <= bound, "{overrun} ms after the revocation; seed {}", seed.wrapping_add(run));
            longest = longest.max(overrun);
        }
        assert!(longest > bound / 2, "the longest overrun is only {longest} ms, so the bound is not exercised");
        // Finding the injected bug needs many runs: the deposed MDM leader must catch up with a jump of its successor's
        // clock before the partition.
        let broken = |injected, limit| {
            let overrun_of = |run| overrun(&mut ChaCha8Rng::seed_from_u64(seed.wrapping_add(run)), injected);
            (0..20 * RUNS).any(|run| overrun_of(run) > limit)
        };
        assert!(broken(InjectedBug::Trust, 2 * bound), "a server that trusts every token is not detected");
        assert!(broken(InjectedBug::Deposed, bound), "a deposed leader that keeps issuing timestamps is not detected");
    }
}
