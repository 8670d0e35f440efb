//! Certificates for joining processes, and the online migration between plain text and TLS.

mod disk_catalog;
mod invitation;
pub(super) mod joining;
pub(super) mod migration_service;
pub(super) mod migration_state;
