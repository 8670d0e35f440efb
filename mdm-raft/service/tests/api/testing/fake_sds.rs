//! A fake SDS with what the MDM sees of one: a control port, a registration, a map watch and a heartbeat stream.

use std::{sync::Arc, time::Duration};

use pflex_common::{
    map::{self, ClusterMap, Watcher},
    mdm::MdmClient,
    shutdown::Shutdown,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        Addresses, Beat, CodedPgReport, ComponentKind, CreateSdsRequest, DeviceBeat, DeviceMetadata, GroupReport,
        MetadataLocation, PgProposal, ReconfigureRequest, RegisterRequest, RegisteredDevice, ReportGroupsRequest,
        admin_client::AdminClient, discovery_client::DiscoveryClient, liveness_client::LivenessClient,
        placement_client::PlacementClient, recovery_client::RecoveryClient,
    },
    pg_config::PgConfig,
};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use uuid::Uuid;

use crate::health::links::link_down;
use crate::testing::mdm_cluster::{Cluster, GIB, TIMEOUT};

/// Shorter than the real heartbeat interval of one second, to keep tests short.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// One process of a fake SDS.
pub(crate) struct FakeSds {
    pub(crate) id: u32,
    pub(crate) process: Vec<u8>,
    pub(crate) map: Watcher,
    /// The latest log time (cluster clock) that the fake server received from the leader, and the Raft term.
    pub(crate) stamp: watch::Receiver<(u64, u64)>,
    /// Controls what the fake server reports in its heartbeats.
    pub(crate) behavior: watch::Sender<Behavior>,
    shutdown: Shutdown,
    control: Option<TcpListener>,
    heartbeats: JoinHandle<()>,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Behavior {
    /// The fake server stays connected to the leader but sends no heartbeats.
    pub(crate) silent: bool,
    /// The fake server does not apply new cluster map revisions.
    pub(crate) stuck: bool,
    pub(crate) device_failed: bool,
    /// The fake server does not fetch new IO token signing keys.
    pub(crate) no_keys: bool,
    /// The log time (cluster clock value) that the fake server reports in its heartbeats.
    pub(crate) log_time_ms: u64,
    /// The resync bytes remaining and sent that the fake server reports in its heartbeats.
    pub(crate) resync: (u64, u64),
    /// The latency of the disk operations that the fake server reports; `None` for an idle disk.
    pub(crate) disk_latency_us: Option<u64>,
    pub(crate) metadata: Option<MetadataLocation>,
    /// What the device allocates; `None` if it reports no space.
    pub(crate) used_bytes: Option<u64>,
    /// What the device reports for each PG of which it is primary.
    pub(crate) coded_pgs: Option<CodedPgReport>,
    /// The servers whose links the fake server reports as down.
    pub(crate) cannot_reach: Option<[u32; 2]>,
}

impl FakeSds {
    /// Creates the SDS `s{n}` and starts its first process.
    pub(crate) async fn create(cluster: &Cluster, n: u8) -> Self {
        Self::create_of_release(cluster, n, "").await
    }

    /// Like [`Self::create`]. A server that names its release also attests the grace.
    pub(crate) async fn create_of_release(cluster: &Cluster, n: u8, release: &str) -> Self {
        let created = cluster.client.write(TIMEOUT, |connection, request| {
            let message = CreateSdsRequest { request: Some(request), name: format!("s{n}"), ..Default::default() };
            async move { AdminClient::new(connection).create_sds(message).await }
        });
        created.await.unwrap();
        Self::start_process(&cluster.client, n, 1, None, release).await
    }

    /// Starts a new process of the SDS, with its device at `incarnation`.
    pub(crate) async fn start(cluster: &Cluster, n: u8, incarnation: u64) -> Self {
        Self::start_process(&cluster.client, n, incarnation, None, "").await
    }

    /// Starts a fake SDS in a cluster with restored metadata: it first reports its PG configurations.
    pub(crate) async fn start_after_restore(
        client: &MdmClient,
        n: u8,
        incarnation: u64,
        pg_reports: Vec<GroupReport>,
    ) -> Self {
        Self::start_process(client, n, incarnation, Some(pg_reports), "").await
    }

