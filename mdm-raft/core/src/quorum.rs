//! The Raft group as one MDM sees it. The Raft layer fills this in; health and the guards judge it.

use std::{collections::BTreeSet, time::Duration};

use pflex_proto::ids::{MdmId, StoreUuid};

/// A member without contact for this long is unreachable. Longer than an election, which takes about 1 s.
pub const MAX_SILENCE: Duration = Duration::from_millis(2_500);

/// The Raft group as one MDM sees it.
#[derive(Clone, Debug)]
pub struct Quorum {
    pub viewer: MdmId,
    pub standing: MemberStatus,
    pub leader: Option<MdmId>,
    pub term: u64,
    /// The time since the viewer's last contact with a quorum, or since its start.
    pub silence: Duration,
    /// Whether the other voters say that they have a quorum, which the viewer does not hear.
    pub is_cut_off: bool,
    /// One set of voters, or two during joint consensus.
    pub voter_sets: Vec<BTreeSet<MdmId>>,
    pub members: Vec<Member>,
}

/// One member. Only the leader knows its lag and times.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: MdmId,
    pub node: MdmNode,
    pub role: MemberRole,
    pub state: MemberState,
    pub lag: u64,
    pub last_contact: Option<Duration>,
    /// How long this leader has not seen the member up.
    pub down_for: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberRole {
    Voter,
    Spare,
    /// It is being added as a voter.
    Learner,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberState {
    Up,
    Unreachable,
    Stalled,
    Unknown,
}

impl MemberState {
    /// Returns the value of the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Unreachable => "unreachable",
            Self::Stalled => "stalled",
            Self::Unknown => "unknown",
        }
    }

    /// Says why a member counts as down; `None` if it does not.
    pub const fn fault(self) -> Option<&'static str> {
        match self {
            Self::Unreachable => Some("it does not answer the other MDMs"),
            Self::Stalled => Some("it answers, but stores no log entries"),
            Self::Up | Self::Unknown => None,
        }
    }
}

impl Member {
    pub fn is_up(&self) -> bool {
        self.state == MemberState::Up
    }

    /// A member whose state is unknown is neither up nor down.
    pub const fn is_down(&self) -> bool {
        self.state.fault().is_some()
    }

    /// Returns the name under which the member registers.
    pub fn name(&self) -> String {
        format!("mdm{}", self.id)
    }
}

impl Quorum {
    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role == MemberRole::Voter)
    }

    pub fn member(&self, id: MdmId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }

    pub fn is_leaders_view(&self) -> bool {
        self.leader == Some(self.viewer)
    }
}

/// How a member of the group is reached, and which store it must have. Part of the replicated membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MdmNode {
    /// Where the MDM's Raft peer service listens, `host:port`.
    pub raft_address: String,
    /// Where the MDM's client API listens, `host:port`.
    pub api_address: String,
    /// The uuid of the only data directory that may act under this MDM's id, so that a recreated one cannot vote
    /// (safety rule S18).
    pub store: StoreUuid,
}

/// Whether this MDM is waiting to join the Raft group, is a member, or was removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberStatus {
    /// The MDM's store is new, or has not yet received the Raft log entry that adds it.
    Waiting,
    /// The MDM is in the Raft membership, as a voter or a learner.
    Member,
    /// The MDM was removed from the Raft membership.
    Removed,
}

impl MemberStatus {
    /// Returns this MDM's Raft membership status as a lowercase word.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Member => "member",
            Self::Removed => "removed",
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Quorum {
    /// Returns the view of MDM 1 as the leader. Members that are not up have been so for a minute.
    pub fn sample(voters: &[MemberState], spares: &[MemberState]) -> Self {
        let member = |(id, &state): (u64, &MemberState)| Member {
            id: MdmId(id),
            node: MdmNode { api_address: format!("10.0.0.{id}:8001"), ..MdmNode::default() },
            role: if id <= voters.len() as u64 { MemberRole::Voter } else { MemberRole::Spare },
            state,
            lag: 0,
            last_contact: None,
            down_for: Duration::from_secs(if state == MemberState::Up { 0 } else { 60 }),
        };
        Self {
            viewer: MdmId(1),
            standing: MemberStatus::Member,
            leader: Some(MdmId(1)),
            term: 1,
            silence: Duration::ZERO,
            is_cut_off: false,
            voter_sets: vec![(1..=voters.len() as u64).map(MdmId).collect()],
            members: (1..).zip(voters.iter().chain(spares)).map(member).collect(),
        }
    }
}
