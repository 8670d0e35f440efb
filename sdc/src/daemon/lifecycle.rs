//! The SDC process lifecycle: bind ports, register, watch the map, serve applications, and shut down in the order
//! described in the parent module.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use pflex_common::clock::MonotonicTime;
use pflex_common::map;
use pflex_common::mdm::MdmClient;
use pflex_common::net::{self, TlsContext};
use pflex_common::registration::Takeover;
use pflex_common::shutdown::Shutdown;
use pflex_common::telemetry;
use pflex_common::tls_pem_files::{self, ClientCertificates};
use pflex_proto::ids::{ProcessId, SdcId};
use pflex_proto::pb::ComponentKind;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::rustls::ServerConfig;
use tracing::{info, warn};

use super::{
    Embedding, HostClients, MappedVolumes, NbdTls, SdcConfig, SdcError, Worker, WorkerInputs,
    cluster_id_and_boot_count::State,
    detect_unreachable_sds, exports, health_and_stats_services, io_rates,
    io_runtime_and_ports::DataPlane,
    mdm_requests::{self, Addresses},
    nvme_gateway, offline_cache,
    wrapping_key_reload::WrappingKeys,
};
use crate::{
    attach::{self, AttachServer, Attachments},
    engine::{Engine, Identity, IoTimeouts, Routes, TokenKeeper, UnflushedMarks},
    nbd::{NbdServer, ServerLimits},
};

/// How long running IO requests may take to finish when the SDC shuts down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for an MDM before starting from the cached cluster map and IO tokens. Longer than most elections.
const RESUME_AFTER: Duration = Duration::from_secs(1);

