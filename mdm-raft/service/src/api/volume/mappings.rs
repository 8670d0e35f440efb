//! Changes the mappings of volumes to clients, and waits until a former client is fenced.

use std::sync::{Arc, Mutex};

use pflex_mdm_core::command::{Answer, Body, proto};
use pflex_proto::{
    ids::{Revision, VolumeId},
    pb,
};
use tonic::Status;

use super::temporary_mappings::holders::Holders;
use crate::api::{
    Call, Mdm,
    admin::revocation::{self, Revocations},
    auth::grace::Grace,
    error,
    nvme::gateways_service::GatewaysService,
};

/// Maps and unmaps volumes, and serves `TemporaryMappings`.
#[derive(Clone)]
pub(crate) struct Mappings {
    pub(super) mdm: Mdm,
    pub(super) revocations: Revocations,
    pub(super) grace: Grace,
    pub(super) gateways: GatewaysService,
    pub(super) holders: Arc<Mutex<Holders>>,
    /// Held while a temporary mapping and its mark are changed, which takes two commands.
    pub(super) changing: Arc<tokio::sync::Mutex<()>>,
}

impl Mappings {
    pub(in crate::api) fn new(mdm: &Mdm, revocations: &Revocations, grace: &Grace, gateways: &GatewaysService) -> Self {
        Self {
            mdm: mdm.clone(),
            revocations: revocations.clone(),
            grace: grace.clone(),
            gateways: gateways.clone(),
            holders: Arc::default(),
            changing: Arc::default(),
        }
    }

    /// Creates, changes or removes a mapping. If that revokes access, waits briefly for the servers to confirm; the
    /// reply lists those that have not.
    pub(in crate::api) async fn change_mapping(
        &self,
        call: &Call,
        request: Option<pb::RequestId>,
        name: String,
        body: Body,
    ) -> Result<pb::MappingReply, Status> {
        call.refuse_foreign(pb::EntityKind::Volume, &name)?;
        self.revocations.await_former_writer(call, request, &body).await?;
        match self.propose_mapping(call, request, body).await? {
            (revision, Answer::Unmapped(unmapped)) => {
                self.reply_after_revocation(call, revision, &unmapped, name).await
            }
            (_, Answer::Done(done)) => {
                let volume = Some(self.mdm.current_volume(done.id, name));
                let log_time_ms = self.mdm.log_time().get();
                Ok(pb::MappingReply { volume, log_time_ms, ..pb::MappingReply::default() })
            }
            _ => Err(error::unexpected_result()),
        }
    }

    async fn reply_after_revocation(
        &self,
        call: &Call,
        revision: Revision,
        unmapped: &proto::Unmapped,
        name: String,
    ) -> Result<pb::MappingReply, Status> {
        let waiting_for = self.revocations.await_fence(call, revision, &[VolumeId(unmapped.volume_id)]).await;
        let now = self.mdm.log_time().get();
        let issued_by = revocation::issued_by(unmapped.tokens_expire_log_ms);
        let delay = waiting_for.first().and_then(|_| self.mdm.read_local(|state| self.grace.delay(state, issued_by)));
        let until = unmapped.tokens_expire_log_ms.max(delay.map_or(0, |it| now + it.left.as_millis() as u64));
        let pending = !waiting_for.is_empty() && now < until;
        Ok(pb::MappingReply {
            volume: Some(self.mdm.current_volume(unmapped.volume_id, name)),
            pending_until_log_ms: if pending { until } else { 0 },
            log_time_ms: now,
            waiting_for: if pending { waiting_for } else { Vec::new() },
        })
    }
}
