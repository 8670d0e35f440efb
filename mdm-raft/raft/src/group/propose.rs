//! Proposing a Raft command: from the leader's timestamp on it to the result of applying it.

use std::{sync::atomic::Ordering, time::Instant};

use openraft::errors::{ClientWriteError, ForwardToLeader};
use pflex_common::{
    clock::wall_ms,
    display::size::format_size,
    telemetry::trace::{ActiveSpan, Context, Kind},
};
use pflex_mdm_core::command::{Body, Command, Outcome, proto};

use super::{Group, LeaderInfo, check_quorum::QuorumState};
use crate::{
    network::COMMAND_BYTES,
    openraft_types::{EncodedCommand, Proposal, TypeConfig},
    watch::pick,
};

/// Default limit on proposals in flight. One sync covers a few hundred; a longer queue would only make clients time
/// out.
pub const MAX_PROPOSALS: usize = 4_096;

/// Why a Raft proposal has no outcome. Only after `Unknown` may the command still take effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The command was not appended to the Raft log, because this MDM is not the leader.
    #[error("this MDM is not the leader (term {term})")]
    NotLeader {
        /// The Raft leader at which to retry the proposal, if known.
        leader: Option<LeaderInfo>,
        /// The highest Raft term seen by the MDM that refused the proposal because it is not the leader.
        term: u64,
    },
    /// The command was not appended to the Raft log, because too many proposals are in flight.
    #[error("this MDM is overloaded (too many changes in flight); retry later")]
    Busy,
    /// The command was not appended to the Raft log, because it does not fit into a message between MDMs.
    #[error(
        "the command of {} exceeds the {} limit for a metadata change; split the request",
        format_size(*bytes as u64),
        format_size(COMMAND_BYTES as u64)
    )]
    TooLarge {
        /// The encoded size of the Raft command that was refused as too large.
        bytes: usize,
    },
    /// The command may be in the Raft log and may yet be applied: retry only with the same session and sequence number.
    #[error("the outcome is unknown, so the metadata change may still take effect: {reason}")]
    Unknown {
        /// Why it is unknown whether the proposed Raft command will be applied.
        reason: String,
    },
}

impl Group {
    /// Replicates and applies `command`, and returns its outcome.
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// See [`ProposeError`]: everything but `Unknown` means that nothing was appended.
    pub async fn propose(&self, command: impl Into<EncodedCommand>) -> Result<Outcome, ProposeError> {
        let _permit = self.0.proposals.try_acquire().map_err(|_| ProposeError::Busy)?;
        let command = command.into();
        let bytes = command.bytes().len();
        if bytes > COMMAND_BYTES {
            return Err(ProposeError::TooLarge { bytes });
        }
        #[cfg(feature = "planted-bugs")]
        if let Some(outcome) =
            crate::planted_bugs::outcome_without_quorum(self, &command, || self.quorum_lost_term().is_some())
        {
            return Ok(outcome);
        }
        let term = match self.quorum_state() {
            QuorumState::Elected { term } | QuorumState::Acknowledged { term, .. } => term,
            QuorumState::QuorumLost { term } => return Err(ProposeError::NotLeader { leader: None, term }),
            QuorumState::NotLeader => return Err(self.not_leader_error()),
        };
        let span = Context::current().map(|request| ActiveSpan::child_of(request, Kind::Internal));
        // The bootstrap command is the only one that may precede the random marker that each new leader commits first.
        let bootstraps = matches!(command.body, Some(Body::BootstrapCluster(_)));
        let begun = if bootstraps { Ok(()) } else { self.begin_leadership(term).await };
        let (index, outcome) = match begun {
            Ok(()) => self.write(command).await,
            Err(error) => (None, Err(error)),
        };
        if let Some(span) = span {
            self.0.timings.proposed(span, index, outcome.as_ref().err());
        }
        outcome
    }

    /// Records this leader's election, or the end of an outage that it led through, unless that is done already.
    pub async fn record_leadership(&self) -> Result<(), ProposeError> {
        let Some(term) = self.leader_term().filter(|_| self.generation().get() > 0) else { return Ok(()) };
        self.begin_leadership(term).await?;
        if let Some(outage) = self.0.succession.take_outage() {
            self.propose(Command::internal(wall_ms(), new_leadership(Some(outage)))).await?;
        }
        Ok(())
    }

