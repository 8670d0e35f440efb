//! Creates an MDM's store, and runs the MDM from startup to graceful shutdown.

use std::{net::SocketAddr, time::Duration};

use futures::future::BoxFuture;
use pflex_common::{
    display::format_duration,
    mdm::MdmClient,
    net::{ConnectionLimits, Endpoint, ListenError, TlsContext, all_addresses, incoming_with_limits, listen_on_all},
    shutdown::Shutdown,
    telemetry::{
        self,
        http_pages::{Health, Pages},
        logs::Reporter,
        rpc::ServerLayer,
    },
};
use pflex_mdm_raft::{GroupConfig, MemberStatus, MembershipError, OpenError, RaftGroup, StoreError, StoreIdentity};
use pflex_proto::pb::ComponentKind;

use super::{
    MdmConfig, address_change, admission,
    announcement::{Announcement, announce},
    certificate, joining_store, networks, supersession,
};
use crate::{
    api::{Mdm, Services, relay, superseded_message},
    metrics, reconciler,
};

/// The grace period for API requests in flight when the MDM shuts down.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// HTTP/2 pings find a client that vanished without a FIN, and end its streams.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of streams per client connection; a process normally uses a handful.
const MAX_STREAMS: u32 = 1_024;
/// The health check fails after this long without contact to a quorum. An election takes up to 1.5 s.
const QUORUM_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// The header size limit of the MDM's API; a request has about a dozen short headers.
const MAX_HEADER_BYTES: u32 = 16 << 10;

/// Why an MDM failed to start or to keep running.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    /// The MDM's store (its Raft log and metadata on disk) cannot be created.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The MDM cannot start its Raft member.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The uuid of the MDM's store is not the one that its configuration names.
    #[error(
        "{dir} holds store {found}, but the configuration expects {expected}; replace an MDM that lost its store \
         with `pflex cluster replace-node`"
    )]
    OtherStore {
        /// The MDM's data directory, which holds another store than the configuration expects.
        dir: String,
        /// The uuid of the MDM store on disk, which differs from the configured one.
        found: pflex_proto::ids::StoreUuid,
        /// The store uuid in the MDM's configuration, which the store on disk does not have.
        expected: pflex_proto::ids::StoreUuid,
    },
    /// A joining MDM has no store, but its id already belongs to a member.
    #[error(
        "MDM {id} is already a member, but {dir} has no store; an MDM that lost its store must rejoin under a \
             new id: join with a token that has no name, or run `pflex cluster replace-node {id} NEW`"
    )]
    IdTaken {
        /// The id that the joining MDM is configured with, which already belongs to a Raft member.
        id: pflex_proto::ids::MdmId,
        /// The data directory of a joining MDM, which has no store although the MDM is already a member.
        dir: String,
    },
    /// The MDM has stopped cleanly, and its process must start again to open the store of a recovery.
    #[error("the MDM must be restarted to finish `pflex mdm recover`")]
    Restart,
    /// The MDM cannot listen on its API port.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// Raft rejected the initial list of MDMs when a new cluster was bootstrapped.
    #[error("cannot bootstrap the cluster")]
    Bootstrap(#[from] MembershipError),
    /// The gRPC reflection descriptors do not parse, which is a bug.
    #[error("cannot start the MDM's API: cannot load the gRPC reflection descriptors")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// The MDM's gRPC server failed after it had started.
    #[error("the MDM stops because its API port failed")]
    Serve(#[from] tonic::transport::Error),
}

/// Creates an initial member's empty store. Call it once, before the first [`run`]. Does nothing for a joining MDM,
/// which creates its store at its first start.
///
/// # Errors
///
/// If a store already exists, or the directory cannot be written.
pub fn init(config: &MdmConfig) -> Result<(), DaemonError> {
    let Some(store) = config.store else { return Ok(()) };
    let identity = StoreIdentity { cluster: config.cluster, node: config.id, store };
    Ok(RaftGroup::create_store(&config.dir, identity)?)
}

/// Runs the MDM until `shutdown`, then stops it gracefully.
///
/// The future is boxed so that it is compiled once, in this crate, and not again in each caller's.
///
/// # Errors
///
/// If the MDM cannot start, or its API port fails.
pub fn run(config: MdmConfig, tls: TlsContext, shutdown: Shutdown) -> BoxFuture<'static, Result<(), DaemonError>> {
    Box::pin(run_member(config, tls, shutdown))
}

