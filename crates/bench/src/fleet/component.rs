//! One simulated storage server or client of the MDM load benchmark, and its periodic requests.

use std::{
    sync::atomic::Ordering,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context as _;
use pflex_common::{
    mdm::{CallTimeouts, MdmClient},
    net::{Endpoint, TlsContext},
};
use pflex_proto::pb::{
    self, Access, Addresses, Beat, ComponentKind, CreateSdcRequest, CreateSdsRequest, CreateVolumeRequest, DeviceBeat,
    HealthReport, IssueTokensRequest, MapVolumeRequest, RegisterRequest, RegisteredDevice, WatchRequest,
    admin_client::AdminClient, discovery_client::DiscoveryClient, liveness_client::LivenessClient,
    map_client::MapClient, tokens_client::TokensClient,
};
use rand::RngExt as _;
use tokio::{
    sync::{mpsc, watch},
    time::MissedTickBehavior,
};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use super::{
    RETRY_POLICY, SPREAD,
    request_and_stream_stats::{Counts, Streams},
};

/// Bytes of each simulated device: enough for any number of volumes.
const DEVICE_BYTES: u64 = 1 << 50;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// Timeouts for creating and registering a component. They are long because a small machine is busy with all the other
/// components, and retries would only add load.
const REGISTRATION_POLICY: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(600), attempt: Duration::from_secs(20) };
/// MDM members send something every second; one that is silent for this long is stuck.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
const STEPS: u32 = 128;

/// One simulated storage server or client process.
pub(super) struct Component {
    kind: ComponentKind,
    n: u32,
    id: u32,
    name: String,
    process: Vec<u8>,
    client: MdmClient,
    /// The id of the simulated storage server's only device; unused for a simulated client.
    device: u32,
    incarnation: u64,
    /// The id of the volume mapped to the simulated client; unused for a simulated server.
    volume: u64,
}

impl Component {
    /// Creates a simulated server or client and registers it with the MDM; a client also gets a mapped volume.
    pub(super) async fn register(
        kind: ComponentKind,
        n: u32,
        at: Vec<Endpoint>,
        control: String,
    ) -> anyhow::Result<Self> {
        let noun = if kind == ComponentKind::Sds { "sds" } else { "sdc" };
        let name = format!("bench-{noun}-{n}");
        let client = MdmClient::new(name.clone(), at, &TlsContext::plaintext());
        let process = Uuid::new_v4().as_bytes().to_vec();
        let (c, p) = (client.clone(), REGISTRATION_POLICY);
        if kind == ComponentKind::Sds {
            c.write(p, |connection, request| {
                let name = name.clone();
                let create =
                    CreateSdsRequest { request: Some(request), name, if_not_exists: true, ..Default::default() };
                async move { AdminClient::new(connection).create_sds(create).await }
            })
            .await
            .context("create")?;
        } else {
            c.write(p, |connection, request| {
                let create = CreateSdcRequest { request: Some(request), name: name.clone(), if_not_exists: true };
                async move { AdminClient::new(connection).create_sdc(create).await }
            })
            .await
            .context("create")?;
        }
        // The incarnation increases from one benchmark run to the next, as a real device's does with each open.
        let incarnation = u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
        let device = RegisteredDevice {
            // The device UUID is the same in every benchmark run, so that a second run reuses the same servers.
            uuid: Uuid::from_u128(0xbe7c_0000 + u128::from(n)).as_bytes().to_vec(),
            incarnation,
            capacity_bytes: DEVICE_BYTES,
            path: "/simulated".into(),
            empty: true,
            ..Default::default()
        };
        let register = RegisterRequest {
            kind: kind.into(),
            name: name.clone(),
            process_id: process.clone(),
            // The MDM leader probes this address when a heartbeat stream breaks. It must accept connections, because a
            // refusal counts as evidence that the server has exited (safety rule S8).
            addresses: Some(Addresses { control: control.clone(), data: control, ..Default::default() }),
            version: env!("CARGO_PKG_VERSION").into(),
            devices: if kind == ComponentKind::Sds { vec![device] } else { Vec::new() },
            follows_doubling: true,
            ..Default::default()
        };
        let reply = c
            .write(p, |connection, request| {
                let register = RegisterRequest { request: Some(request), ..register.clone() };
                async move { DiscoveryClient::new(connection).register(register).await }
            })
            .await
            .context("register")?;
        let volume = if kind == ComponentKind::Sdc { map_volume(&client, &name).await? } else { 0 };
        let device = reply.device_ids.first().copied().unwrap_or_default();
        Ok(Self { kind, n, id: reply.id, name, process, client, device, incarnation, volume })
    }

