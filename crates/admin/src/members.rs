//! The set of MDMs, and which of them leads.

use std::fmt;

use pflex_proto::{
    grpc_error_status::Reason,
    pb::{
        AddNodeRequest, ChangeMembersReply, ClusterStatus, RemoveNodeRequest, ReplaceNodeRequest, TransferLeaderRequest,
    },
};

use crate::{Admin, MdmError, mdm_read, operation::refusal};

/// A change to the set of MDMs that form the Raft group. It displays like "add MDM 4".
#[derive(Clone, Debug)]
pub enum MembershipChange {
    /// Adds a voter or a spare.
    Add(AddNodeRequest),
    /// Removes a member, whose id can never be used again. Check an id that a user typed with [`require_member`].
    Remove(RemoveNodeRequest),
    /// Puts a new MDM in the place of a member.
    Replace(ReplaceNodeRequest),
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(add) => write!(f, "add MDM {}", add.id),
            Self::Remove(remove) => write!(f, "remove MDM {}", remove.id),
            Self::Replace(replace) => write!(f, "replace MDM {}", replace.old),
        }
    }
}

/// The outcome of a transfer of the leadership.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    /// The MDM that leads now.
    pub leader: u64,
    /// Its Raft term.
    pub term: u64,
    /// It led before, so nothing was done.
    pub was_leader: bool,
}

impl Admin {
    /// Advances the change by one step. Repeat it until the reply says that it is done.
    pub async fn change_members(&self, change: &MembershipChange) -> Result<ChangeMembersReply, MdmError> {
        match change {
            // A leader older than 0.5.0 would ignore the flag, and add a voter.
            MembershipChange::Add(add) if add.spare && !self.status().await?.has_codes => {
                Err(refusal(Reason::Precondition, "the leader's release has no spare MDMs; upgrade it first"))
            }
            MembershipChange::Add(add) => mdm_read!(self, Cluster.add_node(add.clone())),
            MembershipChange::Remove(remove) => mdm_read!(self, Cluster.remove_node(*remove)),
            MembershipChange::Replace(replace) => mdm_read!(self, Cluster.replace_node(replace.clone())),
        }
    }

    /// Hands the leadership to the MDM `to`, or to one of the leader's choice if that is 0.
    pub async fn transfer_leader(&self, to: u64) -> Result<Transfer, MdmError> {
        // The MDM ignores a transfer to itself, but its reply does not say so.
        if to != 0
            && let status = self.status().await?
            && status.leader == to
        {
            return Ok(Transfer { leader: to, term: status.term, was_leader: true });
        }
        let reply = mdm_read!(self, Cluster.transfer_leader(TransferLeaderRequest { to }))?;
        Ok(Transfer { leader: reply.leader, term: reply.term, was_leader: false })
    }
}

/// Catches a mistyped id. The leader reports success for removing an unknown MDM, to keep retries idempotent.
pub fn require_member(status: &ClusterStatus, id: u64) -> Result<(), MdmError> {
    match status.members.iter().any(|member| member.id == id) {
        true => Ok(()),
        false => Err(refusal(Reason::NotFound, "no such MDM is in the cluster; list the MDMs with `pflex mdm list`")),
    }
}
