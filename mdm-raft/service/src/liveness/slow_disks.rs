//! Detects slow disks by comparing each with the other disks of its pool, over ten-second windows. Pure.
//!
//! A dying disk often keeps responding for weeks, ever more slowly, and each write waits for its slowest replica.
//! Slowness is relative, so a pool of spinning disks raises no alarm. Heartbeats carry each disk's operation count and
//! total latency, so a window's mean costs two numbers per heartbeat. It takes three consecutive windows to mark a
//! disk, because a checkpoint can slow down a single one.
//!
//! A marked disk loses its primaries, and may then look well only because it has less to do. So the mark is hard to
//! lose: recovery takes long, longer under a light load, and longer again after each relapse.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Incarnation, PoolId};

/// The length of a measurement window.
pub(crate) const WINDOW_MS: u64 = 10_000;
/// Consecutive slow windows that mark a disk, or restart its recovery.
const CONSECUTIVE_WINDOWS: u32 = 3;
/// Consecutive slow windows after which losing its primaries has evidently not helped a disk.
const LASTING_WINDOWS: u32 = 30;
/// Recovery takes this many times longer in windows that prove little. They must count, or a disk that only served
/// reads would stay marked for ever.
const UNPROVEN_FACTOR: u64 = 5;
/// Each relapse multiplies the recovery time by this, up to `MAX_RELAPSES` times.
const RELAPSE_FACTOR: u64 = 4;
const MAX_RELAPSES: u32 = 3;
/// Relapses are forgotten after a day without the mark.
const FORGET_MS: u64 = 86_400_000;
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

/// The operations that a disk completed in one window, and their mean latency.
#[derive(Clone, Copy, Debug)]
struct Load {
    ios: u64,
    mean_us: u64,
}

impl Load {
    /// A disk that does more than its peers may queue in proportion: moving a hot spot would not cure it.
    fn is_slow(self, peers: Self) -> bool {
        let expected = peers.mean_us.saturating_mul(self.ios.max(peers.ios)) / peers.ios.max(1);
        self.mean_us >= MIN_SLOW_US && self.mean_us >= expected.saturating_mul(FACTOR)
    }

    /// Whether the disk is well clear of the threshold, under at least half of its peers' load.
    fn proves_health(self, peers: Self) -> bool {
        self.ios >= peers.ios / 2 && !Self { mean_us: self.mean_us.saturating_mul(2), ..self }.is_slow(peers)
    }
}

#[derive(Debug, Default)]
struct DiskHistory {
    counters: Option<DiskLatency>,
    /// Consecutive slow windows, of those in which the disk could be compared.
    streak: u32,
    /// Whether the disk was slow in the last window.
    is_slow_now: bool,
    /// The time that counts towards the recovery of a marked disk.
    recovered_ms: u64,
    /// How often the disk has lost its mark recently.
    recoveries: u32,
    was_marked: bool,
    unmarked_ms: u64,
}

impl DiskHistory {
    /// Returns the disk's load since the last call, if it is enough to judge by.
    fn measure(&mut self, now: DiskLatency) -> Option<Load> {
        let before = self.counters.replace(now).filter(|before| before.incarnation == now.incarnation)?;
        let ios = now.ios.checked_sub(before.ios).filter(|ios| *ios >= MIN_IOS)?;
        Some(Load { ios, mean_us: now.us.saturating_sub(before.us) / ios })
    }

    /// Accounts for one window, with the loads of the disk and of its peers if they can be compared.
    fn record(&mut self, loads: Option<(Load, Load)>, is_marked: bool) {
        if std::mem::replace(&mut self.was_marked, is_marked) && !is_marked {
            self.recoveries = (self.recoveries + 1).min(MAX_RELAPSES);
            self.streak = 0;
        }
        self.is_slow_now = loads.is_some_and(|(own, peers)| own.is_slow(peers));
        if loads.is_some() {
            self.streak = if self.is_slow_now { self.streak.saturating_add(1) } else { 0 };
        }
        if !is_marked || self.is_slow_for(CONSECUTIVE_WINDOWS) {
            self.recovered_ms = 0;
        } else if loads.is_some_and(|(own, peers)| own.proves_health(peers)) {
            self.recovered_ms += WINDOW_MS;
        } else if !self.is_slow_now {
            self.recovered_ms += WINDOW_MS / UNPROVEN_FACTOR;
        }
        self.unmarked_ms = if is_marked { 0 } else { self.unmarked_ms + WINDOW_MS };
        if self.unmarked_ms >= FORGET_MS {
            self.recoveries = 0;
        }
    }

