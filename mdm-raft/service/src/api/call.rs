//! One request to this MDM: its caller, its deadline, and the reads that it may make.

use std::sync::Arc;

use pflex_mdm_core::state::{Scope, State};
use pflex_mdm_raft::ReadError;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::Revision,
    pb::EntityKind,
};
use tokio::time::Instant;
use tonic::{Request, Status};

use super::{
    Mdm, View,
    auth::caller::Caller,
    dry_run::DryRun,
    error,
    mdm::{ELECTION_WAIT, QUORUM_ACK_BACKOFF},
};

/// A handler's only way to read linearizably or to propose. A task that outlives the handler takes a clone.
#[derive(Clone)]
pub(crate) struct Call {
    pub(super) mdm: Mdm,
    caller: Arc<Caller>,
    deadline: Option<std::time::Instant>,
    pub(super) dry_run: Option<DryRun>,
}

impl Call {
    pub(super) fn new(
        mdm: &Mdm,
        caller: Caller,
        deadline: Option<std::time::Instant>,
        dry_run: Option<DryRun>,
    ) -> Self {
        Self { mdm: mdm.clone(), caller: Arc::new(caller), deadline, dry_run }
    }

    /// Returns the call that the middleware has admitted. A request without one is refused.
    pub(super) fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let missing = || grpc_error_status::status(Reason::Internal, "internal error: the request has no caller");
        request.extensions().get().cloned().ok_or_else(missing)
    }

    /// Wraps `message` for another handler, as a part of this call.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.clone());
        request
    }

    /// Returns a copy for work that must finish even if the caller has given up.
    pub(super) fn without_deadline(&self) -> Self {
        Self { deadline: None, ..self.clone() }
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the project that the caller is confined to; empty if it is not.
    pub(super) fn project(&self) -> &str {
        self.caller.project()
    }

    pub(super) fn scope(&self) -> Scope {
        self.caller.scope()
    }

    /// Fails if the deadline has passed. Call it immediately before proposing a command.
    pub(super) fn check_deadline(&self) -> Result<(), Status> {
        if self.deadline.is_some_and(|deadline| std::time::Instant::now() >= deadline) {
            let what = "the request's deadline expired before it was processed; nothing was changed";
            return Err(grpc_error_status::status(Reason::DeadlinePassed, what));
        }
        Ok(())
    }

    /// Reads what the caller may see: linearizably, or from this MDM's local copy if `stale` is set.
    pub(super) async fn view<T>(&self, stale: bool, f: impl FnOnce(View<'_>) -> T) -> Result<(Revision, T), Status> {
        let scope = self.scope();
        self.inspect(stale, |state| f(View::new(state, &scope))).await
    }

    /// Like [`view`](Self::view), but on a copy of the state, which does not block apply. For every read whose cost
    /// grows with the cluster.
    pub(super) async fn view_copy<T>(
        &self,
        stale: bool,
        f: impl FnOnce(View<'_>) -> T,
    ) -> Result<(Revision, T), Status> {
        let (revision, state) = self.inspect(stale, State::clone).await?;
        Ok((revision, f(View::new(&state, &self.scope()))))
    }

    /// Like [`view`](Self::view), without a read barrier.
    pub(super) fn view_local<T>(&self, f: impl FnOnce(View<'_>) -> T) -> T {
        self.mdm.read_local(|state| f(View::new(state, &self.scope())))
    }

    /// Like [`view`](Self::view), for a reply about the whole cluster. It refuses a project's caller, so a method that
    /// is opened to projects by mistake shows nothing.
    pub(super) async fn read<T>(&self, stale: bool, f: impl FnOnce(&State) -> T) -> Result<(Revision, T), Status> {
        if let Scope::Project(project) = self.scope() {
            let what = format!("this request reads the whole cluster; the caller is confined to project {project}");
            return Err(grpc_error_status::status(Reason::NotAllowed, what));
        }
        self.inspect(stale, f).await
    }

    /// Like [`read`](Self::read), on a copy of the state.
    pub(super) async fn read_copy<T>(&self, stale: bool, f: impl FnOnce(&State) -> T) -> Result<(Revision, T), Status> {
        let (revision, state) = self.read(stale, State::clone).await?;
        Ok((revision, f(&state)))
    }

    /// Refuses another project's object as if it did not exist. For handlers that act, or ask others, before they
    /// propose.
    pub(super) fn refuse_foreign(&self, kind: EntityKind, name: &str) -> Result<(), Status> {
        let is_foreign =
            |view: View<'_>| view.state().entity(kind, name).is_some() && view.entity(kind, name).is_none();
        if self.scope().is_project() && self.view_local(is_foreign) {
            Err(error::not_found(kind.label(), name))
        } else {
            Ok(())
        }
    }
}

impl Call {
    /// Reads the whole state for any caller: linearizably, or from this MDM's local copy if `stale` is set. For guards
    /// and steps; a reply is built through [`view`](Self::view) or [`read`](Self::read).
    pub(crate) async fn inspect<T>(&self, stale: bool, f: impl FnOnce(&State) -> T) -> Result<(Revision, T), Status> {
        let _share = self.mdm.shares().reads.take(self.caller().holder().as_ref())?;
        let Ok(_slot) = self.mdm.reads().try_acquire() else { return Err(error::too_many_reads()) };
        if stale {
            return Ok(self.mdm.group().read_stale(f));
        }
        let deadline = Instant::now() + ELECTION_WAIT;
        let mut backoff = QUORUM_ACK_BACKOFF;
        loop {
            self.check_deadline()?;
            match self.mdm.group().read_barrier().await {
                Ok(()) => return Ok(self.mdm.group().read_stale(f)),
                // openraft keeps naming a dead leader until the election begins.
                Err(ReadError::NotLeader { leader, .. })
                    if leader.is_none() || self.mdm.group().leader().get().leader.is_none() =>
                {
                    self.mdm.wait_for_election(deadline, &mut backoff).await?
                }
                Err(error) => return Err(error::from_read(error)),
            }
        }
    }
}
