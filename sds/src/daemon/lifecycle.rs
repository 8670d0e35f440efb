//! One run of the server, phase by phase: it binds its ports, learns its identity, opens and registers its devices,
//! starts the data threads and background tasks, serves until it must stop or restart, and closes its devices.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_common::{
    clock::MonotonicTime,
    map,
    mdm::{CallTimeouts, MdmClient},
    net::{self, Listener, TlsContext},
    registration::{Takeover, advertised_address},
    shutdown::Shutdown,
    telemetry,
};
use pflex_links::LinkEnd;
use pflex_proto::{
    ids::{ClusterId, DeviceId, DeviceUuid, ProcessId, Revision, SdsId},
    pb::{Addresses, ComponentKind, LeaveRequest},
    rpc,
};
use tokio::{sync::mpsc, task::JoinSet};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::{info, warn};

use super::{
    ExitReason, Reload, ReopenState, SdsConfig, SdsError, Server,
    cluster_id_and_generation::Identity,
    data_port,
    devices::{
        self, data_dir::UsedDevices, hot_add, hung_data_thread_watchdog, reopen_all_on_write_error,
        serving_and_refused_list, start_data_thread,
    },
    grpc_ports, health_report_and_stats, heartbeat, mdm_reports,
    memory::{self, MemoryLimit},
    recovery::map_catalog,
    registration::{self, Registration},
    snapshot_barrier_relay,
};
use crate::{publish_device_metrics, store::OpenError, worker::DeviceHandle};

/// Capacity of the queue of reports from the data threads to the MDM: enough for a configuration proposal from every PG
/// of every device.
const MAX_REPORTS: usize = 4096;

/// The pause between two attempts to open devices that are all locked.
const LOCK_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Timeout for closing the devices when they must be reopened or this process has been superseded.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for handing the PGs over to other servers at shutdown.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a stopping server checks whether its data threads have confirmed the cluster map that hands its
/// PGs over.
const CONFIRM_POLL: Duration = Duration::from_millis(10);

