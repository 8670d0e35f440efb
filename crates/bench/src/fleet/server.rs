//! A played storage server: heartbeats, and reports of health, token usage and space usage.
//!
//! Every device has data of every volume in its pool. In a busy fleet, every client writes to all of them.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::Context as _;
use pflex_common::{
    map::ClusterMap,
    mdm::{CallTimeouts, Connection, LeaderSearch},
};
use pflex_proto::{
    grpc_error_status,
    ids::DeviceId,
    pb::{
        AckTokensRequest, Attestation, Beat, ComponentKind, CreateSdsRequest, DeviceBeat, DeviceCensus, DeviceLayers,
        DeviceMetadata, DeviceProblems, DiskHealth, DiskInfo, DiskReport, HealthReport, LayersHello, LayersReport,
        MetadataLocation, RegisterRequest, RegisteredDevice, TokenUse, admin_client::AdminClient,
        cuts_client::CutsClient, layers_report::Report, liveness_client::LivenessClient, tokens_client::TokensClient,
    },
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use uuid::Uuid;

use super::{
    Fleet,
    component::{Component, SETUP_TIMEOUTS, paced},
};

/// What each volume has written to each PG.
const BLOCKS_PER_PG: u64 = 1;
const BLOCK_BYTES: u64 = 4_096;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const HEARTBEAT_PADDING_BYTES: usize = 2_000;
/// A server's timeout for the reply to a heartbeat.
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_500);
const TOKEN_USAGE_INTERVAL: Duration = Duration::from_secs(5);
const TOKEN_USAGE_TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(3_600), attempt: Duration::from_secs(10) };
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Server {
    component: Component,
    devices: Vec<DeviceId>,
    /// The connection on which a leader has last accepted heartbeats.
    leader: watch::Sender<Option<Connection>>,
}

impl Server {
    /// Creates the server, unless an earlier run did.
    pub(super) async fn register(fleet: Arc<Fleet>, number: u32) -> anyhow::Result<Self> {
        let mut component = Component::new(Arc::clone(&fleet), ComponentKind::Sds, number);
        let create = |connection, request| {
            let create = CreateSdsRequest {
                request: Some(request),
                name: component.name.clone(),
                domain: fleet.pool_name(number),
                if_not_exists: true,
                ..Default::default()
            };
            async move { AdminClient::new(connection).create_sds(create).await }
        };
        component.client.write(SETUP_TIMEOUTS, create).await.context("create")?;
        let device = |index| RegisteredDevice {
            // The same in every run, so that a second run reuses the devices.
            uuid: Uuid::from_u64_pair(0xbe7c_0000 + u64::from(number), index).as_bytes().to_vec(),
            incarnation: fleet.incarnation,
            capacity_bytes: fleet.args.device_bytes,
            path: format!("/played/{index}"),
            empty: true,
            ..Default::default()
        };
        let request = RegisterRequest {
            addresses: Some(fleet.addresses.clone()),
            devices: (0..fleet.args.devices).map(device).collect(),
            ..Default::default()
        };
        let reply = component.register(request).await.context("register")?;
        let devices = reply.device_ids.into_iter().map(DeviceId).collect();
        Ok(Self { component, devices, leader: watch::Sender::new(None) })
    }

    pub(super) async fn run(self) {
        let disk = |device: &DeviceId| DiskReport {
            device_id: device.0,
            disk: Some(DiskInfo {
                model: "played disk".into(),
                serial: format!("serial-{device}"),
                health: DiskHealth::Ok.into(),
                ..DiskInfo::default()
            }),
        };
        let details = || HealthReport {
            disks: self.devices.iter().map(disk).collect(),
            problems: Some(DeviceProblems::default()),
            ..HealthReport::default()
        };
        tokio::join!(
            self.send_heartbeats(),
            self.component.report(details),
            self.component.watch(),
            self.report_token_usage(),
            self.follow_barriers(),
        );
    }