pub(super) async fn serve(
    config: SdcConfig,
    tls: TlsContext,
    embedding: Option<Embedding>,
    worker: Option<Worker>,
    shutdown: Shutdown,
) -> Result<(), SdcError> {
    // A child cancellation token, because this process also shuts itself down if another registers as the same client.
    let shutdown = shutdown.child_token();
    // Cancelled once the stopping SDC has finished its running IO, or when this function returns early.
    let idle = Shutdown::new();
    let _at_return = idle.clone().drop_guard();
    let mut state = State::open(&config.data_dir)?;
    // Only after the directory is locked: a refused second client must not rename the process's telemetry.
    telemetry::set_attribute(telemetry::INSTANCE, &config.name);
    let certificates = config.nbd_tls.as_ref().map(|NbdTls { certificates, verify_clients }| {
        tls_pem_files::server(
            certificates,
            if *verify_clients { ClientCertificates::Required } else { ClientCertificates::NotRequested },
        )
    });
    let certificates = certificates.transpose()?;
    if config.serves_other_hosts_in_plain_text() {
        warn!(
            address = %config.nbd.listen,
            "NBD has no TLS: anyone who can reach its port can use the volumes; set `nbd_tls`"
        );
    }
    let keys = WrappingKeys::load(config.volume_key_file.clone())?;
    let data = match &embedding {
        Some(embedding) => DataPlane::borrowed(embedding.data.clone()),
        None => DataPlane::start(config.data_threads)?,
    };
    let Ports { nbd, unix, attach, management, control } =
        Ports::bind(&config, &data, &tls, embedding.is_none()).await?;
    pflex_common::readiness_signal::announce_listening();
    let addresses = Addresses::bound(&config, nbd.as_ref(), control.first(), management.first());

    // Persist the MDM members: the configured ones may all have been replaced by the next start.
    let members_file = config.data_dir.join(MdmClient::MEMBERS_FILE);
    let client = MdmClient::with_members_file(format!("sdc {}", config.name), config.mdm.clone(), members_file, &tls);
    let (health, health_service) = health_and_stats_services::health().await;
    let reporter = telemetry::logs::Reporter::new(ComponentKind::Sdc, config.name.clone(), client.clone());
    let management_task = tokio::spawn(health_and_stats_services::serve_health(
        net::incoming(control, &tls),
        reporter,
        health_service.clone(),
        shutdown.clone(),
    ));

    let (identity, cache, registered) = tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        Err(unknown) = mdm_requests::check_client_exists(&client, &config), if embedding.is_some() => return Err(unknown),
        known = identify(&client, &config, &mut state, &addresses) => known?,
    };
    let map = cache.as_ref().map(|cache| cache.map.clone());
    let mut watcher = map::watch_from(map, client.clone(), ComponentKind::Sdc, identity.sdc.0, idle.clone());
    tokio::select! {
        () = shutdown.cancelled() => return Ok(()),
        first = watcher.wait_for(Option::is_some) => if first.is_err() { return Ok(()) },
    }
    let keeper = Arc::new(TokenKeeper::default());
    let engine = engine(&config, &tls, identity, &data);
    let volumes = Arc::new(MappedVolumes::new(engine, Arc::clone(&keeper), identity.sdc, keys.clone()));
    if let Some(version) = registered {
        volumes.set_registered(version);
    }
    if let Some(cache) = &cache {
        cache.tokens().for_each(|token| keeper.resume(token));
    }
    volumes.apply_map(watcher.borrow_and_update().as_deref());
    let attachments = Attachments::new(Arc::clone(&volumes), config.data_dir.clone());
    if attach.is_some() {
        attachments.restore().await;
    }

    let server = nbd_server(&config, &tls, certificates, Arc::clone(&volumes));
    let hosts = HostClients {
        mdm: client.clone(),
        cluster: identity.cluster,
        gateway: Arc::clone(&volumes),
        map: watcher.clone(),
        tls: tls.clone(),
    };
    let takeover = Takeover::default();
    let resumed = Arc::new(AtomicBool::new(cache.is_some()));
    let follower = TaskInputs {
        client: client.clone(),
        config: config.clone(),
        identity,
        state,
        addresses,
        cache,
        resumed: Arc::clone(&resumed),
        watcher: watcher.clone(),
        keeper,
        volumes: Arc::clone(&volumes),
        attachments: Arc::clone(&attachments),
        nbd: server.clone(),
        takeover: takeover.clone(),
    };
    let Tasks { generations, is_leaderless, unreachable, mut others } = follower.start(&data, &shutdown, &idle);
    others.push(management_task);
    others.push(tokio::spawn(keys.clone().reload_periodically(shutdown.clone())));

    let rates = io_rates::Rates::default();
    others.push(tokio::spawn(rates.clone().sample_periodically(Arc::clone(&volumes), shutdown.clone())));
    let management_service = health_and_stats_services::Management {
        volumes: Arc::clone(&volumes),
        nbd: server.clone(),
        attachments: Arc::clone(&attachments),
        sdc: identity.sdc,
        rates,
        resumed,
        is_leaderless,
        started: Instant::now(),
        unreachable,
        map: watcher,
        mdm: client.clone(),
    };
    let _published = management_service.publish();
    others.push(tokio::spawn(health_and_stats_services::serve(
        net::incoming(management, &tls),
        health_service,
        management_service,
        shutdown.clone(),
    )));

    let mut serving =
        Vec::from_iter(nbd.map(|nbd| data.runtime().spawn(server.clone().serve_tcp(nbd, shutdown.clone()))));
    if let Some(listener) = attach {
        let server = AttachServer::new(attachments, config.name.clone(), identity.cluster, server.limits());
        serving.push(data.runtime().spawn(server.serve(listener, shutdown.clone())));
    }
    if let Some(unix) = unix {
        serving.push(data.runtime().spawn(server.serve_unix(unix, shutdown.clone())));
    }
    if embedding.is_none() {
        serving.push(data.runtime().spawn(nvme_gateway::run(hosts, config.busy_poll, shutdown.clone())));
    }
    health_and_stats_services::set_serving(&health).await;
    if let Some(worker) = worker {
        let volumes = Arc::clone(volumes.internal());
        let inputs = WorkerInputs { mdm: client, sdc: identity.sdc, cluster: identity.cluster, volumes, keys };
        serving.push(tokio::spawn(worker(inputs, shutdown.clone())));
    }
    if let Some(embedding) = embedding
        && embedding.ready.send(Arc::clone(&volumes)).is_ok()
    {
        shutdown.cancelled().await;
    }
    for task in serving {
        // A task's panic is already logged; continue the orderly shutdown.
        let _ = task.await;
    }
    // All writers have stopped, so flush. Writes that cannot be flushed now stay recorded on disk, and the first FLUSH
    // after a restart covers them (safety rule S14).
    let engine = Arc::clone(volumes.engine());
    let settled = data.runtime().spawn(async move { tokio::time::timeout(DRAIN_TIMEOUT, engine.flush_all()).await });
    let _ = settled.await;
    idle.cancel();
    let _locked = generations.await;
    for task in others {
        let _ = task.await;
    }
    volumes.engine().close_all();
    if let Some(path) = &config.nbd_socket {
        let _ = std::fs::remove_file(path);
    }
    attach::remove_socket(&config.data_dir);
    if let Some(why) = takeover.why() {
        offline_cache::remove(&config.data_dir);
        return Err(SdcError::Superseded { name: config.name, why: why.to_owned() });
    }
    info!("SDC stopped");
    Ok(())
}