/// Runs the storage server until `shutdown`, or until all its devices must be reopened.
pub(super) async fn serve(
    config: SdsConfig,
    tls: &TlsContext,
    reload: &mut Reload,
    shutdown: Shutdown,
    ReopenState { entries, to_reinitialize, backoff }: &mut ReopenState,
) -> Result<ExitReason, SdsError> {
    telemetry::set_attribute(telemetry::INSTANCE, &config.name);
    let process = ProcessId(uuid::Uuid::new_v4());
    let ports = Ports::bind(&config, tls).await?;
    pflex_common::readiness_signal::announce_listening();
    let LocalState { mut identity, client, is_database_missing, silent } = tokio::select! {
        () = shutdown.cancelled() => return Ok(ExitReason::Stopped),
        loaded = LocalState::load(&config, tls, to_reinitialize) => loaded?,
    };
    let addresses = ports.addresses(&config);
    let registration = Registration {
        config: &config,
        client: &client,
        process,
        addresses,
        offered_to: 0.into(),
        open_catalogs: Default::default(),
    };

    let memory = MemoryLimit::detect(&config);
    let opened_at = MonotonicTime::now();
    let (cluster, id, devices::Devices { open, refused, database }, known) = tokio::select! {
        () = shutdown.cancelled() => return Ok(ExitReason::Stopped),
        opened = open(&registration, &mut identity, is_database_missing, silent, to_reinitialize, memory) => opened?,
    };
    telemetry::set_attribute(telemetry::CLUSTER, cluster);
    let registration::RegisteredDevices { ids, registered, generation, rows } = known;
    to_reinitialize.retain(|uuid| open.iter().all(|device| device.opened.superblock.uuid != *uuid));
    let (reports, report_queue) = mpsc::channel(MAX_REPORTS);
    let common = start_data_thread::DataThreadSettings {
        cluster,
        sds: id,
        generation,
        opened_at,
        registered,
        busy_poll: config.busy_poll,
        restore_grace: config.restore_grace,
        seal_age: config.seal_age,
        tls: tls.clone(),
        reports: reports.clone(),
    };
    let handles = start_devices(&config.name, common, ids, open)?;
    let server = Arc::new(Server {
        name: config.name.clone(),
        id,
        process,
        client: client.clone(),
        inventory: serving_and_refused_list::DeviceInventory::new(handles, refused),
        memory,
        started: Instant::now(),
        takeover: Takeover::default(),
        log_time: heartbeat::SharedLogTime::default(),
        grace: super::grace::Grace::new(cluster, id, generation),
        generation,
        restored: CancellationToken::new(),
        stopping: CancellationToken::new(),
        leader: Default::default(),
        links: pflex_common::links::Prober::new(tls.networks()),
    });

    let _published = publish_device_metrics::publish(&server);
    // The cluster map watch outlives `shutdown`: a stopping server follows the map until other servers have taken over
    // its PGs.
    let until = Shutdown::new();
    let watching = until.clone().drop_guard();
    let watcher = map::watch(server.client.clone(), ComponentKind::Sds, id.0, until);
    let watcher = match is_database_missing {
        true => watcher,
        false => map_catalog::CatalogWriter::new(&config.data_dir, id, (generation, registered)).spawn(watcher),
    };
    let tasks = start_tasks(&server, &config, &watcher, ports.data);
    let reporting = tokio::spawn(mdm_reports::run(Arc::clone(&server), report_queue, watcher.clone()));
    let reporting = AbortOnDropHandle::new(reporting);
    let map = watcher.clone();
    let device_adder = hot_add::HotAdd {
        server: &server,
        config: &config,
        database,
        registration,
        identity: &mut identity,
        rows,
        registered,
        reports,
        watcher,
        entries,
        to_reinitialize,
        reopenings: Default::default(),
    };
    let reporter = telemetry::logs::Reporter::new(ComponentKind::Sds, config.name.clone(), server.client.clone());
    let grpc = grpc_ports::serve(Arc::clone(&server), map, reporter, ports.control, ports.management).await;
    let grpc = grpc.map_err(SdsError::Threads)?;
    let mut reopen_reason = None;
    let superseded = tokio::select! {
        () = shutdown.cancelled() => None,
        why = reopen_all_on_write_error::wait_until_needed(&server, backoff) => {
            reopen_reason = Some(ExitReason::PgsStuck(why));
            None
        }
        () = server.takeover.declared() => server.takeover.why().map(ToOwned::to_owned),
        () = server.restored.cancelled() => None,
        why = device_adder.run(reload) => {
            reopen_reason = Some(ExitReason::DevicesAvailable(why));
            None
        }
    };
    let has_handed_over = shutdown.is_cancelled() && superseded.is_none() && hand_over_pgs(&server).await;
    drop(watching);
    let reason = StopReasons { reopen_reason, superseded }.shut_down(&server, &shutdown, tasks, grpc).await?;
    if has_handed_over {
        // The last report of token usage follows the end of the data threads.
        drop(tokio::time::timeout(HANDOVER_TIMEOUT, reporting).await);
    }
    Ok(reason)
}

/// The listeners of the process, which are bound before anything else happens.
struct Ports {
    data: Listener,
    control: Listener,
    management: Listener,
}

impl Ports {
    async fn bind(config: &SdsConfig, tls: &TlsContext) -> Result<Self, SdsError> {
        Ok(Self {
            data: net::listen_on_all("SDS data", &config.data.listen, tls.networks()).await?,
            control: net::listen_on_all("SDS control", &config.control.listen, tls.networks()).await?,
            management: net::listen_on_all("SDS management", &config.management.listen, tls.networks()).await?,
        })
    }

    /// Returns the addresses to advertise for these ports.
    fn addresses(&self, config: &SdsConfig) -> Addresses {
        Addresses {
            data: advertised_address(&config.data, self.data.first()).to_string(),
            control: advertised_address(&config.control, self.control.first()).to_string(),
            management: advertised_address(&config.management, self.management.first()).to_string(),
            ..Default::default()
        }
    }
}

