//! Completes the view of a member that does not lead with what the other members tell it.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use pflex_proto::ids::MdmId;

use super::{LogPosition, MAX_SILENCE, Member, MemberRole, MemberState, Quorum, link};

/// What came of asking another member.
#[derive(Clone, Copy, Debug)]
pub enum Answer {
    /// It may be down, or running behind a cut link.
    Silent,
    /// Its port refuses connections, so it is not running.
    Refused,
    Given(PeerView),
}

/// What another member says about the group.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerView {
    /// The leader that it hears, which may be itself.
    pub leader: Option<MdmId>,
    pub silence: Duration,
    pub has_had_quorum: bool,
    pub last_log: Option<LogPosition>,
}

impl Answer {
    pub const fn view(self) -> Option<PeerView> {
        match self {
            Self::Given(view) => Some(view),
            Self::Silent | Self::Refused => None,
        }
    }
}

impl Quorum {
    /// Adds the other members' `answers`. `is_logged_down` gives a member's status in the viewer's state.
    pub fn with_answers(
        mut self,
        answers: &BTreeMap<MdmId, Answer>,
        is_logged_down: impl Fn(&Member) -> Option<bool>,
    ) -> Self {
        let answer = |id: MdmId| answers.get(&id).copied().unwrap_or(Answer::Silent);
        let views = || answers.values().filter_map(|answer| answer.view());
        // A leader that has lost its quorum still sends heartbeats to the followers that it has left.
        if let Some(leader) = self.leader.and_then(|leader| answer(leader).view()) {
            self.silence = self.silence.max(leader.silence);
        }
        self.leader = self.leader.filter(|_| self.silence < MAX_SILENCE);
        if self.leader.is_none() {
            let may_lead = |id: &MdmId| match answer(*id) {
                Answer::Silent => *id != self.viewer,
                Answer::Refused => false,
                Answer::Given(view) => view.silence < MAX_SILENCE,
            };
            let leader =
                views().filter(|view| view.silence < MAX_SILENCE).filter_map(|view| view.leader).find(may_lead);
            self.leader = leader;
            self.is_cut_off = leader.is_some() && self.silence >= MAX_SILENCE;
        }
        if self.leader.is_none() {
            let others = views().filter(|view| view.has_had_quorum).map(|view| view.silence);
            if let Some(outage) = others.chain(self.has_had_quorum.then_some(self.silence)).min() {
                self.silence = outage;
                self.has_had_quorum = true;
            }
        }
        for member in self.members.iter_mut().filter(|member| member.id != self.viewer) {
            let answer = answer(member.id);
            let is_leader = self.leader == Some(member.id);
            // The viewer's state is current only while it follows a leader.
            let logged = is_logged_down(member).filter(|_| self.leader.is_some() && !self.is_cut_off);
            member.state = match (answer, logged) {
                (Answer::Refused, _) | (_, Some(true)) => MemberState::Unreachable,
                (Answer::Given(_), _) | (Answer::Silent, Some(false)) => MemberState::Up,
                (Answer::Silent, None) if is_leader => MemberState::Up,
                (Answer::Silent, None) if self.is_cut_off => MemberState::Unknown,
                (Answer::Silent, None) => MemberState::Unreachable,
            };
            member.is_refusing = matches!(answer, Answer::Refused);
            member.last_log = answer.view().and_then(|view| view.last_log);
            if member.is_up() && if is_leader { self.is_cut_off } else { answer.view().is_none() } {
                self.cut_links.insert(link(self.viewer, member.id));
            }
        }
        self
    }

    /// Whether the voters that the viewer knows nothing of could have a quorum among themselves.
    pub fn may_have_unseen_quorum(&self) -> bool {
        let is_unseen = |id: &&MdmId| {
            self.member(**id).is_some_and(|member| member.state == MemberState::Unreachable && !member.is_refusing)
        };
        self.leader.is_none() && self.voter_sets.iter().all(|all| all.iter().filter(is_unseen).count() > all.len() / 2)
    }

    /// Returns the running member from which a recovery loses least. Every member that is asked names the same one.
    pub fn best_survivor(&self) -> MdmId {
        let running = self.members.iter().filter(|member| member.is_up());
        let best = running.max_by_key(|member| (member.last_log, member.role == MemberRole::Voter, Reverse(member.id)));
        best.map_or(self.viewer, |member| member.id)
    }
}
