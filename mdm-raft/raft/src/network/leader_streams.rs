//! Counts the append streams that the leader has open to this member. A live leader always keeps its replication stream
//! open, and the kernel closes it when the leader's process ends, so a count of zero is the first sign of a dead leader
//! (`group::early_election`).

use std::sync::Arc;

use tokio::sync::watch;

use crate::{openraft_types::Vote, watch::Watched};

/// The append streams from the newest leader that has contacted this MDM. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct LeaderStreams(Arc<watch::Sender<StreamState>>);

/// The state of [`LeaderStreams`] at one moment.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct StreamState {
    leader: Option<Vote>,
    open: usize,
    /// The number of streams ever opened. A change shows that the leader has sent something since.
    pub opened: u64,
    is_down: bool,
}

/// Counts one stream as open until it is dropped.
pub(super) struct OpenStream {
    streams: LeaderStreams,
    leader: Vote,
}

impl StreamState {
    /// Returns the leader's vote if all its streams have closed.
    pub(crate) fn disconnected_leader(&self) -> Option<Vote> {
        self.leader.filter(|_| self.open == 0)
    }

    /// Whether `leader` was found to be down and has sent nothing since.
    pub(crate) fn is_down(&self, leader: &Vote) -> bool {
        self.is_down && self.leader.as_ref() == Some(leader)
    }
}

impl Default for LeaderStreams {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::default()))
    }
}

impl LeaderStreams {
    /// Records a stream from `leader`, which withdraws any evidence of its death. Ignores deposed leaders.
    pub(super) fn open(&self, leader: Vote) -> OpenStream {
        self.0.send_if_modified(|state| {
            if state.leader.is_none_or(|known| leader > known) {
                *state = StreamState { leader: Some(leader), open: 0, ..*state };
            }
            if state.leader != Some(leader) {
                return false;
            }
            *state = StreamState { open: state.open + 1, opened: state.opened + 1, is_down: false, ..*state };
            // Each heartbeat is a stream of its own, and should wake no watcher.
            state.open == 1
        });
        OpenStream { streams: self.clone(), leader }
    }

    /// Records that the leader is down, unless it has opened a stream since the state was `probed`.
    pub(crate) fn mark_down(&self, probed: StreamState) {
        self.0.send_if_modified(|state| {
            let is_current = state.opened == probed.opened && state.open == 0;
            state.is_down |= is_current;
            is_current
        });
    }

    /// Returns a watch that fires when the first stream opens, the last one closes, or the leader is marked down.
    pub(crate) fn watch(&self) -> Watched<StreamState> {
        self.0.subscribe().into()
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.streams.0.send_if_modified(|state| {
            if state.leader != Some(self.leader) {
                return false;
            }
            state.open -= 1;
            state.open == 0
        });
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId as _;
    use pflex_proto::ids::MdmId;

    use super::*;
    use crate::openraft_types::LeaderId;

    fn leader(term: u64) -> Vote {
        Vote { leader_id: LeaderId::new(term, MdmId(1)), committed: true }
    }

    #[test]
    fn only_the_newest_leaders_streams_count() {
        let streams = LeaderStreams::default();
        let disconnected = || streams.watch().get().disconnected_leader();
        assert_eq!(disconnected(), None);
        let old = streams.open(leader(1));
        let replication = streams.open(leader(2));
        let heartbeat = streams.open(leader(2));
        let _late = streams.open(leader(1));
        drop((old, heartbeat));
        assert_eq!(disconnected(), None);
        drop(replication);
        assert_eq!(disconnected(), Some(leader(2)));
    }

    #[test]
    fn any_message_from_the_leader_withdraws_the_evidence() {
        let streams = LeaderStreams::default();
        let state = || streams.watch().get();
        drop(streams.open(leader(1)));
        let probed = state();
        streams.mark_down(probed);
        assert!(state().is_down(&leader(1)) && !state().is_down(&leader(2)));
        drop(streams.open(leader(1)));
        assert!(!state().is_down(&leader(1)));
        streams.mark_down(probed);
        assert!(!state().is_down(&leader(1)), "the probe is older than the last heartbeat");
    }
}
