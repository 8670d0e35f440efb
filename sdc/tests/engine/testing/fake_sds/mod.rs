//! A small cluster of fake SDSs on real sockets, with one shared store, one configuration, and fault injection.
//!
//! The store stands for replicas that are always in sync. Everything that a client can observe is modelled faithfully:
//! handshakes, sessions with generations, tokens, MACs, sequence numbers, epochs, operation ids, and delayed requests
//! that execute later unless a newer session or epoch has fenced them (safety rules S7, S9).
//!
//! This module has the shared state; `connection` reads a client's requests and answers them.
#![allow(dead_code, reason = "each test binary uses a part of it")]

mod connection;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use pflex_common::net::{Endpoint, TlsContext};
use pflex_proto::auth::io_token::{Rights, Secret, Token, TokenKey, TokenMode};
use pflex_proto::data::{IoHeader, Refusal, RefusalCode, WriteKind, WriteReply, WriteRequest};
use pflex_proto::ids::{
    ByteOffset, ChunkId, ClusterId, DeviceId, Epoch, Generation, Incarnation, KeyId, LogTime, Member, OperationId,
    PgId, PgIndex, PoolId, ProcessId, SdcId, SdsId, TokenId, Version, VolatilityId, VolumeEpoch, VolumeId,
};
use pflex_proto::pg_config::PgConfig;
use pflex_proto::sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of};
use pflex_sdc::engine::Routes;
use pflex_testing::Ports;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The initial PG count of the fake cluster's only pool.
pub(crate) const PG_COUNT: u32 = 4;
pub(crate) const POOL: PoolId = PoolId(1);

/// The faults that the fake SDSs inject. Numbers are probabilities per thousand requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Faults {
    /// Per thousand requests, how often the fake SDS breaks the connection before executing one.
    pub(crate) break_before: u32,
    /// Per thousand requests, how often the fake SDS breaks the connection after executing one.
    pub(crate) break_after: u32,
    /// Per thousand requests, how often the fake SDS delays one by up to 40 ms, then executes it unless fenced.
    pub(crate) hold: u32,
    /// Per thousand requests, how often the fake SDS delays one, executes it unless fenced, and never answers.
    pub(crate) mute: u32,
    /// Per thousand requests, how often the fake SDS refuses one with a transient error.
    pub(crate) refuse: u32,
    /// Per thousand writes, how often the fake SDS refuses one as if the pool were full.
    pub(crate) full: u32,
    /// The request may or may not be executed, and the reply says that the outcome is unknown.
    pub(crate) unknown: u32,
    /// Token renewals of open sessions are refused, as by a device that has not yet heard from the token's issuer.
    pub(crate) refuse_renewals: bool,
    /// Per thousand reads, how often the fake SDS corrupts the payload that it returns.
    pub(crate) damage: u32,
    /// PLANTED BUG: the fake SDS executes delayed requests even if they were fenced.
    pub(crate) ignore_fencing: bool,
    /// PLANTED BUG: the fake SDS does not deduplicate retried writes by operation id.
    pub(crate) ignore_operation_ids: bool,
    /// PLANTED BUG: the reply to a ranged query claims to cover the PGs of other primaries.
    pub(crate) cover_all_pgs: bool,
}

/// The state that all fake SDSs share.
pub(crate) struct Shared {
    pub(crate) chunks: HashMap<ChunkId, Vec<u8>>,
    pub(crate) configs: HashMap<PgId, PgConfig>,
    pub(crate) pg_count: u32,
    /// The result of each write by operation id, with which the fake SDSs deduplicate retries.
    done: BTreeMap<OperationId, Version>,
    /// All writes that the fake SDSs executed, to detect double execution.
    executed: HashSet<OperationId>,
    /// The writes that the fake SDSs executed twice, which deduplication should prevent.
    pub(crate) twice: Vec<OperationId>,
    /// The highest operation id below which the client has declared all writes finished. No later write may have a
    /// lower id.
    pub(crate) highest_low_water: OperationId,
    pub(crate) below_low_water: Vec<OperationId>,
    generations: HashMap<(DeviceId, VolumeId), Generation>,
    pub(crate) secret: Secret,
    /// The fake SDSs treat IO tokens below this id as expired.
    pub(crate) oldest_token: TokenId,
    /// The fake SDSs treat IO tokens below this id as read-only.
    pub(crate) writes_since: TokenId,
    pub(crate) faults: Faults,
    /// How long a fake SDS waits before it reads from a new connection, given the number of earlier connections.
    pub(crate) accept_delay: fn(u64) -> std::time::Duration,
    pub(crate) connections: u64,
    /// The fake SDSs refuse larger writes as if the pool were full.
    pub(crate) max_write_bytes: u32,
    pub(crate) requests: u64,
    /// The newest data protocol version that the fake SDSs support.
    pub(crate) protocol_version: u16,
    /// The number of queries for all-zero chunks that the fake SDSs have answered.
    pub(crate) zeros_queries: u64,
    /// The number of ranged queries that the fake SDSs have answered.
    pub(crate) candidate_queries: u64,
    /// Every write that the fake SDSs executed: its kind, its length, and whether it was FUA.
    pub(crate) writes: Vec<(WriteKind, u32, bool)>,
    pub(crate) sessions: u64,
    pub(crate) renewals_refused: u64,
    /// Every FLUSH that the fake SDSs completed: its PG and write cache id.
    pub(crate) flushes: Vec<(PgId, VolatilityId)>,
    sequence: u64,
    random: ChaCha8Rng,
}

