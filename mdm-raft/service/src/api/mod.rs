//! The client API: gRPC services that validate a request, propose a command through Raft, and return its result.
//!
//! Reading order: `mdm` (the core that all services share), `call`, `view` and `proposals` (what a request may read
//! and change), `services` (which service uses which), then the services, grouped by feature.
//!
//! Invariants: a service does not duplicate decisions of `state::apply`; this MDM proposes a mutating call at most once
//! per request id; an outcome that it could not learn is reported as unknown.

mod admin;
mod alerts;
mod auth;
mod call;
mod cluster;
pub(crate) mod convert;
mod device_conversion;
mod dry_run;
mod error;
mod health;
mod layer_support;
mod map_watch;
mod mdm;
mod middleware;
mod nvme;
mod pagination;
mod pg_reconfiguration;
mod projects;
mod proposals;
mod recovery;
pub(crate) mod relay;
mod replication;
mod services;
mod sessions;
mod shares;
mod snapshot;
mod tls;
mod topology;
mod transfer_workers;
mod view;
mod volume;
mod volume_backup;
mod work;

use self::{call::Call, view::View};
pub use self::{map_watch::MapFeed, mdm::Limits};
pub(crate) use self::{
    mdm::Mdm, recovery::generation::superseded_message, replication::ReplicationService, services::Services,
    volume_backup::BackupService,
};

/// Hashes a password outside any request: the first password of a new cluster.
pub(crate) async fn password_hash(password: String) -> Result<String, tonic::Status> {
    auth::password_hashing::hash(password, rand::random(), &Default::default()).await
}
