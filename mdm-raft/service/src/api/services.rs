//! Builds the services from one another, starts their tasks, and routes requests to them.
//!
//! A service's fields are all that it can reach. A new service gets a line in `new`, and one in `serve!`.

use std::sync::Arc;

use pflex_common::telemetry::logs::Reporter;
use pflex_proto::pb;
use tonic::{
    body::Body,
    codegen::http,
    server::NamedService,
    service::{Routes, RoutesBuilder},
};
use tonic_health::ServingStatus;
use tower::{ServiceExt as _, util::BoxCloneSyncService};

use super::{
    Mdm,
    admin::{AdminService, properties::PropertiesService, revocation::Revocations},
    alerts::AlertsService,
    auth::{
        access_control::Admission, grace::Grace, io_tokens::TokensService, token_rejections::RefusedTokensService,
        token_usage::TokenUsage, users::UsersService,
    },
    cluster::{
        chores::Chores, component_registry::DiscoveryService, content_checks::ContentChecks,
        log_filter::LogFilterService, membership::Membership, nodes::NodesService, service::ClusterService,
    },
    device_conversion::Devices,
    dry_run::DryRuns,
    health::{
        comparisons::Comparisons, findings::Health, heartbeats::Heartbeats, insight::InsightService, links::Links,
        vitals::VitalsService,
    },
    map_watch::MapService,
    middleware::RequestMiddleware,
    nvme::{gateways_service::GatewaysService, hosts_service::NvmeHostsService},
    pagination::ListsService,
    pg_reconfiguration::PlacementService,
    projects::ProjectsService,
    recovery::{former_mdms::FormerMdms, rollback_detection::RollbackDetector, service::RecoveryService},
    replication::ReplicationService,
    sessions::SessionsService,
    snapshot::{barrier::Barriers, schedules::Schedules, service::SnapshotsService},
    tls::joining::JoiningService,
    topology::TopologyService,
    transfer_workers::{Workers, WorkersService},
    volume::{keys::VolumeKeysService, mappings::Mappings, volume_move::RelocationService},
    volume_backup::BackupService,
    work::WorkService,
};

/// The request size limit of services that take only names, numbers and a few addresses.
const MAX_SMALL_REQUEST_BYTES: usize = 64 << 10;
/// The request size limit of services that take lists: 16,384 PG proposals with four members each are under 2 MiB.
const MAX_LIST_REQUEST_BYTES: usize = 4 << 20;
/// The size limit of a device's usage report: about 40 bytes for each of half a million volumes.
const MAX_USAGE_REPORT_BYTES: usize = 32 << 20;

/// All services of one MDM.
pub(crate) struct Services {
    pub(super) admin: AdminService,
    pub(crate) admission: Admission,
    pub(super) alerts: AlertsService,
    pub(crate) backups: BackupService,
    pub(super) barriers: Barriers,
    pub(super) chores: Chores,
    pub(super) cluster: ClusterService,
    pub(super) comparisons: Comparisons,
    pub(super) content_checks: ContentChecks,
    pub(super) discovery: DiscoveryService,
    pub(super) former_mdms: FormerMdms,
    pub(super) gateways: GatewaysService,
    pub(super) grace: Grace,
    pub(crate) health: Health,
    pub(super) heartbeats: Heartbeats,
    pub(super) insight: InsightService,
    pub(super) joining: JoiningService,
    pub(super) lists: ListsService,
    pub(super) log_filters: LogFilterService,
    pub(super) map: MapService,
    pub(super) mappings: Mappings,
    pub(super) membership: Membership,
    pub(super) nodes: NodesService,
    pub(super) nvme_hosts: NvmeHostsService,
    pub(super) placement: PlacementService,
    pub(super) projects: ProjectsService,
    pub(super) properties: PropertiesService,
    pub(super) recovery: RecoveryService,
    pub(super) refused_tokens: RefusedTokensService,
    pub(super) relocation: RelocationService,
    pub(crate) replication: ReplicationService,
    pub(super) revocations: Revocations,
    pub(crate) schedules: Schedules,
    pub(super) sessions: SessionsService,
    pub(super) snapshots: SnapshotsService,
    pub(super) tokens: TokensService,
    pub(super) topology: TopologyService,
    pub(super) users: UsersService,
    pub(super) vitals: VitalsService,
    pub(super) volume_keys: VolumeKeysService,
    pub(super) work: WorkService,
    pub(super) transfer_workers: WorkersService,
}

