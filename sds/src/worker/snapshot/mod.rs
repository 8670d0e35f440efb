//! Snapshots on one device: the barrier that makes them atomic, head layers, and merging after a deletion.

pub(super) mod barrier;
pub(super) mod barrier_io_queue;
pub(super) mod data_search;
pub(super) mod merge_layers;
pub(super) mod replica_diff_and_deltas;
pub(super) mod write_layer_and_barrier_gate;
