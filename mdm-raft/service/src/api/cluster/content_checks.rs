//! Begins content checks once all MDMs and servers run a release that has them.

use std::time::Duration;

use pflex_mdm_core::{
    command::{Body, proto},
    state::State,
};
use pflex_proto::grpc_error_status::{self, Reason};
use tonic::Status;

use crate::api::{Call, Mdm};

const INTERVAL: Duration = Duration::from_millis(500);

/// Begins content checks, and refuses what needs them until then.
#[derive(Clone)]
pub(crate) struct ContentChecks {
    mdm: Mdm,
}

impl ContentChecks {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    /// Runs until this MDM shuts down.
    pub(in crate::api) async fn begin_when_ready(self) {
        let call = &self.mdm.own_call();
        let work = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if self.mdm.require_leader().is_ok()
                    && self.mdm.read_local(servers_are_ready)
                    && self.outdated_mdms().is_empty()
                    && let Err(error) = self.begin(call).await
                {
                    tracing::warn!("cannot begin content checks: {}", error.message());
                }
            }
        };
        self.mdm.shutdown().run_until_cancelled(work).await;
    }

    /// Begins content checks before a cluster's first volume, so that no data of a new cluster predates them.
    pub(in crate::api) async fn precede_new_volume(&self, call: &Call) -> Result<(), Status> {
        let is_new = |state: &State| servers_are_ready(state) && state.all_pools().all(|pool| !pool.used);
        if !call.is_dry_run() && self.mdm.read_local(is_new) {
            self.begin(call).await?;
        }
        Ok(())
    }

    /// Refuses a change that drops replicas of `object` while they cannot be verified yet.
    pub(in crate::api) fn require_enabled(&self, object: &str) -> Result<(), Status> {
        self.mdm.require_leader()?;
        if self.mdm.read_local(State::has_content_checks) {
            return Ok(());
        }
        let what =
            format!("{object}: its replicas are unverified; upgrade all MDMs and servers to 0.7.0 or later first");
        Err(grpc_error_status::status(Reason::Precondition, what))
    }

    /// Returns the members that have not registered with a release that has content checks.
    fn outdated_mdms(&self) -> Vec<String> {
        let names = self.mdm.group().status().members.into_keys().map(|id| format!("mdm{id}"));
        self.mdm.read_local(|state| names.filter(|name| !state.verification().is_mdm_upgraded(name)).collect())
    }

    /// Does nothing if an MDM or a server turns out to be older.
    async fn begin(&self, call: &Call) -> Result<(), Status> {
        match call.propose(None, Body::BeginContentChecks(proto::BeginContentChecks {})).await {
            Err(too_old) if grpc_error_status::reason(&too_old) == Some(Reason::Precondition) => Ok(()),
            proposed => proposed.map(drop),
        }
    }
}

fn servers_are_ready(state: &State) -> bool {
    state.cluster().is_some_and(|cluster| !cluster.content_checks && !cluster.recovering)
        && state.verification().outdated_servers().next().is_none()
}