impl Services {
    pub(crate) fn new(mdm: &Mdm, reporter: Reporter) -> Self {
        let workers = Arc::<Workers>::default();
        let rollback = RollbackDetector::new(mdm);
        let admission = Admission::new(mdm, &rollback);
        let grace = Grace::new(mdm);
        let revocations = Revocations::new(mdm, &grace);
        let gateways = GatewaysService::new(mdm, &revocations, &grace);
        let mappings = Mappings::new(mdm, &revocations, &grace, &gateways);
        let content_checks = ContentChecks::new(mdm);
        let devices = Devices::new(mdm);
        let schedules = Schedules::new(mdm);
        let admin = AdminService::new(mdm, &content_checks, &devices, &mappings, &schedules);
        let work = WorkService::new(mdm);
        let alerts = AlertsService::new(mdm);
        let usage = TokenUsage::new(mdm);
        let membership = Membership::new(mdm);
        let chores = Chores::new(mdm, &membership);
        let volume_keys = VolumeKeysService::new(mdm);
        let backups = BackupService::new(mdm, &workers);
        let former_mdms = FormerMdms::new(mdm);
        let replication = ReplicationService::new(mdm, &workers);
        let links = Links::new(mdm);
        let barriers = Barriers::new(mdm, &schedules);
        let health = Health {
            mdm: mdm.clone(),
            volume_keys: volume_keys.clone(),
            schedules: schedules.clone(),
            backups: backups.clone(),
            rollback: rollback.clone(),
            grace: grace.clone(),
            former_mdms: former_mdms.clone(),
            replication: replication.clone(),
            gateways: gateways.clone(),
            devices: devices.clone(),
            alerts: alerts.clone(),
            links: links.clone(),
            barriers: barriers.clone(),
            first_seen: Arc::default(),
        };
        let comparisons = Comparisons::new(mdm);
        Self {
            cluster: ClusterService::new(mdm, &membership, &health, &admission),
            discovery: DiscoveryService::new(mdm),
            heartbeats: Heartbeats::new(mdm, &workers, &devices, &links, &grace, &comparisons, &chores),
            insight: InsightService::new(mdm, &replication, &health, &links),
            joining: JoiningService::new(mdm),
            lists: ListsService::new(&admin, &work),
            log_filters: LogFilterService::new(mdm, reporter),
            map: MapService::new(mdm),
            nodes: NodesService::new(mdm, &membership, &chores),
            nvme_hosts: NvmeHostsService::new(mdm, &gateways),
            placement: PlacementService::new(mdm, &links),
            projects: ProjectsService::new(mdm),
            properties: PropertiesService::new(mdm, &mappings, &revocations, &grace),
            recovery: RecoveryService::new(mdm, &grace),
            refused_tokens: RefusedTokensService::new(mdm),
            relocation: RelocationService::new(mdm, &barriers, &content_checks),
            sessions: SessionsService::new(mdm),
            snapshots: SnapshotsService::new(mdm, &barriers, &schedules),
            tokens: TokensService::new(mdm, &usage, &gateways, &grace),
            topology: TopologyService::new(mdm, &devices, &content_checks),
            users: UsersService::new(mdm),
            vitals: VitalsService,
            transfer_workers: WorkersService::new(mdm, &workers, &backups),
            admin,
            admission,
            alerts,
            backups,
            barriers,
            chores,
            comparisons,
            content_checks,
            former_mdms,
            gateways,
            grace,
            health,
            mappings,
            membership,
            replication,
            revocations,
            schedules,
            volume_keys,
            work,
        }
    }

    /// Starts the services' tasks, which end when the MDM shuts down.
    pub(crate) fn start(&self) {
        tokio::spawn(self.admission.clone().record_denials());
        tokio::spawn(self.sessions.clone().close_surplus());
        tokio::spawn(self.revocations.clone().run());
        tokio::spawn(self.grace.clone().run());
        tokio::spawn(self.barriers.clone().run());
        tokio::spawn(self.schedules.clone().run());
        tokio::spawn(self.membership.clone().tend());
        tokio::spawn(self.chores.clone().run());
        tokio::spawn(self.content_checks.clone().begin_when_ready());
        tokio::spawn(self.former_mdms.clone().run());
        tokio::spawn(self.health.clone().detect_stalls());
        tokio::spawn(self.comparisons.clone().run());
        tokio::spawn(self.insight.clone().export_events());
        tokio::spawn(self.mappings.clone().end_abandoned());
        tokio::spawn(self.backups.clone().run());
        tokio::spawn(self.replication.clone().assign_workers());
    }

