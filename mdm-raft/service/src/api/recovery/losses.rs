//! Begins and ends the record of known data losses.

use pflex_mdm_core::command::{Body, proto};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::AcknowledgeLossRequest,
};
use tonic::Status;

use super::service::RecoveryService;
use crate::api::{Call, cluster::service::ClusterService};

impl RecoveryService {
    /// Call before a command that gives data up. While an MDM is too old for the record, that leaves only its event.
    pub(super) async fn track_losses(&self, call: &Call) -> Result<(), Status> {
        if self.mdm.read_local(|state| state.health().tracks_losses()) {
            return Ok(());
        }
        match call.propose(None, Body::TrackLosses(proto::TrackLosses {})).await {
            Err(too_old) if grpc_error_status::reason(&too_old) == Some(Reason::Precondition) => Ok(()),
            proposed => proposed.map(drop),
        }
    }
}

impl ClusterService {
    pub(in crate::api) async fn acknowledge_losses(
        &self,
        call: &Call,
        request: AcknowledgeLossRequest,
    ) -> Result<(), Status> {
        // Without a loss, the command would only rule out a downgrade.
        if !call.read(false, |state| state.health().data_losses().is_empty()).await?.1 {
            let body = Body::AcknowledgeLosses(proto::AcknowledgeLosses { revision: request.revision });
            call.propose_once(request.request, body).await?;
        }
        Ok(())
    }
}
