//! An MDM that joined with a join token requests its own addition to the Raft group, so that no operator has to.

use std::time::Duration;

use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    shutdown::Shutdown,
};
use pflex_mdm_raft::{MemberStatus, RaftGroup};
use pflex_proto::{
    grpc_error_status::{Reason, status},
    pb::{AddNodeRequest, ClusterStatusRequest, cluster_client::ClusterClient},
};

use super::MdmConfig;

/// The timeout of one `AddNode` call, with which a joining MDM advances its admission by one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a joining MDM waits after a transient error before it asks again to become a Raft member.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The retry delay after an authorization failure: this MDM was removed, and only an administrator can undo that.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Calls `AddNode` until this MDM is a member or was removed, or until `shutdown`. A removed MDM never rejoins by
/// itself.
pub(super) async fn request_membership(config: MdmConfig, group: RaftGroup, shutdown: Shutdown) {
    if config.expected_store.is_none() {
        return;
    }
    // The MDMs that this one once joined may all be gone, but as a member it knows the leader itself.
    let mut apis = config.apis.clone();
    if group.member_status() == MemberStatus::Member {
        apis.extend(config.addresses.api.parse().ok().filter(|own| !config.apis.contains(own)));
    }
    // Present the certificate even to an MDM on the same host, which would otherwise treat the caller as the
    // cluster owner and readmit a removed MDM.
    let client = MdmClient::new(format!("mdm{}", config.id), apis, &group.tls().presenting_certificate());
    client.set_cluster(config.cluster);
    let request = AddNodeRequest {
        id: config.id.get(),
        api_address: config.addresses.api.clone(),
        raft_address: config.addresses.raft.clone(),
        spare: config.joins_as_spare,
        // This runs at every start, and a voter that has become a spare must stay one.
        if_not_member: true,
        // Only an operator knows that this is no copy of a member that runs elsewhere (safety rule S18).
        moves: false,
    };
    let work = async {
        while group.member_status() != MemberStatus::Removed {
            let step = client.read(CallTimeouts::within(STEP_TIMEOUT), |connection| {
                let request = request.clone();
                async move {
                    let mut client = ClusterClient::new(connection);
                    // Such a leader would ignore the flag, and add a voter.
                    if request.spare && !client.status(ClusterStatusRequest::default()).await?.into_inner().has_codes {
                        return Err(status(Reason::Precondition, "the leader's release has no spare MDMs; upgrade it"));
                    }
                    client.add_node(request).await
                }
            });
            match step.await {
                Ok(reply) if reply.done => return tracing::info!("{}", reply.step),
                Ok(_) => {}
                Err(error) => {
                    tracing::info!(%error, "this MDM has not been added to the cluster yet; retrying");
                    let is_denied = matches!(error.reason(), Some(Reason::NotLoggedIn | Reason::NotAllowed));
                    tokio::time::sleep(if is_denied { DENIED_RETRY_DELAY } else { RETRY_DELAY }).await;
                }
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}
