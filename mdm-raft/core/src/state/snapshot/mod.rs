//! Queries and derived changes for snapshot barriers and volume layers.

pub(super) mod barriers;
pub(super) mod unused_layers;