    /// Runs the component forever. Servers send heartbeats at once, or they would be declared down. The other requests
    /// start, staggered, once the whole fleet has registered, because the benchmark measures the steady state.
    pub(super) async fn run(&self, counts: &Counts, streams: &Streams, mut all_registered: watch::Receiver<bool>) {
        let later = async {
            if all_registered.wait_for(|all_registered| *all_registered).await.is_ok() {
                tokio::time::sleep(SPREAD.mul_f64(f64::from(self.n % STEPS) / f64::from(STEPS))).await;
                tokio::join!(self.report(counts), self.renew(counts), self.watch(counts, streams));
            }
        };
        tokio::join!(self.send_heartbeats(counts, streams), later);
    }

    async fn send_heartbeats(&self, counts: &Counts, streams: &Streams) {
        if self.kind != ComponentKind::Sds {
            return;
        }
        let mut pause = Backoff::default();
        loop {
            let (endpoint, connection) = self.client.leader_guess();
            if let Err(error) = self.stream_heartbeats(connection, counts, streams, &mut pause).await {
                counts.record_failure(&self.name, "beats", &error.message());
                streams.record_break();
                self.client.report_not_leader(&endpoint, &error);
            }
            pause.wait().await;
        }
    }

    async fn stream_heartbeats(
        &self,
        connection: pflex_common::mdm::Connection,
        counts: &Counts,
        streams: &Streams,
        pause: &mut Backoff,
    ) -> Result<(), tonic::Status> {
        let (sender, receiver) = mpsc::channel(1);
        let heartbeat = Beat {
            sds_id: self.id,
            process_id: self.process.clone(),
            devices: vec![DeviceBeat { device_id: self.device, incarnation: self.incarnation, ..Default::default() }],
            ..Default::default()
        };
        let closed = |_| tonic::Status::unavailable("the stream ended");
        let silent = |_| tonic::Status::deadline_exceeded("the leader is not responding");
        sender.send(heartbeat.clone()).await.map_err(closed)?;
        let mut client = LivenessClient::new(connection);
        let opening = client.beats(ReceiverStream::new(receiver)).timed();
        let mut replies = opening.await.map_err(silent)??.into_inner();
        let mut tick = paced(HEARTBEAT_INTERVAL);
        while let Some(reply) = replies.message().timed().await.map_err(silent)?? {
            counts.heartbeats.fetch_add(1, Ordering::Relaxed);
            streams.record_heartbeat(self.n, reply.term);
            pause.reset();
            tick.tick().await;
            let heartbeat =
                Beat { applied_revision: reply.revision, log_time_ms: reply.log_time_ms, ..heartbeat.clone() };
            sender.send(heartbeat).await.map_err(closed)?;
        }
        Ok(())
    }

    async fn report(&self, counts: &Counts) {
        let mut tick = paced(REPORT_INTERVAL);
        loop {
            tick.tick().await;
            let metrics = ["reads", "writes", "read_bytes", "written_bytes", "uptime_ms"];
            let report = HealthReport {
                kind: self.kind.into(),
                id: self.id,
                name: self.name.clone(),
                process_id: self.process.clone(),
                metrics: metrics.map(|name| pb::Metric { name: name.into(), value: 1.0 }).to_vec(),
                ..HealthReport::default()
            };
            let call = |connection| {
                let report = report.clone();
                async move { LivenessClient::new(connection).report(report).await }
            };
            match self.client.read(RETRY_POLICY, call).await {
                Ok(_) => drop(counts.reports.fetch_add(1, Ordering::Relaxed)),
                Err(error) => counts.record_failure(&self.name, "a report", &error),
            }
        }
    }

