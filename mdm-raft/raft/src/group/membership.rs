//! Raft membership: bootstrap, online changes, leadership transfer, and status.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use openraft::{
    ChangeMembers, Instant as _, ServerState,
    async_runtime::watch::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError},
    vote::RaftLeaderId as _,
};
use pflex_proto::ids::MdmId;

use super::{Group, LeaderInfo};
use crate::{
    openraft_types::{LogId, MemberRecord, TypeConfig},
    watch::pick,
};

/// Timeout of a Raft membership change, which commits two entries. Without a quorum the caller should get an error
/// soon.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a change of the Raft membership (the set of MDMs) failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembershipError {
    /// This MDM is not the Raft leader; retry the membership change at the leader.
    #[error("this MDM is not the leader (term {term})")]
    NotLeader {
        /// The Raft leader at which to retry the membership change, if known.
        leader: Option<LeaderInfo>,
        /// The highest Raft term seen by the MDM that refused the membership change as a non-leader.
        term: u64,
    },
    /// An earlier membership change, or a new leader's first entry, is not committed yet; retry shortly.
    #[error("an earlier MDM membership change is not committed yet; retry later")]
    Busy,
    /// The Raft membership change is invalid, at least in the current state.
    #[error("the MDM membership was not changed: {reason}")]
    Refused {
        /// Why the Raft membership change was refused.
        reason: String,
    },
    /// The membership change may or may not have taken effect.
    #[error("the MDM membership change may or may not have taken effect: {reason}; check `pflex cluster status`")]
    Unknown {
        /// Why it is unknown whether the Raft membership change took effect.
        reason: String,
    },
}

/// An MDM's Raft role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The MDM receives the Raft log but does not vote.
    Learner,
    /// The MDM is a Raft voter that follows the leader.
    Follower,
    /// The MDM is standing for election as Raft leader.
    Candidate,
    /// The MDM is the Raft leader.
    Leader,
    /// The MDM's Raft member has shut down.
    Stopped,
}

/// The Raft status of this MDM, and its view of the other members.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// The id of the MDM that this Raft status describes.
    pub id: MdmId,
    /// This MDM's current Raft role.
    pub role: Role,
    /// The highest Raft term that this MDM has seen.
    pub term: u64,
    /// The Raft leader, if this MDM knows it.
    pub leader: Option<MdmId>,
    /// Index of this MDM's last Raft log entry.
    pub last_log: Option<u64>,
    /// The last Raft log entry that this MDM knows to be committed.
    pub committed: Option<LogId>,
    /// The last Raft log entry that this MDM has applied.
    pub applied: Option<LogId>,
    /// The last log entry that this MDM's Raft snapshot covers.
    pub snapshot: Option<LogId>,
    /// The last entry purged from this MDM's Raft log.
    pub purged: Option<LogId>,
    /// The MDMs that vote in Raft; two sets, old and new, during a membership change (joint consensus).
    pub voters: Vec<BTreeSet<MdmId>>,
    /// All MDMs in the Raft membership, voting or not.
    pub members: BTreeMap<MdmId, MemberRecord>,
    /// On the leader: the last Raft log entry replicated to each MDM.
    pub matched: BTreeMap<MdmId, Option<LogId>>,
    /// The fatal error, if Raft has stopped.
    pub failed: Option<String>,
}

impl Group {
    /// Sets the initial membership. Call it once per cluster, on one member only.
    ///
    /// # Errors
    /// When the group has members already, or this one is not among them.
    pub async fn bootstrap(&self, members: BTreeMap<MdmId, MemberRecord>) -> Result<(), MembershipError> {
        let result = within(CHANGE_TIMEOUT, self.0.raft.initialize(members)).await?;
        result.map_err(|error| match error {
            RaftError::APIError(refused) => MembershipError::Refused { reason: refused.to_string() },
            RaftError::Fatal(fatal) => raft_stopped(&fatal),
        })
    }

