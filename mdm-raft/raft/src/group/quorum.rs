//! Which members are up. Status, health, the guards and the promotion of spares all take it from here.
//!
//! A member is up if it recently acknowledged the leader and stores the entries that it is sent. An open port shows
//! neither, and openraft answers heartbeats without waiting for the disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
    time::{Duration, Instant},
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::quorum::{
    LogPosition, MAX_SILENCE, Member, MemberRole, MemberState, Quorum, SLOW_SYNC, stability::Stability,
};
use pflex_proto::ids::MdmId;

use super::{Group, MemberStatus};
use crate::openraft_types::LogId;

/// A member that stores none of its missing entries for this long is stalled.
const MAX_STALL: Duration = Duration::from_secs(5);
/// A slow member has time for this many of its syncs on top: an append that times out is sent and synced again.
const STALL_SYNCS: u32 = 4;
/// The most time that slow syncs add, so that a disk that hung once does not hide its next stall.
const MAX_STALL_EXTENSION: Duration = Duration::from_secs(20);
/// How long to wait for the end of a log. Raft's queue may be blocked by a disk that hangs.
const LAST_LOG_TIMEOUT: Duration = Duration::from_millis(250);
/// How long one call waits for fresh acknowledgements; below the clients' 1.5 s timeout per attempt.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(600);
const CONFIRM_POLL: Duration = Duration::from_millis(5);
/// How many entries a member may trail a busy leader by and still count for a guard.
const CONFIRM_MAX_LAG: u64 = 1_000;

/// The leader's timers for each member, and the term that they belong to.
#[derive(Default)]
pub(super) struct Timers {
    term: Option<u64>,
    members: BTreeMap<MdmId, Timer>,
}

struct Timer {
    started: Instant,
    observed: Instant,
    last_up: Instant,
    matched: u64,
    /// When the member last stored an entry, or had none that it could have stored.
    progressed: Instant,
    /// How long the member says that its syncs take.
    sync_time: Duration,
}

impl Timer {
    const fn new(now: Instant) -> Self {
        Self { started: now, observed: now, last_up: now, matched: 0, progressed: now, sync_time: Duration::ZERO }
    }

    fn observe(&mut self, now: Instant, last_contact: Option<Duration>, matched: u64, lag: u64) -> MemberState {
        let is_silent = last_contact.unwrap_or(now - self.started) >= MAX_SILENCE;
        let was_paused = now - std::mem::replace(&mut self.observed, now) >= MAX_SILENCE;
        if std::mem::replace(&mut self.matched, matched) != matched || lag == 0 || is_silent || was_paused {
            self.progressed = now;
        }
        let max_stall = MAX_STALL + self.sync_time.saturating_mul(STALL_SYNCS).min(MAX_STALL_EXTENSION);
        match last_contact {
            _ if is_silent => MemberState::Unreachable,
            None => MemberState::Unknown,
            Some(_) if now - self.progressed >= max_stall => MemberState::Stalled,
            Some(_) => {
                self.last_up = now;
                MemberState::Up
            }
        }
    }
}

