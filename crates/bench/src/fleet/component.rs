//! One simulated storage server or client of the MDM load benchmark, and its periodic requests.
//!
//! It finds the leader and resumes its map watch with the daemons' own code. It keeps only the revision of the map,
//! because thousands of copies would not fit into one process.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context as _;
use pflex_common::{
    map::{self, StreamError, UpdateSink},
    mdm::{CallTimeouts, Connection, LeaderSearch, MdmClient},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    grpc_error_status,
    ids::{ClusterGeneration, Revision},
    pb::{
        self, Access, Addresses, Beat, ComponentKind, CreateSdcRequest, CreateSdsRequest, CreateVolumeRequest,
        DeviceBeat, HealthReport, IssueTokensRequest, MapVolumeRequest, RegisterRequest, RegisteredDevice, WatchReply,
        admin_client::AdminClient, discovery_client::DiscoveryClient, liveness_client::LivenessClient,
        tokens_client::TokensClient, watch_reply::Event,
    },
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior},
};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use super::request_and_stream_stats::{Counts, Streams};

/// Bytes of each simulated device: enough for any number of volumes.
const DEVICE_BYTES: u64 = 1 << 50;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_PADDING_BYTES: usize = 2_000;
/// The daemons' timeout for a health report or a token renewal.
const REQUEST_TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(5));
/// The delay before a client repeats a failed health report.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// Timeouts for creating and registering a component. They are long because a small machine is busy with all the other
/// components, and retries would only add load.
const REGISTRATION_POLICY: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(600), attempt: Duration::from_secs(20) };
/// A server's timeout for the reply to a heartbeat.
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_500);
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
    /// start, staggered over `spread`, once the whole fleet has registered, because the benchmark measures the steady
    /// state.
    pub(super) async fn run(
        &self,
        counts: &Counts,
        streams: &Streams,
        spread: Duration,
        mut all_registered: watch::Receiver<bool>,
    ) {
        let later = async {
            if all_registered.wait_for(|all_registered| *all_registered).await.is_ok() {
                tokio::time::sleep(spread.mul_f64(f64::from(self.n % STEPS) / f64::from(STEPS))).await;
                tokio::join!(self.report(counts), self.renew(counts), self.watch(counts, streams));
            }
        };
        tokio::join!(self.send_heartbeats(counts, streams), later);
    }

    async fn send_heartbeats(&self, counts: &Counts, streams: &Streams) {
        if self.kind != ComponentKind::Sds {
            return;
        }
        let mut search = LeaderSearch::for_stream(&self.client);
        loop {
            let (endpoint, connection) = self.client.leader_guess();
            let on_reply = |term| {
                counts.heartbeats.fetch_add(1, Ordering::Relaxed);
                streams.record_heartbeat(self.n, term);
                search.record_success(&endpoint);
            };
            let Err(error) = self.stream_heartbeats(connection, on_reply).await;
            counts.record_failure(&self.name, "heartbeats", &error.message());
            streams.record_break();
            tokio::time::sleep(search.record_failure(&endpoint, &error)).await;
        }
    }

    /// Sends heartbeats on one stream until it fails, and passes the Raft term of each reply to `on_reply`.
    async fn stream_heartbeats(
        &self,
        connection: Connection,
        mut on_reply: impl FnMut(u64),
    ) -> Result<std::convert::Infallible, tonic::Status> {
        let (sender, receiver) = mpsc::channel(1);
        let mut heartbeat = Beat {
            sds_id: self.id,
            padding: vec![0; HEARTBEAT_PADDING_BYTES],
            process_id: self.process.clone(),
            devices: vec![DeviceBeat { device_id: self.device, incarnation: self.incarnation, ..Default::default() }],
            ..Default::default()
        };
        let ended = || tonic::Status::unavailable("the stream ended");
        let silent = || tonic::Status::deadline_exceeded("the leader is not responding");
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert(grpc_error_status::SDS_ID, self.id.into());
        let mut client = LivenessClient::new(connection);
        let opened = tokio::time::timeout(REPLY_TIMEOUT, client.beats(request)).await;
        let mut replies = opened.map_err(|_| silent())??.into_inner();
        let mut reply_due = Instant::now() + REPLY_TIMEOUT;
        let mut tick = paced(HEARTBEAT_INTERVAL);
        loop {
            // A server reads replies all the time, so it notices a broken stream between two heartbeats.
            tokio::select! {
                _ = tick.tick() => sender.send(heartbeat.clone()).await.map_err(|_| ended())?,
                reply = replies.message() => {
                    let reply = reply?.ok_or_else(ended)?;
                    on_reply(reply.term);
                    (heartbeat.applied_revision, heartbeat.log_time_ms) = (reply.revision, reply.log_time_ms);
                    reply_due = Instant::now() + REPLY_TIMEOUT;
                }
                () = tokio::time::sleep_until(reply_due) => return Err(silent()),
            }
        }
    }

    /// Sends health reports: a server every 10 s, a client as often as the leader asks.
    async fn report(&self, counts: &Counts) {
        let mut promised_ms = 0;
        loop {
            let metrics = ["reads", "writes", "read_bytes", "written_bytes", "uptime_ms"];
            let report = HealthReport {
                kind: self.kind.into(),
                id: self.id,
                name: self.name.clone(),
                process_id: self.process.clone(),
                metrics: metrics.map(|name| pb::Metric { name: name.into(), value: 1.0 }).to_vec(),
                next_ms: promised_ms,
                ..HealthReport::default()
            };
            let call = |connection| {
                let report = report.clone();
                async move { LivenessClient::new(connection).report(report).await }
            };
            let outcome = self.client.read(REQUEST_TIMEOUTS, call).await;
            match &outcome {
                Ok(_) => drop(counts.reports.fetch_add(1, Ordering::Relaxed)),
                Err(error) => counts.record_failure(&self.name, "a report", error),
            }
            let requested = outcome.as_ref().map_or(0, |reply| reply.next_ms);
            promised_ms = if Duration::from_millis(requested) < REPORT_INTERVAL { requested } else { 0 };
            let next = match outcome {
                Ok(_) if promised_ms > 0 => Duration::from_millis(promised_ms),
                Err(_) if self.kind == ComponentKind::Sdc => REPORT_RETRY_INTERVAL,
                Ok(_) | Err(_) => REPORT_INTERVAL,
            };
            tokio::time::sleep(next).await;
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
            match self.client.write(REQUEST_TIMEOUTS, call).await {
                Ok(reply) if reply.tokens.len() == 1 => drop(counts.renewals.fetch_add(1, Ordering::Relaxed)),
                Ok(_) => counts.record_failure(&self.name, "a renewal", &"no token was issued"),
                Err(error) => counts.record_failure(&self.name, "a renewal", &error),
            }
        }
    }

    async fn watch(&self, counts: &Counts, streams: &Streams) {
        let (generation, revision) = (AtomicU64::new(0), AtomicU64::new(0));
        let sink = RevisionSink { component: self, counts, streams, generation, revision };
        map::stream_updates(&self.client, self.kind, self.id, &sink).await;
    }
}

