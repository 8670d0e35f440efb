//! What servers report after a restore, and the history of the Raft log.

pub(super) mod catalog_adoption_progress;
pub(super) mod leadership_history;
pub(super) mod reported_pg_configs;
pub(super) mod reported_snapshot_tree;
