//! Detects slow disks by comparing each with the other disks of its pool, over ten-second windows. Pure.
//!
//! A dying disk often keeps responding for weeks, ever more slowly, and each write waits for its slowest replica.
//! Slowness is relative, so a pool of spinning disks raises no alarm. Heartbeats carry each disk's operation count and
//! total latency, so a window's mean costs two numbers per heartbeat. It takes three consecutive windows to raise or
//! clear a finding, because a checkpoint can slow down a single one.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Incarnation, PoolId};

/// Consecutive ten-second windows needed to mark a disk slow, or to clear that mark.
const CONSECUTIVE_WINDOWS: i8 = 3;
/// A disk's slow mark expires after this many consecutive windows in which the disk or its peers were too idle to
/// compare.
const EXPIRY_WINDOWS: u16 = 60;
/// Minimum number of operations in a ten-second window for a disk's latency to be judged.
const MIN_IOS: u64 = 20;
/// The minimum number of other disks that a disk's latency is compared with before it is marked slow.
const MIN_PEERS: usize = 2;
/// A disk is slow if its mean latency is at least this multiple of the median of its peers' means.
const FACTOR: u64 = 5;
/// A mean latency below this is never slow, because a disk of another make may simply be much faster.
const MIN_SLOW_US: u64 = 5_000;

/// A disk's latency counters from its last heartbeat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskLatency {
    pub(super) incarnation: Incarnation,
    /// Operations that the disk has completed since the SDS process started.
    pub(super) ios: u64,
    /// The total latency of the disk's operations since the SDS process started, in microseconds.
    pub(super) us: u64,
}

/// What the replicated metadata records about a disk, as input to slow disk detection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordedDisk {
    pub(crate) pool: PoolId,
    /// The replicated metadata already marks this disk as slow.
    pub(crate) slow: bool,
}

/// A change for one disk: the reason why it is slow, or `None` if it has recovered.
pub(crate) type SlowDiskChange = (DeviceId, Option<String>);

#[derive(Debug)]
struct DiskHistory {
    counters: DiskLatency,
    /// A disk's consecutive ten-second windows with slow (if positive) or normal (if negative) latency.
    streak: i8,
    /// Ten-second windows since the disk's latency was last compared with its peers'.
    idle_windows: u16,
}

/// The leader's recent latency history of each disk. A new leader starts from scratch.
#[derive(Debug, Default)]
pub(crate) struct SlowDiskDetector {
    history: BTreeMap<DeviceId, DiskHistory>,
}

impl SlowDiskDetector {
    /// Ends a ten-second measurement window and returns the disks that became slow or recovered.
    pub(crate) fn close_window(
        &mut self,
        disks: &BTreeMap<DeviceId, DiskLatency>,
        recorded: &BTreeMap<DeviceId, RecordedDisk>,
    ) -> Vec<SlowDiskChange> {
        self.history.retain(|id, _| disks.contains_key(id));
        let mut means: BTreeMap<PoolId, Vec<(DeviceId, u64)>> = BTreeMap::new();
        for (id, disk) in disks {
            let Some(RecordedDisk { pool, .. }) = recorded.get(id) else { continue };
            let history =
                self.history.entry(*id).or_insert(DiskHistory { counters: *disk, streak: 0, idle_windows: 0 });
            let same_incarnation = history.counters.incarnation == disk.incarnation && disk.ios >= history.counters.ios;
            let ios = disk.ios.saturating_sub(history.counters.ios);
            if same_incarnation && ios >= MIN_IOS {
                means.entry(*pool).or_default().push((*id, disk.us.saturating_sub(history.counters.us) / ios));
            }
            history.counters = *disk;
            history.idle_windows = history.idle_windows.saturating_add(1);
        }
        let mut findings = Vec::new();
        for of_pool in means.values().filter(|of_pool| of_pool.len() > MIN_PEERS) {
            for (id, mean) in of_pool {
                let peers = median(of_pool.iter().filter(|(peer, _)| peer != id).map(|(_, mean)| *mean));
                let slow = *mean >= MIN_SLOW_US && *mean >= peers.saturating_mul(FACTOR);
                let is_marked_slow = recorded.get(id).is_some_and(|recorded| recorded.slow);
                let Some(history) = self.history.get_mut(id) else { continue };
                history.idle_windows = 0;
                history.streak = match (slow, history.streak) {
                    (true, streak) => streak.max(0).saturating_add(1),
                    (false, streak) => streak.min(0).saturating_sub(1),
                };
                if history.streak >= CONSECUTIVE_WINDOWS && !is_marked_slow {
                    let why = format!("its average disk latency is {}, against {} for its peers", ms(*mean), ms(peers));
                    findings.push((*id, Some(why)));
                } else if history.streak <= -CONSECUTIVE_WINDOWS && is_marked_slow {
                    findings.push((*id, None));
                }
            }
        }
        // Expire the slow mark of idle disks: they delay no IO, and their old latency is outdated.
        for (id, history) in &mut self.history {
            if history.idle_windows >= EXPIRY_WINDOWS && recorded.get(id).is_some_and(|recorded| recorded.slow) {
                (history.streak, history.idle_windows) = (0, 0);
                findings.push((*id, None));
            }
        }
        findings
    }
}

