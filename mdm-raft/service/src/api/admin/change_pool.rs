//! Changing a pool's number of copies, minimum of in-sync replicas, compression and capacity thresholds.

use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{Operation, State},
};
use pflex_proto::pb;
use tonic::Status;

use super::AdminService;
use crate::api::{Call, convert, error};

impl AdminService {
    pub(super) async fn change_copies(&self, call: &Call, request: pb::SetCopiesRequest) -> Result<pb::Pool, Status> {
        let pb::SetCopiesRequest { request, pool: name, copies } = request;
        let lowers = |state: &State| {
            state
                .pool_by_name(&state.resolve(pb::EntityKind::Pool, &name))
                .is_some_and(|it| it.used && copies < it.copies)
        };
        if self.mdm.read_local(lowers) {
            self.content_checks.require_enabled(&format!("pool {name}"))?;
        }
        call.check_fit(Operation::SetCopies { pool: &name, copies }).await?;
        let body = Body::SetCopies(proto::SetCopies { pool: name.clone(), copies });
        self.change_pool(call, request, body, pb::Pool { name, copies, ..pb::Pool::default() }).await
    }

    pub(super) async fn change_min_in_sync(
        &self,
        call: &Call,
        request: pb::SetMinInSyncRequest,
    ) -> Result<pb::Pool, Status> {
        let pb::SetMinInSyncRequest { request, pool: name, min_in_sync } = request;
        let body = Body::SetMinInSync(proto::SetMinInSync { pool: name.clone(), min_in_sync });
        self.change_pool(call, request, body, pb::Pool { name, min_in_sync, ..pb::Pool::default() }).await
    }

    pub(super) async fn change_compression(
        &self,
        call: &Call,
        request: pb::SetCompressionRequest,
    ) -> Result<pb::Pool, Status> {
        let pb::SetCompressionRequest { request, pool: name, compression } = request;
        let body = Body::SetCompression(proto::SetCompression { pool: name.clone(), compression });
        self.change_pool(call, request, body, pb::Pool { name, compression, ..pb::Pool::default() }).await
    }

    pub(super) async fn change_thresholds(
        &self,
        call: &Call,
        request: pb::SetPoolThresholdsRequest,
    ) -> Result<pb::Pool, Status> {
        let pb::SetPoolThresholdsRequest { request, pool: name, filling_percent, nearly_full_percent } = request;
        let set = proto::SetPoolThresholds { pool: name.clone(), filling_percent, nearly_full_percent };
        self.change_pool(call, request, Body::SetPoolThresholds(set), pb::Pool { name, ..pb::Pool::default() }).await
    }

    /// Applies the command and returns the pool, or `if_deleted` if it has been deleted since.
    async fn change_pool(
        &self,
        call: &Call,
        request: Option<pb::RequestId>,
        body: Body,
        if_deleted: pb::Pool,
    ) -> Result<pb::Pool, Status> {
        let (_, Answer::Done(done)) = call.propose_once(request, body).await? else {
            return Err(error::unexpected_result());
        };
        let id = done.id as u32;
        let row = self.mdm.read_local(|state| state.pool(id.into()).map(convert::pool));
        Ok(row.unwrap_or(pb::Pool { id, ..if_deleted }))
    }
}
