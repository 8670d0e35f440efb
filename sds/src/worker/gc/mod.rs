//! Garbage collection of deleted volumes and of stale replicas.

pub(super) mod purge_deleted_volumes;
pub(super) mod select_deleted_volumes;
pub(super) mod stale_replicas;
