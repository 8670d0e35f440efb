//! The SDC's requests to the MDM: registration, tokens and health reports.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use pflex_common::clock::{MonotonicTime, wall_ms};
use pflex_common::host_and_process_info;
use pflex_common::links::{self, Prober};
use pflex_common::map;
use pflex_common::mdm::{CallTimeouts, MdmClient, MdmError};
use pflex_common::net::Endpoint;
use pflex_common::program;
use pflex_common::registration::{self, RegistrationError, Takeover, advertised_address};
use pflex_common::shutdown::Shutdown;
use pflex_links::LinkEnd;
use pflex_proto::auth::io_token::{KEY_SIZE, Rights, TokenKey};
use pflex_proto::grpc_error_status::Reason;
use pflex_proto::ids::{ClusterGeneration, ClusterId, ProcessId, Revision, SdcId, VolumeId};
use pflex_proto::pb::discovery_client::DiscoveryClient;
use pflex_proto::pb::liveness_client::LivenessClient;
use pflex_proto::pb::tokens_client::TokensClient;
use pflex_proto::pb::{
    self, ComponentKind, HealthReport, InstalledProgram, IoPlan, IssueTokensReply, IssueTokensRequest, Metric,
    PlannedToken, RegisterRequest,
};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing::{debug, info, warn};

use super::{
    MappedVolumes, SdcConfig, SdcError,
    cluster_id_and_boot_count::State,
    detect_unreachable_sds::{self, UnreachableServers},
    exports::MapVersion,
    offline_cache::CacheWriter,
};
use crate::attach::Attachments;
use crate::engine::{
    Identity,
    tokens::{
        TokenSource, VolumeToken,
        per_io_token_fetcher::{Plan, TokenResult},
    },
};
use crate::nbd::NbdServer;

/// Timeout for one token request. It outlasts the commits of MDMs with slow disks, because a request that times out
/// also costs its session. It fits twice into the 45 s that tokens have left when it is made (safety rule S21).
const TOKEN_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(20));
/// Interval between the SDC's health reports to the MDM.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// How long the SDC waits before it retries a failed request to the MDM.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum volumes with waiting IO per report. A small report passes a link that drops large packets.
const MAX_WAITING: usize = 4;
/// The most encrypted volumes that one health report lists as lacking a key on this client.
const MAX_LOCKED: usize = 64;

/// The addresses that this SDC listens on, with the ports that were actually bound.
#[derive(Clone, Debug)]
pub(super) struct Addresses {
    /// The NBD address; empty for an SDC that is embedded in an application.
    pub(super) nbd: String,
    control: Endpoint,
    management: Endpoint,
}

impl Addresses {
    pub(super) fn bound(
        config: &SdcConfig,
        nbd: Option<&TcpListener>,
        control: &TcpListener,
        management: &TcpListener,
    ) -> Self {
        Self {
            nbd: nbd.map(|nbd| advertised_address(&config.nbd, nbd).to_string()).unwrap_or_default(),
            control: advertised_address(&config.control, control),
            management: advertised_address(&config.management, management),
        }
    }
}

/// The ids that this SDC got by registering with the MDM.
#[derive(Clone, Copy, Debug)]
pub(super) struct Registered {
    pub(super) cluster: ClusterId,
    pub(super) sdc: SdcId,
    /// The first cluster map that has this registration.
    pub(super) map: MapVersion,
}

/// Registers with the MDM, retrying indefinitely. Only permanent failures are returned.
pub(super) async fn register(
    client: &MdmClient,
    config: &SdcConfig,
    state: &mut State,
    process: ProcessId,
    addresses: &Addresses,
) -> Result<Registered, SdcError> {
    let request = register_request(config, state, process, addresses);
    let registered = registration::register(client, state.cluster(), state.generation(), request).await;
    let registration::Registered { cluster, reply } =
        registered.map_err(|error| registration_error(error, config, state.dir()))?;
    state.set_cluster(cluster)?;
    state.raise_generation(ClusterGeneration(reply.cluster_generation))?;
    state.raise_boot(reply.registrations)?;
    let map = (ClusterGeneration(reply.cluster_generation), Revision(reply.revision));
    Ok(Registered { cluster, sdc: SdcId(reply.id), map })
}

/// Probes the MDMs with an identity query until one answers, without registering.
pub(super) async fn wait_for_mdm(client: &MdmClient, config: &SdcConfig, state: &State) {
    // A refusal of this probe also proves that an MDM is up; the real registration will report the refusal.
    let _ = registration::register(client, state.cluster(), state.generation(), identity_query(config)).await;
}

