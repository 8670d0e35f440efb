//! The Raft group as one MDM sees it. The Raft layer fills this in; health and the guards judge it.

pub mod links;
pub mod stability;
pub mod survey;
mod tolerance;

use std::{collections::BTreeSet, time::Duration};

use pflex_proto::ids::{FaultSetId, MdmId, StoreUuid};
use stability::Stability;

/// A member without contact for this long is unreachable. Longer than an election, which takes about 1 s.
pub const MAX_SILENCE: Duration = Duration::from_millis(2_500);
/// A member is slow if its last two log syncs each took this long. A disk that works needs milliseconds.
pub const SLOW_SYNC: Duration = Duration::from_secs(1);

/// Two members, the lower id first.
pub type Link = (MdmId, MdmId);

pub fn link(a: MdmId, b: MdmId) -> Link {
    (a.min(b), a.max(b))
}

/// The end of a Raft log. The more advanced log compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

/// The Raft group as one MDM sees it.
#[derive(Clone, Debug)]
pub struct Quorum {
    pub viewer: MdmId,
    pub standing: MemberStatus,
    pub leader: Option<MdmId>,
    pub term: u64,
    /// The time since the viewer's last contact with a quorum, or since its start.
    pub silence: Duration,
    /// False if `silence` counts from the start, so that the outage may be of any age.
    pub has_had_quorum: bool,
    /// Whether the viewer knows of the leader only from the other members.
    pub is_cut_off: bool,
    /// One set of voters, or two during joint consensus.
    pub voter_sets: Vec<BTreeSet<MdmId>>,
    pub members: Vec<Member>,
    /// The pairs of running members that do not reach each other.
    pub cut_links: BTreeSet<Link>,
}

/// One member. Only the leader knows its lag and times.
#[derive(Clone, Debug)]
pub struct Member {
    pub id: MdmId,
    pub node: MemberRecord,
    pub role: MemberRole,
    pub state: MemberState,
    pub lag: u64,
    pub last_contact: Option<Duration>,
    /// How long this leader has not seen the member up.
    pub down_for: Duration,
    pub stability: Stability,
    /// How long its log syncs take, if at least [`SLOW_SYNC`].
    pub slow_sync: Option<Duration>,
    /// Whether its port refuses connections. Only [`Quorum::with_answers`] knows this and `last_log`.
    pub is_refusing: bool,
    pub last_log: Option<LogPosition>,
    /// That of its host.
    pub fault_set: Option<FaultSetId>,
    /// It votes, but leads only while no other voter can.
    pub is_witness: bool,
    /// Its host may be stopped at any moment.
    pub is_in_maintenance: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MemberRole {
    Voter,
    Spare,
    /// It is being added as a voter.
    Learner,
}

pflex_proto::spelled! {
    /// A member's state, with its value in the API.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum MemberState {
        Up = "up",
        Unreachable = "unreachable",
        Stalled = "stalled",
        Unknown = "unknown",
    }
}

impl MemberState {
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
    /// Returns a member of which nothing else is known.
    pub fn new(id: MdmId, node: MemberRecord, role: MemberRole, state: MemberState) -> Self {
        Self {
            id,
            node,
            role,
            state,
            lag: 0,
            last_contact: None,
            down_for: Duration::ZERO,
            stability: Stability::default(),
            slow_sync: None,
            is_refusing: false,
            last_log: None,
            fault_set: None,
            is_witness: false,
            is_in_maintenance: false,
        }
    }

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

    pub fn spares(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role == MemberRole::Spare)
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
pub struct MemberRecord {
    /// Where the MDM's Raft peer service listens, `host:port`.
    pub raft_address: String,
    /// Where the MDM's client API listens, `host:port`.
    pub api_address: String,
    /// The uuid of the only data directory that may act under this MDM's id, so that a recreated one cannot vote
    /// (safety rule S18).
    pub store: StoreUuid,
}

pflex_proto::spelled! {
    /// Whether this MDM is waiting to join the Raft group, is a member, or was removed.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum MemberStatus {
        /// The MDM's store is new, or has not yet received the Raft log entry that adds it.
        Waiting = "waiting",
        /// The MDM is in the Raft membership, as a voter or a learner.
        Member = "member",
        /// The MDM was removed from the Raft membership.
        Removed = "removed",
    }
}

#[cfg(any(test, feature = "testing"))]
impl Quorum {
    /// Returns the view of MDM 1 as the leader. Members that are not up have been so for a minute.
    pub fn sample(voters: &[MemberState], spares: &[MemberState]) -> Self {
        let member = |(id, &state): (u64, &MemberState)| {
            let node = MemberRecord { api_address: format!("10.0.0.{id}:8001"), ..MemberRecord::default() };
            let role = if id <= voters.len() as u64 { MemberRole::Voter } else { MemberRole::Spare };
            let down_for = Duration::from_secs(if state == MemberState::Up { 0 } else { 60 });
            Member { down_for, ..Member::new(MdmId(id), node, role, state) }
        };
        Self {
            viewer: MdmId(1),
            standing: MemberStatus::Member,
            leader: Some(MdmId(1)),
            term: 1,
            silence: Duration::ZERO,
            has_had_quorum: true,
            is_cut_off: false,
            cut_links: BTreeSet::new(),
            voter_sets: vec![(1..=voters.len() as u64).map(MdmId).collect()],
            members: (1..).zip(voters.iter().chain(spares)).map(member).collect(),
        }
    }
}
