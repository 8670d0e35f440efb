//! Proposes the commands of a call through Raft, each at most once for a request id.

use std::time::Duration;

use pflex_common::clock::wall_ms;
use pflex_mdm_core::command::{
    ATTRIBUTES_VERSION, Answer, Body, Command, FIRST_VERSION, Outcome, Request, compat, proto,
};
use pflex_mdm_raft::{EncodedCommand, ProposeError};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ClientId, ClientSequence, Revision},
    pb::{self, RequestId},
    rpc::Reply,
};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::{
    Call, Mdm,
    auth::caller::Caller,
    error,
    mdm::{ELECTION_WAIT, QUORUM_ACK_BACKOFF},
};

/// How often a request whose commit is slow looks for the outcome of an earlier attempt.
const JOIN_POLL: Duration = Duration::from_millis(100);

impl Mdm {
    /// Returns a call for this MDM's own work, which sees the whole cluster and has no deadline.
    pub(super) fn own_call(&self) -> Call {
        Call::new(self, Caller::THIS_MDM, None, None)
    }

    /// Proposes a command of this MDM's own, which must be idempotent or compare-and-set.
    pub(super) async fn propose_own(&self, body: Body) -> Result<(Revision, Answer), Status> {
        self.own_call().propose(None, body).await
    }
}

impl Call {
    /// Proposes `body` and waits for its result. With a session's request id it is executed exactly once. Without one
    /// every retry is executed, so the command must be idempotent or compare-and-set.
    pub(crate) async fn propose(&self, request: Option<RequestId>, body: Body) -> Result<(Revision, Answer), Status> {
        self.check_session_owner(request)?;
        let used = self.mdm.read_local(|state| state.position().command_version_used);
        let mut backoff = QUORUM_ACK_BACKOFF;
        let body = if used < ATTRIBUTES_VERSION { self.in_supported_format(body).await? } else { body };
        if body.since() > used.max(FIRST_VERSION) {
            // An MDM that is elected while the request waits must not skip the check.
            if !self.mdm.group().leader().get().is_leader {
                self.mdm.wait_for_election(Instant::now() + ELECTION_WAIT, &mut backoff).await?;
            }
            self.mdm.members().require_command_version(body.since()).await?;
        }
        self.stop_dry_run_at(&body).await?;
        if let Some(note) = self.mdm.unrecorded_layer_support(&body) {
            Box::pin(self.propose(None, note)).await?;
        }
        let _turn = self.mdm.user_turn(&body).await?;
        let command = match request {
            Some(id) if id.client_id != 0 => Command::once(request_of(id), wall_ms(), body),
            Some(_) | None => Command::internal(wall_ms(), body),
        };
        let command = EncodedCommand::from(command.in_project(self.project().to_owned()));
        let _share = self.mdm.shares().proposals.take(self.caller().holder().as_ref())?;
        let deadline = Instant::now() + ELECTION_WAIT;
        let outcome = loop {
            self.check_deadline()?;
            match self.propose_or_join(&command).await {
                Ok(outcome) => break outcome,
                // No leader is known and the command was not appended to the Raft log, so a retry is safe.
                Err(ProposeError::NotLeader { leader: None, .. }) => {
                    self.mdm.wait_for_election(deadline, &mut backoff).await?
                }
                Err(error) => return Err(error::from_propose(error)),
            }
        };
        let revision = Revision(outcome.revision);
        match outcome.result {
            Some(Answer::Error(refusal)) => Err(error::from_rejection(&refusal)),
            Some(answer) => Ok((revision, answer)),
            None => Err(grpc_error_status::status(
                Reason::Internal,
                "internal error: the command was applied but returned no result",
            )),
        }
    }

    /// Proposes `command`, but returns as soon as an earlier attempt of it is applied. If a retry waited for its own
    /// log entry, a caller whose attempts are shorter than a commit would never get an answer.
    async fn propose_or_join(&self, command: &EncodedCommand) -> Result<Outcome, ProposeError> {
        let started = std::time::Instant::now();
        // The reply shows this MDM's state. A new or deposed leader may lack changes that were acknowledged already.
        let is_current = || self.mdm.group().is_confirmed_since(started) && self.mdm.require_caught_up_leader().is_ok();
        let earlier = || {
            (command.client_id != 0 && is_current())
                .then(|| self.mdm.read_local(|state| state.sessions().outcome_of_retry(command).cloned()))
                .flatten()
        };
        let mut proposal = std::pin::pin!(self.mdm.group().propose(command.clone()));
        loop {
            if let Some(outcome) = earlier() {
                return Ok(outcome);
            }
            if let Ok(result) = tokio::time::timeout(JOIN_POLL, &mut proposal).await {
                return result;
            }
        }
    }

    /// Adopts the new format if `body` needs it. While an MDM is too old for that, converts `body` instead.
    async fn in_supported_format(&self, body: Body) -> Result<Body, Status> {
        if !self.is_dry_run() && self.mdm.read_local(|state| compat::wants_new_format(state, &body)) {
            match Box::pin(self.propose(None, Body::AdoptFormat(proto::AdoptFormat {}))).await {
                Err(too_old) if grpc_error_status::reason(&too_old) == Some(Reason::Precondition) => {}
                adopted => return adopted.map(|_| body),
            }
        }
        Ok(self.mdm.read_local(|state| compat::in_old_format(state, body)))
    }

    /// Like [`propose`](Self::propose), for a user's change, which always runs in a session.
    pub(crate) async fn propose_once(
        &self,
        request: Option<RequestId>,
        body: Body,
    ) -> Result<(Revision, Answer), Status> {
        let session = self.session_for(request).await?;
        self.propose(session.request, body).await
    }

    /// Like [`propose_once`](Self::propose_once), for a command with figures that are remeasured for each attempt.
    /// The state machine rejects such a retry as a different request, so the first outcome is looked up here.
    pub(crate) async fn propose_measured(&self, request: Option<RequestId>, body: Body) -> Result<(), Status> {
        let Err(refusal) = self.propose_once(request, body).await else { return Ok(()) };
        let request = request.filter(|_| grpc_error_status::reason(&refusal) == Some(Reason::Invalid)).map(request_of);
        match request.and_then(|it| {
            self.mdm.read_local(|state| state.sessions().stored_outcome(it.client, it.sequence).cloned())
        }) {
            Some(first) => first.error().map_or(Ok(()), |first| Err(error::from_rejection(first))),
            None => Err(refusal),
        }
    }

    /// Creates an object and returns its id, or the existing object's id if the command has `if_not_exists`.
    pub(super) async fn create(&self, request: Option<RequestId>, body: Body) -> Result<u64, Status> {
        match self.propose_once(request, body).await? {
            (_, Answer::Created(created)) => Ok(created.id),
            _ => Err(error::unexpected_result()),
        }
    }

    pub(super) async fn delete(&self, request: pb::DeleteRequest, kind: proto::Object) -> Reply<pb::DeleteReply> {
        let body = Body::Delete(proto::Delete { kind: kind.into(), name: request.name });
        self.propose_once(request.request, body).await?;
        Ok(Response::new(pb::DeleteReply {}))
    }
}

pub(super) fn request_of(id: RequestId) -> Request {
    Request {
        client: ClientId(id.client_id),
        sequence: ClientSequence(id.sequence),
        low_water: ClientSequence(id.low_water),
    }
}