/// Asks until the MDMs answer, and fails if they have no client of this name. Cancel-safe.
pub(super) async fn check_client_exists(client: &MdmClient, config: &SdcConfig) -> Result<(), SdcError> {
    let call = |connection| async move { DiscoveryClient::new(connection).register(identity_query(config)).await };
    loop {
        match client.read(TOKEN_TIMEOUT, call).await {
            Err(error) if error.reason() == Some(Reason::NotFound) => {
                let why = format!("the cluster has no client of this name; run `pflex sdc add {}`", config.name);
                return Err(SdcError::Refused { name: config.name.clone(), why });
            }
            Ok(_) | Err(MdmError::Refused(_)) => return Ok(()),
            Err(MdmError::NoLeader { .. } | MdmError::Unknown { .. }) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

fn identity_query(config: &SdcConfig) -> RegisterRequest {
    RegisterRequest {
        kind: ComponentKind::Sdc.into(),
        name: config.name.clone(),
        process_id: ProcessId::default().as_bytes().to_vec(),
        introduce: true,
        ..Default::default()
    }
}

fn register_request(config: &SdcConfig, state: &State, process: ProcessId, addresses: &Addresses) -> RegisterRequest {
    RegisterRequest {
        request: None,
        kind: ComponentKind::Sdc.into(),
        name: config.name.clone(),
        process_id: process.as_bytes().to_vec(),
        addresses: Some(pb::Addresses {
            control: addresses.control.to_string(),
            management: addresses.management.to_string(),
            nbd: addresses.nbd.clone(),
            ..Default::default()
        }),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        devices: Vec::new(),
        cluster_id: Vec::new(),
        cluster_generation: 0,
        introduce: false,
        host: Some(host_and_process_info::info()),
        registrations_seen: state.registrations(),
        follows_doubling: true,
        follows_layers: true,
        followed_ms_ago: None,
        networks: Vec::new(),
    }
}

/// Re-registers at each new cluster generation, since a restored cluster issues tokens only to clients that have done
/// so (safety rule S19). A process that started without the MDMs (`resumed`) registers immediately. Ends on `shutdown`
/// or a permanent failure.
pub(super) struct Reregistration {
    pub(super) client: MdmClient,
    pub(super) config: SdcConfig,
    pub(super) state: State,
    pub(super) process: ProcessId,
    pub(super) addresses: Addresses,
    pub(super) volumes: Arc<MappedVolumes>,
    pub(super) cache_writer: Arc<CacheWriter>,
    pub(super) resumed: Arc<AtomicBool>,
}

impl Reregistration {
    /// Runs the loop, then returns the state so that the caller holds the directory lock until the process ends.
    pub(super) async fn run(mut self, mut watcher: map::Watcher, shutdown: Shutdown) -> State {
        loop {
            if !self.resumed.load(Ordering::Relaxed) {
                let ours = self.state.generation();
                let newer = |map: &Option<Arc<map::ClusterMap>>| map.as_ref().is_some_and(|map| map.generation > ours);
                tokio::select! {
                    () = shutdown.cancelled() => return self.state,
                    seen = watcher.wait_for(newer) => if seen.is_err() { return self.state },
                }
                warn!("the cluster was restored from a backup; registering again");
            }
            let registered = tokio::select! {
                () = shutdown.cancelled() => return self.state,
                registered = register(&self.client, &self.config, &mut self.state, self.process, &self.addresses) => registered,
            };
            match registered {
                Ok(registered) => {
                    self.volumes.engine().raise_boot(self.state.boot());
                    self.volumes.set_registered(registered.map);
                    self.cache_writer.record_registration(&self.state);
                }
                Err(error) => {
                    tracing::error!(error = &error as &dyn std::error::Error, "cannot register again with the MDM");
                    shutdown.cancel();
                    return self.state;
                }
            }
            if self.resumed.swap(false, Ordering::Relaxed) {
                info!(boot = self.state.boot(), "registered with the MDM after starting from the offline-start cache");
            }
        }
    }
}

fn registration_error(error: RegistrationError, config: &SdcConfig, dir: PathBuf) -> SdcError {
    let name = config.name.clone();
    match error {
        RegistrationError::OtherCluster { ours, theirs } => {
            let members = config.mdm.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            SdcError::OtherCluster { dir, ours, members, theirs }
        }
        RegistrationError::Refused { why } | RegistrationError::ReportFirst { why } => SdcError::Refused { name, why },
        RegistrationError::Superseded { why } => SdcError::Superseded { name, why },
    }
}

/// The source of IO tokens that requests them from the MDM leader.
pub(super) struct LeaderTokens {
    client: MdmClient,
    identity: Identity,
    takeover: Takeover,
    volumes: Arc<MappedVolumes>,
    /// Both are `None` for an NVMe host, which has no offline start and no attached devices.
    cache_writer: Option<Arc<CacheWriter>>,
    attachments: Option<Arc<Attachments>>,
}

impl LeaderTokens {
    /// Creates an IO token source that caches issued tokens, and signals `takeover` if another process of this SDC
    /// supersedes this one (safety rule S9).
    pub(super) const fn new(
        client: MdmClient,
        identity: Identity,
        takeover: Takeover,
        cache_writer: Arc<CacheWriter>,
        volumes: Arc<MappedVolumes>,
        attachments: Arc<Attachments>,
    ) -> Self {
        Self { client, identity, takeover, volumes, cache_writer: Some(cache_writer), attachments: Some(attachments) }
    }

    /// Creates the IO token source of an NVMe host. It signals `takeover` if the host's claim has ended.
    pub(super) const fn for_host(
        client: MdmClient,
        identity: Identity,
        takeover: Takeover,
        volumes: Arc<MappedVolumes>,
    ) -> Self {
        Self { client, identity, takeover, volumes, cache_writer: None, attachments: None }
    }

    async fn prepare_for_token(&self, volume: VolumeId, mapping: map::MappingIdentity) {
        if let Some(attachments) = &self.attachments {
            attachments.prepare_for_token(volume, mapping).await;
        }
    }

    async fn request_tokens(&self, volume_ids: Vec<u64>, plans: Vec<IoPlan>) -> anyhow::Result<IssueTokensReply> {
        let call = |connection, id| {
            let volume_ids = volume_ids.clone();
            let plans = plans.clone();
            let request = IssueTokensRequest {
                request: Some(id),
                sdc_id: self.identity.sdc.0,
                process_id: self.identity.process.as_bytes().to_vec(),
                volume_ids,
                plans,
                encrypts: true,
            };
            async move { TokensClient::new(connection).issue(request).await }
        };
        let reply = self.client.write(TOKEN_TIMEOUT, call).await.inspect_err(|error| {
            // The MDM says that another process has superseded this one. That went through the Raft log, so it is
            // authoritative.
            if error.reason() == Some(Reason::StaleEpoch) {
                self.takeover.declare(error.to_string());
            }
        });
        reply.context("requesting IO tokens from the MDM")
    }
}

impl TokenSource for LeaderTokens {
    async fn issue(&self, volumes: &[VolumeId]) -> anyhow::Result<Vec<VolumeToken>> {
        let requested_at = MonotonicTime::now();
        let reply = self.request_tokens(volumes.iter().map(|volume| volume.0).collect(), Vec::new()).await?;
        // Internal volumes are deleted every few seconds, often while their tokens are being requested.
        let is_export = |volume| self.volumes.get(VolumeId(volume)).0.is_some();
        for refusal in reply.refused.iter().filter(|refusal| is_export(refusal.volume_id)) {
            warn!(volume = refusal.volume_id, why = refusal.why, "the MDM refused an IO token for a volume");
        }
        for token in &reply.tokens {
            let mapping = map::MappingIdentity::new(token.mapped_epoch, token.writable_epoch);
            self.prepare_for_token(VolumeId(token.volume_id), mapping).await;
        }
        let issued = reply.tokens.into_iter().map(|token| {
            let key = <[u8; KEY_SIZE]>::try_from(&token.token_key[..])
                .context("the MDM sent an IO token key that is not 32 bytes long")?;
            Ok(VolumeToken { volume: VolumeId(token.volume_id), signed: token.token, key: TokenKey::from_bytes(key) })
        });
        let issued = issued.collect::<anyhow::Result<Vec<_>>>()?;
        if let Some(cache_writer) = &self.cache_writer {
            cache_writer.record_tokens(&issued, requested_at, reply.grace_s);
        }
        Ok(issued)
    }

    async fn issue_for(&self, plans: &[Plan]) -> anyhow::Result<Vec<TokenResult>> {
        let plan = |plan: &Plan| IoPlan {
            volume_id: plan.volume.0,
            device_id: plan.device.0,
            operation_id: plan.operation.0,
            write: plan.rights == Rights::ReadWrite,
            from_byte: plan.from.0,
            to_byte: plan.to.0,
        };
        let reply = self.request_tokens(Vec::new(), plans.iter().map(plan).collect()).await?;
        anyhow::ensure!(
            reply.planned.len() == plans.len(),
            "the MDM returned an unexpected number of per-io tokens ({})",
            reply.planned.len()
        );
        for (plan, token) in plans.iter().zip(&reply.planned) {
            let mapping = map::MappingIdentity::new(token.mapped_epoch, token.writable_epoch);
            self.prepare_for_token(plan.volume, mapping).await;
        }
        let planned = reply.planned.into_iter().map(|planned| match planned {
            PlannedToken { token, why, .. } if token.is_empty() => Err(why),
            PlannedToken { token, .. } => Ok(token),
        });
        Ok(planned.collect())
    }
}

/// The inputs of the task that sends the SDC's health reports to the MDM.
pub(super) struct HealthReportTask {
    /// Whether the last report found no leader, within a time that covers any election.
    pub(super) is_leaderless: Arc<AtomicBool>,
    pub(super) client: MdmClient,
    pub(super) identity: Identity,
    pub(super) name: String,
    pub(super) volumes: Arc<MappedVolumes>,
    pub(super) attachments: Arc<Attachments>,
    pub(super) nbd: NbdServer<MappedVolumes>,
    pub(super) unreachable: watch::Receiver<UnreachableServers>,
    pub(super) links: Prober,
    pub(super) map: map::Watcher,
}

impl HealthReportTask {
    /// Probes the servers and reports health until `shutdown`: periodically, and immediately when links, unreachable
    /// servers or missing volume keys change.
    pub(super) async fn run(self, shutdown: Shutdown) {
        let probing = links::follow_map(self.links.clone(), LinkEnd::Client(self.identity.sdc), self.map.clone());
        tokio::join!(self.report(shutdown.clone()), async {
            shutdown.run_until_cancelled(probing).await;
        });
    }

    async fn report(mut self, shutdown: Shutdown) {
        let networks = self.client.tls().networks().clone();
        let mut trouble = self.links.trouble();
        let mut paths = networks.changes();
        // The delay until the next health report. MDM leaders of older releases do not specify one.
        let mut next = Duration::ZERO;
        // Promise only an interval that the leader requested: a client that misses its promise is considered stale.
        let mut promised_ms = 0;
        let mut locked = BTreeMap::new();
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(next) => {}
                Ok(()) = self.unreachable.changed() => {}
                () = link_report_due(&mut trouble, next / 4) => {}
                () = link_report_due(&mut paths, next / 4) => {}
                () = self.volumes.locked_changed(&locked) => {}
                () = self.attachments.report_due() => {}
            }
            let unreachable = self.unreachable.borrow_and_update().clone();
            trouble.mark_unchanged();
            paths.mark_unchanged();
            let before = std::mem::replace(&mut locked, self.volumes.locked());
            for (volume, why) in locked.iter().filter(|(volume, _)| !before.contains_key(volume)) {
                warn!(%volume, "cannot open a mapped volume: {why}");
            }
            let has_connections = self.nbd.connections() > 0;
            let installed = program::report().await.map(|it| InstalledProgram { has_connections, ..it });
            let report = HealthReport {
                program: installed,
                kind: ComponentKind::Sdc.into(),
                id: self.identity.sdc.0,
                name: self.name.clone(),
                process_id: self.identity.process.as_bytes().to_vec(),
                metrics: metrics(&self),
                wall_ms: 0,
                next_ms: promised_ms,
                follows_layers: true,
                unreached: Vec::new(),
                links: Vec::new(),
                paths: networks.reports(),
                map_revision: self.map.borrow().as_ref().map(|map| map.revision.0),
                waiting: waiting_io(&self.volumes, &self.attachments),
                failed: failed_io(&self.attachments),
                disk: None,
                disks: Vec::new(),
                problems: None,
                unreached_witness_ids: Vec::new(),
                export_failure: pflex_common::telemetry::export_failure(),
                volume_keys: Some(pb::VolumeKeyReport {
                    fingerprints: self.volumes.keys().fingerprints(),
                    locked: locked.len() as u32,
                    locked_volume_ids: locked.keys().take(MAX_LOCKED).map(|volume| volume.0).collect(),
                    why: locked.values().next().cloned().unwrap_or_default(),
                }),
            };
            let call = |connection| {
                // Build the health report for each attempt, since it may have waited for an MDM leader.
                let report = HealthReport {
                    wall_ms: wall_ms(),
                    unreached: detect_unreachable_sds::report(&unreachable),
                    links: [self.client.link_reports(), self.links.messages()].concat(),
                    ..report.clone()
                };
                async move { LivenessClient::new(connection).report(report).await }
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                outcome = self.client.read(CallTimeouts::within(REPORT_INTERVAL / 2), call) => {
                    let is_asked = outcome.is_ok();
                    let is_answered = is_asked || matches!(outcome, Err(MdmError::Refused(_)));
                    self.is_leaderless.store(!is_answered, Ordering::Relaxed);
                    if let Ok(reply) = &outcome {
                        self.links.share_with(reply.clients);
                        networks.share_with(reply.clients);
                        program::follow(reply);
                    }
                    next = next_report_delay(outcome);
                    promised_ms = if is_asked && next < REPORT_INTERVAL { next.as_millis() as u64 } else { 0 };
                }
            }
        }
    }
}

/// Waits until the state of a link has changed, but at least for `gap`.
async fn link_report_due<T>(trouble: &mut watch::Receiver<T>, gap: Duration) {
    tokio::time::sleep(gap).await;
    drop(trouble.changed().await);
}

/// Returns the delay until the next health report. IO does not depend on reports, so a failure is only logged at debug
/// level.
fn next_report_delay(outcome: Result<pb::HealthReportReply, MdmError>) -> Duration {
    match outcome {
        Ok(reply) if reply.next_ms > 0 => Duration::from_millis(reply.next_ms).min(REPORT_INTERVAL),
        Ok(_) => REPORT_INTERVAL,
        Err(error) => {
            debug!(%error, "cannot send the health report to the MDM");
            RETRY_INTERVAL
        }
    }
}

/// Returns the volumes whose IO has waited longest, for the SDC's health report to the MDM.
fn waiting_io(volumes: &MappedVolumes, attachments: &Attachments) -> Vec<pb::WaitingIo> {
    let volumes = volumes.application_volumes();
    let waiting = volumes.iter().filter_map(|volume| {
        let (waited, why) = attachments.long_disconnection(volume.id()).or_else(|| volume.statistics().long_wait())?;
        Some(pb::WaitingIo { volume_id: volume.id().0, for_ms: waited.as_millis() as u64, why })
    });
    let mut waiting: Vec<_> = waiting.collect();
    waiting.sort_by_key(|io| std::cmp::Reverse(io.for_ms));
    waiting.truncate(MAX_WAITING);
    waiting
}

fn failed_io(attachments: &Attachments) -> Vec<pb::WaitingIo> {
    let describe = |it: pb::Attachment| pb::WaitingIo {
        volume_id: it.volume_id,
        for_ms: 0,
        why: format!("IO on {} fails: {}", it.path, it.reason),
    };
    attachments.failed().into_iter().take(MAX_WAITING).map(describe).collect()
}

fn metrics(HealthReportTask { volumes, attachments, nbd, .. }: &HealthReportTask) -> Vec<Metric> {
    let mut reads = 0;
    let mut writes = 0;
    let mut retries = 0;
    let mut errors = 0;
    for volume in volumes.application_volumes() {
        let statistics = volume.statistics();
        reads += statistics.reads.load(Ordering::Relaxed);
        writes += statistics.writes.load(Ordering::Relaxed);
        retries += statistics.retries.load(Ordering::Relaxed);
        errors += statistics.errors.load(Ordering::Relaxed);
    }
    let metric = |name: &str, value: u64| Metric { name: name.to_owned(), value: value as f64 };
    let own = vec![
        metric("pflex.sdc.reads", reads),
        metric("pflex.sdc.writes", writes),
        metric("pflex.sdc.retries", retries),
        metric("pflex.sdc.errors", errors),
        metric("pflex.sdc.nbd_connections", nbd.connections() as u64),
        metric("pflex.sdc.nbd_max_connections", nbd.limits().max_connections as u64),
        metric("pflex.sdc.attachments", attachments.count() as u64),
    ];
    own.into_iter().chain(host_and_process_info::process_metrics()).collect()
}
