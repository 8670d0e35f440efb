//! Notices a disk that crawls: it completes operations, but few, and always has one that takes very long. Pure.
//!
//! A deep queue has long operations too, but completes many. Beside a long sync, the other operations are quick.

use std::time::Duration;

use pflex_common::clock::MonotonicTime;

/// An operation that takes this long begins or continues a crawl.
pub(super) const SLOW: Duration = Duration::from_millis(400);
/// A crawl ends after this long without a slow operation in flight.
const GAP: Duration = Duration::from_secs(1);
/// A spinning disk completes three times as many operations a second, even of 1 MiB each.
const MAX_RATE: f64 = 20.0;
/// Only one kind of operation may be slow, so a crawl may have this many operations for each slow one.
const MAX_PER_SLOW: u64 = 5;

/// A time, and the number of operations that the disk had completed by then.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) at: MonotonicTime,
    pub(super) completed: u64,
}

/// A period that slow operations cover.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crawl {
    since: Moment,
    until: MonotonicTime,
    slow: u64,
}

impl Crawl {
    /// Returns the crawl that includes a slow operation from `began` to `now`.
    pub(super) fn with(earlier: Option<Self>, began: Moment, now: Moment) -> Self {
        let is_near = |crawl: &Self| began.at.since(crawl.until) <= GAP;
        let longer = earlier.filter(is_near).map(|crawl| Self { until: now.at, slow: crawl.slow + 1, ..crawl });
        longer.filter(|crawl| crawl.is_sparse(now)).unwrap_or(Self { since: began, until: now.at, slow: 1 })
    }

    /// Returns for how long the disk has crawled; zero if it does not.
    pub(super) fn length(self, now: Moment) -> Duration {
        let lasts = self.slow > 1 && now.at.since(self.until) <= GAP + SLOW && self.is_sparse(now);
        if lasts { self.until.since(self.since.at) } else { Duration::ZERO }
    }

    fn is_sparse(self, now: Moment) -> bool {
        let completed = now.completed.saturating_sub(self.since.completed);
        // One more second is allowed for the queue that had built up before.
        let seconds = now.at.since(self.since.at).as_secs_f64() + 1.0;
        completed as f64 <= seconds * MAX_RATE && completed <= self.slow * MAX_PER_SLOW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the longest crawl, in seconds, of a disk that begins an operation of `latency_ms` every `interval_ms` for
    /// a minute, and also completes `quick` others a second.
    fn longest_crawl(latency_ms: u64, interval_ms: u64, quick: u64) -> u64 {
        let moment = |ms: u64| {
            let slow = ms.checked_sub(latency_ms).map_or(0, |since_first| since_first / interval_ms + 1);
            Moment { at: MonotonicTime::from_start(Duration::from_millis(ms)), completed: slow + quick * ms / 1_000 }
        };
        let mut crawl = None;
        let lengths = (0..60_000).step_by(interval_ms as usize).map(|began| {
            let now = moment(began + latency_ms);
            let longer = crawl.insert(Crawl::with(crawl, moment(began), now));
            assert_eq!(longer.length(moment(began + latency_ms + 1_500)), Duration::ZERO, "a pause ends a crawl");
            longer.length(now).as_secs()
        });
        lengths.max().unwrap()
    }

    #[test]
    fn slow_operations_are_a_crawl_unless_they_are_many_or_far_apart_or_most_are_quick() {
        assert_eq!(longest_crawl(1_500, 1_500, 0), 60);
        assert_eq!(longest_crawl(1_500, 1_500, 2), 60, "only flushes are slow");
        assert_eq!(longest_crawl(6_000, 500, 0), 65, "a queue at a crawling disk");
        assert!(longest_crawl(1_000, 15, 0) < 3, "a deep queue at a spinning disk");
        assert_eq!(longest_crawl(2_000, 4_000, 0), 0, "pauses");
        assert_eq!(longest_crawl(6_000, 6_000, 2), 0, "long syncs beside light IO");
    }
}
