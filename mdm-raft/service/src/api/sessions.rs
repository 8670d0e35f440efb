//! Opens client sessions, within which a retried metadata change is applied exactly once.
//!
//! A change without a request id runs in a session that the leader opens for it, and closes afterwards. The session
//! names the caller in the audit log and holds the result of a snapshot barrier. It needs no new command, so MDMs of
//! every release apply it alike.

use std::time::Duration;

use pflex_common::monotonic_and_log_time::wall_ms;
use pflex_mdm_core::{
    command::{Answer, Body, Command, proto},
    state::limits::SESSION_IDLE_MS,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{OpenClientReply, OpenClientRequest, RequestId, sessions_server::Sessions},
};
use tokio::{runtime::Handle, time::Instant};
use tonic::{Request, Response, Status};

use super::{Api, auth::access_control::Caller, context::request_of, dry_run, error};

/// How long a call without a request id waits for the storage servers. A snapshot barrier ends within about 30 s.
const UNREPEATABLE_WAIT: Duration = Duration::from_secs(60);

/// The session in which one change runs. Dropping it closes the session, unless that is the caller's own.
pub(super) struct ChangeSession {
    /// `None` in a dry run, which appends nothing.
    pub(super) request: Option<RequestId>,
    opened_by: Option<(Api, Handle)>,
}

#[tonic::async_trait]
impl Sessions for Api {
    async fn open_client(&self, request: Request<OpenClientRequest>) -> Result<Response<OpenClientReply>, Status> {
        let client_id = self.open_session(Caller::current().name(request.into_inner().name)).await?;
        Ok(Response::new(OpenClientReply { client_id, idle_timeout_ms: SESSION_IDLE_MS }))
    }
}

impl Api {
    /// Returns the session that `request` names, or a new one if the caller sent no request id.
    pub(super) async fn session_for(&self, request: Option<RequestId>) -> Result<ChangeSession, Status> {
        match request.unwrap_or_default() {
            id if id.client_id != 0 => Ok(ChangeSession { request, opened_by: None }),
            _ if dry_run::is_active() => Ok(ChangeSession { request: None, opened_by: None }),
            // This caller relies on deduplication, and would not get it.
            id if id.sequence != 0 => Err(grpc_error_status::status(
                Reason::Invalid,
                "the request has a sequence number but no client id; get one from Sessions.OpenClient",
            )),
            _ => {
                let caller = Caller::current();
                let name = Some(caller.name(String::new())).filter(|name| !name.is_empty());
                let name = name.unwrap_or_else(|| format!("a gRPC client from {}", caller.address));
                let client_id = Box::pin(self.open_session(name)).await?;
                let request = Some(RequestId { client_id, sequence: 1, low_water: 1 });
                Ok(ChangeSession { request, opened_by: Some((self.clone(), Handle::current())) })
            }
        }
    }

    async fn open_session(&self, name: String) -> Result<u64, Status> {
        let user_id = Caller::current().user().map_or(0, |user| user.0);
        match self.propose(None, Body::OpenClientSession(proto::OpenClientSession { name, user_id })).await? {
            (_, Answer::SessionOpened(opened)) => Ok(opened.client_id),
            _ => Err(error::unexpected_result()),
        }
    }
}

impl Drop for ChangeSession {
    fn drop(&mut self) {
        let (Some((api, runtime)), Some(id)) = (self.opened_by.take(), self.request) else { return };
        let next = request_of(RequestId { sequence: id.sequence + 1, ..id });
        let close = Command::once(next, wall_ms(), Body::CloseClientSession(proto::CloseClientSession {}));
        // If this fails, the session expires like any idle one.
        runtime.spawn(async move { drop(api.group().propose(close).await) });
    }
}

/// Returns until when a call waits for the storage servers: for `each_attempt` if a retry can continue the wait.
pub(super) fn wait_deadline(request: Option<RequestId>, each_attempt: Duration) -> Instant {
    Instant::now() + if request.is_some_and(|id| id.client_id != 0) { each_attempt } else { UNREPEATABLE_WAIT }
}
