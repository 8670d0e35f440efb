//! The task that starts scheduled backups, assigns backup jobs and probes the targets while this MDM is the leader.

use std::time::{Duration, Instant};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::proto::backup_command::Action,
    planner::{
        schedules::Clocks,
        volume_backup::{
            assign::{self, Presence},
            due,
        },
    },
    state::model::TargetId,
};
use pflex_proto::ids::SdcId;

use super::{BackupService, probe::Probes, queries::Queries, review_pause};

/// The interval while there are unfinished jobs. It delays the start of each.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

impl BackupService {
    /// Runs until this MDM shuts down.
    pub(in crate::api) async fn run(self) {
        let step_down = || {
            *self.leading.leader_since() = None;
            *self.leading.queries() = Queries::default();
            *self.leading.probes() = Probes::default();
        };
        let lead = || async {
            tokio::join!(self.run_as_leader(), self.probe_targets());
        };
        self.mdm.while_leader(lead, step_down).await;
    }

    /// Every command here is guarded in the state machine, so a decision from an outdated state is merely refused.
    async fn run_as_leader(&self) {
        *self.leading.leader_since() = Some(Instant::now());
        let mut schedules_checked = Instant::now();
        let mut pause = Duration::ZERO;
        loop {
            self.leading.queries().expire(Instant::now());
            if schedules_checked.elapsed() >= IDLE_INTERVAL + pause {
                schedules_checked = Instant::now();
                pause = self.mdm.read_local(review_pause);
                let clocks = Clocks { log: self.mdm.log_time(), wall_ms: wall_ms() };
                for action in self.mdm.read_local_copy(|state| due::due_backups(state, clocks)) {
                    self.propose_action(action).await;
                }
            }
            while let Some(action) =
                self.mdm.read_local(|state| assign::next_action(state, |target, sdc| self.presence(target, sdc)))
            {
                if !self.propose_action(action).await {
                    break;
                }
            }
            if self.mdm.read_local(|state| state.backups().all_backup_jobs().len() > 0) {
                tokio::time::sleep(BUSY_INTERVAL).await;
            } else {
                drop(tokio::time::timeout(IDLE_INTERVAL, self.leading.job_queued.notified()).await);
            }
        }
    }

    async fn propose_action(&self, action: Action) -> bool {
        let proposed = self.mdm.propose_own(action.into()).await;
        proposed.inspect_err(|error| tracing::debug!("a backup command was not applied: {}", error.message())).is_ok()
    }

    pub(super) fn presence(&self, target: TargetId, sdc: SdcId) -> Presence {
        if self.leading.probes().is_passed_over(target, sdc) {
            return Presence::Gone;
        }
        match (self.workers.is_alive(sdc), self.workers.is_gone(sdc)) {
            (true, _) => Presence::Alive,
            (false, true) => Presence::Gone,
            (false, false) => Presence::Unknown,
        }
    }
}