    /// Builds the routes of the client port, including gRPC's health and reflection.
    pub(crate) async fn routes(&self) -> Result<Routes, tonic_reflection::server::Error> {
        let (reporter, health) = tonic_health::server::health_reporter();
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(pflex_proto::pb::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()?;
        let mut services = vec![(MapService::NAME, BoxCloneSyncService::new(self.map.clone()))];
        // Boxed, so that the middleware and the router are compiled once for all services.
        macro_rules! serve {
            ($($module:ident::$server:ident($service:ident, $bytes:ident),)*) => {$(
                let server = pb::$module::$server::new(self.$service.clone()).max_decoding_message_size($bytes);
                services.push((name_of(&server), BoxCloneSyncService::new(server)));
            )*};
        }
        serve! {
            admin_server::AdminServer(admin, MAX_SMALL_REQUEST_BYTES),
            alerts_server::AlertsServer(alerts, MAX_LIST_REQUEST_BYTES),
            backup_workers_server::BackupWorkersServer(backups, MAX_LIST_REQUEST_BYTES),
            backups_server::BackupsServer(backups, MAX_LIST_REQUEST_BYTES),
            cluster_server::ClusterServer(cluster, MAX_SMALL_REQUEST_BYTES),
            cuts_server::CutsServer(barriers, MAX_USAGE_REPORT_BYTES),
            discovery_server::DiscoveryServer(discovery, MAX_LIST_REQUEST_BYTES),
            gateways_server::GatewaysServer(gateways, MAX_SMALL_REQUEST_BYTES),
            hosts_server::HostsServer(nvme_hosts, MAX_SMALL_REQUEST_BYTES),
            insight_server::InsightServer(insight, MAX_SMALL_REQUEST_BYTES),
            joining_server::JoiningServer(joining, MAX_SMALL_REQUEST_BYTES),
            lists_server::ListsServer(lists, MAX_SMALL_REQUEST_BYTES),
            liveness_server::LivenessServer(heartbeats, MAX_LIST_REQUEST_BYTES),
            log_filters_server::LogFiltersServer(log_filters, MAX_SMALL_REQUEST_BYTES),
            nodes_server::NodesServer(nodes, MAX_SMALL_REQUEST_BYTES),
            placement_server::PlacementServer(placement, MAX_LIST_REQUEST_BYTES),
            process_server::ProcessServer(log_filters, MAX_SMALL_REQUEST_BYTES),
            projects_server::ProjectsServer(projects, MAX_SMALL_REQUEST_BYTES),
            properties_server::PropertiesServer(properties, MAX_SMALL_REQUEST_BYTES),
            recovery_server::RecoveryServer(recovery, MAX_LIST_REQUEST_BYTES),
            refused_tokens_server::RefusedTokensServer(refused_tokens, MAX_LIST_REQUEST_BYTES),
            relocation_server::RelocationServer(relocation, MAX_SMALL_REQUEST_BYTES),
            replication_workers_server::ReplicationWorkersServer(replication, MAX_LIST_REQUEST_BYTES),
            replications_server::ReplicationsServer(replication, MAX_SMALL_REQUEST_BYTES),
            sessions_server::SessionsServer(sessions, MAX_SMALL_REQUEST_BYTES),
            snapshots_server::SnapshotsServer(snapshots, MAX_LIST_REQUEST_BYTES),
            temporary_mappings_server::TemporaryMappingsServer(mappings, MAX_SMALL_REQUEST_BYTES),
            tokens_server::TokensServer(tokens, MAX_LIST_REQUEST_BYTES),
            topology_server::TopologyServer(topology, MAX_SMALL_REQUEST_BYTES),
            transfer_workers_server::TransferWorkersServer(transfer_workers, MAX_LIST_REQUEST_BYTES),
            users_server::UsersServer(users, MAX_SMALL_REQUEST_BYTES),
            vitals_server::VitalsServer(vitals, MAX_SMALL_REQUEST_BYTES),
            volume_keys_server::VolumeKeysServer(volume_keys, MAX_SMALL_REQUEST_BYTES),
            work_server::WorkServer(work, MAX_SMALL_REQUEST_BYTES),
        }
        let mut router = Routes::default().into_axum_router();
        for (name, service) in services {
            reporter.set_service_status(name, ServingStatus::Serving).await;
            let guarded = RequestMiddleware::new(service, self.admission.clone());
            router = router.route_service(
                &format!("/{name}/{{*method}}"),
                guarded.map_request(|request: http::Request<_>| request.map(Body::new)),
            );
        }
        let mut routes = RoutesBuilder::from(Routes::from(router));
        // These pass the middleware too, so that nothing on this port answers in plain text when TLS is required.
        routes.add_service(RequestMiddleware::new(health, self.admission.clone()));
        routes.add_service(RequestMiddleware::new(reflection, self.admission.clone()));
        let real = routes.routes();
        Ok(real.clone().add_service(DryRuns::new(real)))
    }
}

const fn name_of<S: NamedService>(_: &S) -> &'static str {
    S::NAME
}
