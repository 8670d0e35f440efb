//! Opens client sessions, within which a retried metadata change is applied exactly once.

use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::limits::SESSION_IDLE_MS,
};
use pflex_proto::pb::{OpenClientReply, OpenClientRequest, sessions_server::Sessions};
use tonic::{Request, Response, Status};

use super::{Api, auth::access_control::Caller, error};

#[tonic::async_trait]
impl Sessions for Api {
    async fn open_client(&self, request: Request<OpenClientRequest>) -> Result<Response<OpenClientReply>, Status> {
        let caller = Caller::current();
        let user_id = caller.user().map_or(0, |user| user.0);
        let name = caller.name(request.into_inner().name);
        let body = Body::OpenClientSession(proto::OpenClientSession { name, user_id });
        match self.propose(None, body).await? {
            (_, Answer::SessionOpened(opened)) => {
                Ok(Response::new(OpenClientReply { client_id: opened.client_id, idle_timeout_ms: SESSION_IDLE_MS }))
            }
            _ => Err(error::unexpected_result()),
        }
    }
}
