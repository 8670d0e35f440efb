//! The client API: gRPC services that validate a request, propose a command through Raft, and return its result.
//!
//! Reading order: `context` (shared helpers to propose, read and refuse), `error` (error conversion),
//! `convert` (state to messages), then the services of `proto/pflex/mdm.proto`, grouped by feature.
//!
//! Invariants: a service does not duplicate decisions of `state::apply`; this MDM proposes a mutating call at most once
//! per request id; an outcome that it could not learn is reported as unknown.

mod admin;
mod alerts;
mod auth;
mod cluster;
pub(crate) mod context;
pub(crate) mod convert;
mod device_conversion;
mod dry_run;
mod error;
mod health;
mod map_watch;
mod middleware;
mod nvme;
mod pagination;
mod pg_reconfiguration;
mod projects;
mod recovery;
pub(crate) mod relay;
mod replication;
mod sessions;
mod shares;
mod snapshot;
mod tls;
mod topology;
mod transfer_workers;
mod volume;
mod volume_backup;
mod work;

pub use context::{Api, Limits};
use dry_run::DryRuns;
pub use map_watch::MapFeed;
use map_watch::MapService;
use middleware::RequestMiddleware;
pub(crate) use recovery::generation::superseded_message;

use pflex_proto::{
    auth::roles,
    pb::{
        admin_server::AdminServer, alerts_server::AlertsServer, backup_workers_server::BackupWorkersServer,
        backups_server::BackupsServer, cluster_server::ClusterServer, cuts_server::CutsServer,
        discovery_server::DiscoveryServer, gateways_server::GatewaysServer, hosts_server::HostsServer,
        insight_server::InsightServer, joining_server::JoiningServer, lists_server::ListsServer,
        liveness_server::LivenessServer, log_filters_server::LogFiltersServer, nodes_server::NodesServer,
        placement_server::PlacementServer, process_server::ProcessServer, projects_server::ProjectsServer,
        properties_server::PropertiesServer, recovery_server::RecoveryServer,
        refused_tokens_server::RefusedTokensServer, relocation_server::RelocationServer,
        replication_workers_server::ReplicationWorkersServer, replications_server::ReplicationsServer,
        sessions_server::SessionsServer, snapshots_server::SnapshotsServer,
        temporary_mappings_server::TemporaryMappingsServer, tokens_server::TokensServer,
        topology_server::TopologyServer, transfer_workers_server::TransferWorkersServer, users_server::UsersServer,
        vitals_server::VitalsServer, volume_keys_server::VolumeKeysServer, work_server::WorkServer,
    },
};
use tonic::{
    body::Body,
    codegen::http,
    server::NamedService as _,
    service::{Routes, RoutesBuilder},
};
use tonic_health::ServingStatus;
use tower::{ServiceExt as _, util::BoxCloneSyncService};

/// The request size limit of services that take only names, numbers and a few addresses.
const MAX_SMALL_REQUEST_BYTES: usize = 64 << 10;
/// The request size limit of services that take lists: 16,384 PG proposals with four members each are under 2 MiB.
const MAX_LIST_REQUEST_BYTES: usize = 4 << 20;
/// The size limit of a device's usage report: about 40 bytes for each of half a million volumes.
const MAX_USAGE_REPORT_BYTES: usize = 32 << 20;

/// Hashes a password outside any request: the first password of a new cluster.
pub(crate) async fn password_hash(password: String) -> Result<String, tonic::Status> {
    auth::password_hashing::hash(password, rand::random(), &Default::default()).await
}

