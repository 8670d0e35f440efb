//! Garbage collection of deleted volumes and of stale replicas.

pub(super) mod deleted_volumes;
pub(super) mod purge_deleted_volumes;
pub(super) mod stale_replicas;