impl Group {
    /// Returns the group as this MDM sees it. Unless it leads, the state of the others is unknown.
    pub fn quorum(&self) -> Quorum {
        let spares = self.read_stale(|state| state.admin().spare_mdms()).1;
        let links = self.0.link_probes.links();
        let mut timers = self.0.member_timers.lock().unwrap_or_else(PoisonError::into_inner);
        let term = self.leader_term();
        let status = self.status();
        let contacts = self.since_peer_contact();
        let now = Instant::now();
        let is_same_term = std::mem::replace(&mut timers.term, term) == term;
        timers.members.retain(|id, _| is_same_term && status.members.contains_key(id));
        let mut members = Vec::new();
        for (&id, node) in &status.members {
            let role = match status.voters.iter().any(|voters| voters.contains(&id)) {
                true => MemberRole::Voter,
                false if spares.contains(&id) => MemberRole::Spare,
                false => MemberRole::Learner,
            };
            let state = if id == status.id { MemberState::Up } else { MemberState::Unknown };
            let mut member = Member::new(id, node.clone(), role, state);
            let own_syncs = (id == status.id).then(|| self.0.timings.last_syncs());
            let [last, previous] = own_syncs.or(links.report(id).map(|report| report.syncs)).unwrap_or_default();
            member.slow_sync = Some(last.min(previous)).filter(|sync| *sync >= SLOW_SYNC);
            if term.is_some() {
                let matched = status.matched.get(&id).copied().flatten().map_or(0, |log| log.index);
                let timer = timers.members.entry(id).or_insert_with(|| Timer::new(now));
                timer.sync_time = last.max(previous);
                member.lag = status.last_log.unwrap_or(0).saturating_sub(matched);
                member.last_contact =
                    if id == status.id { Some(Duration::ZERO) } else { contacts.get(&id).copied().flatten() };
                member.state = timer.observe(now, member.last_contact, matched, member.lag);
                member.down_for = now - timer.last_up;
            }
            members.push(member);
        }
        drop(timers);
        let log_time = self.log_time();
        let (_, stabilities) = self.read_stale(|state| {
            members.iter_mut().for_each(|member| state.nodes().locate(member));
            Stability::of(state, &members, log_time, wall_ms())
        });
        members.iter_mut().zip(stabilities).for_each(|(member, stability)| member.stability = stability);
        let standing = self.member_status();
        let silence = self.since_quorum_contact();
        let has_had_quorum = self.0.quorum_contact.has_happened();
        // openraft keeps naming the last leader, however long ago that was.
        let is_current = |leader: &MdmId| {
            if *leader == status.id {
                term.is_some()
            } else {
                has_had_quorum && silence < MAX_SILENCE && standing != MemberStatus::Removed
            }
        };
        let leader = status.leader.filter(is_current);
        Quorum {
            viewer: status.id,
            standing,
            leader,
            term: status.term,
            silence,
            has_had_quorum,
            is_cut_off: false,
            voter_sets: status.voters,
            members,
            cut_links: links.cut(status.id),
        }
    }

    /// Returns the time since this MDM's last contact with a quorum or, if that is longer, its leader's: a leader that
    /// has lost its quorum still sends heartbeats. The applied state may be stale by that much. The leader's figure may
    /// be a second old. Takes no lock of the state.
    pub fn outage(&self) -> Duration {
        let links = self.0.link_probes.links();
        let leaders = self.status().leader.and_then(|leader| links.report(leader)).map(|report| report.silence);
        // A commit shows the end of an outage before the next probe does.
        let leaders = leaders.unwrap_or_default().min(self.0.quorum_contact.since_commit(Instant::now()));
        self.since_quorum_contact().max(leaders)
    }

    /// Whether this MDM has been in contact with a quorum since its start.
    pub fn has_had_quorum(&self) -> bool {
        self.0.quorum_contact.has_happened()
    }

    /// Whether it is known of each link between `id` and `others` whether it works. A new member's are not, at first.
    pub fn knows_links(&self, id: MdmId, mut others: impl Iterator<Item = MdmId>) -> bool {
        let links = self.0.link_probes.links();
        others.all(|other| links.is_known(self.0.identity.node, id, other))
    }

    /// Returns the end of this MDM's log, or its last applied entry if Raft does not answer.
    pub async fn last_log_position(&self) -> Option<LogPosition> {
        // Callers are often cancelled, which `with_raft_state` would log as an error.
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let ask = async {
            let request = self.0.raft.external_request(move |state| {
                let _ = sender.send(state.log_ids.last().copied());
            });
            request.await.ok()?;
            receiver.await.ok()?
        };
        tokio::time::timeout(LAST_LOG_TIMEOUT, ask).await.ok().flatten().or_else(|| self.status().applied).map(position)
    }

