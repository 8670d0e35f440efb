//! What a played server and a played client have in common: the registration, health reports and the map watch.
//!
//! A component finds the leader and resumes its watch with the daemons' own code. It keeps only the revision of the
//! map, because thousands of copies would not fit into one process.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pflex_common::{
    clock::wall_ms,
    map::{self, StreamError, UpdateSink},
    mdm::{CallTimeouts, MdmClient},
    net::TlsContext,
};
use pflex_links::{LinkEnd, Report, State};
use pflex_proto::{
    ids::{ClusterGeneration, Revision, SdsId},
    pb::{
        ComponentKind, HealthReport, LinkReport, Metric, RegisterReply, RegisterRequest, WatchReply,
        discovery_client::DiscoveryClient, watch_reply::Event,
    },
    rpc,
};
use tokio::{sync::watch, time::MissedTickBehavior};
use uuid::Uuid;

use super::Fleet;

/// The daemons' timeout for a health report or a token renewal.
pub(super) const REQUEST_TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(5));
/// Long, because a small machine is busy with all the other components, and retries would only add load.
pub(super) const SETUP_TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(600), attempt: Duration::from_secs(20) };
/// The delay before a client repeats a failed health report.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const METRICS_PER_REPORT: usize = 10;
/// A process probes this many servers at a time.
pub(super) const PROBED_SERVERS: u32 = 12;
const PROBE_TURN_MS: u64 = 10_000;

/// One played process.
pub(super) struct Component {
    pub(super) fleet: Arc<Fleet>,
    kind: ComponentKind,
    /// Its position among the components of its kind.
    pub(super) number: u32,
    pub(super) id: u32,
    pub(super) name: String,
    pub(super) process: Vec<u8>,
    pub(super) client: MdmClient,
    generation: AtomicU64,
    /// The revision of its map.
    pub(super) revision: watch::Sender<u64>,
}

impl Component {
    pub(super) fn new(fleet: Arc<Fleet>, kind: ComponentKind, number: u32) -> Self {
        let noun = if kind == ComponentKind::Sds { "sds" } else { "sdc" };
        let name = format!("bench-{noun}-{number}");
        Self {
            client: MdmClient::new(name.clone(), fleet.mdms.clone(), &TlsContext::plaintext()),
            fleet,
            kind,
            number,
            id: 0,
            name,
            process: Uuid::new_v4().as_bytes().to_vec(),
            generation: AtomicU64::new(0),
            revision: watch::Sender::new(0),
        }
    }

    /// Registers with the addresses and devices of `request`.
    pub(super) async fn register(&mut self, request: RegisterRequest) -> anyhow::Result<RegisterReply> {
        let register = RegisterRequest {
            kind: self.kind.into(),
            name: self.name.clone(),
            process_id: self.process.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            follows_doubling: true,
            follows_layers: true,
            ..request
        };
        let call = |connection, request| {
            let register = RegisterRequest { request: Some(request), ..register.clone() };
            async move { DiscoveryClient::new(connection).register(register).await }
        };
        let reply = self.client.write(SETUP_TIMEOUTS, call).await?;
        self.id = reply.id;
        Ok(reply)
    }

    /// Waits until the whole fleet has registered, and then for this component's share of `period`.
    pub(super) async fn wait_for_turn(&self, period: Duration) {
        self.fleet.has_arrived.cancelled().await;
        tokio::time::sleep(period.mul_f64(self.phase())).await;
    }

    /// A number from 0 to 1. Those of any group of components are evenly spread.
    pub(super) fn phase(&self) -> f64 {
        (f64::from(self.number) * 0.618_033_988_749).fract()
    }

    /// Sends health reports with the fields of `details`: a server every 10 s, a client as often as the leader asks.
    pub(super) async fn report(&self, details: impl Fn() -> HealthReport) {
        self.wait_for_turn(REPORT_INTERVAL).await;
        let mut promised_ms = 0;
        loop {
            let metric = |index| Metric { name: format!("pflex.bench.metric{index}"), value: 1.0 };
            let report = HealthReport {
                kind: self.kind.into(),
                id: self.id,
                name: self.name.clone(),
                process_id: self.process.clone(),
                metrics: (0..METRICS_PER_REPORT).map(metric).collect(),
                next_ms: promised_ms,
                wall_ms: wall_ms(),
                ..details()
            };
            let outcome = self.client.call(REQUEST_TIMEOUTS, rpc::Liveness::report, &report).await;
            match &outcome {
                Ok(_) => drop(self.fleet.counts.reports.fetch_add(1, Ordering::Relaxed)),
                Err(error) => self.fleet.counts.record_failure(&self.name, "a report", error),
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

    /// Reports good links to the servers that have their turn.
    pub(super) fn link_reports(&self) -> Vec<LinkReport> {
        let servers = self.fleet.map().sds.len().max(1) as u64;
        let first = (u64::from(self.number) + wall_ms() / PROBE_TURN_MS) * u64::from(PROBED_SERVERS);
        let peers = (0..servers.min(PROBED_SERVERS.into())).map(|offset| (1 + (first + offset) % servers) as u32);
        let report = |peer| Report {
            peer: LinkEnd::Server(SdsId(peer)),
            state: State::Good,
            age: Duration::ZERO,
            idle: Duration::from_millis(100),
            is_troubled: false,
            probes: 40,
            lost: 0,
            rtt: Some(Duration::from_micros(100)),
        };
        let others = peers.filter(|peer| self.kind != ComponentKind::Sds || *peer != self.id);
        others.map(|peer| report(peer).to_message()).chain(self.client.link_reports()).collect()
    }

    /// Follows the map from the fleet's revision, as a process does that has long had its full map.
    pub(super) async fn watch(&self) {
        self.wait_for_turn(Duration::from_secs(1)).await;
        let map = self.fleet.map();
        self.generation.store(map.generation.0, Ordering::Relaxed);
        self.revision.send_replace(map.revision.0);
        drop(map);
        map::stream_updates(&self.client, self.kind, self.id, self).await;
    }
}

impl UpdateSink for Component {
    fn position(&self) -> Option<(ClusterGeneration, Revision)> {
        Some((ClusterGeneration(self.generation.load(Ordering::Relaxed)), Revision(*self.revision.borrow())))
    }

    async fn receive(&self, reply: WatchReply) -> Result<(), StreamError> {
        let counts = &self.fleet.counts;
        match reply.event {
            Some(Event::Full(map)) => {
                self.generation.store(map.cluster_generation, Ordering::Relaxed);
                self.revision.send_replace(map.revision);
                counts.full_maps.fetch_add(1, Ordering::Relaxed);
            }
            // The watcher is still queued for a full map, so it does not count as connected.
            Some(Event::Progress(progress)) if progress.revision == 0 => return Ok(()),
            Some(Event::Progress(_)) | None => {}
        }
        if let Some(newest) = reply.updates.last() {
            self.revision.send_replace(newest.revision);
            counts.messages.fetch_add(1, Ordering::Relaxed);
            counts.updates.fetch_add(reply.updates.len() as u64, Ordering::Relaxed);
        }
        self.fleet.streams.set_watching(self.kind, self.number, true);
        Ok(())
    }

    fn disconnected(&self, error: &StreamError) {
        self.fleet.counts.record_failure(&self.name, "the watch", error);
        self.fleet.streams.set_watching(self.kind, self.number, false);
    }
}

/// Returns an interval that does not catch up on missed ticks, so that the components stay staggered.
pub(super) fn paced(period: Duration) -> tokio::time::Interval {
    let mut tick = tokio::time::interval(period);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
}
