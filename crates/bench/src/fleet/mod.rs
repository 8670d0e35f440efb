//! A fleet of played storage servers and clients, which sends the real MDMs all that real processes send. No data is
//! served.
//!
//! Prints what the MDMs cost while the fleet is idle and busy, for new volumes, and for changes of the leader. With
//! `--real`, prints instead what one real server costs among the played ones.
//!
//! Reading order: `component` (what all played processes do), `server`, `client`, `neighbors` (the peers of a real
//! server), `request_and_stream_stats` (the counters), `cost` and `leader_change` (the measurements).

mod client;
mod component;
mod cost;
mod leader_change;
mod neighbors;
mod request_and_stream_stats;
mod server;

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_common::{
    clock::wall_ms,
    map::{self, ClusterMap},
    mdm::{CallTimeouts, MdmClient},
    net::{Endpoint, TlsContext, listen},
    shutdown::Shutdown,
};
use pflex_proto::pb::{
    Addresses, Attestation, ComponentKind, CreateDomainRequest, CreatePoolRequest, admin_client::AdminClient,
};
use serde_json::{Value, json};
use tokio::{sync::watch, time::sleep};

use self::{
    client::Client,
    component::SETUP_TIMEOUTS,
    leader_change::LeaderChange,
    request_and_stream_stats::{Counts, Streams},
    server::Server,
};

const RETRY_POLICY: CallTimeouts = CallTimeouts::within(Duration::from_secs(60));
const CONCURRENT_REGISTRATIONS: usize = 64;
/// The time in which every component has begun all its periodic requests.
const WARM_UP: Duration = Duration::from_secs(15);
/// Timeout for all heartbeat and map streams to come up; beyond it the MDMs are considered broken.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args, Clone, Debug)]
pub(crate) struct FleetArgs {
    /// Played storage servers.
    #[arg(long, default_value_t = 500)]
    sds: u32,
    /// The devices of each.
    #[arg(long, default_value_t = 12)]
    devices: u64,
    /// The size of each.
    #[arg(long, default_value_t = 16 << 40)]
    device_bytes: u64,
    /// Played clients, with one mapped volume each.
    #[arg(long, default_value_t = 1_000)]
    sdc: u32,
    /// The servers and volumes are divided among this many pools, each in its own domain. The first is `default`.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pools: u32,
    /// The PGs of each pool.
    #[arg(long, default_value_t = 16_384)]
    pgs: u32,
    /// The length of each measurement.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// The address of the played servers.
    #[arg(long, default_value = "127.0.0.1")]
    host: String,
    /// The real processes to measure. Packets are those of the first one's network namespace.
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// A real server in the domain `default`, which has registered. The caller kills the MDMs when `stop the MDMs` is
    /// printed on stderr.
    #[arg(long)]
    real: Option<String>,
    /// The changes of the leader to measure. For each but a transfer, a request to the caller is printed on stderr.
    #[arg(long, value_delimiter = ',')]
    changes: Vec<LeaderChange>,
}

/// What the played processes share.
struct Fleet {
    args: FleetArgs,
    mdms: Vec<Endpoint>,
    addresses: Addresses,
    /// That of every device. It rises from one run to the next, as a real device's does with each open.
    incarnation: u64,
    map: map::Watcher,
    /// The newest of any server.
    attestation: watch::Sender<Attestation>,
    /// The id of each client's newest token.
    tokens: Vec<AtomicU64>,
    has_arrived: Shutdown,
    is_busy: Shutdown,
    counts: Counts,
    streams: Streams,
}

impl Fleet {
    fn map(&self) -> Arc<ClusterMap> {
        self.map.borrow().clone().unwrap_or_default()
    }

    /// The pool, and the domain, of the server or client with this number.
    fn pool_name(&self, number: u32) -> String {
        match number % self.args.pools {
            0 => "default".to_owned(),
            index => format!("bench-{index}"),
        }
    }

    /// Waits until all heartbeat and map streams are up.
    async fn settle(&self) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            let without_heartbeat = self.streams.count_without_heartbeat_after(0);
            let without_watch = self.streams.count_without_watch();
            if without_heartbeat + without_watch == 0 {
                return Ok(());
            }
            anyhow::ensure!(
                begun.elapsed() < SETTLE_TIMEOUT,
                "{without_heartbeat} servers have no heartbeat stream and {without_watch} map watches are missing"
            );
            sleep(Duration::from_millis(100)).await;
        }
    }
}

pub(crate) async fn run(args: &FleetArgs, mdms: Vec<Endpoint>) -> anyhow::Result<String> {
    let client = MdmClient::new("bench-fleet", mdms.clone(), &TlsContext::plaintext());
    let data = listen("data", &Endpoint::new(&args.host, 0)).await?;
    let control = listen("control", &Endpoint::new(&args.host, 0)).await?;
    let addresses = Addresses {
        data: data.local_addr()?.to_string(),
        control: control.local_addr()?.to_string(),
        ..Default::default()
    };
    let fleet = Arc::new(Fleet {
        args: args.clone(),
        mdms,
        addresses,
        incarnation: wall_ms(),
        map: map::watch(client.clone(), ComponentKind::Unspecified, 0, Shutdown::new()),
        attestation: watch::Sender::default(),
        tokens: (0..args.sdc).map(|_| AtomicU64::new(0)).collect(),
        has_arrived: Shutdown::new(),
        is_busy: Shutdown::new(),
        counts: Counts::default(),
        streams: Streams::new(args.sds, args.sdc),
    });
    tokio::spawn(neighbors::serve(Arc::clone(&fleet), data, control));
    let mut figures = arrive(&fleet, &client).await?;
    match &args.real {
        Some(name) => measure_server(&fleet, &client, name, &mut figures).await?,
        None => measure_mdms(&fleet, &client, &mut figures).await?,
    }
    Ok(figures.to_string())
}