async fn run_member(config: MdmConfig, tls: TlsContext, shutdown: Shutdown) -> Result<(), DaemonError> {
    telemetry::set_attribute(telemetry::INSTANCE, format!("mdm{}", config.id));
    telemetry::set_attribute(telemetry::CLUSTER, config.cluster);
    let group = open(&config, &tls).await?;
    // A task of its own would keep the state store open after this function has returned.
    let served = tokio::select! {
        // The networks are learned first, or the first watcher would be told that there are none.
        biased;
        () = networks::follow(&group) => Ok(()),
        served = serve(&config, &group, shutdown) => served,
    };
    group.shutdown().await;
    served
}

async fn open(config: &MdmConfig, tls: &TlsContext) -> Result<RaftGroup, DaemonError> {
    let listen_on_all = all_addresses("Raft", &config.listen_raft, tls.networks()).await?;
    let listen_raft = match listen_on_all.first() {
        Some(first) => *first,
        None => resolve(&config.listen_raft).await?,
    };
    let open = || {
        let proposals = config.limits.proposals;
        let fault_injector = config.fault_injector.clone();
        let fatal = config.fatal.clone();
        let group = GroupConfig {
            listen_on_all: listen_on_all.clone(),
            proposals,
            fault_injector,
            fatal,
            ..GroupConfig::new(config.cluster, config.id, listen_raft, tls)
        };
        RaftGroup::open(&config.dir, group)
    };
    let group = match open().await {
        Err(OpenError::Store(StoreError::Missing { .. })) if config.store.is_none() => {
            joining_store::make_store(config, tls).await?;
            open().await?
        }
        other => other?,
    };
    let found = group.identity().store;
    // `pflex mdm recover` gives the store a new uuid, and leaves the configuration alone.
    let is_restored = group.generation().get() > 1;
    if let Some(expected) = config.store.filter(|expected| *expected != found && !is_restored) {
        group.stop().await;
        let dir = config.dir.display().to_string();
        return Err(DaemonError::OtherStore { dir, found, expected });
    }
    Ok(group)
}

