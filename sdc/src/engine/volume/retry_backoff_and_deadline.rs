//! Retry backoff and deadline of one IO.

use std::fmt::Display;
use std::time::Duration;

use pflex_common::display::format_duration;
use pflex_proto::data::RefusalCode;
use pflex_proto::ids::{DeviceId, Epoch, PgId};
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::{
    block::IoError,
    engine::{
        link::AttemptError,
        pg_routing_table::{Route, Routes},
    },
};

/// Initial backoff between the attempts of an IO.
const INITIAL_BACKOFF: Duration = Duration::from_millis(1);
/// Maximum backoff: short compared with a failover, but long enough not to burden a recovering SDS.
const MAX_BACKOFF: Duration = Duration::from_millis(100);
/// Retry interval while the pool is full: each attempt may carry 1 MiB, and space is not freed within milliseconds.
const FULL_POOL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A primary that is not ready for this long in one epoch is not failing over. It may lack in-sync replicas (safety
/// rule S29), and frequent resends would take the bandwidth of the resync.
const LONG_NOT_READY: Duration = Duration::from_secs(5);
/// Retry interval after `LONG_NOT_READY`. A new epoch ends the wait at once.
const NOT_READY_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum retries without backoff. Any more suggest that client and server disagree persistently.
const MAX_IMMEDIATE_RETRIES: u32 = 3;

/// The backoff and deadline state of one IO.
#[derive(Debug)]
pub(super) struct Backoff {
    allowed: Duration,
    /// The time of the first failure. Set lazily, so that an IO that succeeds at once never reads the clock.
    started: Option<Instant>,
    /// The IO token version of the first refusal that may stem from a server's stale cluster map
    /// (`RetryDecision::Grace`), and the time of the first such refusal of a newer token.
    grace_start: Option<(u64, Option<Instant>)>,
    /// When this write was first refused because the pool is full.
    full_since: Option<Instant>,
    /// The last epoch in which the primary was not ready, and when it first said so.
    not_ready: Option<(Epoch, Instant)>,
    immediate_retries: u32,
    pause: Duration,
}

impl Backoff {
    pub(super) const fn new(allowed: Duration) -> Self {
        Self {
            allowed,
            started: None,
            grace_start: None,
            full_since: None,
            not_ready: None,
            immediate_retries: 0,
            pause: INITIAL_BACKOFF,
        }
    }

    /// Whether an attempt of this IO has already failed.
    pub(super) const fn is_retrying(&self) -> bool {
        self.started.is_some()
    }

    /// Returns the time since this IO first failed, if it has.
    pub(super) fn stalled(&self) -> Option<Duration> {
        self.started.map(|started| started.elapsed())
    }

    /// Returns whether a `RetryDecision::Grace` refusal is final: it has lasted for `period` with a newer `token` than
    /// the one that was refused first.
    ///
    /// The old token may be the cause, and a new one reflects the current permissions. Time without a newer token does
    /// not count, because a server cannot update its map while the MDMs are away either.
    pub(super) fn is_grace_over(&mut self, period: Duration, token: u64) -> bool {
        let (first, since) = self.grace_start.get_or_insert((token, None));
        token > *first && since.get_or_insert_with(Instant::now).elapsed() >= period
    }

    /// Discounts earlier refusals after a failover or an outage: the next primary may be the server with the stale map.
    pub(super) const fn restart_grace(&mut self) {
        self.grace_start = None;
    }

    /// Returns the time left until this IO's deadline, after which it fails with EIO.
    pub(super) fn time_left(&self) -> Duration {
        self.allowed.saturating_sub(self.stalled().unwrap_or_default())
    }

    /// Deducts time spent before the first attempt from the IO deadline. A no-op after a failure, when the deadline
    /// clock is already running.
    pub(super) fn deduct(&mut self, waited: Duration) {
        if self.started.is_none() {
            self.allowed = self.allowed.saturating_sub(waited);
        }
    }

    /// Starts counting towards this IO's deadline at `at`, unless the clock is already running.
    pub(super) fn start_clock(&mut self, at: Instant) {
        self.started.get_or_insert(at);
    }

    /// Returns immediately for the first `MAX_IMMEDIATE_RETRIES` calls, and backs off after that. Fails past the
    /// deadline.
    pub(super) async fn retry_now(&mut self, why: &impl Display) -> Result<(), IoError> {
        self.immediate_retries += 1;
        let pause = if self.immediate_retries > MAX_IMMEDIATE_RETRIES { self.next_pause() } else { Duration::ZERO };
        self.sleep(pause, why, std::future::pending()).await
    }

    /// Backs off before retrying an IO, but wakes early when `changes` fires. Fails past the IO deadline.
    pub(super) async fn wait(&mut self, changes: &mut watch::Receiver<u64>, why: impl Display) -> Result<(), IoError> {
        let pause = self.next_pause();
        let changed = async {
            // A closed channel reports no more changes, so wait for the IO's retry backoff timer alone.
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        self.sleep(pause, &why, changed).await
    }

    /// Backs off, but wakes early when the route of `pg` differs from `epoch` and `device`. Fails past the deadline.
    pub(super) async fn wait_for_new_route(
        &mut self,
        changes: &mut watch::Receiver<u64>,
        epoch: Epoch,
        device: DeviceId,
        pg: PgId,
        routes: &Routes,
        why: &AttemptError,
    ) -> Result<(), IoError> {
        let is_not_ready = matches!(why, AttemptError::Refused(refusal) if refusal.code == RefusalCode::NotReady);
        let pause = if is_not_ready { self.not_ready_pause(epoch) } else { self.next_pause() };
        let tried = Some((epoch, Some(device)));
        let present = |route: Route| (route.epoch, route.primary);
        let changed = async {
            while routes.route(pg).map(present) == tried {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        self.sleep(pause, why, changed).await
    }

    /// Sleeps before the next attempt to write to a full pool.
    ///
    /// # Errors
    /// `NoSpace` once the pool has been full for `period`, or if the IO deadline is near.
    pub(super) async fn wait_for_space(&mut self, period: Duration) -> Result<(), IoError> {
        self.started.get_or_insert_with(Instant::now);
        let left = period.saturating_sub(self.full_since.get_or_insert_with(Instant::now).elapsed());
        if left.is_zero() || self.time_left() <= FULL_POOL_RETRY_DELAY {
            return Err(IoError::NoSpace);
        }
        // Jitter, so that writes waiting for space in a full pool do not all retry at once.
        let pause = rand::rng().random_range(FULL_POOL_RETRY_DELAY / 2..=FULL_POOL_RETRY_DELAY);
        tokio::time::sleep(left.min(pause)).await;
        Ok(())
    }

    fn not_ready_pause(&mut self, epoch: Epoch) -> Duration {
        self.not_ready.take_if(|(known, _)| *known != epoch);
        let (_, since) = self.not_ready.get_or_insert_with(|| (epoch, Instant::now()));
        if since.elapsed() < LONG_NOT_READY {
            return self.next_pause();
        }
        rand::rng().random_range(NOT_READY_RETRY_DELAY / 2..=NOT_READY_RETRY_DELAY)
    }

    fn next_pause(&mut self) -> Duration {
        let pause = self.pause;
        self.pause = (pause * 2).min(MAX_BACKOFF);
        // Jitter, so that requests that failed together do not retry together.
        pause / 2 + rand::rng().random_range(Duration::ZERO..=pause / 2)
    }

    async fn sleep(
        &mut self,
        pause: Duration,
        why: &impl Display,
        change: impl Future<Output = ()>,
    ) -> Result<(), IoError> {
        let started = *self.started.get_or_insert_with(Instant::now);
        if started.elapsed() >= self.allowed {
            return Err(IoError::Failed(format!("IO timed out after {}: {why}", format_duration(self.allowed))));
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = change => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_primary_that_stays_not_ready_is_retried_rarely_until_its_next_epoch() {
        let mut backoff = Backoff::new(Duration::from_secs(120));
        assert!(backoff.not_ready_pause(Epoch(1)) <= MAX_BACKOFF);
        tokio::time::advance(LONG_NOT_READY).await;
        assert!(backoff.not_ready_pause(Epoch(1)) > MAX_BACKOFF);
        assert!(backoff.not_ready_pause(Epoch(2)) <= MAX_BACKOFF);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_does_not_use_up_the_grace_period() {
        let second = Duration::from_secs(1);
        let mut backoff = Backoff::new(10 * second);
        backoff.retry_now(&"no server answers").await.unwrap();
        tokio::time::advance(4 * second).await;
        assert!(!backoff.is_grace_over(3 * second, 1), "the first server that answers may have a stale map");
        tokio::time::advance(180 * second).await;
        assert!(!backoff.is_grace_over(3 * second, 1), "the refusal is not final before a newer token was tried");
        assert!(!backoff.is_grace_over(3 * second, 2), "the MDMs have only just returned");
        backoff.restart_grace();
        tokio::time::advance(180 * second).await;
        assert!(!backoff.is_grace_over(3 * second, 3), "the servers have only just returned");
        assert!(!backoff.is_grace_over(3 * second, 4));
        tokio::time::advance(3 * second).await;
        assert!(backoff.is_grace_over(3 * second, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_pool_is_waited_for_and_then_fails_with_no_space() {
        for (allowed, period, waits) in [(120, 60, 59..=60), (30, 60, 28..=30), (120, 0, 0..=0)] {
            let [allowed, period] = [allowed, period].map(Duration::from_secs);
            let mut backoff = Backoff::new(allowed);
            let began = Instant::now();
            let error = loop {
                if let Err(error) = backoff.wait_for_space(period).await {
                    break error;
                }
            };
            assert!(matches!(error, IoError::NoSpace), "{error}");
            assert!(waits.contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn time_spent_waiting_for_a_token_counts_once() {
        let second = Duration::from_secs(1);
        let mut backoff = Backoff::new(10 * second);
        backoff.deduct(2 * second);
        assert_eq!(backoff.time_left(), 8 * second);
        backoff.retry_now(&"the first attempt fails").await.unwrap();
        tokio::time::advance(3 * second).await;
        backoff.deduct(3 * second);
        assert_eq!(backoff.time_left(), 5 * second, "the clock has run since the failure");
    }
}
