//! The task that runs the snapshot schedules while this MDM is the leader.

use std::{collections::BTreeMap, time::Duration};

use pflex_mdm_core::{
    command::{Body, proto},
    planner::schedules::{Failure, Scheduler},
    state::model::PolicyId,
};
use pflex_proto::grpc_error_status::{self, Reason};
use tonic::Status;

use super::Schedules;

const INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of Raft commands per snapshot schedule and poll. One scheduled run needs four.
const MAX_STEPS: usize = 8;

impl Schedules {
    /// Runs the snapshot schedules until this MDM shuts down.
    pub(in crate::api) async fn run(self) {
        self.mdm.while_leader(|| self.run_as_leader(), || self.failures().clear()).await;
    }

    async fn run_as_leader(&self) {
        let mut schedulers = BTreeMap::new();
        loop {
            // Wait until the state has everything that earlier leaders committed, and any own command whose outcome is
            // unknown: the scheduler decides from it.
            if self.mdm.group().read_barrier().await.is_ok() {
                while self.poll_schedules(&mut schedulers).await.is_ok() {
                    tokio::time::sleep(INTERVAL).await;
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Polls each snapshot schedule once. Fails if the outcome of a Raft command is unknown.
    async fn poll_schedules(&self, schedulers: &mut BTreeMap<PolicyId, Scheduler>) -> Result<(), Status> {
        let ids: Vec<PolicyId> =
            self.mdm.read_local(|state| state.snapshots().all_policies().map(|policy| policy.id).collect());
        schedulers.retain(|id, _| ids.binary_search(id).is_ok());
        self.failures().retain(|id, _| ids.binary_search(id).is_ok());
        for id in ids {
            let scheduler = schedulers.entry(id).or_default();
            // The scheduler proposes no barrier that would be refused, so layer support must be recorded here, before
            // the first one.
            let any_barrier = Body::BeginCut(proto::BeginCut::default());
            if let Some(note) = scheduler.is_late().then(|| self.mdm.unrecorded_layer_support(&any_barrier)).flatten() {
                self.mdm.propose_own(note).await?;
            }
            let _exclusive = self.lock_out_changes().await;
            for _ in 0..MAX_STEPS {
                let clocks = self.clocks();
                let body = self.mdm.read_local(|state| scheduler.step(state, state.snapshots().policy(id)?, clocks));
                self.publish_failure(id, scheduler.failure());
                let Some(body) = body else { break };
                let Err(error) = self.mdm.propose_own(body).await else { continue };
                match grpc_error_status::reason(&error) {
                    Some(Reason::Invalid | Reason::LimitReached | Reason::NoCapacity) => {
                        scheduler.handle_rejection(error.message(), clocks);
                    }
                    // A user's command changed the schedule or its volumes first; the scheduler's next round sees that.
                    Some(Reason::NotFound | Reason::AlreadyExists | Reason::InUse | Reason::Precondition) => break,
                    _unknown => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn publish_failure(&self, id: PolicyId, failure: Option<&Failure>) {
        let mut failures = self.failures();
        match failure {
            Some(failure) => failures.insert(id, failure.clone()),
            None => failures.remove(&id),
        };
    }
}
