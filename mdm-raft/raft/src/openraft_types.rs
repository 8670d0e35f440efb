//! What openraft is parametrised by.
//!
//! Leader ids are those of standard Raft: at most one leader in a term, so a term alone orders leaders (S20 needs
//! that for log time). openraft's default lets a term have several, told apart by node id.

use std::{fmt, ops::Deref, sync::Arc};

use bytes::Bytes;
use openraft::RaftTypeConfig;
use pflex_mdm_core::command::{Command, Outcome};
pub use pflex_mdm_core::quorum::MemberRecord;
use pflex_proto::ids::{LogTime, MdmId};
use prost::Message as _;

/// The payload of a normal log entry: a command and the log time that the leader stamped it with.
#[derive(Clone, PartialEq, Debug)]
pub struct Proposal {
    /// The leader's log time when it proposed. Proposals may reach the Raft log out of stamp order, so apply takes the
    /// larger of this and the previous entry's time.
    pub log_time: LogTime,
    /// The metadata command that this Raft log entry applies.
    pub command: EncodedCommand,
}

/// A command with its bytes. Each MDM encodes or decodes it once, however often it is written, sent and applied. Clones
/// share both.
#[derive(Clone)]
pub struct EncodedCommand {
    command: Arc<Command>,
    bytes: Bytes,
}

impl EncodedCommand {
    /// Decodes a command from the output of [`bytes`](Self::bytes).
    ///
    /// # Errors
    /// When `bytes` is not a valid command.
    pub fn decode(bytes: Bytes) -> Result<Self, prost::DecodeError> {
        Ok(Self { command: Arc::new(Command::decode(bytes.clone())?), bytes })
    }

    /// Returns the command's encoding, as it is stored in the Raft log and sent to peers.
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

impl From<Command> for EncodedCommand {
    fn from(command: Command) -> Self {
        Self { bytes: command.encode_to_vec().into(), command: Arc::new(command) }
    }
}

impl Deref for EncodedCommand {
    type Target = Command;

    fn deref(&self) -> &Command {
        &self.command
    }
}

impl PartialEq for EncodedCommand {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the command: its `Debug` omits secrets (invariant I7), which the raw bytes would reveal.
        self.command.fmt(f)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Never print the Raft command itself: it may hold a secret.
        write!(f, "a command at log time {} ms", self.log_time)
    }
}

/// The result of applying a Raft log entry; `None` for blank and membership entries.
pub type Reply = Option<Outcome>;

openraft::declare_raft_types!(
    /// The type parameters of the MDM's group.
    pub TypeConfig:
        D = Proposal,
        R = Reply,
        NodeId = MdmId,
        Node = MemberRecord,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MdmId>,
        AsyncRuntime = openraft_rt_tokio::TokioRuntime,
);

/// The id of a Raft candidate or leader.
pub type LeaderId = <TypeConfig as RaftTypeConfig>::LeaderId;
/// The part of a Raft log id that identifies the leader: its term.
pub type CommittedLeaderId = openraft::alias::CommittedLeaderIdOf<TypeConfig>;
/// The term and index of a Raft log entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A Raft vote: for which MDM, and whether a quorum granted it.
pub type Vote = openraft::alias::VoteOf<TypeConfig>;
/// A Raft log entry.
pub type Entry = openraft::alias::EntryOf<TypeConfig>;
/// What a Raft log entry carries.
pub type Payload = <TypeConfig as RaftTypeConfig>::Payload;
/// The MDMs in the Raft group, and which of them vote.
pub type Membership = openraft::Membership<MdmId, MemberRecord>;
/// A Raft membership with the id of the log entry that introduced it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// What a Raft snapshot covers.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// A Raft log id from its term and index.
pub fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

/// Returns the first index that `entries` skip, if they should run without a gap from `start`.
pub(super) fn first_hole(start: u64, entries: &[Entry]) -> Option<u64> {
    (start..=u64::MAX).zip(entries).find(|(index, entry)| entry.log_id.index != *index).map(|(index, _)| index)
}
