//! Decides when background work may use this device: resync, volume moves, compaction, scrub, and the IO of backups and
//! replication. Pure.
//!
//! In each second, background work runs at full speed until the applications have lost a set share of that second's
//! throughput, and then pauses. The pauses show what the applications achieve alone. So work that costs them nothing
//! hardly pauses, whichever resource they compete for, and even work that stops them gets that share of the time.
//!
//! Periods follow log time, so that all devices pause together: an application that spans them is slowed by any.

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::replication::Time;

/// Long enough for the queues to drain and refill many times.
pub(crate) const PERIOD: Duration = Duration::from_secs(1);
/// The seconds of the applications' throughput that background work may cost in a period, and so the least time that
/// it runs. The requests in flight at a pause cost a little more.
const SHARE: f64 = 0.25;
/// Every third period pauses after this many seconds at the latest, to measure the applications alone.
const MEASURE_AFTER: f64 = 0.7;
/// The seconds at the start of a pause that are not measured, because background requests are still in flight.
const DRAIN: f64 = 0.09;
/// The weight that earlier pauses keep when one is added.
const MEMORY: f64 = 0.5;
/// The fixed cost of a request, as the bytes that take as long.
const REQUEST_BYTES: f64 = 32_768.0;
/// Applications with fewer requests a second, and fewer in flight on average, leave the device nearly idle. Their
/// throughput is too irregular to measure a loss.
const LIGHT_REQUESTS: f64 = 200.0;
const LIGHT_DEPTH: f64 = 0.2;

/// The pacing of one device.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    ticked_at: Option<Time>,
    period_number: u64,
    tick: Activity,
    period: Activity,
    /// The measured part of this period's pause.
    pause: Activity,
    /// The recent pauses.
    alone: Activity,
    /// The seconds into the period at which the pause began.
    paused_at: Option<f64>,
    is_rescuing: bool,
}

/// The applications' requests that completed in some time.
#[derive(Clone, Copy, Debug, Default)]
struct Activity {
    seconds: f64,
    requests: f64,
    bytes: f64,
    /// The sum of the requests' latencies, in seconds.
    latency: f64,
}

impl Pacer {
    /// Records a completed request of an application.
    pub(crate) fn record(&mut self, bytes: u32, latency: Duration) {
        let request = Activity { seconds: 0.0, requests: 1.0, bytes: bytes.into(), latency: latency.as_secs_f64() };
        self.tick.add(request, 1.0);
    }

    /// Returns whether resync must wait.
    pub(crate) const fn pauses_resync(&self) -> bool {
        self.paused_at.is_some()
    }

    /// Returns whether other background work must wait. It gets only the least time while data with one replica left
    /// is resynced.
    pub(crate) fn is_paused(&self) -> bool {
        self.pauses_resync() || (self.is_rescuing && self.period.seconds >= SHARE)
    }

    /// Returns whether applications make more than light use of the device.
    pub(crate) fn is_busy(&self) -> bool {
        !self.alone.is_light()
    }

    /// Starts or ends a pause. `cluster_time` is the same on all devices; it may jump or stand still.
    pub(crate) fn tick(&mut self, now: Time, cluster_time: Duration, is_rescuing: bool) {
        let seconds = now.since(self.ticked_at.replace(now).unwrap_or(now)).as_secs_f64();
        let tick = Activity { seconds, ..std::mem::take(&mut self.tick) };
        let is_drained = self.paused_at.is_some_and(|at| self.period.seconds >= at + DRAIN);
        self.period.add(tick, 1.0);
        self.is_rescuing = is_rescuing;
        let number = cluster_time.div_duration_f64(PERIOD) as u64;
        let least = PERIOD.as_secs_f64() * if number == self.period_number { 1.5 } else { 0.5 };
        if self.period.seconds >= least {
            // The last tick is not measured, because other devices may have resumed during it.
            self.begin_period(number);
        } else if is_drained {
            self.pause.add(tick, 1.0);
        } else if self.paused_at.is_none() && self.should_pause() {
            self.paused_at = Some(self.period.seconds);
        }
    }

    fn begin_period(&mut self, number: u64) {
        let period = std::mem::take(&mut self.period);
        let mut pause = std::mem::take(&mut self.pause);
        if period.is_light() {
            self.alone = Activity::default();
        } else if pause.seconds > 0.0 {
            pause.add(self.alone, MEMORY);
            self.alone = pause;
        }
        self.period_number = number;
        self.paused_at = None;
    }

    fn should_pause(&self) -> bool {
        let Self { period, alone, .. } = self;
        let has_cost_share = self.is_busy() && period.seconds - period.work() / alone.work() * alone.seconds >= SHARE;
        let must_measure = !period.is_light() && period.seconds >= MEASURE_AFTER && self.period_number % 3 == 1;
        has_cost_share || must_measure
    }
}

impl Activity {
    fn add(&mut self, other: Self, weight: f64) {
        self.seconds += other.seconds * weight;
        self.requests += other.requests * weight;
        self.bytes += other.bytes * weight;
        self.latency += other.latency * weight;
    }

    fn work(&self) -> f64 {
        self.bytes + self.requests * REQUEST_BYTES
    }

    fn is_light(&self) -> bool {
        self.requests <= LIGHT_REQUESTS * self.seconds && self.latency <= LIGHT_DEPTH * self.seconds
    }
}
