//! The client API: gRPC services that validate a request, propose a command through Raft, and return its result.
//!
//! Reading order: `context` (shared helpers to propose, read and refuse), `error` (error conversion), `convert` (state
//! to messages), then the services of `proto/pflex/mdm.proto`, grouped by feature.
//!
//! Invariants: a service does not duplicate decisions of `state::apply`; this MDM proposes a mutating call at most once
//! per request id; an outcome that it could not learn is reported as unknown.

mod access;
mod admin;
mod backup;
mod cluster;
pub(crate) mod context;
pub(crate) mod convert;
mod cuts;
mod discovery;
mod dry_run;
mod encryption;
mod error;
mod gate;
mod guesses;
mod insight;
mod joining;
mod lists;
mod liveness;
mod log_filter;
mod map;
mod membership;
mod passwords;
mod placement;
mod promotion;
mod reach;
mod recovery;
mod refusals;
mod refused;
mod relocation;
mod schedules;
mod sessions;
mod snapshots;
mod stalls;
mod switch;
mod temporary_mappings;
#[cfg(test)]
mod tests;
mod tokens;
mod topology;
mod users;
mod vitals;
mod volume_keys;
mod watched;
mod witnesses;
mod work;

pub use context::{Api, Limits};
pub use map::MapFeed;
use map::MapService;

use pflex_proto::{
    pb::{
        admin_server::AdminServer, cluster_server::ClusterServer, cuts_server::CutsServer,
        discovery_server::DiscoveryServer, insight_server::InsightServer, joining_server::JoiningServer,
        lists_server::ListsServer, liveness_server::LivenessServer, log_filters_server::LogFiltersServer,
        placement_server::PlacementServer, process_server::ProcessServer, properties_server::PropertiesServer,
        recovery_server::RecoveryServer, refused_tokens_server::RefusedTokensServer,
        relocation_server::RelocationServer, sessions_server::SessionsServer, snapshots_server::SnapshotsServer,
        temporary_mappings_server::TemporaryMappingsServer, tokens_server::TokensServer,
        topology_server::TopologyServer, users_server::UsersServer, vitals_server::VitalsServer,
        volume_keys_server::VolumeKeysServer, work_server::WorkServer,
    },
    roles,
};
use tonic::service::{Routes, RoutesBuilder, interceptor::InterceptedService};

use dry_run::DryRuns;
use gate::Gate;

/// The request size limit of services that take only names, numbers and a few addresses.
const SMALL_BYTES: usize = 64 << 10;
/// The request size limit of services that take lists: 16,384 PG proposals with four members each are under 2 MiB.
const LIST_BYTES: usize = 4 << 20;
/// The size limit of a device's usage report: about 40 bytes for each of half a million volumes.
const CENSUS_BYTES: usize = 32 << 20;

/// Hashes a password outside any request: the first password of a new cluster.
pub(crate) async fn password_hash(password: String) -> Result<String, tonic::Status> {
    passwords::hash(password, rand::random(), &Default::default()).await
}

/// Builds the routes of the client port, including health and reflection, and starts the API's background tasks.
///
/// # Panics
///
/// If a method is missing from the authorization table in `pflex_proto::roles`. Tests catch this before a release.
pub async fn routes(api: &Api) -> Result<Routes, tonic_reflection::server::Error> {
    let unlisted = roles::unlisted();
    assert!(unlisted.is_empty(), "`pflex_proto::roles` does not say who may call {unlisted:?}");
    tokio::spawn(refusals::tell(api.clone(), api.shutdown().clone()));
    tokio::spawn(cuts::run(api.clone()));
    tokio::spawn(schedules::run(api.clone()));
    tokio::spawn(stalls::run(api.clone()));
    tokio::spawn(temporary_mappings::run(api.clone()));
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(pflex_proto::pb::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let mut routes = RoutesBuilder::default();
    /// Adds services behind the cluster id check and authentication, and marks them as serving.
    macro_rules! serve {
        ($($server:ident: $bytes:ident),*) => {$(
            reporter.set_serving::<$server<Api>>().await;
            let server = $server::new(api.clone()).max_decoding_message_size($bytes);
            routes.add_service(InterceptedService::new(Gate::new(server, api.clone()), api.guard()));
        )*};
    }
    serve!(
        SessionsServer: SMALL_BYTES,
        DiscoveryServer: LIST_BYTES,
        LivenessServer: LIST_BYTES,
        CutsServer: CENSUS_BYTES,
        RelocationServer: SMALL_BYTES,
        PlacementServer: LIST_BYTES,
        TokensServer: LIST_BYTES,
        RefusedTokensServer: LIST_BYTES,
        AdminServer: SMALL_BYTES,
        PropertiesServer: SMALL_BYTES,
        TemporaryMappingsServer: SMALL_BYTES,
        VolumeKeysServer: SMALL_BYTES,
        ListsServer: SMALL_BYTES,
        TopologyServer: SMALL_BYTES,
        VitalsServer: SMALL_BYTES,
        InsightServer: SMALL_BYTES,
        WorkServer: SMALL_BYTES,
        SnapshotsServer: LIST_BYTES,
        RecoveryServer: LIST_BYTES,
        ClusterServer: SMALL_BYTES,
        UsersServer: SMALL_BYTES,
        ProcessServer: SMALL_BYTES,
        LogFiltersServer: SMALL_BYTES,
        JoiningServer: SMALL_BYTES
    );
    reporter.set_serving::<MapService>().await;
    routes.add_service(InterceptedService::new(Gate::new(MapService(api.clone()), api.clone()), api.guard()));
    // These pass the gate too, so that nothing on this port answers in plain text when TLS is required.
    routes.add_service(Gate::new(health, api.clone()));
    routes.add_service(Gate::new(reflection, api.clone()));
    let real = routes.routes();
    Ok(real.clone().add_service(DryRuns::new(real)))
}