    /// On the leader: waits briefly until `needed` of `ids` have acknowledged a message sent after this call and keep
    /// up with the log. Returns those that have. A member that failed a moment ago is still up in
    /// [`quorum`](Self::quorum), which is too weak for a guard.
    pub async fn confirm_members(&self, ids: &BTreeSet<MdmId>, needed: usize) -> BTreeSet<MdmId> {
        let started = Instant::now();
        let before = self.status();
        // This fails only if Raft has stopped, in which case no other member is confirmed.
        drop(self.0.raft.trigger().heartbeat().await);
        loop {
            let waited = started.elapsed();
            let status = self.status();
            let contacts = self.since_peer_contact();
            let has_answered =
                |id: &MdmId| *id == status.id || contacts.get(id).copied().flatten().is_some_and(|ago| ago <= waited);
            let has_log = |id: &MdmId| {
                let [then, now] =
                    [&before, &status].map(|it| it.matched.get(id).copied().flatten().map(|log| log.index));
                keeps_up(then, now, before.last_log)
            };
            let confirmed: BTreeSet<_> = ids.iter().copied().filter(has_answered).filter(has_log).collect();
            if confirmed.len() >= needed || waited >= CONFIRM_TIMEOUT {
                return confirmed;
            }
            tokio::time::sleep(CONFIRM_POLL).await;
        }
    }
}

fn position(id: LogId) -> LogPosition {
    LogPosition { term: id.committed_leader_id().term, index: id.index }
}

/// Whether a member whose log grew from `then` to `now` keeps up with a leader whose log ended at `end`. Under constant
/// load a slow member never reaches the end in time, so progress close to it counts too.
fn keeps_up(then: Option<u64>, now: Option<u64>, end: Option<u64>) -> bool {
    now >= end || (now > then && now.map(|index| index + CONFIRM_MAX_LAG) >= end)
}

#[cfg(test)]
mod tests {
    use super::{MemberState::*, *};

    /// Returns the states after 1, 3 and 6 s of a member whose contact, log position and lag depend on the second.
    fn states(member: impl Fn(u64) -> (Option<u64>, u64, u64)) -> [MemberState; 3] {
        let start = Instant::now();
        let mut timer = Timer::new(start);
        let observe = |second| {
            let (contact, matched, lag) = member(second);
            timer.observe(start + Duration::from_secs(second), contact.map(Duration::from_secs), matched, lag)
        };
        let states: Vec<_> = (0..=6).map(observe).collect();
        [states[1], states[3], states[6]]
    }

    #[test]
    fn a_member_is_up_only_while_it_answers_and_stores() {
        assert_eq!(states(|_| (Some(0), 9, 0)), [Up; 3], "idle");
        assert_eq!(states(|second| (Some(0), second, 500)), [Up; 3], "catching up");
        assert_eq!(states(|second| (Some(second), 9, 0)), [Up, Unreachable, Unreachable], "frozen");
        assert_eq!(states(|_| (None, 0, 9)), [Unknown, Unreachable, Unreachable], "never heard");
        assert_eq!(states(|_| (Some(0), 9, 1)), [Up, Up, Stalled], "hung disk");
    }

    #[test]
    fn a_member_with_slow_syncs_has_longer_to_store_an_entry() {
        let start = Instant::now();
        let mut timer = Timer { sync_time: Duration::from_secs(2), ..Timer::new(start) };
        let is_stalled =
            |second: &u64| timer.observe(start + Duration::from_secs(*second), Some(Duration::ZERO), 0, 1) == Stalled;
        assert_eq!((0..60).find(is_stalled), Some(13));
    }

    #[test]
    fn a_member_that_trails_a_busy_leader_counts_while_it_makes_progress() {
        let counts = |then, now| keeps_up(Some(then), Some(now), Some(5_000));
        assert!(counts(5_000, 5_000), "idle");
        assert!(counts(4_900, 4_950), "trailing");
        assert!(!counts(4_999, 4_999), "hung disk");
        assert!(!counts(100, 900), "far behind");
    }
}