/// A cluster of fake SDSs.
pub(crate) struct FakeCluster {
    pub(crate) shared: Arc<Mutex<Shared>>,
    pub(crate) routes: Arc<Routes>,
    devices: BTreeMap<DeviceId, (Endpoint, Vec<JoinHandle<()>>)>,
    /// Reserved, so that no other socket takes the port of a killed device.
    ports: BTreeMap<DeviceId, Ports>,
}

impl FakeCluster {
    /// Starts a fake cluster of devices 1 to `count`, with device 1 as the primary of all PGs.
    pub(crate) async fn start(count: u32, seed: u64) -> Self {
        let config = |index| PgConfig {
            pg: PgId { pool: POOL, index: PgIndex(index) },
            epoch: Epoch(1),
            primary: Some(DeviceId(1)),
            in_sync: (1..=count)
                .map(|id| Member { device: DeviceId(id), sds: SdsId(id), incarnation: Incarnation(1) })
                .collect(),
            replicas: (1..=count).map(DeviceId).collect(),
            volatility: VolatilityId(1),
            forced: false,
            to_activate: false,
            coding: None,
        };
        let shared = Shared {
            chunks: HashMap::new(),
            configs: (0..PG_COUNT).map(config).map(|config| (config.pg, config)).collect(),
            pg_count: PG_COUNT,
            done: BTreeMap::new(),
            executed: HashSet::new(),
            twice: Vec::new(),
            highest_low_water: OperationId(0),
            below_low_water: Vec::new(),
            generations: HashMap::new(),
            secret: Secret::new(KeyId(1), &[7; 32]),
            oldest_token: TokenId(0),
            writes_since: TokenId(0),
            faults: Faults::default(),
            max_write_bytes: u32::MAX,
            requests: 0,
            protocol_version: 1,
            zeros_queries: 0,
            candidate_queries: 0,
            writes: Vec::new(),
            sessions: 0,
            accept_delay: |_| std::time::Duration::ZERO,
            connections: 0,
            renewals_refused: 0,
            flushes: Vec::new(),
            sequence: 0,
            random: ChaCha8Rng::seed_from_u64(seed),
        };
        let mut cluster = Self {
            shared: Arc::new(Mutex::new(shared)),
            routes: Arc::new(Routes::new(&TlsContext::plaintext())),
            devices: BTreeMap::new(),
            ports: BTreeMap::new(),
        };
        for id in 1..=count {
            cluster.start_device(DeviceId(id)).await;
        }
        cluster.publish();
        cluster
    }

    pub(crate) fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap()
    }

    /// Starts a fake SDS for a device, on its old port if it had one.
    pub(crate) async fn start_device(&mut self, device: DeviceId) {
        let port = self.ports.entry(device).or_insert_with(|| Ports::consecutive(1)).base();
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", port);
        let shared = Arc::clone(&self.shared);
        let accepting = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(connection::serve(stream, device, Arc::clone(&shared)));
            }
        });
        self.devices.insert(device, (endpoint, vec![accepting]));
    }

    /// Kills a device's fake SDS, closing its listener and all its connections at once.
    pub(crate) async fn kill_device(&mut self, device: DeviceId) {
        let (_, tasks) = self.devices.get_mut(&device).unwrap();
        for task in tasks.drain(..) {
            task.abort();
            let _ = task.await;
        }
    }

    /// Simulates a restart of all replicas of all PGs, which loses the unflushed writes of a writeback pool.
    pub(crate) fn lose_unflushed_writes(&self) {
        for config in self.shared().configs.values_mut() {
            config.epoch = config.epoch.next();
            config.volatility = config.volatility.next();
        }
    }

    /// Sets the primary of all PGs, without notifying the client.
    pub(crate) fn promote(&self, primary: Option<DeviceId>) {
        for config in self.shared().configs.values_mut() {
            config.epoch = config.epoch.next();
            config.primary = primary;
        }
    }

    /// Splits each PG of the fake cluster in two, without notifying the client.
    pub(crate) fn split_pgs(&self) {
        let mut shared = self.shared();
        let count = shared.pg_count;
        for mut half in shared.configs.values().cloned().collect::<Vec<_>>() {
            half.epoch = half.epoch.next();
            shared.configs.insert(half.pg, half.clone());
            half.pg.index.0 += count;
            shared.configs.insert(half.pg, half);
        }
        shared.pg_count = 2 * count;
    }

    /// Sets the primary of the selected PGs, so that epochs differ between PGs.
    pub(crate) fn promote_some(&self, primary: DeviceId, which: impl Fn(PgId) -> bool) {
        for config in self.shared().configs.values_mut().filter(|config| which(config.pg)) {
            config.epoch = config.epoch.next();
            config.primary = Some(primary);
        }
    }

    pub(crate) fn endpoints(&self) -> Vec<(DeviceId, (SdsId, Endpoint))> {
        self.devices.iter().map(|(device, (endpoint, _))| (*device, (SdsId(device.get()), endpoint.clone()))).collect()
    }

    /// Publishes the fake cluster's PG primaries, epochs and device addresses to the client's routing table.
    pub(crate) fn publish(&self) {
        self.routes.replace(self.shared().configs.values(), self.endpoints());
    }
}

