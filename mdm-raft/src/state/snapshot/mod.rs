//! Queries and derived changes for snapshot barriers and volume layers.

pub(super) mod barrier_queries_and_voiding;
pub(super) mod release_unused_layers;
