//! Queries and derived changes for snapshot barriers and volume layers.

pub(super) mod barrier;
pub(super) mod release_unused_layers;
