//! Recovery from the loss of the quorum, and from the loss of data.

use std::time::Duration;

use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    grpc_error_status::Reason,
    health::Code,
    pb::{AcknowledgeLossRequest, ClusterStatus, RecoverReply, RecoverRequest, cluster_client::ClusterClient},
};
use tonic::Status;

use crate::{Admin, MdmError, operation::refusal};

/// How long to look for a leader that would make a recovery wrong.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

operations! {
    end_recovery = Cluster.end_recovery(EndRecoveryRequest) -> EndRecoveryReply;
}

/// The losses of data that the cluster reported at one moment.
#[derive(Debug)]
pub struct Losses {
    /// What was lost, and how.
    pub causes: Vec<String>,
    revision: u64,
}

impl Losses {
    /// Returns `None` if no loss is reported.
    pub fn of(status: &ClusterStatus) -> Option<Self> {
        let losses = status.reasons.iter().filter(|reason| reason.known_code() == Some(Code::DataLost));
        let causes: Vec<_> = losses.map(|reason| reason.cause.clone()).collect();
        (!causes.is_empty()).then_some(Self { causes, revision: status.revision })
    }
}

/// An MDM of a cluster that has no leader.
#[derive(Clone, Copy, Debug)]
pub struct Survivor(u64);

impl Admin {
    /// Acknowledges these losses. Later ones stay reported, because the operator has not seen them.
    pub async fn acknowledge_losses(&self, losses: &Losses) -> Result<(), MdmError> {
        let request = AcknowledgeLossRequest { request: None, revision: losses.revision };
        write_once!(self, Cluster.acknowledge_loss(request)).map(drop)
    }

    /// Directs this connection to the MDM `id`, unless the cluster has a leader.
    pub async fn find_survivor(&self, id: u64) -> Result<Survivor, MdmError> {
        // The survivor may only be cut off from a quorum that this host still reaches.
        if self.with_timeouts(CallTimeouts::within(LEADER_TIMEOUT)).status().await.is_ok() {
            let why = "the cluster has a leader; replace single MDMs with `pflex mdm replace`; finish a recovery with \
                       `pflex cluster end-recovery`";
            return Err(refusal(Reason::Precondition, why));
        }
        let members = self.stale().status().await?.members;
        let address = members.into_iter().find(|it| it.id == id).and_then(|it| it.addresses?.api.parse().ok());
        let address = address.ok_or_else(|| refusal(Reason::NotFound, "no such MDM is in the cluster"))?;
        self.mdm.learn_members(0, vec![address]).await;
        Ok(Survivor(id))
    }

    /// Has the survivor restore the cluster from its own state, or only say what that would abandon. The request is
    /// sent once, without a timeout: the MDM restarts after it, and would refuse a retry.
    pub async fn recover(&self, Survivor(id): Survivor, dry_run: bool) -> Result<RecoverReply, Status> {
        let mut client = ClusterClient::new(self.mdm.any_member().1);
        let dry_run = dry_run || self.is_dry_run;
        Ok(client.recover(RecoverRequest { id, dry_run }).await?.into_inner())
    }
}