/// The SDC's listening sockets, bound before the cluster is contacted.
struct Ports {
    nbd: Option<TcpListener>,
    unix: Option<UnixListener>,
    attach: Option<UnixListener>,
    management: net::Listener,
    control: net::Listener,
}

impl Ports {
    async fn bind(
        config: &SdcConfig,
        data: &DataPlane,
        tls: &net::TlsContext,
        serves_nbd: bool,
    ) -> Result<Self, SdcError> {
        Ok(Self {
            nbd: if serves_nbd { Some(data.listen(config.nbd.listen.clone()).await?) } else { None },
            unix: config.nbd_socket.clone().map(|path| data.listen_unix(path)).transpose()?,
            attach: if serves_nbd { Self::bind_attach(config, data) } else { None },
            management: net::listen_on_all("SDC management", &config.management.listen, tls.networks()).await?,
            control: net::listen_on_all("SDC control", &config.control.listen, tls.networks()).await?,
        })
    }

    /// A failure is not fatal: NBD exports also work with a data directory that cannot hold a socket.
    fn bind_attach(config: &SdcConfig, data: &DataPlane) -> Option<UnixListener> {
        let bound = data.enter(|| attach::listen(&config.data_dir));
        let dir = config.data_dir.display();
        bound
            .inspect_err(|error| warn!(%dir, %error, "cannot create the attach socket; volumes cannot be attached"))
            .ok()
    }
}

/// Determines this process's identity. A start without the MDMs reuses the process id in the cached IO tokens; any
/// other start registers as a new process, and also returns the version of the map that has the registration.
async fn identify(
    client: &MdmClient,
    config: &SdcConfig,
    state: &mut State,
    addresses: &Addresses,
) -> Result<(Identity, Option<offline_cache::OfflineCache>, Option<exports::MapVersion>), SdcError> {
    let cache = cache_if_no_mdm_answers(client, config, state).await;
    let process = cache.as_ref().map_or_else(|| ProcessId(uuid::Uuid::new_v4()), |cache| cache.owner.process);
    let (cluster, sdc, registered) = match &cache {
        Some(cache) => (cache.owner.cluster, SdcId(cache.owner.sdc), None),
        None => {
            // The cached IO tokens belong to the process that this registration replaces, and must not be used again.
            offline_cache::remove(&config.data_dir);
            let registered = mdm_requests::register(client, config, state, process, addresses).await?;
            (registered.cluster, registered.sdc, Some(registered.map))
        }
    };
    telemetry::set_attribute(telemetry::CLUSTER, cluster);
    let boot = state.boot();
    if cache.is_some() {
        client.set_cluster(cluster);
        client.set_generation(state.generation());
        warn!(
            %sdc, %cluster, boot, nbd = %addresses.nbd,
            "no MDM answers; starting from the cached map and tokens (cluster map, IO tokens)"
        );
    } else {
        info!(%sdc, %cluster, boot, nbd = %addresses.nbd, "SDC registered");
    }
    Ok((Identity { cluster, sdc, process, boot }, cache, registered))
}

/// Returns the cached cluster map and IO tokens if they are usable and no MDM answers.
async fn cache_if_no_mdm_answers(
    client: &MdmClient,
    config: &SdcConfig,
    state: &State,
) -> Option<offline_cache::OfflineCache> {
    match offline_cache::OfflineCache::load(state, MonotonicTime::now()) {
        Ok(cache) => {
            let answered =
                tokio::time::timeout(RESUME_AFTER, mdm_requests::wait_for_mdm(client, config, state)).await.is_ok();
            (!answered).then_some(cache)
        }
        Err(offline_cache::CacheError::Missing) => None,
        Err(why) => {
            info!(%why, "cannot use the offline-start cache; this start needs an MDM");
            None
        }
    }
}

fn engine(config: &SdcConfig, tls: &TlsContext, identity: Identity, data: &DataPlane) -> Arc<Engine> {
    let timeouts = IoTimeouts { io_deadline: config.io_deadline, full_wait: config.full_wait, ..IoTimeouts::default() };
    data.enter(|| {
        Engine::new(identity, timeouts, Arc::new(Routes::new(tls)), UnflushedMarks::in_dir(config.data_dir.clone()))
    })
}