    /// Whether this store has an initialised membership.
    ///
    /// # Errors
    /// When Raft stopped.
    pub async fn is_bootstrapped(&self) -> Result<bool, MembershipError> {
        self.0.raft.is_initialized().await.map_err(|fatal| raft_stopped(&fatal))
    }

    /// Returns the membership's entry for `id`, or `None` if `id` is not a member here or Raft has stopped.
    pub async fn member(&self, id: MdmId) -> Option<MemberRecord> {
        let known = self
            .0
            .raft
            .with_raft_state(move |state| state.membership_state.effective().membership().get_node(&id).cloned());
        known.await.ok().flatten()
    }

    /// Adds a learner. With `catch_up`, waits until the learner has almost all of the Raft log. If that times out the
    /// result is `Unknown`, and the learner remains and keeps catching up.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn add_learner(
        &self,
        id: MdmId,
        node: MemberRecord,
        catch_up: Option<Duration>,
    ) -> Result<(), MembershipError> {
        let added = self.0.raft.add_learner(id, node, catch_up.is_some());
        let added = within(catch_up.unwrap_or(CHANGE_TIMEOUT), added).await?;
        added.map(drop).map_err(|error| self.membership_error(error))
    }

    /// Makes exactly these members the voters; they must be learners or voters now. Others leave the group.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn change_voters(&self, voters: BTreeSet<MdmId>) -> Result<(), MembershipError> {
        self.set_voters(voters, false).await
    }

    /// Like [`change_voters`](Self::change_voters). With `retain`, the other voters stay in the group as learners.
    pub async fn set_voters(&self, voters: BTreeSet<MdmId>, retain: bool) -> Result<(), MembershipError> {
        let _changing = ChangeGuard::begin(&self.0.changes);
        let changed = within(CHANGE_TIMEOUT, self.0.raft.change_membership(voters, retain)).await?;
        changed.map(drop).map_err(|error| self.membership_error(error))
    }

    /// Takes learners out of the group.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn remove_learners(&self, ids: BTreeSet<MdmId>) -> Result<(), MembershipError> {
        let change = ChangeMembers::RemoveNodes(ids);
        let changed = within(CHANGE_TIMEOUT, self.0.raft.change_membership(change, false)).await?;
        changed.map(drop).map_err(|error| self.membership_error(error))
    }

    /// Changes the addresses of a member.
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn move_member(&self, id: MdmId, node: MemberRecord) -> Result<(), MembershipError> {
        let change = ChangeMembers::SetNodes([(id, node)].into());
        let changed = within(CHANGE_TIMEOUT, self.0.raft.change_membership(change, true)).await?;
        changed.map(drop).map_err(|error| self.membership_error(error))
    }

    /// Whether a `change_voters` call is in progress on this MDM.
    pub(super) fn is_changing(&self) -> bool {
        self.0.changes.load(Ordering::Relaxed) > 0
    }

    /// Completes a voter change that was left in joint consensus, if there is one. The leader also does this
    /// automatically after a delay (`group/joint_consensus.rs`).
    ///
    /// # Errors
    /// See [`MembershipError`].
    pub async fn finish_joint_consensus(&self) -> Result<(), MembershipError> {
        match self.status().voters.as_slice() {
            [old, .., target] => {
                let spares = self.read_stale(|state| state.admin().spare_mdms()).1;
                self.set_voters(target.clone(), old.difference(target).all(|id| spares.contains(id))).await
            }
            [] | [_] => Ok(()),
        }
    }

    /// Waits up to `max_wait` until member `id` is within `lag` entries of the Raft log's current end, and returns how
    /// many it still lacks. Later entries do not count, because under load every MDM is a batch or two behind.
    pub async fn wait_for_log(&self, id: MdmId, lag: u64, max_wait: Duration) -> u64 {
        let mut metrics = self.0.raft.metrics();
        let target = self.status().last_log.unwrap_or(0);
        let lacks = |group: &Self| {
            let status = group.status();
            let has = status.matched.get(&id).and_then(|matched| matched.map(|id| id.index)).unwrap_or(0);
            target.saturating_sub(has)
        };
        let caught_up = async {
            while lacks(self) > lag {
                if metrics.changed().await.is_err() {
                    return;
                }
            }
        };
        drop(tokio::time::timeout(max_wait, caught_up).await);
        lacks(self)
    }

    /// Starts a leadership transfer to `to`. Watch [`leader`](Self::leader) for its completion.
    ///
    /// # Errors
    /// When Raft stopped.
    pub async fn transfer_leader(&self, to: MdmId) -> Result<(), MembershipError> {
        // After a transfer to itself, openraft's leader accepts no writes and waits for an election that never comes.
        if to == self.0.identity.node {
            return Ok(());
        }
        self.0.raft.trigger().transfer_leader(to).await.map_err(|fatal| raft_stopped(&fatal))
    }

    /// Triggers a snapshot, in addition to those that log growth triggers.
    ///
    /// # Errors
    /// When Raft stopped.
    pub async fn build_snapshot(&self) -> Result<(), MembershipError> {
        self.0.raft.trigger().snapshot().await.map_err(|fatal| raft_stopped(&fatal))
    }

    /// Returns this MDM's Raft status: its role, log positions and view of the membership.
    pub fn status(&self) -> GroupStatus {
        let seen = pick(&self.0.raft.metrics(), Clone::clone);
        let membership = seen.membership_config.membership();
        GroupStatus {
            id: seen.id,
            role: role(seen.state),
            term: seen.vote.leader_id().term(),
            leader: seen.current_leader,
            last_log: seen.last_log_index,
            committed: seen.local_committed,
            applied: seen.last_applied,
            snapshot: seen.snapshot,
            purged: seen.purged,
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
            matched: seen.replication.unwrap_or_default(),
            failed: seen.running_state.err().map(|fatal| fatal.to_string()),
        }
    }

    /// Returns the time since the last contact with a quorum: a leader's message or, on the leader, a majority's
    /// acknowledgement. That leader may have lost its quorum; [`outage`](Self::outage) covers that case too.
    pub fn since_quorum_contact(&self) -> Duration {
        self.0.quorum_contact.silence(&self.0.raft)
    }

    /// On the leader: returns the time since each other member last answered, or `None` if it has not answered in this
    /// leadership.
    pub fn since_peer_contact(&self) -> BTreeMap<MdmId, Option<Duration>> {
        let seen = pick(&self.0.raft.metrics(), Clone::clone);
        let others = seen.heartbeat.unwrap_or_default().into_iter().filter(|(id, _)| *id != seen.id);
        others.map(|(id, answered)| (id, answered.map(|answered| answered.elapsed()))).collect()
    }

    fn membership_error(&self, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> MembershipError {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                let (leader, term) = self.redirect_target(forward);
                MembershipError::NotLeader { leader, term }
            }
            RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
            )) => MembershipError::Busy,
            RaftError::APIError(ClientWriteError::ChangeMembershipError(refused)) => {
                MembershipError::Refused { reason: refused.to_string() }
            }
            RaftError::APIError(error) => MembershipError::Unknown { reason: error.to_string() },
            RaftError::Fatal(fatal) => raft_stopped(&fatal),
        }
    }
}

/// Counts a change of the Raft voters as in progress until it is dropped.
struct ChangeGuard<'a>(&'a AtomicUsize);

impl<'a> ChangeGuard<'a> {
    fn begin(changes: &'a AtomicUsize) -> Self {
        changes.fetch_add(1, Ordering::Relaxed);
        Self(changes)
    }
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn within<T>(deadline: Duration, change: impl Future<Output = T>) -> Result<T, MembershipError> {
    let done = tokio::time::timeout(deadline, change).await;
    done.map_err(|_| MembershipError::Unknown { reason: format!("timed out after {} s", deadline.as_secs()) })
}

fn raft_stopped(fatal: &Fatal<TypeConfig>) -> MembershipError {
    MembershipError::Unknown { reason: fatal.to_string() }
}

const fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}
