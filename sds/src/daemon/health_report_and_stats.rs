//! The health report that this server sends to the MDM every 10 s, and the service on its management port.

use std::{sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use pflex_common::{
    clock::{MonotonicTime, wall_ms},
    display::format_duration,
    host_and_process_info,
    map::Watcher,
    mdm::CallTimeouts,
    program,
    telemetry::{export_failure, http_pages::Health, latency_histogram::Snapshot},
};
use pflex_proto::{
    ids::{ChunkId, DeviceId},
    pb::{
        CatalogFailure, ComponentKind, DeviceProblems, DeviceStats, Directory, DiskInfo, DiskReport, HealthReport,
        Latency, LatencyBucket, MetadataLocation, Metric, RefusedDevice, SdsStats, SdsStatsRequest, UnreadableChunk,
        UnusedDisk, liveness_client::LivenessClient, sds_management_server::SdsManagement,
    },
};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tracing::debug;

use super::{Server, devices::disk_health::Disks};
use crate::{io_authorization::MAX_TIMESTAMP_AGE, worker::DeviceHandle};

/// The gRPC metadata of a reply to `Stats` that counts the finished reloads of the configuration. It tells whether the
/// reply shows the outcome of a reload, even if that has changed nothing. Releases up to 0.5.0 omit it.
pub const RELOADS_KEY: &str = "pflex-reloads";

/// Interval between the server's health reports to the MDM.
const INTERVAL: Duration = Duration::from_secs(10);
/// Interval between looks for a change of the devices' problems, which is reported at once.
const PROBLEMS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between samples of the devices' IO counters, from which IO rates are computed.
const RATES_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for sending one health report to the MDM.
const REPORT_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(5));
/// Two heartbeats without an answer.
const LEADERLESS_AFTER: Duration = Duration::from_secs(2);

/// Sends the server's health reports to the MDM until the task is aborted.
pub(super) async fn report(server: Arc<Server>, mut disks: watch::Receiver<Disks>) {
    let networks = server.client.tls().networks();
    let mut paths = networks.changes();
    loop {
        paths.mark_unchanged();
        let installed = program::report().await;
        let row = |(id, disk): (&DeviceId, &DiskInfo)| DiskReport { device_id: id.0, disk: Some(disk.clone()) };
        let disk_reports = disks.borrow_and_update().iter().map(row).collect();
        let reported = problems(&server);
        let unreached = server.grace.rehearsal().unreached();
        let request = HealthReport {
            kind: ComponentKind::Sds.into(),
            id: server.id.0,
            name: server.name.clone(),
            process_id: server.process.as_bytes().to_vec(),
            metrics: metrics(&server),
            export_failure: export_failure(),
            disks: disk_reports,
            problems: Some(reported.clone()),
            paths: networks.reports(),
            unreached_witness_ids: unreached.iter().map(|peer| peer.0).collect(),
            program: installed,
            ..HealthReport::default()
        };
        let call = |connection| {
            // Read the wall clock at the time of sending, because the call may first wait for an MDM leader.
            let request = HealthReport { wall_ms: wall_ms(), ..request.clone() };
            async move { LivenessClient::new(connection).report(request).await }
        };
        match server.client.read(REPORT_TIMEOUT, call).await {
            Ok(reply) => program::follow(&reply),
            Err(error) => debug!(%error, "cannot send the health report to the MDM"),
        }
        let problems_changed = async {
            while problems(&server) == reported && server.grace.rehearsal().unreached() == unreached {
                tokio::time::sleep(PROBLEMS_INTERVAL).await;
            }
        };
        tokio::select! {
            () = tokio::time::sleep(program::report_interval(INTERVAL)) => {}
            Ok(()) = disks.changed() => {}
            Ok(()) = paths.changed() => {}
            () = problems_changed => {}
        }
    }
}

