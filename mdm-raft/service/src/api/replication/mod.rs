//! Peers and replications: the operator's service, the workers' service, and the assignment of workers.

mod peer_token;
mod rows;
mod service;
mod worker_messages;
mod worker_service;

use std::{sync::Arc, time::Duration};

use pflex_mdm_core::{
    command::{
        Body,
        proto::{self, replication_command::Action},
    },
    state::State,
};
use pflex_proto::ids::SdcId;

use super::{Mdm, transfer_workers::Workers};

pub(super) use self::worker_messages::assignments;

const ASSIGN_INTERVAL: Duration = Duration::from_millis(200);

/// Serves `Replications` and `ReplicationWorkers`.
#[derive(Clone)]
pub(crate) struct ReplicationService {
    mdm: Mdm,
    workers: Arc<Workers>,
}

impl ReplicationService {
    pub(in crate::api) fn new(mdm: &Mdm, workers: &Arc<Workers>) -> Self {
        Self { mdm: mdm.clone(), workers: Arc::clone(workers) }
    }

    /// Gives each replication a live worker while this MDM is the leader, until it shuts down.
    pub(super) async fn assign_workers(self) {
        while self.mdm.shutdown().run_until_cancelled(tokio::time::sleep(ASSIGN_INTERVAL)).await.is_some() {
            if self.mdm.require_caught_up_leader().is_err() {
                continue;
            }
            self.mdm.read_local(|state| self.workers.retain(|sdc| state.sdc(sdc).is_some()));
            while let Some(assign) = self.mdm.read_local(|state| self.next_assignment(state)) {
                if self.mdm.propose_own(body(Action::AssignWorker(assign))).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Finds a replication without a usable worker, and the live worker of its peer that has the fewest replications.
    fn next_assignment(&self, state: &State) -> Option<proto::AssignReplicationWorker> {
        let load = |sdc_id: &u32| state.replications().all_replications().filter(|it| it.worker == *sdc_id).count();
        state.replications().all_replications().filter(|it| it.is_driven_here() && !state.is_recovering()).find_map(
            |replication| {
                let peer = state.replications().peer(replication.peer_id)?;
                let current = SdcId(replication.worker);
                if peer.has_worker(current) && !self.workers.is_gone(current) {
                    return None;
                }
                let live = peer.workers.iter().map(|it| it.sdc_id).filter(|sdc| self.workers.is_alive(SdcId(*sdc)));
                Some(proto::AssignReplicationWorker { replication_id: replication.id, sdc_id: live.min_by_key(load)? })
            },
        )
    }
}

/// Returns the age of a recovery point. One from the future, taken before a clock was set back, must not count as new:
/// no further point would be due until that time, while the lag showed 0.
const fn age_ms(taken_at_ms: u64, now_ms: u64) -> u64 {
    now_ms.abs_diff(taken_at_ms)
}

fn body(action: Action) -> Body {
    Body::Replication(proto::ReplicationCommand { action: Some(action) })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_point_from_the_future_is_not_new() {
        assert_eq!(super::age_ms(1_000, 4_000), 3_000);
        assert_eq!(super::age_ms(86_404_000, 4_000), 86_400_000);
    }
}
