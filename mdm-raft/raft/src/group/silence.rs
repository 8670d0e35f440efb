//! Stops the heartbeats of a leader that gets no answers. If its link works only outwards, they would keep the
//! followers from electing another leader. Silence and heartbeats alternate, in case no other leader can be elected.
//!
//! openraft's `quorum_loss_probe_interval` does the same, but as soon as its lease of 500 ms has run out. A pause of
//! the leader or a slow sync on the followers of that length would then cause an election, although the followers
//! themselves tolerate 800 ms.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use openraft::{Instant as _, Raft, async_runtime::watch::WatchReceiver as _};
use tokio_util::sync::CancellationToken;

use super::commit_stall::{CommitStall, MAX_COMMIT_WAIT, first_unapplied};
use crate::{openraft_types::TypeConfig, state_store::StateStore, watch::pick};

/// How often a leader checks the age of its last answers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// When a leader without answers sends no heartbeats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Silence {
    /// The time without answers after which the first silence begins.
    pub(super) after: Duration,
    /// The length of each silence, and of the heartbeats between two.
    pub(super) period: Duration,
}

impl Silence {
    fn applies(self, unanswered: Duration) -> bool {
        let periods = unanswered.checked_sub(self.after).map(|lost| lost.as_millis() / self.period.as_millis());
        periods.is_some_and(|periods| periods.is_multiple_of(2))
    }
}

/// Switches the heartbeats off and on until `stop`, and mirrors that in `is_silent`. Also detects a `stall`.
pub(super) async fn run(
    raft: Raft<TypeConfig, StateStore>,
    silence: Silence,
    is_silent: Arc<AtomicBool>,
    stall: CommitStall,
    stop: CancellationToken,
) {
    let mut role = raft.server_metrics();
    let mut last_progress = None;
    let mut progressed_at = Instant::now();
    let mut checked_at = Instant::now();
    let mut idle_at = Instant::now();
    loop {
        let (is_leader, vote) = pick(&role, |seen| (seen.state.is_leader(), seen.vote));
        let (acked, applied) = pick(&raft.data_metrics(), |seen| (seen.last_quorum_acked, seen.last_applied));
        // The answer to an append that waited for a slow disk is too old to renew the lease, but its commit shows that
        // a quorum answers. A new vote also restarts the wait.
        let progress = Some((vote, applied));
        // A leader cannot expect answers for the time in which its process was paused.
        let was_paused = std::mem::replace(&mut checked_at, Instant::now()).elapsed() > silence.after / 2;
        if progress != last_progress || was_paused {
            last_progress = progress;
            progressed_at = Instant::now();
        }
        let unanswered = acked.map_or(Duration::MAX, |sent| sent.elapsed()).min(progressed_at.elapsed());
        let waiting = first_unapplied(&raft).filter(|_| is_leader);
        if waiting.is_none() {
            idle_at = Instant::now();
        }
        let stalled_for = idle_at.max(progressed_at).elapsed().checked_sub(MAX_COMMIT_WAIT);
        stall.set(stalled_for.and(waiting));
        // The hung disk may be the leader's own, so the followers get their chance too.
        let unanswered = stalled_for.map_or(unanswered, |stalled_for| silence.after + stalled_for);
        let silent = is_leader && silence.applies(unanswered);
        is_silent.store(silent, Ordering::Relaxed);
        raft.runtime_config().heartbeat(!silent);
        tokio::select! {
            () = stop.cancelled() => return,
            changed = role.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(CHECK_INTERVAL), if is_leader => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_begins_late_and_alternates_with_heartbeats() {
        let silence = Silence { after: Duration::from_millis(800), period: Duration::from_secs(2) };
        let applies = [0, 799, 800, 2_799, 2_800, 4_799, 4_800].map(|ms| silence.applies(Duration::from_millis(ms)));
        assert_eq!(applies, [false, false, true, true, false, false, true]);
    }
}