    /// Begins at once, or the server would be declared down.
    async fn send_heartbeats(&self) {
        let Component { fleet, client, name, number, .. } = &self.component;
        let mut search = LeaderSearch::for_stream(client);
        loop {
            let (endpoint, connection) = client.leader_guess();
            let on_reply = |term| {
                fleet.counts.heartbeats.fetch_add(1, Ordering::Relaxed);
                fleet.streams.record_heartbeat(*number, term);
                search.record_success(&endpoint);
            };
            let Err(error) = self.stream_heartbeats(connection, on_reply).await;
            fleet.counts.record_failure(name, "heartbeats", &error.message());
            fleet.streams.record_break();
            sleep(search.record_failure(&endpoint, &error)).await;
        }
    }

    /// Sends heartbeats on one stream until it fails, and passes the Raft term of each reply to `on_reply`.
    async fn stream_heartbeats(
        &self,
        connection: Connection,
        mut on_reply: impl FnMut(u64),
    ) -> Result<Infallible, Status> {
        let fleet = &self.component.fleet;
        let ended = || Status::unavailable("the stream ended");
        let silent = || Status::deadline_exceeded("the leader is not responding");
        let (sender, receiver) = mpsc::channel(1);
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        request.metadata_mut().insert(grpc_error_status::SDS_ID, self.component.id.into());
        let opened = timeout(REPLY_TIMEOUT, LivenessClient::new(connection.clone()).beats(request)).await;
        let mut replies = opened.map_err(|_| silent())??.into_inner();
        self.leader.send_replace(Some(connection));
        let mut revisions = self.component.revision.subscribe();
        let mut reply_due = Instant::now() + REPLY_TIMEOUT;
        let mut tick = paced(HEARTBEAT_INTERVAL);
        let mut newest_key_id = 0;
        loop {
            let padding_bytes = tokio::select! {
                _ = tick.tick() => HEARTBEAT_PADDING_BYTES,
                // A server confirms each map at once.
                Ok(()) = revisions.changed() => 0,
                reply = replies.message() => {
                    let reply = reply?.ok_or_else(ended)?;
                    on_reply(reply.term);
                    newest_key_id = reply.newest_key_id;
                    fleet.attestation.send_replace(Attestation {
                        cluster_generation: fleet.map().generation.0,
                        terms_revision: reply.grace.map_or(0, |terms| terms.revision),
                        expired_log_ms: reply.log_time_ms,
                    });
                    reply_due = Instant::now() + REPLY_TIMEOUT;
                    continue;
                }
                () = tokio::time::sleep_until(reply_due) => return Err(silent()),
            };
            let heartbeat = Beat { padding: vec![0; padding_bytes], newest_key_id, ..self.heartbeat() };
            sender.send(heartbeat).await.map_err(|_| ended())?;
        }
    }

    fn heartbeat(&self) -> Beat {
        let fleet = &self.component.fleet;
        let map = fleet.map();
        let room_bytes = fleet.args.device_bytes / 10 * 9;
        let ios = fleet.counts.heartbeats.load(Ordering::Relaxed);
        let device = |device: &DeviceId| {
            let replicas = map.pgs_by_device.get(device).map_or(0, |pgs| pgs.len()) as u64;
            let used_bytes = replicas * self.volumes_in_pool() * BLOCKS_PER_PG * BLOCK_BYTES;
            DeviceBeat {
                device_id: device.0,
                incarnation: fleet.incarnation,
                completed_ios: ios,
                disk_ios: ios,
                disk_us: ios * 100,
                journal_groups: ios,
                room_bytes,
                free_bytes: room_bytes.saturating_sub(used_bytes),
                used_bytes: Some(used_bytes),
                metadata: Some(DeviceMetadata { location: MetadataLocation::Device.into(), ..Default::default() }),
                ..Default::default()
            }
        };
        let attestation = *fleet.attestation.borrow();
        Beat {
            sds_id: self.component.id,
            process_id: self.component.process.clone(),
            applied_revision: *self.component.revision.borrow(),
            devices: self.devices.iter().map(device).collect(),
            log_time_ms: attestation.expired_log_ms,
            links: self.component.link_reports(),
            attestation: Some(attestation),
            ..Default::default()
        }
    }

    fn volumes_in_pool(&self) -> u64 {
        let args = &self.component.fleet.args;
        (args.sdc / args.pools).into()
    }