    /// Commits this term's random leadership marker before any other command (safety rule S18). Members started from
    /// stale files reuse revision numbers, and the marker keeps those from being mistaken for revisions that clients
    /// have already seen.
    async fn begin_leadership(&self, term: u64) -> Result<(), ProposeError> {
        let is_begun = || self.0.marked_term.load(Ordering::Acquire) == term;
        if is_begun() {
            return Ok(());
        }
        let one_at_a_time = tokio::time::timeout(self.0.config.propose_timeout, self.0.marker_lock.lock()).await;
        let Ok(_one_at_a_time) = one_at_a_time else { return Err(self.not_leader_error()) };
        if is_begun() {
            return Ok(());
        }
        let election = self.0.succession.election(self.0.identity.node, term, Instant::now());
        let command = Command::internal(wall_ms(), new_leadership(Some(election)));
        // Whatever happened to the new leader's marker command, the caller's command is not in the Raft log, so report
        // `NotLeader`.
        let outcome = self.write(command.into()).await.1.map_err(|_error| self.not_leader_error())?;
        // Before the cluster is bootstrapped the new leader's marker command is refused like any command, and must be
        // proposed again later.
        if outcome.error().is_none() {
            self.0.marked_term.store(term, Ordering::Release);
        }
        Ok(())
    }

    /// Returns a `NotLeader` error that names the leader if another MDM is known to be it.
    fn not_leader_error(&self) -> ProposeError {
        let view = self.0.leader.get();
        let leader = view.leader.filter(|leader| leader.id != self.0.identity.node);
        ProposeError::NotLeader { leader, term: view.term }
    }

    /// Proposes `command` and waits for its outcome. Also returns its log index if it was applied.
    async fn write(&self, command: EncodedCommand) -> (Option<u64>, Result<Outcome, ProposeError>) {
        let proposal = Proposal { log_time: self.log_time(), command };
        let unknown = |reason: &str| ProposeError::Unknown { reason: reason.to_owned() };
        let applied = || pick(&self.0.raft.data_metrics(), |metrics| metrics.last_applied);
        let mut written = std::pin::pin!(self.0.batcher.write(proposal));
        let written = loop {
            let before = applied();
            let result = tokio::time::timeout(self.0.config.propose_timeout, &mut written).await;
            // On a slow disk an entry first waits for the sync in progress, so only a log that stands still times out.
            if result.is_ok() || applied() == before || self.leader_term().is_none() {
                break result;
            }
        };
        match written {
            Ok(Some(Ok(written))) => {
                (Some(written.log_id.index), written.response.ok_or_else(|| unknown("applied, but without an outcome")))
            }
            Ok(Some(Err(error))) => (None, Err(self.propose_error(error))),
            Ok(None) => (None, Err(unknown("raft stopped"))),
            Err(_) => (None, Err(unknown("no quorum answered in time"))),
        }
    }

    fn propose_error(&self, error: ClientWriteError<TypeConfig>) -> ProposeError {
        match error {
            ClientWriteError::ForwardToLeader(forward) => {
                let (leader, term) = self.redirect_target(forward);
                ProposeError::NotLeader { leader, term }
            }
            error @ (ClientWriteError::LogEntryDiscarded(_)
            | ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_)) => ProposeError::Unknown { reason: error.to_string() },
        }
    }

    /// Returns the leader to redirect a refused request to, and the current term.
    pub(super) fn redirect_target(&self, forward: ForwardToLeader<TypeConfig>) -> (Option<LeaderInfo>, u64) {
        let leader = forward.leader_id.zip(forward.leader_node);
        // A leader that lost its quorum names itself, which is useless as a redirect.
        let leader = leader.filter(|(id, _)| *id != self.0.identity.node);
        let leader = leader.map(|(id, node)| LeaderInfo { id, api_address: node.api_address });
        (leader, self.0.leader.get().term)
    }
}

/// Returns a leader's first command, which records `election` as an event. Its random mark tells this leader's history
/// from others that began with the same files.
pub fn new_leadership(election: Option<proto::Election>) -> Body {
    let mark = rand::random_range(1..=u64::MAX);
    Body::BeginLeadership(proto::BeginLeadership { mark, since_last_command: true, election })
}
