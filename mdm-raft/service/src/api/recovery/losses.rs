//! Begins and ends the record of known data losses.

use pflex_mdm_core::command::{Body, proto};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::AcknowledgeLossRequest,
};
use tonic::Status;

use crate::api::Api;

impl Api {
    /// Call before a command that gives data up. While an MDM is too old for the record, that leaves only its event.
    pub(super) async fn track_losses(&self) -> Result<(), Status> {
        if self.read_local(|state| state.health().tracks_losses()) {
            return Ok(());
        }
        match self.propose(None, Body::TrackLosses(proto::TrackLosses {})).await {
            Err(too_old) if grpc_error_status::reason(&too_old) == Some(Reason::Precondition) => Ok(()),
            proposed => proposed.map(drop),
        }
    }

    pub(in crate::api) async fn acknowledge_losses(&self, request: AcknowledgeLossRequest) -> Result<(), Status> {
        // Without a loss, the command would only rule out a downgrade.
        if !self.read(false, |state| state.health().data_losses().is_empty()).await?.1 {
            let body = Body::AcknowledgeLosses(proto::AcknowledgeLosses { revision: request.revision });
            self.propose_once(request.request, body).await?;
        }
        Ok(())
    }
}