/// The server's local state, before it has contacted any MDM.
struct LocalState {
    identity: Identity,
    client: MdmClient,
    /// Devices wait for `sds_local.db`, so nothing is written to the data directory.
    is_database_missing: bool,
    /// The disks that have not answered.
    silent: Vec<PathBuf>,
}

impl LocalState {
    async fn load(config: &SdsConfig, tls: &TlsContext, reinitialize: &BTreeSet<DeviceUuid>) -> Result<Self, SdsError> {
        let devices = UsedDevices::inspect(config).await;
        let is_database_missing = devices.miss_database(config, reinitialize);
        let identity = Identity::load(&config.data_dir, &devices, is_database_missing)?;
        let name = format!("sds {}", config.name);
        let members = config.mdm.clone();
        let client = match is_database_missing {
            true => MdmClient::new(name, members, tls),
            // The MDM client persists the list of MDMs, because all configured ones may have been replaced by the next
            // start.
            false => MdmClient::with_members_file(name, members, config.data_dir.join(MdmClient::MEMBERS_FILE), tls),
        };
        Ok(Self { identity, client, is_database_missing, silent: devices.silent })
    }
}

/// Opens the devices between the two registration steps: after introducing the server, before registering its devices.
async fn open(
    registration: &Registration<'_>,
    identity: &mut Identity,
    is_database_missing: bool,
    mut silent: Vec<PathBuf>,
    reinitialize: &BTreeSet<DeviceUuid>,
    memory: MemoryLimit,
) -> Result<(ClusterId, SdsId, devices::Devices, registration::RegisteredDevices), SdsError> {
    loop {
        let context = devices::OpenContext {
            to_reinitialize: reinitialize.clone(),
            memory: Some(memory.budget_at_open(registration.config.devices.len())),
            silent: std::mem::take(&mut silent),
            ..registration.introduce(identity).await?
        };
        match devices::open_all(registration.config, &context, is_database_missing).await {
            // The last write of a killed server holds the lock for as long as its disk stalls. A registration would
            // displace a server that is still running.
            Err(SdsError::Device { path, source: OpenError::Busy { .. } }) if !context.mdm_records.is_empty() => {
                warn!(path = %path.display(), "waiting until the device is released");
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
            }
            opened => {
                let mut devices = opened?;
                let known = registration.register_devices(identity, &mut devices).await?;
                return Ok((context.cluster, context.sds, devices, known));
            }
        }
    }
}

fn start_devices(
    name: &str,
    common: start_data_thread::DataThreadSettings,
    ids: Vec<DeviceId>,
    open: Vec<devices::OpenDevice>,
) -> Result<Vec<DeviceHandle>, SdsError> {
    let start = |(device, open): (DeviceId, devices::OpenDevice)| {
        let emptied = open.opened.reinitialized;
        let replayed = open.opened.replayed_groups;
        let handle = common.start(device, open)?;
        info!(sds = %name, %device, incarnation = %handle.own.incarnation, emptied, replayed, "device in service");
        Ok(handle)
    };
    ids.into_iter().zip(open).map(start).collect()
}

/// Starts the background tasks that run alongside the data threads.
fn start_tasks(server: &Arc<Server>, config: &SdsConfig, watcher: &map::Watcher, data: Listener) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for device in server.devices().iter() {
        tasks.spawn(start_data_thread::feed_maps(Arc::clone(server), device.clone(), watcher.clone()));
    }
    tasks.spawn(devices::file_watch::run(Arc::clone(server), devices::local_db(config)));
    tasks.spawn(hung_data_thread_watchdog::run(Arc::clone(server)));
    tasks.spawn(health_report_and_stats::sample_rates(Arc::clone(server)));
    tasks.spawn(memory::redistribute(Arc::clone(server)));
    tasks.spawn(data_port::run(Arc::clone(server), data, watcher.clone()));
    tasks.spawn(pflex_common::links::follow_map(server.links.clone(), LinkEnd::Server(server.id), watcher.clone()));
    tasks.spawn(heartbeat::run(Arc::clone(server)));
    tasks.spawn(super::grace::run(Arc::clone(server), watcher.clone()));
    tasks.spawn(super::grace::rehearsal::run(Arc::clone(server), watcher.clone()));
    tasks.spawn(snapshot_barrier_relay::run(Arc::clone(server), watcher.clone()));
    let (disk_sender, disks) = tokio::sync::watch::channel(devices::disk_health::Disks::new());
    tasks.spawn(devices::disk_health::run(Arc::clone(server), disk_sender));
    tasks.spawn(health_report_and_stats::report(Arc::clone(server), disks));
    tasks
}

