//! Watchable views of the leader and the membership. They are copied out of openraft's metrics, because borrowing those
//! blocks its core task.

use std::time::Instant;

use openraft::{Raft, async_runtime::watch::WatchReceiver as _, vote::RaftLeaderId as _};
use pflex_proto::ids::MdmId;
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;

use super::{check_quorum::QuorumState, commit_stall::CommitStall};
use crate::{
    fatal::FatalHook,
    network::{leader_streams::StreamState, succession::Succession},
    openraft_types::TypeConfig,
    state_store::StateStore,
    watch::{Watched, pick},
};

type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;

/// The Raft leader's MDM id and client API address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderInfo {
    /// The leader's MDM id.
    pub id: MdmId,
    /// The address of the leader's client API, `host:port`.
    pub api_address: String,
}

/// The current Raft leader, as this MDM knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaderView {
    /// The highest Raft term that this MDM has seen.
    pub term: u64,
    /// The latest Raft term's leader, once known, unless it appears to be down. This MDM is named only while a quorum
    /// acknowledges it.
    pub leader: Option<LeaderInfo>,
    /// Whether this MDM is the leader and a quorum acknowledges it.
    pub is_leader: bool,
    /// The number of Raft terms in which this MDM process has seen a leader.
    pub leaderships: u64,
}

/// The client API addresses of the MDMs, as this MDM knows them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// The index of the Raft log entry that this list of MDMs comes from. A later list has a higher index.
    pub as_of: u64,
    /// The client API address of every member. A spare may be the only one left when a client next needs it.
    pub apis: Vec<String>,
}

/// Spawns a task that updates both views until Raft ends, and calls `fatal` if that end was not requested. openraft
/// stops its core task on any storage error, and the process would otherwise only appear to be alive.
pub(super) fn watch(
    raft: &Raft<TypeConfig, StateStore>,
    stall: CommitStall,
    mut streams: Watched<StreamState>,
    succession: Succession,
    runtime: &Handle,
    stop: CancellationToken,
    fatal: FatalHook,
) -> (Watched<LeaderView>, Watched<Members>) {
    let mut metrics = raft.server_metrics();
    let mut acks = raft.data_metrics();
    let all = raft.metrics();
    let raft = raft.clone();
    let (sender, receiver) = watch::channel(LeaderView::default());
    let (members, members_receiver) = watch::channel(pick(&metrics, |seen| members_of(&seen.membership_config)));
    runtime.spawn(async move {
        let mut last_led_term = None;
        let mut leaderships = 0;
        loop {
            let seen = pick(&metrics, Clone::clone);
            let known = members_of(&seen.membership_config);
            members.send_if_modified(|current| {
                let changed = *current != known;
                *current = known;
                changed
            });
            let quorum = QuorumState::from_raft(&raft).unless_stalled(&raft, &stall);
            if let QuorumState::Acknowledged { term, .. } = quorum {
                succession.record_own(seen.id, term, Instant::now());
            }
            let is_leader = matches!(quorum, QuorumState::Acknowledged { .. });
            let leader = seen.current_leader.filter(|id| *id != seen.id || is_leader).and_then(|id| {
                let node = seen.membership_config.get_node(&id)?;
                Some(LeaderInfo { id, api_address: node.api_address.clone() })
            });
            let term = seen.vote.leader_id().term();
            if leader.is_some() && last_led_term.replace(term) != Some(term) {
                leaderships += 1;
            }
            let is_down = streams.get_and_update().is_down(&seen.vote);
            let leader = leader.filter(|_| !is_down);
            let view = LeaderView { term, is_leader, leader, leaderships };
            sender.send_if_modified(|current| {
                let changed = *current != view;
                *current = view;
                changed
            });
            let quorum_changed = async {
                match quorum {
                    QuorumState::NotLeader => std::future::pending().await,
                    QuorumState::Acknowledged { left, .. } => tokio::time::sleep(left).await,
                    // Ignore a closed quorum ack channel: Raft has then ended, which `metrics` reports too.
                    QuorumState::Elected { .. } | QuorumState::QuorumLost { .. } => drop(acks.changed().await),
                }
            };
            let changed = tokio::select! {
                changed = metrics.changed() => changed,
                Ok(()) = streams.changed() => Ok(()),
                () = quorum_changed => Ok(()),
            };
            if changed.is_err() {
                // Raft has ended: publish that no leader is known.
                sender.send_modify(|current| *current = LeaderView { leader: None, is_leader: false, ..*current });
                let end = pick(&all, |seen| seen.running_state.clone());
                if !stop.is_cancelled() {
                    fatal.call(&format!(
                        "Raft stopped unexpectedly: {}",
                        end.err().map_or("cause unknown".into(), |end| end.to_string())
                    ));
                }
                return;
            }
        }
    });
    (receiver.into(), members_receiver.into())
}

fn members_of(stored: &StoredMembership) -> Members {
    Members {
        as_of: stored.log_id().as_ref().map_or(0, |log_id| log_id.index),
        apis: stored.membership().nodes().map(|(_, node)| node.api_address.clone()).collect(),
    }
}