    const fn is_slow_for(&self, windows: u32) -> bool {
        self.is_slow_now && self.streak >= windows
    }
}

/// The leader's latency history of each disk in service. A new leader keeps the marks, which are replicated, and starts
/// their recovery again.
#[derive(Debug, Default)]
pub(crate) struct SlowDiskDetector {
    history: BTreeMap<DeviceId, DiskHistory>,
}

impl SlowDiskDetector {
    /// Ends a measurement window and returns the disks that became slow or recovered.
    pub(crate) fn close_window(
        &mut self,
        disks: &BTreeMap<DeviceId, DiskLatency>,
        recorded: &BTreeMap<DeviceId, RecordedDisk>,
        recovery_ms: u64,
    ) -> Vec<SlowDiskChange> {
        self.history.retain(|id, _| recorded.contains_key(id));
        let mut pools: BTreeMap<PoolId, BTreeMap<DeviceId, Load>> = BTreeMap::new();
        for (id, RecordedDisk { pool, .. }) in recorded {
            if let Some(load) = disks.get(id).and_then(|disk| self.history.entry(*id).or_default().measure(*disk)) {
                pools.entry(*pool).or_default().insert(*id, load);
            }
        }
        let pools: BTreeMap<_, _> = pools.into_iter().map(|(pool, loads)| (pool, PoolLoads::new(loads))).collect();
        let mut findings = Vec::new();
        for (id, &RecordedDisk { pool, slow: is_marked }) in recorded {
            let history = self.history.entry(*id).or_default();
            let loads = pools.get(&pool).and_then(|loads| loads.own_and_peers(*id));
            history.record(loads, is_marked);
            if let Some((own, peers)) = loads.filter(|_| !is_marked && history.is_slow_for(CONSECUTIVE_WINDOWS)) {
                let own = ms(own.mean_us);
                let peers = ms(peers.mean_us);
                findings
                    .push((*id, Some(format!("its average disk latency was {own}, against {peers} for its peers"))));
            } else if is_marked
                && history.recovered_ms >= recovery_ms.saturating_mul(RELAPSE_FACTOR.pow(history.recoveries))
            {
                findings.push((*id, None));
            }
        }
        findings
    }

    /// Returns the disks that are slow now, and have been for minutes or are so again after a recovery.
    pub(crate) fn lasting(&self) -> impl Iterator<Item = DeviceId> {
        let lasts =
            |it: &DiskHistory| it.is_slow_for(if it.recoveries > 0 { CONSECUTIVE_WINDOWS } else { LASTING_WINDOWS });
        self.history.iter().filter(move |(_, history)| lasts(history)).map(|(id, _)| *id)
    }
}

/// The loads of a pool's disks in one window.
struct PoolLoads {
    loads: BTreeMap<DeviceId, Load>,
    sorted_ios: Vec<u64>,
    sorted_means: Vec<u64>,
}

impl PoolLoads {
    fn new(loads: BTreeMap<DeviceId, Load>) -> Self {
        let sorted = |figure: fn(&Load) -> u64| {
            let mut values: Vec<u64> = loads.values().map(figure).collect();
            values.sort_unstable();
            values
        };
        Self { sorted_ios: sorted(|load| load.ios), sorted_means: sorted(|load| load.mean_us), loads }
    }

    /// Returns a disk's load and the median of its peers', if there are enough to compare.
    fn own_and_peers(&self, id: DeviceId) -> Option<(Load, Load)> {
        let own = *self.loads.get(&id).filter(|_| self.loads.len() > MIN_PEERS)?;
        let ios = median_without(&self.sorted_ios, own.ios);
        let mean_us = median_without(&self.sorted_means, own.mean_us);
        Some((own, Load { ios, mean_us }))
    }
}

/// Returns the median of two or more sorted values, leaving out `own`, which is one of them.
fn median_without(sorted: &[u64], own: u64) -> u64 {
    let middle = (sorted.len() - 1) / 2;
    sorted[middle + usize::from(own <= sorted[middle])]
}