fn problems(server: &Server) -> DeviceProblems {
    let mut found = DeviceProblems::default();
    for device in server.refused() {
        found.refused.push(UnusedDisk { path: device.file.path.display().to_string(), why: device.why });
    }
    for device in server.devices().iter() {
        let device_id = device.own.device.0;
        let counters = &device.counters;
        found.catalogs.extend(counters.metadata.catalog_failure().map(|why| CatalogFailure { device_id, why }));
        let row = |chunk: ChunkId| UnreadableChunk { device_id, vtree_id: chunk.vtree.0, index: chunk.index.0 };
        found.unreadable.extend(counters.unreadable_examples().iter().copied().map(row));
        found.stalled.extend(counters.stalled_pgs().iter().copied());
    }
    found
}

/// Samples the devices' IO counters until the task is aborted.
pub(super) async fn sample_rates(server: Arc<Server>) {
    loop {
        server.devices().iter().for_each(|device| device.counters.sample_rates());
        tokio::time::sleep(RATES_INTERVAL).await;
    }
}

fn metrics(server: &Server) -> Vec<Metric> {
    let sum =
        |of: fn(&DeviceStats) -> u64| server.devices().iter().map(stats).map(|stats| of(&stats)).sum::<u64>() as f64;
    let metric = |name: &str, value| Metric { name: name.into(), value };
    let own = vec![
        metric("pflex.sds.devices.refused", server.refused().len() as f64),
        metric("pflex.sds.capacity", sum(|stats| stats.capacity_bytes)),
        metric("pflex.sds.used", sum(|stats| stats.used_bytes)),
        metric("pflex.sds.reads", sum(|stats| stats.reads)),
        metric("pflex.sds.read.bytes", sum(|stats| stats.read_bytes)),
        metric("pflex.sds.writes", sum(|stats| stats.writes)),
        metric("pflex.sds.written.bytes", sum(|stats| stats.written_bytes)),
        metric("pflex.sds.tokens.refused", sum(|stats| stats.bad_tokens)),
    ];
    own.into_iter().chain(host_and_process_info::process_metrics()).collect()
}

fn stats(device: &DeviceHandle) -> DeviceStats {
    let counters = &device.counters;
    let failure = counters.failure_reason(MonotonicTime::now());
    DeviceStats {
        device_id: device.own.device.0,
        incarnation: device.own.incarnation.0,
        capacity_bytes: counters.capacity_bytes.load(Relaxed),
        used_bytes: counters.used_bytes.load(Relaxed),
        journal_bytes: counters.journal_bytes.load(Relaxed),
        journal_used_bytes: counters.journal_used_bytes.load(Relaxed),
        reads: counters.reads.load(Relaxed),
        read_bytes: counters.read_bytes.load(Relaxed),
        writes: counters.writes.load(Relaxed),
        written_bytes: counters.written_bytes.load(Relaxed),
        pgs_primary: counters.pgs_primary.load(Relaxed),
        pgs_backup: counters.pgs_secondary.load(Relaxed),
        pgs_joining: counters.pgs_joining.load(Relaxed),
        failed: failure.is_some(),
        repaired_blocks: counters.repaired_blocks.load(Relaxed),
        unreadable_blocks: counters.unreadable_blocks.load(Relaxed),
        why: failure.or_else(|| service_limitation(device)).unwrap_or_default(),
        rates: Some(counters.current_rates()),
        bad_tokens: counters.bad_tokens.load(Relaxed),
        self_contained: counters.metadata.report().location() != MetadataLocation::DataDir,
        latencies: [
            ("client.read", &counters.read_latency),
            ("client.write", &counters.write_latency),
            ("disk.read", &counters.meter.reads),
            ("disk.write", &counters.meter.writes),
            ("disk.journal", &counters.meter.durable_writes),
            ("disk.sync", &counters.meter.syncs),
        ]
        .map(|(of, histogram)| latency(of, &histogram.snapshot()))
        .into(),
    }
}

fn latency(of: &str, taken: &Snapshot) -> Latency {
    let bucket = |(max_us, count): &(u64, u64)| LatencyBucket { most_us: *max_us, count: *count };
    Latency { of: of.into(), sum_us: taken.sum_us, buckets: taken.buckets.iter().map(bucket).collect() }
}