/// Hands this server's PGs over to other servers before it stops, so that the stop is not counted as a failure and no
/// client waits. An MDM leader that does not answer, or is too old to support this, detects the stop like any failure.
/// Returns whether the handover has finished.
async fn hand_over_pgs(server: &Server) -> bool {
    server.stopping.cancel();
    let request = LeaveRequest { sds_id: server.id.0, process_id: server.process.as_bytes().to_vec() };
    let left = async {
        let without =
            server.client.call(CallTimeouts::within(HANDOVER_TIMEOUT), rpc::Liveness::leave, &request).await?.revision;
        while !server.devices().iter().all(|device| device.counters.has_handed_over(Revision(without))) {
            tokio::time::sleep(CONFIRM_POLL).await;
        }
        Ok::<_, pflex_common::mdm::MdmError>(())
    };
    let outcome = tokio::time::timeout(HANDOVER_TIMEOUT, left).await;
    match &outcome {
        Ok(Ok(())) => info!(sds = %server.name, "handed the placement groups over to other servers"),
        Ok(Err(error)) => {
            info!(
                sds = %server.name, %error,
                "stopping without a handover of this server's primaries: cannot notify the MDM"
            )
        }
        Err(_elapsed) => info!(sds = %server.name, "stopping before the handover to other servers has finished"),
    }
    matches!(outcome, Ok(Ok(())))
}

/// Why the server stops serving, other than a requested shutdown or a cluster restore (`Server::restored`).
struct StopReasons {
    /// Set if the server stops serving in order to reopen its devices.
    reopen_reason: Option<ExitReason>,
    /// Another process has registered as this server.
    superseded: Option<String>,
}

impl StopReasons {
    /// Closes the devices, and then the server's background tasks and ports.
    async fn shut_down(
        self,
        server: &Server,
        shutdown: &Shutdown,
        mut tasks: JoinSet<()>,
        grpc: [grpc_ports::GrpcPort; 2],
    ) -> Result<ExitReason, SdsError> {
        let Self { reopen_reason, superseded } = self;
        // Stop the data threads before closing the listeners: a refused connection is taken as proof that this server
        // no longer serves IO, and starts failover (safety rule S8).
        let reopens = (reopen_reason.is_some() || server.restored.is_cancelled()) && !shutdown.is_cancelled();
        let stopping = async {
            let devices = server.devices();
            futures::future::join_all(devices.iter().map(DeviceHandle::stop_unless_hung)).await;
            for device in devices.iter().filter(|_| reopens) {
                device.join().await;
            }
        };
        let ended = match superseded.is_some() || reopens {
            false => {
                stopping.await;
                true
            }
            // A hung device must not keep a superseded process alive, nor keep the other devices closed.
            true => tokio::time::timeout(CLOSE_TIMEOUT, stopping).await.is_ok(),
        };
        tasks.shutdown().await;
        for plane in grpc {
            plane.close().await;
        }
        if let Some(why) = superseded {
            return Err(SdsError::Superseded { name: server.name.clone(), why });
        }
        let again = reopen_reason.or_else(|| server.restored.is_cancelled().then_some(ExitReason::Restored));
        if let Some(again) = again.filter(|_| !shutdown.is_cancelled()) {
            return if ended { Ok(again) } else { Err(SdsError::DeviceHung { name: server.name.clone() }) };
        }
        info!(sds = %server.name, "SDS stopped");
        Ok(ExitReason::Stopped)
    }
}
