//! What servers report after a restore, and the history of the Raft log.

pub(super) mod catalog;
pub(super) mod leadership_history;
pub(super) mod pg_reports;
pub(super) mod reported_tree;