fn nbd_server(
    config: &SdcConfig,
    tls: &TlsContext,
    certificates: Option<Arc<ServerConfig>>,
    volumes: Arc<MappedVolumes>,
) -> NbdServer<MappedVolumes> {
    let limits = ServerLimits {
        max_connections: config.nbd_max_connections,
        drain_timeout: DRAIN_TIMEOUT,
        busy_poll: config.busy_poll,
        own_user_only: config.nbd_own_user_only,
        trust_loopback: tls.trusts_loopback(),
        ..ServerLimits::default()
    };
    let server = NbdServer::new(volumes, limits);
    match certificates {
        Some(certificates) => server.with_tls(certificates),
        None => server,
    }
}

/// The inputs of the background tasks: map watch, token renewal, re-registration and health reports.
struct TaskInputs {
    client: MdmClient,
    config: SdcConfig,
    identity: Identity,
    state: State,
    addresses: Addresses,
    cache: Option<offline_cache::OfflineCache>,
    /// Whether the process started from cached state, without the MDMs, and has not registered yet.
    resumed: Arc<AtomicBool>,
    watcher: map::Watcher,
    keeper: Arc<TokenKeeper>,
    volumes: Arc<MappedVolumes>,
    attachments: Arc<Attachments>,
    nbd: NbdServer<MappedVolumes>,
    takeover: Takeover,
}

/// The SDC's running background tasks, started from [`TaskInputs`].
struct Tasks {
    is_leaderless: Arc<AtomicBool>,
    /// The task that registers again after a cluster restore. Yields the state that holds the data directory's lock.
    generations: JoinHandle<State>,
    /// The servers that this client does not reach.
    unreachable: watch::Receiver<detect_unreachable_sds::UnreachableServers>,
    others: Vec<JoinHandle<()>>,
}

impl TaskInputs {
    /// Starts the tasks. Those needed to drain IO run until `idle`, the others until `shutdown`.
    fn start(self, data: &DataPlane, shutdown: &Shutdown, idle: &Shutdown) -> Tasks {
        let Self {
            client,
            config,
            identity,
            state,
            addresses,
            cache,
            resumed,
            watcher,
            keeper,
            volumes,
            attachments,
            nbd,
            takeover,
        } = self;
        let Identity { cluster, sdc, process, .. } = identity;
        let owner = offline_cache::Owner::new(&state, cluster, sdc, process);
        let cache_writer = offline_cache::CacheWriter::new(config.data_dir.clone(), owner, cache.as_ref());
        let ended = tokio::spawn({
            let takeover = takeover.clone();
            let shutdown = shutdown.clone();
            async move {
                tokio::select! {
                    () = shutdown.cancelled() => {}
                    () = takeover.declared() => shutdown.cancel(),
                }
            }
        });
        let source = mdm_requests::LeaderTokens::new(
            client.clone(),
            identity,
            takeover,
            Arc::clone(&cache_writer),
            Arc::clone(&volumes),
            Arc::clone(&attachments),
        );
        let tokens = data.runtime().spawn({
            let idle = idle.clone();
            async move { keeper.run(source, idle).await }
        });
        let (unreachable_sender, unreachable) = watch::channel(detect_unreachable_sds::UnreachableServers::default());
        let is_leaderless = Arc::default();
        let links = pflex_common::links::Prober::new(client.tls().networks());
        let reporting = mdm_requests::HealthReportTask {
            is_leaderless: Arc::clone(&is_leaderless),
            client: client.clone(),
            identity,
            name: config.name.clone(),
            volumes: Arc::clone(&volumes),
            attachments,
            nbd,
            unreachable: unreachable.clone(),
            links: links.clone(),
            map: watcher.clone(),
        };
        let registrations = mdm_requests::Reregistration {
            client,
            config,
            state,
            process,
            addresses,
            volumes: Arc::clone(&volumes),
            cache_writer: Arc::clone(&cache_writer),
            resumed,
        };
        let generations = tokio::spawn(registrations.run(watcher.clone(), shutdown.clone()));
        let cache_writer = tokio::spawn(cache_writer.run(watcher.clone(), idle.clone()));
        let reports = tokio::spawn(reporting.run(shutdown.clone()));
        let engine = Arc::clone(volumes.engine());
        let reachability_task = tokio::spawn(detect_unreachable_sds::monitor(
            engine,
            watcher.clone(),
            links,
            unreachable_sender,
            shutdown.clone(),
        ));
        let exports_task = tokio::spawn(exports::follow(volumes, watcher, idle.clone()));
        Tasks {
            generations,
            is_leaderless,
            unreachable,
            others: vec![ended, tokens, cache_writer, reports, reachability_task, exports_task],
        }
    }
}
