//! Snapshots on one device: the barrier that makes them atomic, and merging after a deletion.

pub(super) mod barrier;
pub(super) mod data_search;
pub(super) mod merger;
