//! Checks that servers only return, and none goes down, once the links are repaired.

use std::time::{Duration, Instant};

use crate::chaos::nemeses::Round;

/// Longer than a process avoids an MDM, plus the heartbeat timeout.
pub(super) const WATCHED: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn watch_servers(round: &Round<'_>) -> Result<String, String> {
    let began = Instant::now();
    let mut before = None;
    // A server may still go down for the heartbeats or probes that the faults have swallowed.
    round.hold(round.options.parameters.stall_limit);
    while began.elapsed() < WATCHED && !(round.stop)() {
        // The MDMs may not have a leader yet.
        if let Ok(down) = round.cluster.down_servers() {
            let before = before.replace(down.clone()).unwrap_or_else(|| down.clone());
            if let Some(server) = down.iter().find(|server| !before.contains(server)) {
                return Err(format!("{server} went down {:.1?} after the repair", began.elapsed()));
            }
        }
        round.hold(POLL_INTERVAL);
    }
    Ok("no server goes down after the repair".to_owned())
}
