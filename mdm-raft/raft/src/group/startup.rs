//! Creating an MDM's store, and starting its Raft member on it.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize},
    },
    time::{Duration, Instant},
};

use openraft::{Raft, storage::RaftLogStorage as _};
use pflex_common::net::{ConnectionLimits, Listener, incoming_with_limits};
use tokio::{net::TcpListener, runtime::Runtime, sync::Semaphore, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::{body::Body, codegen::http};

use super::{
    Group, GroupConfig, Inner, batcher::Batcher, early_election::EarlyElection, election_eligibility::Elections,
    joint_consensus, shutdown, silence, store_watch, superseded, view,
};
use crate::{
    DiskSpace, SpaceLevel, durable_fs,
    log_store::LogStore,
    network::{
        PeerFactory, PeerService, leader_check::LeaderCheck, leader_streams::LeaderStreams, link_probes::LinkProbes,
        quorum_contact::QuorumContact, relayed_calls, removal::RemovalNotice, succession::Succession,
        vote_guard::RollbackCheck,
    },
    state_store::StateStore,
    store_error::StoreError,
    store_identity::{self, Phase, StoreIdentity},
    store_swap,
};

/// One Raft thread suffices: the flush thread does the disk waits, and long work uses `block_in_place`
/// (`state_store::state_machine`). With two threads, the steps of a write wake each other across threads, which costs
/// 50 % more context switches and a sixth more CPU for a single write.
const RAFT_THREADS: usize = 1;
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// openraft has at most one append, one vote and one leadership transfer in flight per peer. The rest is
/// for relayed calls.
const REQUESTS_PER_CONNECTION: usize = 128;
/// Limit on requests that a peer cancelled while this process was paused. h2 treats more than 20 as a rapid-reset
/// attack and closes the connection. Peers disconnect after seconds of silence, long before reaching this limit.
const MAX_PENDING_RESETS: usize = 1_024;

/// Up to six peers need a few connections each. The limit is far higher, so that unrelated connections cannot lock
/// peers out.
const MAX_PEER_CONNECTIONS: ConnectionLimits = ConnectionLimits::new(1_024);

/// Why an MDM's Raft member does not start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The MDM's store could not be opened when its Raft member started.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The Raft port could not be bound.
    #[error("cannot listen on {address} for Raft peers; is another process using the port?")]
    Listen {
        /// The configured Raft address, which the MDM could not bind.
        address: SocketAddr,
        /// The operating system's error from binding the MDM's Raft port.
        source: io::Error,
    },
    /// The Raft settings contradict one another.
    #[error("cannot start the MDM: the Raft settings are inconsistent")]
    Config(#[from] openraft::ConfigError),
    /// The Tokio runtime on which the MDM runs Raft could not be created.
    #[error("cannot start the Raft threads")]
    Runtime(#[source] io::Error),
    /// openraft refused to start on the MDM's log store and state store.
    #[error("cannot start Raft: {0}")]
    Raft(String),
}

pub(super) fn create_store(dir: &Path, identity: StoreIdentity) -> Result<(), StoreError> {
    refuse_existing(dir)?;
    durable_fs::make_dir(dir).map_err(StoreError::io("create", dir))?;
    durable_fs::make_private(dir);
    // The store is not used before it is marked `Ready`, so after a crash in between it can be created again.
    store_identity::write(dir, identity, Phase::Creating)?;
    LogStore::create(dir, identity)?;
    StateStore::create(dir, identity)?;
    store_identity::write(dir, identity, Phase::Ready)
}

/// Fails if `dir` already holds an MDM store, which must never be overwritten.
pub(super) fn refuse_existing(dir: &Path) -> Result<(), StoreError> {
    if let Some((_, Phase::Ready)) = store_identity::read(dir)? {
        return Err(StoreError::Exists { dir: dir.into() });
    }
    let without_header =
        store_identity::read(dir)?.is_none() && ["raft.db", "CURRENT_STATE"].iter().any(|part| dir.join(part).exists());
    if without_header {
        // Do not overwrite: this may be the data directory of an MDM whose `STORE` identity file was lost.
        let what = "it holds a store, but the STORE file is missing".to_owned();
        return Err(StoreError::Damaged { path: dir.into(), what });
    }
    Ok(())
}

pub(super) async fn open(dir: &Path, config: GroupConfig) -> Result<Group, OpenError> {
    store_swap::finish(dir)?;
    let identity = store_identity::check(dir, config.cluster, config.node)?;
    // Earlier builds left the MDM's data directory, which holds the cluster's keys, world-readable.
    durable_fs::make_private(dir);
    let runtime = RuntimeGuard(Some(build_runtime().map_err(OpenError::Runtime)?));

    // No peer may reach a superseded member, even for the moment until it is stopped.
    let superseded_by = superseded::read(dir)?;
    let address = if superseded_by.is_some() { (Ipv4Addr::LOCALHOST, 0).into() } else { config.listen };
    let all = if superseded_by.is_some() { Vec::new() } else { config.listen_on_all.clone() };
    let (superseded, superseded_by) = tokio::sync::watch::channel(superseded_by);
    let bind = runtime.handle().spawn(async move {
        if all.is_empty() { TcpListener::bind(address).await.map(Listener::from) } else { Listener::bind(&all) }
    });
    let listener = joined(bind).await?.map_err(|source| OpenError::Listen { address, source })?;
    let listen_address = listener.first().local_addr().map_err(|source| OpenError::Listen { address, source })?;

    let (log, state) = joined(runtime.handle().spawn_blocking({
        let dir = dir.to_path_buf();
        let fatal = config.fatal.clone();
        let fault_injector = config.fault_injector.clone();
        move || -> Result<_, StoreError> {
            // Opening the store writes to disk, so release the reserve file first if the file system is full. A real
            // fault shows up in the open below.
            if DiskSpace::measure(&dir).is_ok_and(|space| space.level() == SpaceLevel::Full) {
                drop(DiskSpace::adjust_reserve(&dir));
            }
            let log = LogStore::open_with(&dir, identity, fatal.clone(), |sync| fault_injector.wrap_sync(sync))?;
            let state = StateStore::open(&dir, identity, fatal)?
                .with_fault_injector(fault_injector)
                .with_timings(log.timings());
            Ok((log, state))
        }
    }))
    .await??;
    let weak_log = log.downgrade();
    let log_at_start = log.clone().get_log_state().await.map_err(|error| OpenError::Raft(error.to_string()))?;
    let log_at_start = log_at_start.last_log_id.map_or(0, |last| last.index);
    let shared = state.shared();
    let snapshots = state.snapshots();
    let syncs = log.counter();
    let timings = log.timings();

    // Raft elections start disabled; the `elections` task enables them once this MDM may safely lead.
    let settings = Arc::new(openraft::Config { enable_elect: false, ..config.openraft()? });
    let removal = RemovalNotice::default();
    let rollback_check = RollbackCheck::new(Instant::now());
    let succession = Succession::default();
    let network = PeerFactory::new(identity, config.fault_injector.clone(), removal.clone(), &config.tls)
        .with_timings(timings.clone())
        .with_succession(succession.clone());
    let start = runtime.handle().spawn(Raft::new(config.node, settings, network, log, state));
    let raft = joined(start).await?.map_err(|error| OpenError::Raft(error.to_string()))?;

    let stop = CancellationToken::new();
    let quorum_contact = QuorumContact::new(Instant::now());
    let check = LeaderCheck {
        me: config.node,
        raft: raft.clone(),
        streams: LeaderStreams::default(),
        removal: removal.clone(),
        rollback_check: rollback_check.clone(),
        succession: succession.clone(),
    };
    let link_probes = LinkProbes::new(timings.clone());
    let service = PeerService::new(
        identity,
        (check.clone(), link_probes.clone()),
        snapshots.clone(),
        config.fault_injector.clone(),
        quorum_contact.clone(),
        shared.clone(),
    );
    let is_secured = {
        let shared = shared.clone();
        move || shared.read(|state| state.auth().requires_authentication()).1
    };
    let (api, relayed) = tokio::sync::mpsc::channel(relayed_calls::MAX_QUEUED);
    let to_api = move |request: http::Request<_>| relayed_calls::serve(api.clone(), request.map(Body::new));
    let routes = tonic::service::Routes::new(service).into_axum_router().fallback_service(tower::service_fn(to_api));
    let serve = tonic::transport::Server::builder()
        // Keepalives drop the connections of vanished peers, and the request limit bounds memory.
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .concurrency_limit_per_connection(REQUESTS_PER_CONNECTION)
        .http2_max_pending_accept_reset_streams(Some(MAX_PENDING_RESETS))
        .add_routes(routes.into())
        // Sets TCP_NODELAY, which the builder does only for listeners of its own: a reply held back by Nagle for the
        // peer's delayed acknowledgement costs 40 ms of every other round.
        .serve_with_incoming_shutdown(
            incoming_with_limits(listener, MAX_PEER_CONNECTIONS, &config.tls)
                .cluster_peers_only()
                .refusing_other_users_while(is_secured),
            stop.clone().cancelled_owned(),
        );
    let server = runtime.handle().spawn(async move {
        if let Err(error) = serve.await {
            tracing::error!("the Raft port failed: {error}");
        }
    });
    let stall = super::commit_stall::CommitStall::default();
    let (leader, members) = view::watch(
        &raft,
        stall.clone(),
        check.streams.watch(),
        succession.clone(),
        runtime.handle(),
        stop.clone(),
        config.fatal.clone(),
    );
    // These probes omit this MDM's last log id, so a peer that has not applied this MDM's addition may report it as
    // removed. A separate `RemovalNotice` discards such reports.
    let peers = || PeerFactory::new(identity, config.fault_injector.clone(), RemovalNotice::default(), &config.tls);
    let elections = Elections::new(raft.clone(), shared.clone(), (removal.clone(), rollback_check.clone()), peers());
    runtime.handle().spawn(elections.run(stop.clone()));
    runtime.handle().spawn(EarlyElection { check, peers: peers(), peer_wait: config.peer_wait() }.run(stop.clone()));
    runtime.handle().spawn(link_probes.clone().run(raft.clone(), peers(), removal.clone(), stop.clone()));
    let is_silent = Arc::default();
    runtime.handle().spawn(silence::run(
        raft.clone(),
        config.silence(),
        Arc::clone(&is_silent),
        stall.clone(),
        stop.clone(),
    ));
    let proposals = config.proposals;
    let tasks = runtime.handle().clone();
    let batcher = Batcher::start(raft.clone(), &tasks);
    let group = Arc::new(Inner {
        config,
        dir: dir.to_path_buf(),
        identity,
        listen_address,
        raft,
        shared,
        snapshots,
        leader,
        members,
        quorum_contact,
        link_probes,
        succession,
        member_timers: Mutex::default(),
        is_silent,
        stall,
        removal,
        superseded: (superseded, superseded_by.into()),
        log: weak_log,
        rollback_check,
        syncs,
        timings,
        proposals: Semaphore::new(proposals),
        batcher,
        marked_term: AtomicU64::new(0),
        marker_lock: tokio::sync::Mutex::default(),
        log_at_start,
        changes: AtomicUsize::new(0),
        relayed: Mutex::new(Some(relayed)),
        server: Mutex::new(Some(server)),
        stop: stop.clone(),
        runtime: Mutex::new(runtime.into_runtime()),
    });
    tasks.spawn(store_watch::run(dir.to_path_buf(), group.config.fatal.clone(), stop.clone()));
    tasks.spawn(joint_consensus::run(Arc::downgrade(&group), group.raft.clone(), stop));
    Ok(Group(group))
}

fn build_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(RAFT_THREADS)
        .thread_name(shutdown::THREAD_NAME)
        .enable_all()
        .build()
}

async fn joined<T>(task: JoinHandle<T>) -> Result<T, OpenError> {
    task.await.map_err(|error| OpenError::Raft(error.to_string()))
}

/// Holds the Raft runtime so that async code may drop it if the MDM's startup fails halfway.
struct RuntimeGuard(Option<Runtime>);

impl RuntimeGuard {
    fn handle(&self) -> &tokio::runtime::Handle {
        self.0.as_ref().expect("taken only at the end").handle()
    }

    fn into_runtime(mut self) -> Option<Runtime> {
        self.0.take()
    }
}

impl Drop for RuntimeGuard {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            shutdown::shut_down_runtime(runtime);
        }
    }
}
