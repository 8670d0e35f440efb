//! Detects a data thread that is hung in a system call or an endless loop (a panic ends the process instead). Its
//! device would otherwise look healthy forever, because another thread sends the heartbeats.
//!
//! The event loop counts its iterations, at least one every 50 ms. It never waits for disk IO, so a slow disk does not
//! stop it. A device becomes unhealthy only after [`HANG_TIMEOUT`] without an iteration, continuously observed: if the
//! watchdog was itself paused (a stopped process, a suspended machine), it starts over. The device is healthy again
//! once its loop resumes.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pflex_common::clock::MonotonicTime;
use pflex_proto::ids::DeviceId;
use tracing::{error, info};

use crate::daemon::Server;

/// A data thread without an event loop iteration for this long, a hundred timer ticks, is hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between the watchdog's checks for hung data threads.
const INTERVAL: Duration = Duration::from_millis(500);
/// A gap this long between checks for hung data threads means that the watchdog itself was paused.
const MAX_CHECK_GAP: Duration = Duration::from_secs(2);

/// The state for detecting that one device's data thread is hung.
#[derive(Debug)]
struct Watchdog {
    iterations: u64,
    since: MonotonicTime,
    last_check: MonotonicTime,
}

impl Watchdog {
    const fn new(now: MonotonicTime) -> Self {
        Self { iterations: 0, since: now, last_check: now }
    }

    /// Records the thread's iteration count. Returns how long the thread has been hung; `None` if it is not.
    fn check(&mut self, now: MonotonicTime, iterations: u64) -> Option<Duration> {
        let was_paused = now.since(self.last_check) >= MAX_CHECK_GAP;
        self.last_check = now;
        if was_paused || iterations != self.iterations {
            self.iterations = iterations;
            self.since = now;
        }
        let still = now.since(self.since);
        (still >= HANG_TIMEOUT).then_some(still)
    }
}

/// Checks all devices' data threads for hangs until the task is aborted.
pub(crate) async fn run(server: Arc<Server>) {
    let mut watchdogs: BTreeMap<DeviceId, Watchdog> = BTreeMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let devices = server.devices();
        watchdogs.retain(|id, _| devices.iter().any(|device| device.own.device == *id));
        for device in devices.iter() {
            let watchdog = watchdogs.entry(device.own.device).or_insert_with(|| Watchdog::new(MonotonicTime::now()));
            let counters = &device.counters;
            let hung = watchdog.check(MonotonicTime::now(), counters.loop_iterations.load(Ordering::Relaxed));
            let hung_ms = hung.map_or(0, |hung| u64::try_from(hung.as_millis()).unwrap_or(u64::MAX));
            match (counters.hung_ms.swap(hung_ms, Ordering::Relaxed), hung_ms) {
                (0, 1..) => error!(device = %device.own.device, "the device is down: its data thread is hung"),
                (1.., 0) => info!(device = %device.own.device, "the data thread is running again"),
                (0, 0) | (1.., 1..) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonotonicTime {
        MonotonicTime::from_start(Duration::from_millis(ms))
    }

    #[test]
    fn a_slow_loop_is_not_hung_and_one_that_stopped_is() {
        let mut watchdog = Watchdog::new(at(0));
        for ms in (500..60_000).step_by(500) {
            // The data thread is slow but not hung: one loop iteration every 4.5 s.
            assert_eq!(watchdog.check(at(ms), ms / 4_500), None, "{ms}");
        }
        let iterations = 60_000 / 4_500;
        let mut hung = (60_000..70_000).step_by(500).map(|ms| (ms, watchdog.check(at(ms), iterations)));
        let (first, _) = hung.find(|(_, hung)| hung.is_some()).unwrap();
        assert!((63_500..65_500).contains(&first), "{first}");
        assert!(hung.all(|(_, hung)| hung.is_some()), "the hang is reported while it lasts");
        assert_eq!(watchdog.check(at(70_000), iterations + 1), None, "the loop has resumed");
    }

    #[tokio::test]
    async fn a_hung_data_thread_is_distinguished_from_a_running_one() {
        let (device, _reports) = crate::worker::testing::device();
        let iterations = || device.counters.loop_iterations.load(Ordering::Relaxed);
        let wait_for_iteration = async |from| {
            while iterations() == from {
                tokio::task::yield_now().await
            }
        };
        wait_for_iteration(iterations()).await;
        let (begun, hangs) = tokio::sync::oneshot::channel();
        let (release, until) = std::sync::mpsc::channel();
        device.send(crate::worker::Command::Hang { begun, until }).await;
        hangs.await.unwrap();
        let mut watchdog = Watchdog::new(at(0));
        let hung = (500..=6_000).step_by(500).find_map(|ms| watchdog.check(at(ms), iterations()));
        assert_eq!(hung, Some(HANG_TIMEOUT));
        let stood_at = iterations();
        release.send(()).unwrap();
        wait_for_iteration(stood_at).await;
        assert_eq!(watchdog.check(at(6_500), iterations()), None);
        device.counters.hung_ms.store(7_100, Ordering::Relaxed);
        assert_eq!(device.counters.failure_reason(MonotonicTime::now()).unwrap(), "its data thread has hung for 7 s");
        device.stop().await;
    }

    #[test]
    fn a_watchdog_that_was_paused_reports_no_hang() {
        let mut watchdog = Watchdog::new(at(0));
        assert_eq!(watchdog.check(at(500), 3), None);
        assert_eq!(watchdog.check(at(100_000), 3), None, "the whole process was stopped");
        assert_eq!(watchdog.check(at(100_500), 3), None);
    }
}