    async fn report_token_usage(&self) {
        let Component { fleet, client, name, number, id, .. } = &self.component;
        fleet.is_busy.cancelled().await;
        self.component.wait_for_turn(TOKEN_USAGE_INTERVAL).await;
        let mut tick = paced(TOKEN_USAGE_INTERVAL);
        loop {
            tick.tick().await;
            let pools = fleet.args.pools as usize;
            let tokens = fleet.tokens.iter().skip(*number as usize % pools).step_by(pools);
            let used =
                |token_id| TokenUse { token_id, reads: 70, writes: 30, read_bytes: 70 << 12, written_bytes: 30 << 12 };
            let uses: Vec<_> = tokens.map(|token| used(token.load(Ordering::Relaxed))).collect();
            let call = |connection, request| {
                let report = AckTokensRequest { request: Some(request), sds_id: *id, uses: uses.clone() };
                async move { TokensClient::new(connection).ack(report).await }
            };
            match client.write(TOKEN_USAGE_TIMEOUTS, call).await {
                Ok(_) => drop(fleet.counts.usage_reports.fetch_add(1, Ordering::Relaxed)),
                Err(error) => fleet.counts.record_failure(name, "token usage", &error),
            }
        }
    }

    /// Keeps the stream for snapshot barriers open, which also carries the space usage.
    async fn follow_barriers(&self) {
        self.component.wait_for_turn(RECONNECT_DELAY).await;
        let mut leader = self.leader.subscribe();
        loop {
            let connection = leader.borrow_and_update().clone();
            let stream = async {
                if let Some(connection) = connection {
                    drop(self.stream_space_usage(connection).await);
                }
                sleep(RECONNECT_DELAY).await;
            };
            tokio::select! {
                _ = leader.changed() => {}
                () = stream => {}
            }
        }
    }

    async fn stream_space_usage(&self, connection: Connection) -> anyhow::Result<()> {
        let Component { fleet, id, process, .. } = &self.component;
        let (sender, receiver) = mpsc::channel(4);
        let send = async |report| sender.send(LayersReport { report: Some(report) }).await;
        send(Report::Hello(LayersHello { sds_id: *id, process_id: process.clone() })).await?;
        let mut orders = CutsClient::new(connection).follow(ReceiverStream::new(receiver)).await?.into_inner();
        let receiving = async {
            while orders.message().await?.is_some() {}
            anyhow::Ok(())
        };
        let sending = async {
            for device in &self.devices {
                let layers = DeviceLayers { device_id: device.0, trees_revision: 1, moves: Vec::new() };
                send(Report::Layers(layers)).await?;
            }
            let volumes = self.volumes_in_pool() as usize;
            sleep(fleet.map().usage_spread(volumes).mul_f64(self.component.phase())).await;
            let mut reported = None;
            loop {
                let map = fleet.map();
                // A count names the revision of its map, so it changes with every map.
                if reported.replace(map.revision) != Some(map.revision) || fleet.is_busy.is_cancelled() {
                    for device in &self.devices {
                        send(Report::Census(census(&map, *device))).await?;
                        fleet.counts.censuses.fetch_add(1, Ordering::Relaxed);
                    }
                }
                sleep(map.usage_interval(volumes)).await;
            }
        };
        tokio::select! {
            ended = receiving => ended,
            ended = sending => ended,
        }
    }
}

fn census(map: &ClusterMap, device: DeviceId) -> DeviceCensus {
    let pool = map.devices.get(&device).and_then(|device| device.pool);
    let primaries = map.pgs_led_by(device).count() as u64;
    let volumes = map.volumes.values().filter(|volume| Some(volume.pool) == pool && !volume.mappings.is_empty());
    let volumes: HashMap<_, _> = volumes.map(|it| (it.id.0, primaries * BLOCKS_PER_PG)).collect();
    let replica_blocks = volumes.len() as u64 * BLOCKS_PER_PG;
    DeviceCensus {
        device_id: device.0,
        revision: map.revision.0,
        pgs: primaries as u32,
        pool_pg_count: pool.and_then(|pool| map.pools.get(&pool)).map_or(0, |pool| pool.pg_count),
        replica_blocks: map.pgs_on(device).map(|config| (config.pg.index.0, replica_blocks)).collect(),
        volumes,
        ..DeviceCensus::default()
    }
}