impl Shared {
    /// Returns an IO token that covers the whole volume and never expires, and its key.
    pub(crate) fn token(
        &self,
        (cluster, sdc, process): (ClusterId, SdcId, ProcessId),
        id: TokenId,
        volume: VolumeId,
    ) -> (Vec<u8>, TokenKey) {
        self.secret.sign(&Token {
            cluster,
            key: KeyId(1),
            id,
            sdc,
            process,
            volume,
            rights: Rights::ReadWrite,
            from: ByteOffset(0),
            to: ByteOffset(u64::MAX),
            volume_epoch: VolumeEpoch(1),
            issued: LogTime(0),
            expires: LogTime(u64::MAX),
            mode: TokenMode::Lease,
            plan: None,
        })
    }

    fn chance(&mut self, permille: u32) -> bool {
        permille > 0 && self.random.random_range(0..1000) < permille
    }

    /// Checks that this device may execute the request now, as its PG's primary; otherwise returns the refusal.
    #[allow(clippy::result_large_err, reason = "a refusal is sent at once")]
    fn may_order(&self, device: DeviceId, io: &IoHeader, generation: &Generation) -> Result<(), Refusal> {
        let is_flush = io.length == 0;
        if !is_flush && pg_of(io.chunk.vtree, io.chunk.index, self.pg_count) != io.pg.index {
            return Err(refusal(RefusalCode::WrongEpoch, None));
        }
        let Some(config) = self.configs.get(&io.pg) else { return Err(refusal(RefusalCode::WrongEpoch, None)) };
        if io.epoch != config.epoch {
            return Err(refusal(RefusalCode::WrongEpoch, Some(config)));
        }
        if config.primary != Some(device) {
            return Err(refusal(RefusalCode::NotPrimary, Some(config)));
        }
        if self.generations.get(&(device, io.volume)) != Some(generation) {
            return Err(refusal(RefusalCode::StaleGeneration, None));
        }
        Ok(())
    }

    /// Whether a write is refused because the pool is full. A retry of an executed write is never refused.
    fn is_full_for(&mut self, request: &WriteRequest) -> bool {
        let full = request.io.length > self.max_write_bytes || self.chance(self.faults.full);
        full && matches!(request.kind, WriteKind::Data | WriteKind::BulkData)
            && !self.done.contains_key(&request.operation)
    }

    fn write(&mut self, request: &WriteRequest, data: &[u8]) -> WriteReply {
        if request.operation < self.highest_low_water {
            self.below_low_water.push(request.operation);
        }
        self.highest_low_water = self.highest_low_water.max(request.low_water);
        if !self.faults.ignore_operation_ids
            && let Some(version) = self.done.get(&request.operation)
        {
            return WriteReply { volatility: self.configs[&request.io.pg].volatility, version: *version };
        }
        if !self.executed.insert(request.operation) {
            self.twice.push(request.operation);
        }
        self.writes.push((request.kind, request.io.length, request.fua));
        let chunk = self.chunks.entry(request.io.chunk).or_insert_with(|| vec![0; CHUNK_SIZE as usize]);
        let target = &mut chunk[request.io.offset as usize..(request.io.offset + request.io.length) as usize];
        match request.kind {
            WriteKind::Data | WriteKind::BulkData => target.copy_from_slice(data),
            WriteKind::Zero | WriteKind::ZeroNoHole | WriteKind::Trim => target.fill(0),
        }
        self.sequence += 1;
        let version = Version { epoch: request.io.epoch, sequence: self.sequence.into() };
        self.done.insert(request.operation, version);
        WriteReply { volatility: self.configs[&request.io.pg].volatility, version }
    }
}

fn refusal(code: RefusalCode, config: Option<&PgConfig>) -> Refusal {
    Refusal { code, config: config.cloned(), why: format!("{code:?}") }
}
