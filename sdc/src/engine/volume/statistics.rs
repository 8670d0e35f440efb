//! The IO statistics of a volume, and why its IO waits.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pflex_proto::ids::PgId;

use super::Backoff;
use crate::engine::in_flight_io_age::InFlight;

/// IO that has been retried for this long is reported to the MDM. Its failures are recorded from half this time on.
const LONG_WAIT: Duration = Duration::from_secs(4);
/// The reason reported while a write waits until an abandoned write of the same bytes is fenced.
const NOT_FENCED: &str = "an earlier write of the same bytes may still execute, and its primary does not answer";

/// The monotonic counters and in-flight requests of one volume.
#[derive(Debug, Default)]
pub struct Statistics {
    /// The number of reads of the volume that this client has completed.
    pub reads: AtomicU64,
    /// The bytes that this client has read from the volume.
    pub read_bytes: AtomicU64,
    /// The number of writes, trims and write-zeroes of the volume that this client has completed.
    pub writes: AtomicU64,
    /// The bytes that this client has written to the volume, excluding ranges that became holes.
    pub written_bytes: AtomicU64,
    /// The number of retried IO attempts on the volume, counted for each chunk of a request.
    pub retries: AtomicU64,
    /// The number of IO requests on the volume that failed permanently.
    pub errors: AtomicU64,
    /// The longest time that a finished request took, as its client saw it, in microseconds.
    pub longest_stall_us: AtomicU64,
    /// The volume's IO requests in flight, timed from their arrival and including QoS throttling delay.
    pub(in crate::engine) requests: InFlight,
    /// The per-chunk parts of requests that are being retried, timed from their first failure. Excludes requests that
    /// are merely large, throttled or slow.
    pub(super) retried_parts: InFlight,
    /// The writes that wait for an earlier overlapping write.
    pub(super) blocked_writes: InFlight,
    /// The abandoned writes that are not fenced yet.
    pub(super) unfenced_writes: InFlight,
    /// The latest error of an IO that has been retried for at least half of `LONG_WAIT`.
    last_failure: Mutex<String>,
}

impl Statistics {
    /// Returns the volume's highest IO latency so far, including requests still in flight.
    pub fn longest_stall(&self) -> Duration {
        let waiting = self.requests.oldest(Instant::now());
        waiting.max(Duration::from_micros(self.longest_stall_us.load(Ordering::Relaxed)))
    }

    /// Returns how long the oldest failing IO has been retried and the latest error, or `None` below `LONG_WAIT`.
    pub fn long_wait(&self) -> Option<(Duration, String)> {
        let now = Instant::now();
        let retried = self.retried_parts.oldest(now);
        if retried >= LONG_WAIT {
            return Some((retried, self.last_failure.lock().unwrap_or_else(PoisonError::into_inner).clone()));
        }
        // A write behind an abandoned one makes no attempts of its own.
        let blocked = self.blocked_writes.oldest(now).min(self.unfenced_writes.oldest(now));
        (blocked >= LONG_WAIT).then(|| (blocked, NOT_FENCED.to_owned()))
    }

    /// Like [`long_wait`](Self::long_wait), for the oldest request, even if none of its attempts has failed.
    pub fn unanswered(&self) -> Option<(Duration, String)> {
        let waited = self.requests.oldest(Instant::now());
        (waited >= LONG_WAIT).then(|| (waited, "its primary has not answered".to_owned()))
    }

    pub(super) fn record_failure(&self, backoff: &Backoff, pg: PgId, why: &dyn std::fmt::Display) {
        if backoff.stalled().is_some_and(|stalled| stalled >= LONG_WAIT / 2) {
            *self.last_failure.lock().unwrap_or_else(PoisonError::into_inner) = format!("pg {pg}: {why}");
        }
    }

    /// Returns the volume's IO counters: `[reads, writes, bytes read, bytes written]`.
    pub fn counters(&self) -> [u64; 4] {
        [&self.reads, &self.writes, &self.read_bytes, &self.written_bytes].map(|count| count.load(Ordering::Relaxed))
    }
}
