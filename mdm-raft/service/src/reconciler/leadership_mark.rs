//! Leadership marks, which distinguish a leader's history from other histories that started from the same files (safety
//! rule S18).
//!
//! Each leadership starts with a new mark (`raft::group::propose`), and this module renews it hourly. That covers a VM
//! that is resumed from a memory snapshot and continues as the same leader, and lets members upgraded in the meantime
//! start recording the lineage (`state::recovery::leadership_history`).

use std::time::{Duration, Instant};

use pflex_mdm_core::command::Body;
use pflex_mdm_raft::{RaftGroup, group::new_leadership};
use pflex_proto::mdm_history_position::LeadershipMark;

/// The interval at which the leader renews its leadership mark, the random number that reveals rolled-back MDMs.
const RENEW_INTERVAL: Duration = Duration::from_secs(3600);

/// The current leadership mark (a random number that identifies this leader's history), and when it was first seen.
pub(super) struct MarkRenewal {
    mark: Option<LeadershipMark>,
    since: Instant,
}

impl MarkRenewal {
    pub(super) fn new() -> Self {
        Self { mark: None, since: Instant::now() }
    }

    /// Returns the command for a new leadership mark if one is due, on every call until it is applied.
    pub(super) fn command_if_due(&mut self, group: &RaftGroup) -> Option<Body> {
        let known = group.read_stale(|state| state.recovery().leadership()).1;
        if known != self.mark {
            *self = Self { mark: known, since: Instant::now() };
        }
        (known.is_none() || self.since.elapsed() >= RENEW_INTERVAL).then(|| new_leadership(None))
    }
}