fn median(values: impl Iterator<Item = u64>) -> u64 {
    let mut values: Vec<u64> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

fn ms(us: u64) -> String {
    format!("{}.{} ms", us / 1_000, us % 1_000 / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pool with disks 1 to n, for tests of slow disk detection.
    struct Pool {
        detector: SlowDiskDetector,
        disks: BTreeMap<DeviceId, DiskLatency>,
        placed: BTreeMap<DeviceId, RecordedDisk>,
    }

    impl Pool {
        fn with_disks(n: u32) -> Self {
            let ids = (1..=n).map(DeviceId);
            let disk = DiskLatency { incarnation: Incarnation(1), ios: 0, us: 0 };
            let mut pool = Self {
                detector: SlowDiskDetector::default(),
                disks: ids.clone().map(|id| (id, disk)).collect(),
                placed: ids.map(|id| (id, RecordedDisk { pool: PoolId(1), slow: false })).collect(),
            };
            assert_eq!(pool.window(&[]), []);
            pool
        }

        /// Runs one window in which each disk has the given operation count and mean latency in microseconds.
        fn window(&mut self, means: &[(u64, u64)]) -> Vec<SlowDiskChange> {
            for (disk, (ios, us)) in self.disks.values_mut().zip(means) {
                (disk.ios, disk.us) = (disk.ios + ios, disk.us + ios * us);
            }
            let findings = self.detector.close_window(&self.disks, &self.placed);
            for (id, why) in &findings {
                self.placed.get_mut(id).unwrap().slow = why.is_some();
            }
            findings
        }
    }

    #[test]
    fn three_windows_mark_a_disk_slow_and_three_clear_it() {
        let mut pool = Pool::with_disks(4);
        let (slow, normal) = ([(100, 800), (100, 900), (30, 25_000), (100, 700)], [(100, 900); 4]);
        for _ in 0..2 {
            assert_eq!(pool.window(&slow), []);
            assert_eq!(pool.window(&slow), []);
            assert_eq!(pool.window(&normal), [], "two slow windows are not enough");
        }
        assert_eq!((pool.window(&slow), pool.window(&slow)), (vec![], vec![]));
        let why = "its average disk latency is 25.0 ms, against 0.8 ms for its peers";
        assert_eq!(pool.window(&slow), [(DeviceId(3), Some(why.to_owned()))]);
        assert_eq!(pool.window(&slow), [], "reported only once");
        assert_eq!((pool.window(&normal), pool.window(&slow)), (vec![], vec![]));
        assert_eq!((pool.window(&normal), pool.window(&normal)), (vec![], vec![]));
        assert_eq!(pool.window(&normal), [(DeviceId(3), None)]);
    }

    #[test]
    fn the_finding_of_an_idle_slow_disk_expires() {
        let mut pool = Pool::with_disks(4);
        let slow = [(100, 800), (100, 900), (30, 25_000), (100, 700)];
        let found: Vec<_> = (0..3).flat_map(|_| pool.window(&slow)).collect();
        assert_eq!(found.len(), 1);
        let idle = [(100, 800), (100, 900), (2, 25_000), (100, 700)];
        assert!((1..EXPIRY_WINDOWS).all(|_| pool.window(&idle).is_empty()));
        assert_eq!(pool.window(&idle), [(DeviceId(3), None)], "the finding expires after ten idle minutes");
        // A disk's slow mark also expires when its whole pool is idle.
        let found: Vec<_> = (0..3).flat_map(|_| pool.window(&slow)).collect();
        assert_eq!(found.len(), 1, "detected again");
        assert_eq!((0..EXPIRY_WINDOWS).flat_map(|_| pool.window(&[])).collect::<Vec<_>>(), [(DeviceId(3), None)]);
    }

    #[test]
    fn slow_pools_idle_disks_few_peers_and_new_incarnations_raise_no_finding() {
        let alike = [(100, 25_000); 4];
        let fast = [(100, 100), (100, 110), (100, 4_000), (100, 90)];
        let idle = [(100, 800), (100, 900), (19, 90_000), (100, 700)];
        for means in [alike, fast, idle] {
            let mut pool = Pool::with_disks(4);
            assert!((0..9).all(|_| pool.window(&means).is_empty()), "{means:?}");
        }
        let mut two = Pool::with_disks(2);
        assert!(
            (0..9).all(|_| two.window(&[(100, 500), (100, 90_000)]).is_empty()),
            "one peer is too few to compare with"
        );
        let mut pool = Pool::with_disks(4);
        for incarnation in 2..9 {
            let disk = pool.disks.get_mut(&DeviceId(3)).unwrap();
            *disk = DiskLatency { incarnation: Incarnation(incarnation), ios: 0, us: 0 };
            let slow = [(100, 800), (100, 900), (30, 90_000), (100, 700)];
            assert_eq!(pool.window(&slow), [], "a new incarnation resets the counters");
        }
    }
}
