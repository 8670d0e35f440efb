//! Begins content checks once all MDMs and servers run a release that has them.

use std::time::Duration;

use pflex_mdm_core::{
    command::{Body, proto},
    state::State,
};
use pflex_proto::grpc_error_status::{self, Reason};
use tonic::Status;

use crate::api::{Api, dry_run};

const INTERVAL: Duration = Duration::from_millis(500);

/// Runs until this MDM shuts down.
pub(in crate::api) async fn run(api: Api) {
    let work = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if api.require_leader().is_ok()
                && api.read_local(servers_are_ready)
                && outdated_mdms(&api).is_empty()
                && let Err(error) = begin(&api).await
            {
                tracing::warn!("cannot begin content checks: {}", error.message());
            }
        }
    };
    api.shutdown().run_until_cancelled(work).await;
}

/// Begins content checks before a cluster's first volume, so that no data of a new cluster predates them.
pub(in crate::api) async fn precede(api: &Api, body: &Body) -> Result<(), Status> {
    let is_new = |state: &State| servers_are_ready(state) && state.all_pools().all(|pool| !pool.used);
    if matches!(body, Body::CreateVolume(_)) && !dry_run::is_active() && api.read_local(is_new) {
        begin(api).await?;
    }
    Ok(())
}

/// Refuses a change that drops replicas of `object` while they cannot be verified yet.
pub(in crate::api) fn require(api: &Api, object: &str) -> Result<(), Status> {
    api.require_leader()?;
    if api.read_local(State::has_content_checks) {
        return Ok(());
    }
    let what = format!("{object}: its replicas are unverified; upgrade all MDMs and servers to 0.7.0 or later first");
    Err(grpc_error_status::status(Reason::Precondition, what))
}

/// Returns the members that have not registered with a release that has content checks.
fn outdated_mdms(api: &Api) -> Vec<String> {
    let names = api.group().status().members.into_keys().map(|id| format!("mdm{id}"));
    api.read_local(|state| names.filter(|name| !state.verification().is_mdm_upgraded(name)).collect())
}

fn servers_are_ready(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| !cluster.content_checks && !cluster.recovering)
        && state.verification().outdated_servers().next().is_none()
}

/// Does nothing if an MDM or a server turns out to be older.
async fn begin(api: &Api) -> Result<(), Status> {
    match Box::pin(api.propose(None, Body::BeginContentChecks(proto::BeginContentChecks {}))).await {
        Err(too_old) if grpc_error_status::reason(&too_old) == Some(Reason::Precondition) => Ok(()),
        proposed => proposed.map(drop),
    }
}
