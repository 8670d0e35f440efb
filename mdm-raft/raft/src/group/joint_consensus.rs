//! Completes voter changes that were abandoned in joint consensus.
//!
//! openraft swaps voters with two log entries, and the call that proposed the first also proposes the second. If the
//! leader dies in between, or the call times out, the Raft group stays in joint consensus. It still works, but needs a
//! majority of both voter sets and so tolerates fewer failures than expected. Each leader detects this and moves on to
//! the new set; rolling back would undo a change that its caller may already rely on.

use std::{
    sync::Weak,
    time::{Duration, Instant},
};

use openraft::Raft;
use pflex_common::display::format_duration;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::{Group, Inner};
use crate::{
    openraft_types::{LogId, TypeConfig},
    state_store::StateStore,
    watch::pick,
};

/// How often the leader checks for a membership change that was abandoned in joint consensus.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Grace period for the original caller to finish the membership change, or to retry it after the leader died.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The Raft log id of an unfinished membership change (joint consensus), and when this leader first saw it.
type JointSince = Option<(Option<LogId>, Instant)>;

/// Finishes abandoned Raft membership changes until `stop`, or until the member is dropped.
pub(super) async fn run(group: Weak<Inner>, raft: Raft<TypeConfig, StateStore>, stop: CancellationToken) {
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen: JointSince = None;
    let work = async {
        loop {
            polls.tick().await;
            // Check without upgrading `group`: if this thread dropped the last handle, it could not wait for the
            // databases to close.
            if pick(&raft.metrics(), |now| now.membership_config.membership().get_joint_config().len()) < 2 {
                seen = None;
                continue;
            }
            // Hold the handle only for this iteration, because the member stops when its last handle is dropped.
            let Some(group) = group.upgrade().map(Group) else { return };
            seen = abandoned_change(&group, seen, Instant::now());
            let Some((_, since)) = seen.filter(|(_, since)| since.elapsed() >= GRACE_PERIOD) else { continue };
            tracing::warn!(
                "finishing an MDM membership change that has been incomplete for at least {}",
                format_duration(since.elapsed())
            );
            match group.finish_joint_consensus().await {
                Ok(()) => tracing::info!(voters = ?group.status().voters, "the MDM membership change is finished"),
                Err(error) => tracing::warn!("cannot finish the MDM membership change: {error}"),
            }
            seen = None;
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Returns the abandoned joint membership, if any. Keeps the time from `before` if it is still the same one.
fn abandoned_change(group: &Group, before: JointSince, now: Instant) -> JointSince {
    let metrics = pick(&group.0.raft.metrics(), Clone::clone);
    let membership = &metrics.membership_config;
    if group.leader_term().is_none() || membership.membership().get_joint_config().len() < 2 || group.is_changing() {
        return None;
    }
    let log_id = *membership.log_id();
    Some(before.filter(|(id, _)| *id == log_id).unwrap_or((log_id, now)))
}