/// Builds the routes of the client port, including health and reflection, and starts the API's background tasks.
///
/// # Panics
///
/// If a method is missing from the authorization table in `pflex_proto::auth::roles`. Tests catch this before a
/// release.
pub async fn routes(api: &Api) -> Result<Routes, tonic_reflection::server::Error> {
    let unlisted = roles::unlisted_methods();
    assert!(unlisted.is_empty(), "`pflex_proto::auth::roles` does not say who may call {unlisted:?}");
    tokio::spawn(auth::denials::flush_periodically(api.clone(), api.shutdown().clone()));
    tokio::spawn(sessions::close_surplus(api.clone()));
    tokio::spawn(admin::revocation::run(api.clone()));
    tokio::spawn(auth::grace::run(api.clone()));
    tokio::spawn(snapshot::barrier::run(api.clone()));
    tokio::spawn(snapshot::schedules::run(api.clone()));
    tokio::spawn(cluster::autopilot::run(api.clone()));
    tokio::spawn(cluster::content_checks::run(api.clone()));
    tokio::spawn(recovery::former_mdms::run(api.clone()));
    tokio::spawn(health::stalls::run(api.clone()));
    tokio::spawn(health::comparisons::run(api.clone()));
    tokio::spawn(health::events::export(api.clone()));
    tokio::spawn(volume::temporary_mappings::run(api.clone()));
    tokio::spawn(volume_backup::run(api.clone()));
    tokio::spawn(replication::assign_workers(api.clone()));
    let (reporter, health) = tonic_health::server::health_reporter();
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(pflex_proto::pb::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let mut services = vec![(MapService::NAME, BoxCloneSyncService::new(MapService(api.clone())))];
    // Boxed, so that the middleware and the router are compiled once for all services.
    macro_rules! serve {
        ($($server:ident: $bytes:ident),*) => {$(
            let server = $server::new(api.clone()).max_decoding_message_size($bytes);
            services.push(($server::<Api>::NAME, BoxCloneSyncService::new(server)));
        )*};
    }
    serve!(
        SessionsServer: MAX_SMALL_REQUEST_BYTES,
        DiscoveryServer: MAX_LIST_REQUEST_BYTES,
        LivenessServer: MAX_LIST_REQUEST_BYTES,
        CutsServer: MAX_USAGE_REPORT_BYTES,
        RelocationServer: MAX_SMALL_REQUEST_BYTES,
        PlacementServer: MAX_LIST_REQUEST_BYTES,
        TokensServer: MAX_LIST_REQUEST_BYTES,
        RefusedTokensServer: MAX_LIST_REQUEST_BYTES,
        AdminServer: MAX_SMALL_REQUEST_BYTES,
        PropertiesServer: MAX_SMALL_REQUEST_BYTES,
        TemporaryMappingsServer: MAX_SMALL_REQUEST_BYTES,
        VolumeKeysServer: MAX_SMALL_REQUEST_BYTES,
        ListsServer: MAX_SMALL_REQUEST_BYTES,
        TopologyServer: MAX_SMALL_REQUEST_BYTES,
        ProjectsServer: MAX_SMALL_REQUEST_BYTES,
        NodesServer: MAX_SMALL_REQUEST_BYTES,
        AlertsServer: MAX_LIST_REQUEST_BYTES,
        VitalsServer: MAX_SMALL_REQUEST_BYTES,
        InsightServer: MAX_SMALL_REQUEST_BYTES,
        WorkServer: MAX_SMALL_REQUEST_BYTES,
        SnapshotsServer: MAX_LIST_REQUEST_BYTES,
        BackupsServer: MAX_LIST_REQUEST_BYTES,
        BackupWorkersServer: MAX_LIST_REQUEST_BYTES,
        ReplicationsServer: MAX_SMALL_REQUEST_BYTES,
        ReplicationWorkersServer: MAX_LIST_REQUEST_BYTES,
        TransferWorkersServer: MAX_LIST_REQUEST_BYTES,
        HostsServer: MAX_SMALL_REQUEST_BYTES,
        GatewaysServer: MAX_SMALL_REQUEST_BYTES,
        RecoveryServer: MAX_LIST_REQUEST_BYTES,
        ClusterServer: MAX_SMALL_REQUEST_BYTES,
        UsersServer: MAX_SMALL_REQUEST_BYTES,
        ProcessServer: MAX_SMALL_REQUEST_BYTES,
        LogFiltersServer: MAX_SMALL_REQUEST_BYTES,
        JoiningServer: MAX_SMALL_REQUEST_BYTES
    );
    let mut router = Routes::default().into_axum_router();
    for (name, service) in services {
        reporter.set_service_status(name, ServingStatus::Serving).await;
        let guarded = RequestMiddleware::new(service, api.clone());
        router = router.route_service(
            &format!("/{name}/{{*method}}"),
            guarded.map_request(|request: http::Request<_>| request.map(Body::new)),
        );
    }
    let mut routes = RoutesBuilder::from(Routes::from(router));
    // These pass the middleware too, so that nothing on this port answers in plain text when TLS is required.
    routes.add_service(RequestMiddleware::new(health, api.clone()));
    routes.add_service(RequestMiddleware::new(reflection, api.clone()));
    let real = routes.routes();
    Ok(real.clone().add_service(DryRuns::new(real)))
}
