//! The task that runs the snapshot schedules while this MDM is the leader.

use std::{collections::BTreeMap, time::Duration};

use pflex_mdm_core::{
    command::{Body, proto},
    planner::schedules::{Failure, Scheduler},
    state::model::PolicyId,
};
use pflex_proto::grpc_error_status::{self, Reason};
use tonic::Status;

use crate::api::Api;

const INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of Raft commands per snapshot schedule and poll. One scheduled run needs four.
const MAX_STEPS: usize = 8;

/// Runs the snapshot schedules until this MDM shuts down.
pub(in crate::api) async fn run(api: Api) {
    api.while_leader(|| run_as_leader(&api), || api.schedules().failures().clear()).await;
}

async fn run_as_leader(api: &Api) {
    let mut schedulers = BTreeMap::new();
    loop {
        // Wait until the state has everything that earlier leaders committed, and any own command whose outcome is
        // unknown: the scheduler decides from it.
        if api.group().read_barrier().await.is_ok() {
            while poll_schedules(api, &mut schedulers).await.is_ok() {
                tokio::time::sleep(INTERVAL).await;
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Polls each snapshot schedule once. Fails if the outcome of a Raft command is unknown.
async fn poll_schedules(api: &Api, schedulers: &mut BTreeMap<PolicyId, Scheduler>) -> Result<(), Status> {
    let ids: Vec<PolicyId> = api.read_local(|state| state.snapshots().all_policies().map(|policy| policy.id).collect());
    schedulers.retain(|id, _| ids.binary_search(id).is_ok());
    api.schedules().failures().retain(|id, _| ids.binary_search(id).is_ok());
    for id in ids {
        let scheduler = schedulers.entry(id).or_default();
        // The scheduler proposes no barrier that would be refused, so layer support must be recorded here, before the
        // first one.
        let any_barrier = Body::BeginCut(proto::BeginCut::default());
        if let Some(note) = scheduler.is_late().then(|| api.unrecorded_layer_support(&any_barrier)).flatten() {
            api.propose(None, note).await?;
        }
        let _exclusive = api.schedules().lock().await;
        for _ in 0..MAX_STEPS {
            let clocks = api.clocks();
            let body = api.read_local(|state| scheduler.step(state, state.snapshots().policy(id)?, clocks));
            publish_failure(api, id, scheduler.failure());
            let Some(body) = body else { break };
            let Err(error) = api.propose(None, body).await else { continue };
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

fn publish_failure(api: &Api, id: PolicyId, failure: Option<&Failure>) {
    let mut failures = api.schedules().failures();
    match failure {
        Some(failure) => failures.insert(id, failure.clone()),
        None => failures.remove(&id),
    };
}