    async fn renew(&self, counts: &Counts) {
        if self.kind != ComponentKind::Sdc {
            return;
        }
        let mut tick = paced(RENEWAL_INTERVAL);
        loop {
            tick.tick().await;
            let call = |connection, request| {
                let issue = IssueTokensRequest {
                    request: Some(request),
                    sdc_id: self.id,
                    process_id: self.process.clone(),
                    volume_ids: vec![self.volume],
                    plans: Vec::new(),
                    encrypts: true,
                };
                async move { TokensClient::new(connection).issue(issue).await }
            };
            match self.client.write(RETRY_POLICY, call).await {
                Ok(reply) if reply.tokens.len() == 1 => drop(counts.renewals.fetch_add(1, Ordering::Relaxed)),
                Ok(_) => counts.record_failure(&self.name, "a renewal", &"no token was issued"),
                Err(error) => counts.record_failure(&self.name, "a renewal", &error),
            }
        }
    }

    /// Watches the cluster map, keeping only its revision.
    async fn watch(&self, counts: &Counts, streams: &Streams) {
        let (mut from_revision, mut pause) = (0, Backoff::default());
        loop {
            if let Err(error) = self.watch_one(&mut from_revision, counts, streams, &mut pause).await {
                counts.record_failure(&self.name, "the watch", &error.message());
                streams.set_watching(self.kind, self.n, false);
            }
            pause.wait().await;
        }
    }

    async fn watch_one(
        &self,
        from_revision: &mut u64,
        counts: &Counts,
        streams: &Streams,
        pause: &mut Backoff,
    ) -> Result<(), tonic::Status> {
        let (_, connection) = self.client.any_member();
        let mut client = MapClient::new(connection).max_decoding_message_size(1 << 30);
        let request =
            WatchRequest { from_revision: *from_revision, kind: self.kind.into(), id: self.id, ..Default::default() };
        let silent = |_| tonic::Status::deadline_exceeded("the MDM is not responding");
        let mut stream = client.watch(request).timed().await.map_err(silent)??.into_inner();
        while let Some(reply) = stream.message().timed().await.map_err(silent)?? {
            if let Some(pb::watch_reply::Event::Full(map)) = reply.event {
                *from_revision = map.revision;
                counts.full_maps.fetch_add(1, Ordering::Relaxed);
            }
            if let Some(newest) = reply.updates.last() {
                *from_revision = newest.revision;
                counts.messages.fetch_add(1, Ordering::Relaxed);
                counts.updates.fetch_add(reply.updates.len() as u64, Ordering::Relaxed);
            }
            streams.set_watching(self.kind, self.n, true);
            pause.reset();
        }
        Err(tonic::Status::unavailable("the stream ended"))
    }
}

/// Adds to a future the timeout that real servers and clients use.
trait Timed: Future + Sized {
    fn timed(self) -> tokio::time::Timeout<Self> {
        tokio::time::timeout(IDLE_TIMEOUT, self)
    }
}

impl<F: Future> Timed for F {}

/// Exponential backoff with jitter, so that thousands of components that lost the same MDM do not reconnect at once.
struct Backoff(Duration);

const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_millis(300);

impl Default for Backoff {
    fn default() -> Self {
        Self(MIN_BACKOFF)
    }
}

impl Backoff {
    async fn wait(&mut self) {
        let jittered = self.0.mul_f64(rand::rng().random_range(0.5..1.5));
        tokio::time::sleep(jittered).await;
        self.0 = (self.0 * 2).min(MAX_BACKOFF);
    }

    fn reset(&mut self) {
        *self = Self::default();
    }
}

/// Returns an interval that does not catch up on missed ticks, so that the components stay staggered.
fn paced(period: Duration) -> tokio::time::Interval {
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
}

/// Creates this client's volume, unless an earlier run did, and maps it.
async fn map_volume(client: &MdmClient, sdc: &str) -> anyhow::Result<u64> {
    let volume = format!("{sdc}-volume");
    client
        .write(REGISTRATION_POLICY, |connection, request| {
            let create = CreateVolumeRequest {
                request: Some(request),
                name: volume.clone(),
                size_bytes: 1 << 20,
                if_not_exists: true,
                ..Default::default()
            };
            async move { AdminClient::new(connection).create_volume(create).await }
        })
        .await
        .context("create its volume")?;
    let mapped = client
        .write(REGISTRATION_POLICY, |connection, request| {
            let map = MapVolumeRequest {
                request: Some(request),
                volume: volume.clone(),
                sdc: sdc.to_owned(),
                access: Access::ReadWrite.into(),
                ..Default::default()
            };
            async move { AdminClient::new(connection).map_volume(map).await }
        })
        .await
        .context("map its volume")?;
    Ok(mapped.volume.unwrap_or_default().id)
}
