//! Garbage collection of deleted volumes and of stale replicas.

pub(super) mod deleted_volumes;
pub(super) mod former_replicas;
pub(super) mod purge;
pub(super) mod stale_replicas;

/// The default of `restore_grace_s`: a day, because an operator may notice late that the wrong backup was restored.
pub(crate) const RESTORE_GRACE: std::time::Duration = std::time::Duration::from_secs(24 * 3600);