/// Registers the servers, creates the pools on their devices, and registers the clients.
async fn arrive(fleet: &Arc<Fleet>, client: &MdmClient) -> anyhow::Result<Value> {
    let args = &fleet.args;
    let begun = Instant::now();
    let pools: Vec<_> = (0..args.pools).map(|number| fleet.pool_name(number)).collect();
    for name in &pools {
        let call = |connection, request| {
            let create = CreateDomainRequest { request: Some(request), name: name.clone(), if_not_exists: true };
            async move { AdminClient::new(connection).create_domain(create).await }
        };
        client.write(SETUP_TIMEOUTS, call).await.context("create a domain")?;
    }
    let start_server = async |number| {
        let server = Server::register(Arc::clone(fleet), number).await.with_context(|| format!("server {number}"))?;
        tokio::spawn(server.run());
        anyhow::Ok(())
    };
    stream::iter(0..args.sds).map(start_server).buffer_unordered(CONCURRENT_REGISTRATIONS).try_collect::<()>().await?;
    let mut longest_placement = Duration::ZERO;
    for name in &pools {
        let call = |connection, request| {
            let create = CreatePoolRequest {
                request: Some(request),
                name: name.clone(),
                domain: name.clone(),
                pg_count: args.pgs,
                if_not_exists: true,
                ..Default::default()
            };
            async move { AdminClient::new(connection).create_pool(create).await }
        };
        let asked = Instant::now();
        client.write(SETUP_TIMEOUTS, call).await.context("create a pool")?;
        longest_placement = longest_placement.max(asked.elapsed());
    }
    let start_client = async |number| {
        let client = Client::register(Arc::clone(fleet), number).await.with_context(|| format!("client {number}"))?;
        tokio::spawn(client.run());
        anyhow::Ok(())
    };
    stream::iter(0..args.sdc).map(start_client).buffer_unordered(CONCURRENT_REGISTRATIONS).try_collect::<()>().await?;
    let arrival = begun.elapsed();
    eprintln!("{} servers and {} clients registered in {arrival:.1?}", args.sds, args.sdc);
    fleet.has_arrived.cancel();
    fleet.settle().await?;
    Ok(json!({ "arrival_ms": arrival.as_millis(), "pool_create_ms": longest_placement.as_millis() }))
}

async fn measure_mdms(fleet: &Fleet, client: &MdmClient, figures: &mut Value) -> anyhow::Result<()> {
    let volumes = fleet.args.sdc / fleet.args.pools;
    sleep(WARM_UP.max(fleet.map().usage_interval(volumes as usize))).await;
    eprintln!("the fleet is idle");
    figures["idle"] = cost::steady(fleet).await?;
    fleet.is_busy.cancel();
    eprintln!("the fleet is busy");
    figures["busy"] = cost::steady(fleet).await?;
    figures["new_volumes"] = cost::of_new_volumes(fleet, client).await?;
    figures["findings"] = leader_change::findings(client).await?;
    eprintln!("before the changes of the leader: {figures}");
    let mut changes = Vec::new();
    for how in &fleet.args.changes {
        changes.push(leader_change::observe(*how, client, &fleet.counts, &fleet.streams).await?);
    }
    figures["changes"] = changes.into();
    Ok(())
}

async fn measure_server(fleet: &Arc<Fleet>, client: &MdmClient, name: &str, figures: &mut Value) -> anyhow::Result<()> {
    let real = fleet.map().sds.values().find(|sds| sds.name == name).cloned().context("no such real server")?;
    tokio::spawn(neighbors::probe(Arc::clone(fleet), Arc::clone(&real)));
    sleep(WARM_UP).await;
    eprintln!("the fleet is idle");
    figures["idle"] = cost::steady(fleet).await?;
    let map = fleet.map();
    let own = map.devices.values().filter(|device| device.sds == real.id);
    let pgs: Vec<_> = own.flat_map(|device| map.pgs_on(device.id)).collect();
    // A primary would have excluded a played replica that did not answer as it should.
    anyhow::ensure!(pgs.iter().all(|pg| pg.in_sync.len() == pg.replicas.len()), "a PG of {name} is degraded");
    figures["replicas"] = pgs.len().into();
    figures["new_volumes"] = cost::of_new_volumes(fleet, client).await?;
    eprintln!("stop the MDMs");
    tokio::spawn(neighbors::ask_for_attestations(Arc::clone(fleet), real));
    sleep(WARM_UP).await;
    figures["grace"] = cost::steady(fleet).await?;
    Ok(())
}
