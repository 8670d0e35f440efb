//! Reopens the devices when a PG's only in-sync replica could not apply a write. No other replica can replace it, so
//! the PG is unavailable until the device is reopened and recovers from its journal (safety rule S4). All devices of
//! the process are reopened, as in a restart; the healthy ones lose a few seconds of service and no data.
//!
//! A permanently broken disk fails again, or is refused when opened, so the attempts back off exponentially.

use std::time::Duration;

use pflex_common::clock::MonotonicTime;

use crate::daemon::Server;

/// Minimum time in service before failed devices are first reopened: a freshly opened device needs this long to start
/// serving.
const MIN_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum backoff between attempts to recover by reopening the devices.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// Interval between checks for PGs that are unavailable until their device is reopened.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The backoff for recovering from write errors: the minimum time in service before devices are reopened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReopenBackoff(Duration);

impl Default for ReopenBackoff {
    fn default() -> Self {
        Self(MIN_BACKOFF)
    }
}

impl ReopenBackoff {
    /// Updates the backoff when the devices are reopened after `served` in service.
    fn record_attempt(&mut self, served: Duration) {
        // After so long in service this write error is a new failure, so reset the backoff for reopening devices.
        self.0 = if served > MAX_BACKOFF { MIN_BACKOFF } else { (self.0 * 2).min(MAX_BACKOFF) };
    }
}

/// Waits until the devices should be reopened to recover from a write error, and returns the reason.
pub(crate) async fn wait_until_needed(server: &Server, backoff: &mut ReopenBackoff) -> String {
    let began = MonotonicTime::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let served = MonotonicTime::now().since(began);
        let stuck =
            server.devices().iter().find_map(|device| Some((device.own.device, device.counters.stuck_pg_count()?)));
        if let Some((device, stuck_pgs)) = stuck.filter(|_| served >= backoff.0) {
            backoff.record_attempt(served);
            let why = server
                .devices()
                .iter()
                .find_map(|handle| handle.counters.failure_reason(MonotonicTime::now()))
                .unwrap_or_else(|| "see the earlier log lines".into());
            return format!(
                "device {device} has the only in-sync replica of {stuck_pgs} placement groups and could not apply \
                     a write ({why})"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_attempts_back_off() {
        let mut backoff = ReopenBackoff::default();
        let waits: Vec<u64> = (0..9)
            .map(|_| {
                backoff.record_attempt(backoff.0);
                backoff.0.as_secs()
            })
            .collect();
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 600, 600, 600]);
        backoff.record_attempt(MAX_BACKOFF + Duration::from_secs(1));
        assert_eq!(backoff.0, MIN_BACKOFF);
    }
}
