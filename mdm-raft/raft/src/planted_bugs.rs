//! The deliberate bugs of the Raft layer; see `pflex_mdm_core::planted_bugs`.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use pflex_mdm_core::{
    command::{Body, Command, Outcome},
    planted_bugs::ACTIVE,
    state::State,
};
use pflex_proto::ids::Revision;

use crate::RaftGroup;

/// Longer than an election, so that a healthy cluster serves no stale reads.
const ISOLATED_AFTER: Duration = Duration::from_secs(2);

/// `stale-read`: an MDM that is cut off from the quorum answers linearizable reads from its own state.
pub(crate) fn skips_read_barrier(group: &RaftGroup) -> bool {
    *ACTIVE == "stale-read" && group.since_quorum_contact() > ISOLATED_AFTER
}

/// `early-acknowledgement`: a leader without a quorum acknowledges changes of volumes that only its own memory holds.
/// Its replies agree with one another, so the bug shows only in what the cluster does afterwards.
pub(crate) fn outcome_without_quorum(
    group: &RaftGroup,
    command: &Command,
    has_lost_quorum: impl FnOnce() -> bool,
) -> Option<Outcome> {
    /// The last committed revision, and the state with the acknowledged changes since.
    static UNREPLICATED: Mutex<Option<(Revision, State)>> = Mutex::new(None);

    let changes_volume = matches!(
        command.body,
        Some(Body::CreateVolume(_) | Body::Rename(_) | Body::ResizeVolume(_) | Body::UnmapVolume(_) | Body::Delete(_))
    );
    if *ACTIVE != "early-acknowledgement" || !changes_volume || !has_lost_quorum() {
        return None;
    }
    let committed = group.read_stale(State::clone);
    let mut unreplicated = UNREPLICATED.lock().unwrap_or_else(PoisonError::into_inner);
    unreplicated.take_if(|(base, _)| *base != committed.0);
    let (_, state) = unreplicated.get_or_insert(committed);
    let revision = Revision(state.revision().get() + 1);
    Some(state.apply(revision, group.log_time(), command).outcome)
}
