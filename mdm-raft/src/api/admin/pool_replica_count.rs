//! Changing the number of copies of a pool.

use pflex_proto::pb;
use tonic::Status;

use crate::{
    api::{Api, error, state_to_protobuf},
    command::{Answer, Body, proto},
    state::Operation,
};

impl Api {
    pub(super) async fn change_copies(&self, request: pb::SetCopiesRequest) -> Result<pb::Pool, Status> {
        let pb::SetCopiesRequest { request, pool: name, copies } = request;
        self.check_fit(Operation::SetCopies { pool: &name, copies }).await?;
        let body = Body::SetCopies(proto::SetCopies { pool: name.clone(), copies });
        let (_, Answer::Done(done)) = self.propose_once(request, body).await? else {
            return Err(error::unexpected_result());
        };
        let id = done.id as u32;
        let row = self.read_local(|state| state.pool(id.into()).map(state_to_protobuf::pool));
        Ok(row.unwrap_or_else(|| pb::Pool { id, name, copies, ..pb::Pool::default() }))
    }
}
