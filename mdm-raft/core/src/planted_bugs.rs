//! Deliberate bugs, with which the tests of the root package show that their checkers find them.
//!
//! Compiled only with the `planted-bugs` feature, which only dev-dependencies enable. A bug is active only while the
//! environment variable `PLANTED_MDM_BUG` names it.

use std::sync::LazyLock;

use pflex_proto::ids::Revision;

use crate::{command::Outcome, state::State};

/// The active bug. The variable has no `PFLEX_` prefix, because `pflex up` hides those from its daemons.
pub static ACTIVE: LazyLock<String> = LazyLock::new(|| std::env::var("PLANTED_MDM_BUG").unwrap_or_default());

/// `lost-deduplication`: a new leader executes the retries of requests that an earlier leader executed.
pub(crate) fn forgets_outcome(state: &State, outcome: &Outcome) -> bool {
    *ACTIVE == "lost-deduplication"
        && state.recovery().newest_leadership().is_some_and(|leadership| Revision(outcome.revision) < leadership.from)
}

/// `tcp-probe`: a member counts as up unless its Raft port refuses connections.
pub fn trusts_open_ports() -> bool {
    *ACTIVE == "tcp-probe"
}

/// `unconfined-commands`: the state machine lets a project's credential change anything.
pub(crate) fn trusts_projects() -> bool {
    *ACTIVE == "unconfined-commands"
}

/// `unconfined-lists`: a project's credential sees the objects of all projects.
pub fn shows_all_projects() -> bool {
    *ACTIVE == "unconfined-lists"
}
