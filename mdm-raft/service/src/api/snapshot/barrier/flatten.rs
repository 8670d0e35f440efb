//! The leader's task that starts background flattens, as `planner::flatten` decides.

use std::time::Duration;

use pflex_mdm_core::{planner::flatten::FlattenPlanner, state::State};

use super::Barriers;

/// Requests at a tree's limit may need several flattens, so the next one must follow soon.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

impl Barriers {
    pub(super) async fn flatten_in_background(&self) {
        let mut planner = FlattenPlanner::default();
        loop {
            if self.mdm.read_local(|state| planner.has_candidates(state)) {
                let reports = self.mdm.device_reports();
                let now = self.mdm.log_time();
                if let Some(begin) = self.mdm.read_local(|state| planner.poll(state, &reports, now)) {
                    match self.mdm.propose_own(begin).await {
                        Ok((_, answer)) => planner.started(&answer, now),
                        Err(error) => tracing::debug!(%error, "cannot start a background flatten"),
                    }
                }
            }
            let is_busy =
                self.mdm.read_local(|state: &State| state.volumes().all_moves().any(|(_, moving)| moving.background));
            tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        }
    }
}
