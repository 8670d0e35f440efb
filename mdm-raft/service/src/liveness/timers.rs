//! Timers that distinguish slow from stuck. Pure: time is an argument, measured from any fixed point.

use std::{collections::BTreeMap, time::Duration};

/// Followers of a growing sequence: map revisions, or log entries.
///
/// A follower is timed against the newest position at the moment it fell behind. One that is always a little behind a
/// busy cluster keeps reaching its target; one that stands still, or crawls, does not.
#[derive(Debug)]
pub(crate) struct LagTimers<K> {
    /// The map revision or Raft log index that each lagging process has to reach, and when that target was set.
    targets: BTreeMap<K, (u64, Duration)>,
}

impl<K> Default for LagTimers<K> {
    fn default() -> Self {
        Self { targets: BTreeMap::new() }
    }
}

impl<K: Ord + Copy> LagTimers<K> {
    /// Records the positions of all followers. Returns those that are behind, each with its position and how long it
    /// has lagged.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        newest: u64,
        positions: impl IntoIterator<Item = (K, u64)>,
    ) -> Vec<(K, u64, Duration)> {
        let before = std::mem::take(&mut self.targets);
        let behind = positions.into_iter().filter(|(_, position)| *position < newest).map(|(key, position)| {
            let unreached = before.get(&key).copied().filter(|(target, _)| position < *target);
            let (target, since) = unreached.unwrap_or((newest, now));
            self.targets.insert(key, (target, since));
            (key, position, now.saturating_sub(since))
        });
        behind.collect()
    }
}

/// The progress counters of a background job. Any change is progress.
pub(crate) type Counters = [u64; 3];

/// How long each background job has made no progress, for stall detection.
#[derive(Debug)]
pub(crate) struct IdleTimers<K> {
    last_change: BTreeMap<K, (Counters, Duration)>,
}

impl<K> Default for IdleTimers<K> {
    fn default() -> Self {
        Self { last_change: BTreeMap::new() }
    }
}

impl<K: Ord + Copy> IdleTimers<K> {
    /// Records the counters of all jobs that should advance, and returns how long each has been idle.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        jobs: impl IntoIterator<Item = (K, Counters)>,
    ) -> Vec<(K, Duration)> {
        let before = std::mem::take(&mut self.last_change);
        let idle = jobs.into_iter().map(|(key, counters)| {
            let since = before.get(&key).filter(|(last, _)| *last == counters).map_or(now, |(_, since)| *since);
            self.last_change.insert(key, (counters, since));
            (key, now.saturating_sub(since))
        });
        idle.collect()
    }
}

/// Tells work that shrinks from work that starts over again and again, whose amount merely goes up and down.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    highest: u64,
    /// Since `highest` was seen.
    lowest: u64,
}

impl Backlog {
    /// Returns whether less is left than before. Zero says nothing: it is also reported between two attempts.
    pub(crate) const fn has_shrunk(&mut self, left: u64) -> bool {
        let has_shrunk = left > 0 && left < self.lowest;
        if left > self.highest {
            *self = Self { highest: left, lowest: left };
        } else if has_shrunk {
            self.lowest = left;
        }
        has_shrunk
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_follower_that_trails_a_busy_cluster_does_not_lag_and_one_that_stops_or_crawls_does() {
        let mut lag = LagTimers::default();
        let mut behind = Vec::new();
        for second in 1..=60 {
            let newest = 1_000 + second * 100;
            let positions = [("current", newest), ("trails", newest - 50), ("stops", 900), ("crawls", second)];
            behind = lag.observe(s(second), newest, positions);
        }
        assert_eq!(behind, [("trails", 6_950, s(0)), ("stops", 900, s(59)), ("crawls", 60, s(59))]);
        assert_eq!(lag.observe(s(61), 7_000, [("stops", 7_000)]), []);
        assert_eq!(
            lag.observe(s(62), 7_001, [("crawls", 62)]),
            [("crawls", 62, s(0))],
            "its timer restarts after an absence"
        );
    }

    #[test]
    fn a_job_is_idle_since_its_last_change_or_its_last_pause() {
        let mut idle = IdleTimers::default();
        idle.observe(s(0), [(1, [0, 0, 0]), (2, [0, 0, 0]), (3, [0, 0, 0])]);
        idle.observe(s(10), [(1, [0, 0, 0]), (2, [0, 0, 1])]);
        let seen = idle.observe(s(30), [(1, [0, 0, 0]), (2, [0, 0, 1]), (3, [0, 0, 0])]);
        assert_eq!(seen, [(1, s(30)), (2, s(20)), (3, s(0))]);
    }
}