fn ms(us: u64) -> String {
    format!("{}.{} ms", us / 1_000, us % 1_000 / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: [(u64, u64); 4] = [(100, 800), (100, 900), (30, 25_000), (100, 700)];
    const NORMAL: [(u64, u64); 4] = [(100, 900); 4];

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

        /// Returns the number of such windows until a mark changes.
        fn until_change(&mut self, means: &[(u64, u64)]) -> Option<u32> {
            (1..10_000).find(|_| !self.window(means).is_empty())
        }

        fn unchanged_for(&mut self, windows: u32, means: &[(u64, u64)]) {
            assert!((0..windows).all(|_| self.window(means).is_empty()));
        }

        /// Runs one window in which each disk has the given operation count and mean latency in microseconds.
        fn window(&mut self, means: &[(u64, u64)]) -> Vec<SlowDiskChange> {
            for (disk, (ios, us)) in self.disks.values_mut().zip(means) {
                disk.ios += ios;
                disk.us += ios * us;
            }
            let findings = self.detector.close_window(&self.disks, &self.placed, 60 * WINDOW_MS);
            for (id, why) in &findings {
                self.placed.get_mut(id).unwrap().slow = why.is_some();
            }
            findings
        }
    }

    #[test]
    fn three_consecutive_windows_mark_a_disk_and_restart_its_recovery() {
        let mut pool = Pool::with_disks(4);
        pool.unchanged_for(2, &SLOW);
        pool.unchanged_for(1, &NORMAL);
        pool.unchanged_for(2, &SLOW);
        let why = "its average disk latency was 25.0 ms, against 0.8 ms for its peers";
        assert_eq!(pool.window(&SLOW), [(DeviceId(3), Some(why.to_owned()))]);
        pool.unchanged_for(59, &NORMAL);
        pool.unchanged_for(3, &SLOW);
        assert_eq!(pool.until_change(&NORMAL), Some(60));
    }

    #[test]
    fn a_disk_whose_load_has_left_or_that_is_nearly_slow_recovers_late() {
        for third in [(0, 0), (30, 900), (100, 4_000)] {
            let mut pool = Pool::with_disks(4);
            pool.until_change(&SLOW);
            assert_eq!(pool.until_change(&[NORMAL[0], NORMAL[1], third, NORMAL[3]]), Some(300), "{third:?}");
        }
    }

    #[test]
    fn each_relapse_lengthens_the_recovery_until_a_day_has_passed() {
        let mut pool = Pool::with_disks(4);
        for windows in [60, 240, 960, 3_840, 3_840] {
            assert_eq!((pool.until_change(&SLOW), pool.until_change(&NORMAL)), (Some(3), Some(windows)));
        }
        pool.unchanged_for(8_640, &NORMAL);
        assert_eq!((pool.until_change(&SLOW), pool.until_change(&NORMAL)), (Some(3), Some(60)));
    }

    #[test]
    fn a_new_leader_starts_the_recovery_again() {
        let mut pool = Pool::with_disks(4);
        pool.until_change(&SLOW);
        pool.unchanged_for(59, &NORMAL);
        pool.detector = SlowDiskDetector::default();
        assert_eq!(pool.until_change(&NORMAL), Some(61));
    }

    #[test]
    fn slowness_is_lasting_after_minutes_or_a_relapse() {
        let mut pool = Pool::with_disks(4);
        pool.until_change(&SLOW);
        pool.unchanged_for(LASTING_WINDOWS - 4, &SLOW);
        assert_eq!(pool.detector.lasting().next(), None);
        pool.window(&SLOW);
        assert!(pool.detector.lasting().eq([DeviceId(3)]));
        pool.window(&[]);
        assert_eq!(pool.detector.lasting().next(), None, "an idle disk is not drained on old evidence");
        pool.until_change(&NORMAL);
        pool.until_change(&SLOW);
        assert!(pool.detector.lasting().eq([DeviceId(3)]));
    }

    #[test]
    fn slow_pools_idle_disks_few_peers_and_new_incarnations_raise_no_finding() {
        let alike = [(100, 25_000); 4];
        let fast = [(100, 100), (100, 110), (100, 4_000), (100, 90)];
        let idle = [(100, 800), (100, 900), (19, 90_000), (100, 700)];
        let hot_spot = [(100, 800), (100, 900), (1_000, 9_000), (100, 700)];
        for means in [alike, fast, idle, hot_spot] {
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

    #[test]
    fn the_median_of_the_peers_is_that_of_the_list_without_the_disk() {
        for (length, digits) in (2..=6).flat_map(|length| (0..3_u64.pow(length)).map(move |digits| (length, digits))) {
            let mut sorted: Vec<u64> = (0..length).map(|place| digits / 3_u64.pow(place) % 3).collect();
            sorted.sort_unstable();
            for at in 0..sorted.len() {
                let mut peers = sorted.clone();
                let own = peers.remove(at);
                assert_eq!(median_without(&sorted, own), peers[peers.len() / 2], "{own} of {sorted:?}");
            }
        }
    }
}
