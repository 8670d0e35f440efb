//! The leader of a restored cluster stops the MDMs from before the restore whenever they appear (safety rule S39).

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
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

use crate::api::Mdm;

const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Looks for MDMs from before a restore, and stops them.
#[derive(Clone)]
pub(crate) struct FormerMdms {
    mdm: Mdm,
    /// The findings about those that answered the leader last time.
    found: Arc<Mutex<Vec<Finding>>>,
}

impl FormerMdms {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), found: Arc::default() }
    }

    pub(in crate::api) fn findings(&self) -> MutexGuard<'_, Vec<Finding>> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs until this MDM shuts down.
    pub(in crate::api) async fn run(self) {
        let stop_all = || async {
            loop {
                let former = self.mdm.read_local(|state| state.former_mdms_to_stop().to_vec());
                let members = self.mdm.group().members().get();
                let former = former.iter().filter(|address| !members.apis.contains(address));
                let found = join_all(former.map(|address| self.stop(address))).await;
                *self.findings() = found.into_iter().flatten().collect();
                tokio::time::sleep(INTERVAL).await;
            }
        };
        self.mdm.while_leader(stop_all, || self.findings().clear()).await;
    }

    /// Stops the former MDM at this address, if there is one, and returns the finding about it.
    async fn stop(&self, address: &str) -> Option<Finding> {
        let endpoint: Endpoint = address.parse().ok()?;
        let mut client =
            ClusterClient::new(endpoint.channel_to(ExpectedPeer::role(ProcessRole::Mdm), self.mdm.group().tls()));
        let found = timeout(CALL_TIMEOUT, client.identify(IdentifyRequest {})).await.ok()?.ok()?.into_inner();
        let request = SupersedeRequest {
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
            cluster_generation: self.mdm.group().generation().get(),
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
}
