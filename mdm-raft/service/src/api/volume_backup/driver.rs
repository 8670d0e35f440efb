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

use super::{
    probe::{self, Probes},
    queries::Queries,
    review_pause,
};
use crate::api::Api;

/// The interval while there are unfinished jobs. It delays the start of each.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until this MDM shuts down.
pub(in crate::api) async fn run(api: Api) {
    let step_down = || {
        *api.backups().leader_since() = None;
        *api.backups().queries() = Queries::default();
        *api.backups().probes() = Probes::default();
    };
    let lead = || async {
        tokio::join!(run_as_leader(&api), probe::run_as_leader(&api));
    };
    api.while_leader(lead, step_down).await;
}

/// Every command here is guarded in the state machine, so a decision from an outdated state is merely refused.
async fn run_as_leader(api: &Api) {
    *api.backups().leader_since() = Some(Instant::now());
    let mut schedules_checked = Instant::now();
    let mut pause = Duration::ZERO;
    loop {
        api.backups().queries().expire(Instant::now());
        if schedules_checked.elapsed() >= IDLE_INTERVAL + pause {
            schedules_checked = Instant::now();
            pause = api.read_local(review_pause);
            let clocks = Clocks { log: api.log_time(), wall_ms: wall_ms() };
            for action in api.read_local_copy(|state| due::due_backups(state, clocks)) {
                propose(api, action).await;
            }
        }
        while let Some(action) =
            api.read_local(|state| assign::next_action(state, |target, sdc| api.presence(target, sdc)))
        {
            if !propose(api, action).await {
                break;
            }
        }
        if api.read_local(|state| state.backups().all_backup_jobs().len() > 0) {
            tokio::time::sleep(BUSY_INTERVAL).await;
        } else {
            drop(tokio::time::timeout(IDLE_INTERVAL, api.backups().job_queued.notified()).await);
        }
    }
}

async fn propose(api: &Api, action: Action) -> bool {
    let proposed = api.propose(None, action.into()).await;
    proposed.inspect_err(|error| tracing::debug!("a backup command was not applied: {}", error.message())).is_ok()
}

impl Api {
    pub(super) fn presence(&self, target: TargetId, sdc: SdcId) -> Presence {
        if self.backups().probes().is_passed_over(target, sdc) {
            return Presence::Gone;
        }
        match (self.workers().is_alive(sdc), self.workers().is_gone(sdc)) {
            (true, _) => Presence::Alive,
            (false, true) => Presence::Gone,
            (false, false) => Presence::Unknown,
        }
    }
}
