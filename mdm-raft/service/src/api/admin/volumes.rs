//! The admin API's calls for volumes and their mappings to clients.

use pflex_mdm_core::command::{Answer, Body, proto};
use pflex_proto::{
    ids::{Revision, VolumeId},
    pb,
};
use tonic::Status;

use crate::api::{Api, error, projects::sight, snapshot::schedules};

impl Api {
    pub(super) async fn new_volume(&self, request: pb::CreateVolumeRequest) -> Result<pb::Volume, Status> {
        let name = request.name.clone();
        let body = Body::CreateVolume(proto::CreateVolume {
            name: request.name,
            pool: request.pool,
            size_bytes: request.size_bytes,
            token_mode: request.token_mode,
            if_not_exists: request.if_not_exists,
            wrapped_key: request.wrapped_key,
        });
        let id = self.create(request.request, body).await?;
        Ok(self.current_volume(id, name))
    }

    /// Proposes a command that changes a volume, and returns the updated volume.
    pub(in crate::api) async fn change_volume(
        &self,
        request: Option<pb::RequestId>,
        body: Body,
    ) -> Result<pb::Volume, Status> {
        match self.propose_once(request, body).await? {
            (_, Answer::Done(done)) => Ok(self.current_volume(done.id, String::new())),
            _ => Err(error::unexpected_result()),
        }
    }

    /// Creates, changes or removes a mapping. If that revokes access, waits briefly for the servers to confirm; the
    /// reply lists those that have not.
    pub(super) async fn change_mapping(
        &self,
        request: Option<pb::RequestId>,
        name: String,
        body: Body,
    ) -> Result<pb::MappingReply, Status> {
        sight::refuse_foreign(self, pb::EntityKind::Volume, &name)?;
        self.await_former_writer(request, &body).await?;
        match self.propose_mapping(request, body).await? {
            (revision, Answer::Unmapped(unmapped)) => self.reply_after_revocation(revision, &unmapped, name).await,
            (_, Answer::Done(done)) => {
                let volume = Some(self.current_volume(done.id, name));
                let log_time_ms = self.log_time().get();
                Ok(pb::MappingReply { volume, log_time_ms, ..pb::MappingReply::default() })
            }
            _ => Err(error::unexpected_result()),
        }
    }

    async fn reply_after_revocation(
        &self,
        revision: Revision,
        unmapped: &proto::Unmapped,
        name: String,
    ) -> Result<pb::MappingReply, Status> {
        let waiting_for = self.await_fence(revision, &[VolumeId(unmapped.volume_id)]).await;
        let now = self.log_time().get();
        let issued_by = super::revocation::issued_by(unmapped.tokens_expire_log_ms);
        let delay = waiting_for.first().and_then(|_| self.read_local(|state| self.grace().delay(state, issued_by)));
        let until = unmapped.tokens_expire_log_ms.max(delay.map_or(0, |it| now + it.left.as_millis() as u64));
        let pending = !waiting_for.is_empty() && now < until;
        Ok(pb::MappingReply {
            volume: Some(self.current_volume(unmapped.volume_id, name)),
            pending_until_log_ms: if pending { until } else { 0 },
            log_time_ms: now,
            waiting_for: if pending { waiting_for } else { Vec::new() },
        })
    }

    /// Returns the volume's current state, or only `id` and `name` if it is already deleted (a late retry).
    pub(in crate::api) fn current_volume(&self, id: u64, name: String) -> pb::Volume {
        let row = self.read_local(|state| state.volume(VolumeId(id)).map(|row| schedules::listed_volume(state, row)));
        row.unwrap_or_else(|| pb::Volume { id, name, ..pb::Volume::default() })
    }
}
