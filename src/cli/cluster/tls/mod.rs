//! Commands for the cluster's certificate authority and for the migration to TLS.

pub(super) mod ca;
pub(super) mod migration;
