//! The admin API's calls that create and change volumes.

use pflex_mdm_core::command::{Answer, Body, proto};
use pflex_proto::{ids::VolumeId, pb};
use tonic::Status;

use super::AdminService;
use crate::api::{Call, Mdm, error, snapshot::schedules};

impl AdminService {
    pub(super) async fn new_volume(&self, call: &Call, request: pb::CreateVolumeRequest) -> Result<pb::Volume, Status> {
        let name = request.name.clone();
        let body = Body::CreateVolume(proto::CreateVolume {
            name: request.name,
            pool: request.pool,
            size_bytes: request.size_bytes,
            token_mode: request.token_mode,
            if_not_exists: request.if_not_exists,
            wrapped_key: request.wrapped_key,
        });
        self.content_checks.precede_new_volume(call).await?;
        let id = call.create(request.request, body).await?;
        Ok(self.mdm.current_volume(id, name))
    }
}

impl Call {
    /// Proposes a command that changes a volume, and returns the updated volume.
    pub(in crate::api) async fn change_volume(
        &self,
        request: Option<pb::RequestId>,
        body: Body,
    ) -> Result<pb::Volume, Status> {
        match self.propose_once(request, body).await? {
            (_, Answer::Done(done)) => Ok(self.mdm.current_volume(done.id, String::new())),
            _ => Err(error::unexpected_result()),
        }
    }
}

impl Mdm {
    /// Returns the volume's current state, or only `id` and `name` if it is already deleted (a late retry).
    pub(in crate::api) fn current_volume(&self, id: u64, name: String) -> pb::Volume {
        let row = self.read_local(|state| state.volume(VolumeId(id)).map(|row| schedules::listed_volume(state, row)));
        row.unwrap_or_else(|| pb::Volume { id, name, ..pb::Volume::default() })
    }
}
