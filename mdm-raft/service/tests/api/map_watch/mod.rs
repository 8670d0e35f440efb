//! Watching the cluster map.

pub(super) mod delivery;
pub(super) mod resume;
