//! The `Liveness` service (leader only): heartbeat streams from SDSs, and health reports from all components.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pflex_common::{certificate::ProcessRole, clock::wall_ms};
use pflex_links::LinkEnd;
use pflex_mdm_core::{
    command::{Body, proto},
    planner::scrub::ReportedScrub,
    state::{
        DeviceSpace,
        limits::{MAX_DEVICES_PER_SDS, MAX_UNREACHABLE, MAX_WAITING_VOLUMES},
        model::{Component, Device, DeviceFaults, Kind, ScrubFindings, Setting, UnreachableServer},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{ByteCount, DeviceId, Incarnation, KeyId, LogTime, ProcessId, Revision, SdsId, VolumeId},
    pb::{
        Beat, BeatReply, ComponentKind, HealthReport, HealthReportReply, LeaveReply, LeaveRequest, ScrubOrder,
        UnreachedSds, WaitingIo, liveness_server::Liveness as LivenessService,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::warn;

use super::{comparisons::Comparisons, links::Links};
use crate::{
    api::{
        Call, Mdm,
        auth::grace::Grace,
        cluster::chores::Chores,
        device_conversion::{self, Devices},
        transfer_workers::Workers,
        volume::keys,
    },
    liveness::{DeviceHeartbeat, MAX_METRICS, ParsedHeartbeat, ProgressReport, StreamId},
};

/// The maximum number of heartbeat replies queued for one SDS. It sends one heartbeat per second and needs only the
/// newest reply.
const MAX_QUEUED_REPLIES: usize = 4;
/// The maximum number of out-of-space replicas accepted per device and heartbeat. The rest follow once these are
/// handled.
const MAX_NO_SPACE_PER_DEVICE: usize = 64;
/// Further servers that end together with the leader are found by the heartbeat timeout.
const MAX_ENDED_PEERS: usize = 64;
/// The minimum interval between a client's health reports. It grows by 1 ms per client beyond 1,000, which caps the
/// total at 1,000 reports per second.
const MIN_REPORT_MS: u64 = 1_000;
/// The maximum length of a metric name in bytes. Metrics with longer names are dropped.
const MAX_METRIC_NAME: usize = 128;
/// An error cause in a health report is truncated to this many characters.
const MAX_CAUSE_CHARS: usize = 256;
/// The same for a failing OTLP export, whose cause includes a URL and a remedy.
const MAX_EXPORT_CHARS: usize = 640;
/// The most bytes of a heartbeat's padding that the reply echoes. Padding reveals links that drop large packets.
const MAX_PADDING: usize = 16 << 10;

/// Serves `Liveness`.
#[derive(Clone)]
pub(crate) struct Heartbeats {
    mdm: Mdm,
    workers: Arc<Workers>,
    devices: Devices,
    links: Links,
    grace: Grace,
    comparisons: Comparisons,
    chores: Chores,
}

#[tonic::async_trait]
impl LivenessService for Heartbeats {
    type BeatsStream = ReceiverStream<Result<BeatReply, Status>>;

    async fn beats(&self, request: Request<Streaming<Beat>>) -> Result<Response<Self::BeatsStream>, Status> {
        let call = &Call::of(&request)?;
        let term = self.mdm.await_leader().await?;
        if let Some(sds) =
            request.metadata().get(grpc_error_status::SDS_ID).and_then(|id| id.to_str().ok()?.parse().ok())
        {
            call.check_caller_identity(ProcessRole::Sds, sds)?;
            self.mdm.liveness().stream_opened(SdsId(sds));
        }
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_REPLIES);
        let service = self.clone();
        let heartbeats = request.into_inner();
        let call = call.clone();
        tokio::spawn(async move {
            let stream = service.mdm.liveness().open_stream();
            let mut sender_sds = None;
            let end = service.serve_heartbeats(&call, term, heartbeats, stream, &sender, &mut sender_sds).await;
            if let Some(sds) = sender_sds {
                service.mdm.liveness().stream_ended(sds, stream);
            }
            if let Err(why) = end {
                // If the heartbeat reply queue is full, the error is dropped and the SDS just sees the stream end.
                drop(sender.try_send(Err(why)));
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn report(&self, request: Request<HealthReport>) -> Result<Response<HealthReportReply>, Status> {
        let call = &Call::of(&request)?;
        let term = self.mdm.await_leader().await?;
        let arrived = wall_ms();
        let report = request.into_inner();
        match report.kind() {
            ComponentKind::Sds => call.check_caller_identity(ProcessRole::Sds, report.id)?,
            ComponentKind::Sdc => call.check_caller_identity(ProcessRole::Sdc, report.id)?,
            kind @ (ComponentKind::Mdm | ComponentKind::Mgmt | ComponentKind::Unspecified) => {
                call.check_registration_identity(kind, &report.name)?
            }
        }
        let component = self.mdm.read_local(|state| reporter(state, &report)).ok_or_else(|| {
            let what = format!("health report rejected: {} is not registered; register first", report.name);
            grpc_error_status::status(Reason::NotFound, what)
        })?;
        // Health reports from a replaced process must not make its successor look alive.
        let process = ProcessId::from_slice(&report.process_id).map_err(|why| {
            grpc_error_status::status(Reason::Invalid, format!("{} sent an invalid process id: {why}", report.name))
        })?;
        if self.mdm.read_local(|state| state.process_of(component)).is_some_and(|registered| registered != process) {
            let what = format!(
                "{}: a newer process has registered under this name, so this one's health report is rejected",
                report.name
            );
            return Err(grpc_error_status::status(Reason::StaleEpoch, what));
        }
        if report.follows_layers {
            self.mdm.record_layer_support(component, process);
        }
        let metrics = report.metrics.into_iter().take(MAX_METRICS);
        let metrics: BTreeMap<String, f64> =
            metrics.filter(|m| m.name.len() <= MAX_METRIC_NAME).map(|metric| (metric.name, metric.value)).collect();
        let next = Some(Duration::from_millis(report.next_ms)).filter(|next| !next.is_zero());
        if component.kind == Kind::Sdc {
            self.workers.record_client_io(component.id.into(), &metrics);
        }
        self.mdm.reports().record(component, process, metrics, next);
        let is_upgrading = self.chores.record_program(process, report.program);
        let restart = self.mdm.read_local(|state| state.nodes().is_to_restart(process));
        let progress = match component.kind {
            Kind::Sdc => ProgressReport {
                map_revision: report.map_revision,
                waiting: waiting_io(report.waiting),
                failed: waiting_io(report.failed),
                volume_keys: report.volume_keys.map(keys::truncate_report),
                ..ProgressReport::default()
            },
            Kind::Mdm => ProgressReport { disk: report.disk, ..ProgressReport::default() },
            Kind::Sds => ProgressReport {
                problems: report.problems.map(super::device_problems::bounded),
                unreached_attesters: report
                    .unreached_witness_ids
                    .into_iter()
                    .take(MAX_UNREACHABLE)
                    .map(SdsId)
                    .collect(),
                ..ProgressReport::default()
            },
            Kind::Mgmt => ProgressReport::default(),
        };
        let export_failure = report.export_failure.chars().filter(|c| !c.is_control()).take(MAX_EXPORT_CHARS).collect();
        let paths = super::paths::bounded(report.paths);
        self.mdm.reports().record_progress(component, ProgressReport { export_failure, paths, ..progress });
        if component.kind == Kind::Sdc {
            self.mdm
                .reports()
                .record_reachability(component, unreachable_servers(report.unreached, self.mdm.log_time()));
        }
        if component.kind == Kind::Sds {
            self.devices.record_disks(SdsId(component.id), report.disks);
        }
        let mdm = || self.mdm.group().status().members.into_keys().find(|id| format!("mdm{id}") == report.name);
        match component.kind {
            Kind::Sdc => self.links.record_links(LinkEnd::Client(component.id.into()), process, &report.links),
            Kind::Mdm => {
                mdm().into_iter().for_each(|id| self.links.record_links(LinkEnd::Mdm(id), process, &report.links))
            }
            // A server's links are in its heartbeats.
            Kind::Sds | Kind::Mgmt => {}
        }
        if report.wall_ms != 0 {
            self.mdm.reports().record_clock(component, report.wall_ms, arrived);
        }
        let clients = self.mdm.read_local(|state| state.all_sdcs().len()) as u32;
        let next_ms = match component.kind {
            Kind::Sdc => MIN_REPORT_MS.max(clients.into()),
            Kind::Mdm | Kind::Sds | Kind::Mgmt => 0,
        };
        let log_time_ms = self.mdm.leader_log_time(term)?.get();
        Ok(Response::new(HealthReportReply { log_time_ms, next_ms, clients, is_upgrading, restart }))
    }

    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<LeaveReply>, Status> {
        let call = &Call::of(&request)?;
        self.mdm.await_leader().await?;
        let LeaveRequest { sds_id, process_id } = request.into_inner();
        call.check_caller_identity(ProcessRole::Sds, sds_id)?;
        let process = ProcessId::from_slice(&process_id).map_err(|why| {
            grpc_error_status::status(Reason::Invalid, format!("server #{sds_id} sent an invalid process id: {why}"))
        })?;
        // Record the shutdown before proposing it, or a heartbeat that arrives after the Raft command would mark the
        // server active again.
        self.mdm.liveness().record_shutdown(SdsId(sds_id), process);
        // A stopping server attests nothing.
        self.mdm.read_local(|state| {
            if state.sds(SdsId(sds_id)).is_some_and(|sds| sds.runs(process)) {
                self.grace.record(SdsId(sds_id), None, self.mdm.log_time());
            }
        });
        let why = STOPPED.to_owned();
        let lost =
            proto::SdsLost { sds_id, process_id, whole: true, announced: true, why, ..proto::SdsLost::default() };
        let (revision, _) = call.propose(None, Body::SdsLost(lost)).await?;
        Ok(Response::new(LeaveReply { revision: revision.get() }))
    }
}

/// The reason recorded when an SDS is declared down because it announced its shutdown.
const STOPPED: &str = "it was stopped";

/// Converts a client's list of unreachable servers, bounding its size and converting durations to log time.
fn unreachable_servers(report: Vec<UnreachedSds>, now: LogTime) -> Vec<UnreachableServer> {
    let convert = |unreached: UnreachedSds| UnreachableServer {
        sds: SdsId(unreached.sds_id),
        since: LogTime(now.get().saturating_sub(unreached.for_ms)),
        why: unreached.why.chars().take(MAX_CAUSE_CHARS).collect(),
        volumes: unreached.volume_ids.into_iter().take(MAX_WAITING_VOLUMES).map(VolumeId).collect(),
    };
    report.into_iter().take(MAX_UNREACHABLE).map(convert).collect()
}

/// Bounds and sanitizes a client's report of blocked IO.
fn waiting_io(report: Vec<WaitingIo>) -> Vec<WaitingIo> {
    let convert = |io: WaitingIo| WaitingIo {
        why: io.why.chars().filter(|c| !c.is_control()).take(MAX_CAUSE_CHARS).collect(),
        ..io
    };
    report.into_iter().take(MAX_WAITING_VOLUMES).map(convert).collect()
}

impl Heartbeats {
    pub(in crate::api) fn new(
        mdm: &Mdm,
        workers: &Arc<Workers>,
        devices: &Devices,
        links: &Links,
        grace: &Grace,
        comparisons: &Comparisons,
        chores: &Chores,
    ) -> Self {
        Self {
            mdm: mdm.clone(),
            workers: Arc::clone(workers),
            devices: devices.clone(),
            links: links.clone(),
            grace: grace.clone(),
            comparisons: comparisons.clone(),
            chores: chores.clone(),
        }
    }

    /// Answers heartbeats until the stream ends, leadership is lost or this MDM shuts down.
    async fn serve_heartbeats(
        &self,
        call: &Call,
        term: u64,
        mut heartbeats: Streaming<Beat>,
        stream: StreamId,
        sender: &mpsc::Sender<Result<BeatReply, Status>>,
        sender_sds: &mut Option<SdsId>,
    ) -> Result<(), Status> {
        let mut leader = self.mdm.group().leader();
        loop {
            let mut heartbeat = tokio::select! {
                () = self.mdm.shutdown().cancelled() => return Ok(()),
                _ = leader.wait_for(|view| !view.is_leader || view.term != term) => return Err(self.mdm.not_leader()),
                heartbeat = heartbeats.message() => match heartbeat {
                    Ok(Some(heartbeat)) => heartbeat,
                    Ok(None) | Err(_) => return Ok(()),
                },
            };
            call.check_caller_identity(ProcessRole::Sds, heartbeat.sds_id)?;
            let reported_log_time = LogTime(heartbeat.log_time_ms);
            let beat_sent_ms = heartbeat.sent_ms;
            let padding = vec![0; heartbeat.padding.len().min(MAX_PADDING)];
            let metadata = device_conversion::reports_of(&heartbeat);
            let coded = heartbeat.devices.iter_mut().filter(|device| !device.coded_pgs.is_empty());
            let coded: Vec<_> = coded.map(|it| (DeviceId(it.device_id), std::mem::take(&mut it.coded_pgs))).collect();
            let links = std::mem::take(&mut heartbeat.links);
            let attestation = heartbeat.attestation.map(Into::into);
            let sds = SdsId(heartbeat.sds_id);
            let comparisons =
                self.mdm.read_local(|state| self.comparisons.exchange(state, term, sds, &heartbeat.devices));
            let parsed = parse_heartbeat(heartbeat)?;
            let revision = self.mdm.feed().newest();
            let (registered, key_ids, void, scrubs, grace) = self.mdm.read_local(|state| {
                let sds = state.sds(parsed.sds);
                let void = state.awaits_registration(parsed.sds);
                let registered = sds.is_some_and(|sds| sds.runs(parsed.process));
                (
                    registered,
                    state.all_secrets().map(|(key, _)| key.get()).collect::<Vec<_>>(),
                    void,
                    scrub_orders(state, parsed.sds),
                    state.auth().grace_terms().last().cloned(),
                )
            });
            if void || !registered {
                self.mdm.liveness().heartbeat_refused(parsed.sds);
            }
            if void {
                let what = format!("server #{}: the cluster was restored from a backup; register again", parsed.sds);
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
            if !registered {
                let what = format!(
                    "server #{}: this process is not the most recently registered one, so its heartbeat is \
                     rejected; register first",
                    parsed.sds
                );
                return Err(grpc_error_status::status(Reason::StaleEpoch, what));
            }
            *sender_sds = Some(parsed.sds);
            // The links come first, so that a server that is still cut off is not readmitted in between.
            self.links.record_links(LinkEnd::Server(parsed.sds), parsed.process, &links);
            self.mdm.liveness().record_heartbeat(stream, &parsed);
            for (device, reports) in coded {
                self.mdm
                    .read_local(|state| self.mdm.liveness().coded_pgs().record(state, parsed.sds, device, &reports));
            }
            let convert_device_ids = self.devices.record_metadata(parsed.sds, metadata);
            // Advance this MDM's log time (the Raft log's clock) to the value that the server reports before replying,
            // so that later commands are not stamped earlier.
            if let Err(error) = self.mdm.group().catch_up(reported_log_time) {
                warn!(sds = %parsed.sds, %error, "ignoring a server's implausible log time");
            }
            let log_time_ms = self.mdm.leader_log_time(term)?.get();
            let revision = revision.get();
            self.grace.record(parsed.sds, attestation, LogTime(log_time_ms));
            let newest_key_id = key_ids.last().copied().unwrap_or(0);
            let reply = BeatReply {
                log_time_ms,
                term,
                revision,
                newest_key_id,
                key_ids,
                scrubs,
                comparisons,
                convert_device_ids,
                beat_sent_ms,
                padding,
                grace,
            };
            // If the queue is full, drop the reply: the SDS keeps sending heartbeats, and the next reply supersedes it.
            if let Err(mpsc::error::TrySendError::Closed(_)) = sender.try_send(Ok(reply)) {
                return Ok(());
            }
        }
    }
}

/// Returns the scrub orders for an SDS's devices.
fn scrub_orders(state: &pflex_mdm_core::state::State, sds: SdsId) -> Vec<ScrubOrder> {
    let bytes_per_second = state.settings().get(Setting::ScrubRate) << 20;
    let order = |device: &Device| {
        let scrub = state.pool(device.pool?)?.scrub.filter(|scrub| scrub.is_running())?;
        Some(ScrubOrder { device_id: device.id.get(), pass: scrub.pass, bytes_per_second })
    };
    state.devices_of(sds).filter_map(order).collect()
}

fn parse_heartbeat(heartbeat: Beat) -> Result<ParsedHeartbeat, Status> {
    let bad = |what: String| grpc_error_status::status(Reason::Invalid, what);
    let process = ProcessId::from_slice(&heartbeat.process_id).map_err(|why| bad(why.to_string()))?;
    if heartbeat.devices.len() > MAX_DEVICES_PER_SDS {
        return Err(bad(format!("a heartbeat may list at most {MAX_DEVICES_PER_SDS} devices")));
    }
    let device = |device: pflex_proto::pb::DeviceBeat| DeviceHeartbeat {
        device: DeviceId(device.device_id),
        incarnation: Incarnation(device.incarnation),
        completed_ios: device.completed_ios,
        waiting: device.waiting,
        failed: device.failed.then_some(device.why),
        resync: (device.resync_left_bytes, device.resync_sent_bytes),
        disk: (device.disk_ios, device.disk_us),
        crawling_for: Duration::from_millis(device.crawling_ms),
        faults: DeviceFaults {
            incarnation: Incarnation(device.incarnation),
            repaired_blocks: device.repaired_blocks,
            unreadable_blocks: device.unreadable_blocks,
            scrub_bad_blocks: device.scrub_bad_blocks,
            scrub_mismatches: device.scrub_mismatches,
            ..DeviceFaults::default()
        },
        scrub: ReportedScrub {
            pass: device.scrub_pass,
            done: device.scrub_done,
            as_of: Revision(heartbeat.applied_revision),
            found: ScrubFindings {
                chunks: device.scrubbed_chunks,
                bad_blocks: device.scrub_pass_bad_blocks,
                mismatches: device.scrub_pass_mismatches,
                unreadable_chunks: device.unreadable_chunks,
            },
        },
        journal_groups: device.journal_groups,
        space: (device.room_bytes > 0).then(|| DeviceSpace {
            free: ByteCount(device.free_bytes),
            usable: ByteCount(device.room_bytes),
            used: ByteCount(device.used_bytes.unwrap_or_default()),
        }),
        no_space: {
            let replicas = device.no_room.iter().take(MAX_NO_SPACE_PER_DEVICE);
            replicas.filter_map(|replica| Some((replica.pg.as_ref()?.into(), DeviceId(replica.device_id)))).collect()
        },
    };
    let ended_peers = heartbeat.ended_peers.iter().take(MAX_ENDED_PEERS);
    Ok(ParsedHeartbeat {
        sds: SdsId(heartbeat.sds_id),
        process,
        applied: Revision(heartbeat.applied_revision),
        newest_key: KeyId(heartbeat.newest_key_id),
        devices: heartbeat.devices.into_iter().map(device).collect(),
        unanswered: Duration::from_millis(heartbeat.unanswered_ms),
        ended_peers: ended_peers.map(|peer| (DeviceId(peer.device_id), Incarnation(peer.incarnation))).collect(),
    })
}

/// Identifies the sender of a report: MDMs and consoles by name, SDSs and SDCs by id.
fn reporter(state: &pflex_mdm_core::state::State, report: &HealthReport) -> Option<Component> {
    let by_name = |kind| {
        let mut nodes = state.control_daemons();
        nodes.find(|daemon| daemon.component.kind == kind && daemon.name == report.name).map(|daemon| daemon.component)
    };
    match report.kind() {
        ComponentKind::Mdm => by_name(Kind::Mdm),
        ComponentKind::Mgmt => by_name(Kind::Mgmt),
        ComponentKind::Sds => state.sds(report.id.into()).map(|_| Component { kind: Kind::Sds, id: report.id }),
        ComponentKind::Sdc => state.sdc(report.id.into()).map(|_| Component { kind: Kind::Sdc, id: report.id }),
        ComponentKind::Unspecified => None,
    }
}