/// Returns why a device that has not failed cannot fully serve; `None` if nothing limits it.
fn service_limitation(device: &DeviceHandle) -> Option<String> {
    let counters = &device.counters;
    if counters.confirmed().0 == 0 {
        return Some("not serving IO: no cluster map received yet".to_owned());
    }
    if counters.filesystem_full.load(Relaxed) {
        return Some("the underlying storage has no space left: writes to new chunks are refused".to_owned());
    }
    if counters.full.load(Relaxed) {
        return Some("the device is full: writes to new chunks are refused".to_owned());
    }
    counters.warning()
}

/// Returns a warning if no MDM leader has been heard from recently.
fn leader_contact_warning(server: &Server, now: MonotonicTime) -> Option<String> {
    let age = server.log_time.age(now);
    if let Some(outage) = server.outage(now).filter(|_| age > Some(MAX_TIMESTAMP_AGE)) {
        return Some(super::grace::describe(outage));
    }
    match age {
        None => Some("no contact with an MDM leader since this server started, so all IO is refused".to_owned()),
        Some(age) if age > MAX_TIMESTAMP_AGE => Some(format!(
            "no contact with an MDM leader for {}, so new sessions are refused (clients cannot start IO here)",
            format_duration(age)
        )),
        Some(_) => None,
    }
}

/// Builds the answer to `GET /health`: whether an MDM leader is reachable and every configured device is in service.
pub(super) fn check(server: &Server) -> Health {
    let leader_warning = leader_contact_warning(server, MonotonicTime::now());
    let cluster = leader_warning.clone().unwrap_or_else(|| "in contact with an MDM leader".to_owned());
    let refused = server.refused().into_iter().map(|device| format!("{}: {}", device.file.path.display(), device.why));
    let devices = server.devices();
    let failure = devices.iter().filter_map(|device| {
        let why = device.counters.failure_reason(MonotonicTime::now())?;
        Some(format!("device {}: {why}", device.own.device))
    });
    let problems = refused.chain(failure).collect::<Vec<_>>();
    let summary = if problems.is_empty() { format!("{} in service", devices.len()) } else { problems.join("; ") };
    Health::default().check("cluster", leader_warning.is_none(), cluster).check("devices", problems.is_empty(), summary)
}

/// The gRPC service of the management port.
pub(super) struct ManagementService {
    pub(super) server: Arc<Server>,
    pub(super) map: Watcher,
}

impl ManagementService {
    /// While there is a leader, it decides who may list the clients.
    fn directory(&self, now: MonotonicTime) -> Option<Directory> {
        let is_leaderless = self.server.log_time.age(now).is_some_and(|age| age >= LEADERLESS_AFTER);
        let map = self.map.borrow().clone().filter(|_| is_leaderless)?;
        Some(Directory { clients: map.client_contacts(), ..map.server_directory(&self.server.client.members()) })
    }
}

#[tonic::async_trait]
impl SdsManagement for ManagementService {
    async fn stats(&self, _: Request<SdsStatsRequest>) -> Result<Response<SdsStats>, Status> {
        // Read first, so that the rest is at least as new.
        let reloads = self.server.inventory.reloads();
        let uptime_ms = u64::try_from(self.server.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let now = MonotonicTime::now();
        let leader_warning = leader_contact_warning(&self.server, now);
        let mut devices: Vec<_> = self.server.devices().iter().map(stats).collect();
        for device in devices.iter_mut().filter(|device| device.why.is_empty()) {
            device.why = leader_warning.clone().unwrap_or_default();
        }
        let log_time_ms = self.server.log_time.now_ms(now);
        let row = |device: super::devices::RefusedDevice| RefusedDevice {
            path: device.file.path.display().to_string(),
            why: device.why,
        };
        let refused = self.server.refused().into_iter().map(row).collect();
        let sds_id = self.server.id.0;
        let outage = self.server.outage(now).map(Into::into);
        let directory = self.directory(now);
        let mut reply = Response::new(SdsStats { sds_id, devices, uptime_ms, log_time_ms, refused, outage, directory });
        reply.metadata_mut().insert(RELOADS_KEY, reloads.into());
        Ok(reply)
    }
}