/// Counts a component's cluster map updates, and keeps only their revision.
struct RevisionSink<'a> {
    component: &'a Component,
    counts: &'a Counts,
    streams: &'a Streams,
    generation: AtomicU64,
    /// 0 before the first full map.
    revision: AtomicU64,
}

impl UpdateSink for RevisionSink<'_> {
    fn position(&self) -> Option<(ClusterGeneration, Revision)> {
        let revision = self.revision.load(Ordering::Relaxed);
        (revision > 0).then(|| (ClusterGeneration(self.generation.load(Ordering::Relaxed)), Revision(revision)))
    }

    async fn receive(&self, reply: WatchReply) -> Result<(), StreamError> {
        match reply.event {
            Some(Event::Full(map)) => {
                self.generation.store(map.cluster_generation, Ordering::Relaxed);
                self.revision.store(map.revision, Ordering::Relaxed);
                self.counts.full_maps.fetch_add(1, Ordering::Relaxed);
            }
            // The watcher is still queued for a full map, so it does not count as connected.
            Some(Event::Progress(progress)) if progress.revision == 0 => return Ok(()),
            Some(Event::Progress(_)) | None => {}
        }
        if let Some(newest) = reply.updates.last() {
            self.revision.store(newest.revision, Ordering::Relaxed);
            self.counts.messages.fetch_add(1, Ordering::Relaxed);
            self.counts.updates.fetch_add(reply.updates.len() as u64, Ordering::Relaxed);
        }
        self.streams.set_watching(self.component.kind, self.component.n, true);
        Ok(())
    }

    fn disconnected(&self, error: &StreamError) {
        self.counts.record_failure(&self.component.name, "the watch", error);
        self.streams.set_watching(self.component.kind, self.component.n, false);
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