    async fn start_process(
        client: &MdmClient,
        n: u8,
        incarnation: u64,
        pg_reports: Option<Vec<GroupReport>>,
        release: &str,
    ) -> Self {
        let process = Uuid::new_v4().as_bytes().to_vec();
        if let Some(groups) = pg_reports {
            let report = ReportGroupsRequest {
                sds: format!("s{n}"),
                process_id: process.clone(),
                cluster_generation: client.generation().get(),
                device_uuid: vec![n; 16],
                device_id: n.into(),
                incarnation,
                groups,
                last: true,
                ..Default::default()
            };
            let reported = client.read(TIMEOUT, |connection| {
                let report = report.clone();
                async move { RecoveryClient::new(connection).report_groups(report).await }
            });
            reported.await.unwrap();
        }
        // Reserved, because the port must refuse connections after a kill.
        let control = TcpListener::bind(("127.0.0.1", super::ports::claim())).await.unwrap();
        let addresses = Addresses { control: control.local_addr().unwrap().to_string(), ..Default::default() };
        let registered = loop {
            let registered = client.read(TIMEOUT, |connection| {
                let message = RegisterRequest {
                    kind: ComponentKind::Sds.into(),
                    name: format!("s{n}"),
                    process_id: process.clone(),
                    addresses: Some(addresses.clone()),
                    devices: vec![RegisteredDevice {
                        uuid: vec![n; 16],
                        incarnation,
                        capacity_bytes: 100 * GIB,
                        path: format!("/dev/{n}"),
                        ..Default::default()
                    }],
                    version: release.to_owned(),
                    follows_doubling: true,
                    follows_layers: true,
                    ..Default::default()
                };
                async move { DiscoveryClient::new(connection).register(message).await }
            });
            match registered.await {
                // Retry like a real server: the leader may not have noticed yet that the previous process ended.
                Err(error) if error.reason() == Some(Reason::Precondition) => {
                    tokio::time::sleep(HEARTBEAT_INTERVAL).await
                }
                registered => break registered.unwrap(),
            }
        };
        let shutdown = Shutdown::new();
        let map = map::watch(client.clone(), ComponentKind::Sds, registered.id, shutdown.clone());
        let (behavior, behavior_receiver) = watch::channel(Behavior::default());
        let (stamped, stamp) = watch::channel((0, 0));
        let heartbeats = tokio::spawn(send_heartbeats(HeartbeatTask {
            client: client.clone(),
            sds: registered.id,
            process: process.clone(),
            device: registered.device_ids[0],
            incarnation,
            map: map.clone(),
            behavior: behavior_receiver,
            stamped,
            attests: !release.is_empty(),
        }));
        Self { id: registered.id, process, map, stamp, behavior, shutdown, control: Some(control), heartbeats }
    }

    /// Simulates a crash of the fake server: its connections close and its control port refuses new ones.
    pub(crate) fn kill(mut self) {
        self.shutdown.cancel();
        self.control.take();
        self.heartbeats.abort();
    }

    /// Confirms to the MDM the configuration of every PG for which this server is primary, as a primary must before it
    /// serves IO (safety rule S11).
    pub(crate) async fn activate(&self, cluster: &Cluster, map: &ClusterMap) {
        let is_primary = |pg: &PgConfig| pg.primary.is_some_and(|device| map.devices[&device].sds.get() == self.id);
        let activation = |pg: &PgConfig| PgProposal {
            pg: Some(pg.pg.into()),
            expected_epoch: pg.epoch.get(),
            activate: true,
            ..Default::default()
        };
        let ready = map.pgs.values().filter(|pg| pg.to_activate && is_primary(pg));
        let proposals: Vec<PgProposal> = ready.map(|pg| activation(pg)).collect();
        self.propose(cluster, proposals).await;
    }

    /// Proposes PG configurations to the MDM as their primary; each must be accepted.
    pub(crate) async fn propose(&self, cluster: &Cluster, proposals: Vec<PgProposal>) {
        let sds_id = self.id;
        let process_id = self.process.clone();
        let message = ReconfigureRequest { request: None, sds_id, process_id, proposals, links: Vec::new() };
        let reply = cluster.client.read(TIMEOUT, |connection| {
            let message = message.clone();
            async move { PlacementClient::new(connection).reconfigure(message).await }
        });
        for result in reply.await.unwrap().results {
            assert!(result.accepted, "{}", result.why);
        }
    }

