//! The control and management planes: health on both, counters on the second. Read only.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use pflex_common::histogram::{Histogram, Snapshot};
use pflex_common::net::incoming;
use pflex_common::shutdown::Shutdown;
use pflex_common::telemetry::logs;
use pflex_common::telemetry::metrics::{Observer, observe};
use pflex_common::telemetry::pages::{Health as Wellbeing, Pages};
use pflex_common::telemetry::rpc::ServerLayer;
use pflex_proto::ids::SdcId;
use pflex_proto::pb::sdc_management_server::{SdcManagement, SdcManagementServer};
use pflex_proto::pb::{DESCRIPTORS, Latency, LatencyBucket, SdcStats, SdcStatsRequest, VolumeStats};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;
use tracing::error;

use super::MappedVolumes;
use super::rates::Rates;
use super::reach::Missing;
use crate::engine::Volume;
use crate::engine::metered::Usage;
use crate::metrics;
use crate::nbd::NbdServer;

/// Returns a gRPC health reporter, initially "not serving", and its service.
pub(super) async fn health() -> (HealthReporter, HealthServer<impl Health>) {
    let (reporter, service) = tonic_health::server::health_reporter();
    reporter.set_service_status("", tonic_health::ServingStatus::NotServing).await;
    (reporter, service)
}

/// Sets the health status to "serving".
pub(super) async fn serving(reporter: &HealthReporter) {
    reporter.set_service_status("", tonic_health::ServingStatus::Serving).await;
}

/// Serves health and the log's filter, on the control plane.
pub(super) async fn serve_health(listener: TcpListener, health: HealthServer<impl Health>, shutdown: Shutdown) {
    let served = Server::builder()
        .layer(ServerLayer::default())
        .add_service(health)
        .add_service(logs::service())
        .serve_with_incoming_shutdown(incoming(listener), shutdown.cancelled_owned());
    if let Err(error) = served.await {
        error!(%error, "the control plane stopped");
    }
}

/// Serves health, counters, reflection and the HTTP pages on the management plane.
pub(super) async fn serve(
    listener: TcpListener,
    health: HealthServer<impl Health>,
    management: Management,
    shutdown: Shutdown,
) {
    let pages = Pages::new({
        let (resumed, missing) = (Arc::clone(&management.resumed), management.missing.clone());
        move || wellbeing(resumed.load(Ordering::Relaxed), &missing.borrow())
    });
    let management = SdcManagementServer::new(management);
    let reflection = tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS);
    let reflection = reflection.build_v1().expect("the descriptors were made by our own build");
    let served = Server::builder()
        .layer(ServerLayer::default())
        .add_service(health)
        .add_service(management)
        .add_service(reflection)
        .serve_with_incoming_shutdown(incoming(listener).with_pages(pages), shutdown.cancelled_owned());
    if let Err(error) = served.await {
        error!(%error, "the management plane stopped");
    }
}

/// Builds the `GET /health` result: whether the SDC has registered, and whether every SDS that IO needs is reachable.
fn wellbeing(resumed: bool, missing: &Missing) -> Wellbeing {
    let cluster =
        if resumed { "no MDM has answered since the start; going on with what was kept" } else { "registered" };
    let servers = match missing.len() {
        0 => "every server that IO needs answers".to_owned(),
        _ => {
            let names = missing.keys().map(ToString::to_string).collect::<Vec<_>>();
            format!("IO waits for servers that do not answer: {}", names.join(", "))
        }
    };
    Wellbeing::default().check("cluster", !resumed, cluster).check("servers", missing.is_empty(), servers)
}

/// The management service and the state that it reports.
pub(super) struct Management {
    pub(super) volumes: Arc<MappedVolumes>,
    pub(super) nbd: NbdServer<MappedVolumes>,
    pub(super) sdc: SdcId,
    pub(super) rates: Rates,
    pub(super) resumed: Arc<AtomicBool>,
    pub(super) started: Instant,
    pub(super) missing: watch::Receiver<Missing>,
}

impl Management {
    /// Publishes the same counters as metrics, for as long as the observer is kept.
    pub(super) fn publish(&self) -> Observer {
        let (volumes, nbd, missing) = (Arc::clone(&self.volumes), self.nbd.clone(), self.missing.clone());
        observe(move |readings| {
            for volume in volumes.engine().volumes() {
                metrics::volume(readings, volume.id(), volume.statistics(), volume.writes_in_flight());
            }
            for (volume, (usage, _)) in volumes.usage() {
                metrics::mapping(readings, volume, &usage);
            }
            let unreached = missing.borrow().len();
            metrics::process(readings, nbd.connections(), unreached);
        })
    }

    fn volume(&self, volume: &Volume, (usage, read_only): &(Arc<Usage>, bool)) -> VolumeStats {
        let (spec, statistics) = (volume.spec(), volume.statistics());
        let counters @ [reads, writes, read_bytes, written_bytes] = statistics.counters();
        let [reads_per_second, writes_per_second, read_bytes_per_second, written_bytes_per_second] =
            self.rates.of(spec.id, counters, tokio::time::Instant::now());
        let stats = VolumeStats {
            volume_id: spec.id.0,
            name: spec.name.clone(),
            reads,
            read_bytes,
            writes,
            written_bytes,
            retries: statistics.retries.load(Ordering::Relaxed),
            errors: statistics.errors.load(Ordering::Relaxed),
            in_flight: volume.writes_in_flight() as u32,
            longest_stall_us: statistics.longest_stall().as_micros() as u64,
            reads_per_second,
            writes_per_second,
            read_bytes_per_second,
            written_bytes_per_second,
            ..Default::default()
        };
        let (throttle, limits) = (&usage.throttle, usage.throttle.limits());
        VolumeStats {
            latencies: vec![
                latency("read", &usage.reads),
                latency("write", &usage.writes),
                latency("flush", &usage.flushes),
            ],
            throttled: throttle.held_back(),
            throttled_us: throttle.held_back_for().as_micros() as u64,
            waiting: throttle.waiting() as u64,
            iops_limit: limits.iops,
            bandwidth_limit: limits.bandwidth,
            read_only: *read_only,
            connections: usage.connections.load(Ordering::Relaxed),
            ..stats
        }
    }
}

fn latency(of: &str, histogram: &Histogram) -> Latency {
    let Snapshot { sum_us, buckets } = histogram.snapshot();
    let buckets = buckets.into_iter().map(|(most_us, count)| LatencyBucket { most_us, count }).collect();
    Latency { of: of.to_owned(), sum_us, buckets }
}

#[tonic::async_trait]
impl SdcManagement for Management {
    async fn stats(&self, _request: Request<SdcStatsRequest>) -> Result<Response<SdcStats>, Status> {
        if !self.volumes.locked().is_empty() {
            // `volume map --wait` fails on a key error, so a key that was added a moment ago must count.
            self.volumes.keys().reload().await;
        }
        let (usage, mut locked) = (self.volumes.usage(), self.volumes.locked());
        // The engine has a new volume before it is exported, and so before its key is checked.
        let exported = |volume: &Arc<Volume>| {
            let key_error = locked.remove(&volume.id()).unwrap_or_default();
            Some(VolumeStats { key_error, ..self.volume(volume, usage.get(&volume.id())?) })
        };
        let volumes = self.volumes.engine().volumes().iter().filter_map(exported).collect();
        let uptime_ms = self.started.elapsed().as_millis() as u64;
        let connections = self.nbd.connections() as u64;
        let resumed = self.resumed.load(Ordering::Relaxed);
        Ok(Response::new(SdcStats { sdc_id: self.sdc.0, volumes, uptime_ms, connections, resumed }))
    }
}
