//! Opens client sessions, within which a retried metadata change is applied exactly once.
//!
//! A change without a request id runs in a session that the leader opens for it, and closes afterwards. The session
//! names the caller in the audit log and holds the result of a snapshot barrier. It needs no new command, so MDMs of
//! every release apply it alike.
//!
//! Each session is charged to its caller's share. Only the leader that opened it knows the caller, so a later leader
//! closes it only to keep a part of the table free.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    planner::sessions::{self, OpenSession},
    state::{limits::SESSION_IDLE_MS, model::Session},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::ClientId,
    pb::{OpenClientReply, OpenClientRequest, RequestId, sessions_server::Sessions},
};
use tokio::{runtime::Handle, time::Instant};
use tonic::{Request, Response, Status};

use super::{Call, Mdm, error, shares::Permit};

/// How long a call without a request id waits for the storage servers. A snapshot barrier ends within about 30 s.
const UNREPEATABLE_WAIT: Duration = Duration::from_secs(60);
/// How often the leader looks for sessions to close.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);
/// The sessions that are closed at once: one log sync's worth.
const CLOSE_BATCH: usize = 256;
/// The retry delay while the leader makes room in the table.
const FULL_RETRY_MS: u64 = 200;

/// Serves `Sessions`, and closes surplus ones.
#[derive(Clone)]
pub(crate) struct SessionsService {
    mdm: Mdm,
}

/// The permits of the sessions that this leader has opened for callers with a share.
#[derive(Default)]
pub(super) struct SessionPermits(Mutex<BTreeMap<ClientId, Permit>>);

impl SessionPermits {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<ClientId, Permit>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The session in which one change runs. Dropping it closes the session, unless that is the caller's own.
pub(super) struct ChangeSession {
    /// `None` in a dry run, which appends nothing.
    pub(super) request: Option<RequestId>,
    opened_by: Option<(Mdm, Handle)>,
}

#[tonic::async_trait]
impl Sessions for SessionsService {
    async fn open_client(&self, request: Request<OpenClientRequest>) -> Result<Response<OpenClientReply>, Status> {
        let call = &Call::of(&request)?;
        let client_id = call.open_session(call.caller().name(request.into_inner().name)).await?;
        Ok(Response::new(OpenClientReply { client_id, idle_timeout_ms: SESSION_IDLE_MS }))
    }
}

impl Call {
    /// Returns the session that `request` names, or a new one if the caller sent no request id.
    pub(super) async fn session_for(&self, request: Option<RequestId>) -> Result<ChangeSession, Status> {
        match request.unwrap_or_default() {
            id if id.client_id != 0 => Ok(ChangeSession { request, opened_by: None }),
            _ if self.is_dry_run() => Ok(ChangeSession { request: None, opened_by: None }),
            // This caller relies on deduplication, and would not get it.
            id if id.sequence != 0 => Err(grpc_error_status::status(
                Reason::Invalid,
                "the request has a sequence number but no client id; get one from Sessions.OpenClient",
            )),
            _ => {
                let caller = self.caller();
                let name = Some(caller.name(String::new())).filter(|name| !name.is_empty());
                let name = name.unwrap_or_else(|| format!("a gRPC client from {}", caller.address));
                let client_id = Box::pin(self.open_session(name)).await?;
                let request = Some(RequestId { client_id, sequence: 1, low_water: 1 });
                Ok(ChangeSession { request, opened_by: Some((self.mdm.clone(), Handle::current())) })
            }
        }
    }

    async fn open_session(&self, name: String) -> Result<u64, Status> {
        let user_id = self.caller().user().map_or(0, |user| user.0);
        let holder = self.caller().holder();
        let shares = &self.mdm.shares().sessions;
        let permit = shares.take(holder.as_ref())?;
        let full = || grpc_error_status::overloaded("the MDM is closing old sessions; retry later", FULL_RETRY_MS);
        // The shares do not count the sessions from before this leader's term.
        let reserve = if holder.is_some_and(|holder| !holder.is_reserved()) { shares.capacity() / 8 } else { 0 };
        if self.mdm.read_local(|state| state.sessions().all_sessions().len()) + reserve >= shares.capacity() {
            return Err(self.mdm.require_leader().err().unwrap_or_else(full));
        }
        let opened = match self.propose(None, Body::OpenClientSession(proto::OpenClientSession { name, user_id })).await
        {
            Ok((_, Answer::SessionOpened(opened))) => opened.client_id,
            Ok(_) => return Err(error::unexpected_result()),
            Err(refusal) if grpc_error_status::reason(&refusal) == Some(Reason::LimitReached) => return Err(full()),
            Err(refusal) => return Err(refusal),
        };
        if permit.holder().is_some() {
            self.mdm.session_permits().lock().insert(ClientId(opened), permit);
        }
        Ok(opened)
    }
}

impl SessionsService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    /// Returns the permits of the sessions that have ended, and lists the sessions to close.
    fn surplus_sessions(&self) -> Vec<ClientId> {
        let row = |it: &Session| OpenSession {
            client: it.client,
            last_seen: it.last_seen,
            stored_weight: it.stored_weight,
            holder: None,
        };
        // Taken first, so that no permit is newer than the copy of the table.
        let mut permits = self.mdm.session_permits().lock();
        let mut open: Vec<_> = self.mdm.read_local(|state| state.sessions().all_sessions().map(row).collect());
        permits.retain(|client, permit| {
            let at = open.binary_search_by_key(client, |session| session.client);
            at.map(|at| open[at].holder = permit.holder().cloned()).is_ok()
        });
        drop(permits);
        sessions::surplus(open, self.mdm.shares().sessions.capacity(), self.mdm.log_time())
    }

    /// Closes surplus sessions while this MDM is the leader, until it shuts down.
    pub(super) async fn close_surplus(self) {
        let lead = || async {
            loop {
                for batch in self.surplus_sessions().chunks(CLOSE_BATCH) {
                    let closing =
                        batch.iter().map(|client| self.mdm.group().propose(sessions::close(*client, wall_ms())));
                    if join_all(closing).await.iter().all(Result::is_err) {
                        break;
                    }
                }
                tokio::time::sleep(CLOSE_INTERVAL).await;
            }
        };
        self.mdm.while_leader(lead, || self.mdm.session_permits().lock().clear()).await;
    }
}

impl Drop for ChangeSession {
    fn drop(&mut self) {
        let (Some((mdm, runtime)), Some(id)) = (self.opened_by.take(), self.request) else { return };
        mdm.session_permits().lock().remove(&ClientId(id.client_id));
        let close = sessions::close(ClientId(id.client_id), wall_ms());
        // If this fails, the session expires like any idle one.
        runtime.spawn(async move { drop(mdm.group().propose(close).await) });
    }
}

/// Returns until when a call waits for the storage servers: for `each_attempt` if a retry can continue the wait.
pub(super) fn wait_deadline(request: Option<RequestId>, each_attempt: Duration) -> Instant {
    Instant::now() + if request.is_some_and(|id| id.client_id != 0) { each_attempt } else { UNREPEATABLE_WAIT }
}