    /// Waits until the fake server's cluster map satisfies `wanted`.
    pub(crate) async fn wait_for_map(&self, wanted: impl Fn(&ClusterMap) -> bool) -> Arc<ClusterMap> {
        let mut map = self.map.clone();
        let seen = map.wait_for(|map| map.as_deref().is_some_and(&wanted));
        let seen = tokio::time::timeout(Duration::from_secs(20), seen).await.expect("the map changes in time");
        seen.unwrap().clone().unwrap()
    }
}

struct HeartbeatTask {
    client: pflex_common::mdm::MdmClient,
    sds: u32,
    process: Vec<u8>,
    device: u32,
    incarnation: u64,
    map: Watcher,
    behavior: watch::Receiver<Behavior>,
    stamped: watch::Sender<(u64, u64)>,
    attests: bool,
}

impl HeartbeatTask {
    fn for_each_served_pg(&self, report: CodedPgReport) -> Vec<CodedPgReport> {
        let map = self.map.borrow();
        let served = map.iter().flat_map(|map| map.pgs.values()).filter(|pg| pg.primary == Some(self.device.into()));
        served.map(|pg| CodedPgReport { index: pg.pg.index.get(), epoch: pg.epoch.get(), ..report }).collect()
    }
}

/// Sends heartbeats to the current leader until aborted.
async fn send_heartbeats(task: HeartbeatTask) {
    let mut disk_ios = 0;
    let mut disk_us = 0;
    loop {
        let (endpoint, connection) = task.client.leader_guess();
        let (sender, receiver) = tokio::sync::mpsc::channel(1);
        let outbound = tokio_stream::wrappers::ReceiverStream::new(receiver);
        let mut replies = match LivenessClient::new(connection).beats(outbound).await {
            Ok(replies) => replies.into_inner(),
            Err(error) => {
                task.client.report_not_leader(&endpoint, &error);
                tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                continue;
            }
        };
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        let mut applied = 0;
        let mut newest_key_id = 0;
        loop {
            tokio::select! {
                reply = replies.message() => match reply {
                    Ok(Some(reply)) => {
                        newest_key_id = reply.newest_key_id;
                        task.stamped.send_replace((reply.log_time_ms, reply.term));
                    }
                    Ok(None) => break,
                    Err(error) => {
                        if grpc_error_status::leader_hint(&error).is_some() {
                            task.client.report_not_leader(&endpoint, &error);
                        }
                        break;
                    }
                },
                _ = ticks.tick() => {
                    let behavior = *task.behavior.borrow();
                    if !behavior.stuck {
                        applied = task.map.borrow().as_ref().map_or(0, |map| map.revision.get());
                    }
                    if behavior.silent {
                        continue;
                    }
                    if let Some(latency_us) = behavior.disk_latency_us {
                        disk_ios += 100;
                        disk_us += 100 * latency_us;
                    }
                    let device = DeviceBeat {
                        device_id: task.device,
                        incarnation: task.incarnation,
                        failed: behavior.device_failed,
                        resync_left_bytes: behavior.resync.0,
                        resync_sent_bytes: behavior.resync.1,
                        disk_ios,
                        disk_us,
                        metadata: behavior
                            .metadata
                            .map(|it| DeviceMetadata { location: it.into(), ..Default::default() }),
                        used_bytes: behavior.used_bytes,
                        room_bytes: behavior.used_bytes.map_or(0, |_| 90 * GIB),
                        coded_pgs: behavior.coded_pgs.map_or_else(Vec::new, |report| task.for_each_served_pg(report)),
                        ..Default::default()
                    };
                    let heartbeat = Beat {
                        sds_id: task.sds,
                        process_id: task.process.clone(),
                        applied_revision: applied,
                        devices: vec![device],
                        log_time_ms: behavior.log_time_ms,
                        newest_key_id: if behavior.no_keys { 0 } else { newest_key_id },
                        links: behavior.cannot_reach.into_iter().flatten().map(link_down).collect(),
                        attestation: task.attests.then(Default::default),
                        ..Default::default()
                    };
                    if sender.send(heartbeat).await.is_err() {
                        break;
                    }
                }
            }
        }
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}