async fn serve(config: &MdmConfig, group: &RaftGroup, shutdown: Shutdown) -> Result<(), DaemonError> {
    if group.superseded_by().get().is_none() && group.generation().get() > 0 {
        supersession::ask_all(config, group).await;
    }
    let is_superseded = group.stop_if_superseded().await;
    let listener = listen_on_all("client API", &config.listen_api, group.tls().networks()).await?;
    pflex_common::readiness_signal::announce_listening();
    if !is_superseded {
        bootstrap_if_needed(config, group).await?;
        address_change::warn_on_address_mismatch(config, group).await;
    }

    // The API's shutdown signal. It fires only after the leadership transfer, so that clients are served without a gap.
    let listening = Shutdown::new();
    // Ends the streams and the background tasks. A superseded MDM keeps its port, to tell callers why it refuses them.
    let serving = listening.child_token();
    let mdm = Mdm::start(group, config.addresses.clone(), config.limits, serving.clone());
    let name = format!("mdm{}", config.id);
    let own = config.addresses.api.parse().ok().filter(|own| !config.apis.contains(own));
    let members = MdmClient::new(&name, config.apis.iter().cloned().chain(own).collect(), group.tls());
    let reporter = Reporter::new(ComponentKind::Mdm, name, members);
    let services = Services::new(&mdm, reporter);
    services.start();
    let routes = services.routes().await?;
    tokio::spawn(relay::serve_relayed(mdm.clone(), routes.clone()));
    tokio::spawn(certificate::run(config.clone(), mdm.clone(), serving.clone()));
    let reconciling =
        reconciler::run(config.cluster, group.clone(), mdm.liveness().clone(), mdm.reports().clone(), serving.clone());
    tokio::spawn(reconciling);
    tokio::spawn(announce(announcement(config), group.clone(), serving.clone()));
    tokio::spawn(admission::request_membership(config.clone(), group.clone(), serving.clone()));

    let published = metrics::publish(&mdm, &services);
    let connections = ConnectionLimits::new(config.limits.connections);
    let member = group.clone();
    let audit = mdm.clone();
    let relaying = mdm.clone();
    let admission = services.admission.clone();
    let incoming = incoming_with_limits(listener, connections, group.tls())
        .reporting_handshake_failures(move |peer, why| audit.audit_denied_connection(peer, why))
        .with_pages(Pages::new(move || health(&member)));
    let server = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .max_concurrent_streams(MAX_STREAMS)
        // After a pause, an MDM finds many streams that clients have already reset; by default h2 treats more than 20
        // as an attack.
        .http2_max_pending_accept_reset_streams(Some(MAX_STREAMS as usize))
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .layer(ServerLayer::default())
        .layer(tower::layer::layer_fn(move |routes| relay::Relay::new(routes, relaying.clone(), admission.clone())))
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, listening.clone().cancelled_owned());
    tracing::info!(mdm = %config.id, api = %config.listen_api, raft = %config.listen_raft, "serving");
    let mut server = tokio::spawn(server);
    let retire = async {
        supersession::wait(config, group).await;
        serving.cancel();
        drop(published);
        group.stop_if_superseded().await;
        tracing::error!("{}", superseded_message(config.id, group.superseded_by().get().unwrap_or_default()));
        std::future::pending().await
    };
    tokio::select! {
        () = retire => {}
        ended = &mut server => return ended.map_or(Ok(()), |served| Ok(served?)),
        () = shutdown.cancelled() => {}
        () = mdm.restart().cancelled() => {}
    }
    group.transfer_leadership_away().await;
    listening.cancel();
    // Wait only briefly for requests in flight, so that an open client connection cannot block shutdown.
    match tokio::time::timeout(DRAIN_TIMEOUT, &mut server).await {
        Ok(ended) => ended.unwrap_or(Ok(()))?,
        Err(_) => server.abort(),
    }
    if shutdown.is_cancelled() { Ok(()) } else { Err(DaemonError::Restart) }
}

/// Answers `GET /health`: healthy if this MDM is a member and in contact with a quorum.
fn health(group: &RaftGroup) -> Health {
    if let Some(generation) = group.superseded_by().get() {
        return Health::default().check("membership", false, superseded_message(group.identity().node, generation));
    }
    let member_status = group.member_status();
    let silence = group.outage();
    let failed = group.status().failed;
    let quorum = match &failed {
        Some(why) => format!("Raft has stopped: {why}"),
        None => format!("last contact with a quorum {} ago", format_duration(silence)),
    };
    Health::default().check("membership", member_status == MemberStatus::Member, member_status.as_str()).check(
        "quorum",
        failed.is_none() && silence < QUORUM_CONTACT_TIMEOUT,
        quorum,
    )
}

/// Bootstraps the Raft group if this MDM is responsible for that and it has not happened yet.
async fn bootstrap_if_needed(config: &MdmConfig, group: &RaftGroup) -> Result<(), DaemonError> {
    if !config.bootstraps() || group.is_bootstrapped().await? {
        return Ok(());
    }
    tracing::info!(cluster = %config.cluster, members = config.initial_members.len(), "bootstrapping a new cluster");
    match group.bootstrap(config.initial_members.clone()).await {
        Ok(()) => Ok(()),
        // The Raft group was bootstrapped concurrently, for example by another start of the same MDM.
        Err(MembershipError::Refused { .. }) if group.is_bootstrapped().await? => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn announcement(config: &MdmConfig) -> Announcement {
    Announcement {
        cluster: config.cluster,
        name: format!("mdm{}", config.id),
        addresses: config.addresses.clone(),
        members: config.apis.clone(),
    }
}

/// Resolves an endpoint to its first address that this host can bind, as the API listener does.
async fn resolve(endpoint: &Endpoint) -> Result<SocketAddr, ListenError> {
    let any_port = tokio::net::TcpListener::bind(format!("{}:0", endpoint.host())).await;
    let failed = |source| ListenError::Failed { plane: "Raft", endpoint: endpoint.clone(), source };
    let mut address = any_port.and_then(|listener| listener.local_addr()).map_err(failed)?;
    address.set_port(endpoint.port());
    Ok(address)
}
