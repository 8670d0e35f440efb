//! Authentication of API callers and of processes that join the cluster.

pub(super) mod bearer;
pub(super) mod joining;
