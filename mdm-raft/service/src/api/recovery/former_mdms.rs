//! The leader of a restored cluster stops the MDMs from before the restore whenever they appear (safety rule S39).

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer},
};
use pflex_mdm_core::health::{Code, Finding, Noun};
use pflex_mdm_raft::MemberStatus;
use pflex_proto::pb::{IdentifyRequest, SupersedeRequest, cluster_client::ClusterClient};
use tokio::time::timeout;

use crate::api::Api;

const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The findings about the former MDMs that answered the leader last time.
#[derive(Default)]
pub(in crate::api) struct FormerMdms(Mutex<Vec<Finding>>);

impl FormerMdms {
    pub(in crate::api) fn findings(&self) -> MutexGuard<'_, Vec<Finding>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs until this MDM shuts down.
pub(in crate::api) async fn run(api: Api) {
    let stop_all = || async {
        loop {
            let former = api.read_local(|state| state.former_mdms_to_stop().to_vec());
            let members = api.group().members().get();
            let former = former.iter().filter(|address| !members.apis.contains(address));
            let found = join_all(former.map(|address| stop(&api, address))).await;
            *api.former_mdms().findings() = found.into_iter().flatten().collect();
            tokio::time::sleep(INTERVAL).await;
        }
    };
    api.while_leader(stop_all, || api.former_mdms().findings().clear()).await;
}

/// Stops the former MDM at this address, if there is one, and returns the finding about it.
async fn stop(api: &Api, address: &str) -> Option<Finding> {
    let endpoint: Endpoint = address.parse().ok()?;
    let mut client = ClusterClient::new(endpoint.channel_to(ExpectedPeer::role(ProcessRole::Mdm), api.group().tls()));
    let found = timeout(CALL_TIMEOUT, client.identify(IdentifyRequest {})).await.ok()?.ok()?.into_inner();
    let request = SupersedeRequest {
        cluster_id: api.cluster().as_bytes().to_vec(),
        cluster_generation: api.group().generation().get(),
    };
    let is_former = match found.cluster_generation {
        Some(generation) => (1..request.cluster_generation).contains(&generation),
        // The restored cluster has no member of such a release.
        None => found.standing == MemberStatus::Member.as_str(),
    };
    if !is_former || found.cluster_id != request.cluster_id {
        return None;
    }
    let is_stopped =
        found.superseded_by != 0 || matches!(timeout(CALL_TIMEOUT, client.supersede(request)).await, Ok(Ok(_)));
    let object = Noun::Mdm.named(format!("at {address}"));
    let what = format!("mdm{} from before the restore", found.id);
    Some(match is_stopped {
        true => Finding::notice(
            Code::FormerMdm,
            object,
            format!("{what} no longer serves; changes that it accepted since are lost"),
        ),
        false => {
            let cause = format!(
                "{what} (release {}) cannot be stopped from here, and may serve a second cluster",
                found.version
            );
            Finding::warning(Code::FormerMdm, object, cause)
        }
    })
}
