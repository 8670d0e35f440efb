//! Runs the real event loop over loopback sockets, on a metadata database whose reads complete when the test says so.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pflex_checksum::ChecksumKind;
use pflex_common::{
    clock::MonotonicTime,
    frame_io::{Frame, FrameQueue, FrameReader},
    map::ClusterMap,
};
use pflex_proto::{
    auth::io_token::{Secret, SessionKey, Token, TokenKey},
    codec::Wire,
    data::{
        Checksums, Hello, IoHeader, OpenSession, PROTOCOL_VERSION, Peer, ReadRequest, SessionOpened, WriteKind,
        WriteRequest,
    },
    frame::{FrameKind, encode_frame, encode_frame_with},
    ids::{
        ChunkId, ChunkIndex, DeviceId, Epoch, Generation, Incarnation, KeyId, LayerId, LogTime, Member, OperationId,
        PgId, PgIndex, PoolId, Revision, SdsId, Sequence, SessionId, Version, VolatilityId, VolumeId, VtreeId,
    },
    pb,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, sync::mpsc};

use crate::{
    checksummed_payload::Payload,
    device::Device,
    io_authorization::{test_authorization, test_map},
    replication::{Body, CoreConfig, Event, Message},
    store::{self, BlockRange, MemoryMeta, Run},
    worker::{
        Accepted, Command, DeviceCounters,
        context::handle::MAX_COMMANDS,
        event_loop::Worker,
        gc::stale_replicas::StaleReplicaGc,
        network::wire::{self, LastTrees},
        stats::space_usage::UsageAccounting,
        testing,
    },
};

pub(crate) const PEER: Member = Member { device: DeviceId(3), sds: SdsId(3), incarnation: Incarnation(5) };
pub(crate) const PG: PgId = PgId { pool: PoolId(1), index: PgIndex(0) };
pub(crate) const EPOCH: Epoch = Epoch(2);
/// The first block of each chunk below this index is filled with the index plus 1. The other chunks do not exist.
pub(crate) const STORED: u64 = 4;

pub(crate) fn chunk(index: u64) -> ChunkId {
    ChunkId { vtree: VtreeId(1), layer: LayerId(0), index: ChunkIndex(index) }
}

pub(crate) fn write_request(io: IoHeader, data: &[u8]) -> WriteRequest {
    let operation = OperationId(100 + io.session_sequence);
    let low_water = OperationId(0);
    WriteRequest { io, operation, low_water, kind: WriteKind::Data, fua: false, checksums: Checksums::compute(0, data) }
}

/// A running data thread whose cache is empty.
pub(crate) struct Fixture {
    pub(crate) own: Member,
    pub(crate) meta: Arc<MemoryMeta>,
    pub(crate) counters: Arc<DeviceCounters>,
    pub(crate) has_ring: bool,
    /// The data protocol of the next connections.
    pub(crate) version: u16,
    commands: mpsc::Sender<Command>,
}

impl Fixture {
    /// Starts the PG's only replica, or a secondary of [`PEER`].
    pub(crate) async fn start(is_primary: bool) -> Self {
        let (device, meta) = testing::disk();
        Self::start_on(device, meta, is_primary).await
    }

    /// The same on a formatted device, with its `io_uring` if it has one.
    pub(crate) async fn start_on(device: Arc<dyn Device>, meta: Arc<MemoryMeta>, is_primary: bool) -> Self {
        let mut store = testing::config(device.clone(), &meta).0.store;
        for index in 0..STORED {
            let client = store::Client { sdc: Default::default(), volume: VolumeId(1) };
            let write = store::OrderedWrite {
                pg: PG,
                chunk: chunk(index),
                version: Version { epoch: Epoch(1), sequence: Sequence(index + 1) },
                run: Run::data(BlockRange::new(0, 1).unwrap(), vec![index as u8 + 1; 4096].into()),
                origin: store::Origin { client, operation: OperationId(index + 1), low_water: OperationId(0) },
                watermark: Sequence(0),
                volatility: VolatilityId(1),
                lane: store::Lane::Client,
            };
            store.apply(write).unwrap();
        }
        store.close().await.unwrap();
        let (mut config, _reports) = testing::config(device, &meta);
        config.opened_at = MonotonicTime::from_start(Duration::ZERO);
        config.busy_poll = Duration::ZERO;
        let has_ring = config.store.use_uring().is_ok();
        let own = config.own;
        let counters = Arc::<DeviceCounters>::default();
        let (commands, receiver) = mpsc::channel(MAX_COMMANDS);
        let mut worker = Worker::new(config, Arc::clone(&counters), receiver);
        // The PG has no configuration row, and would count as partially deleted.
        worker.stale_replicas =
            StaleReplicaGc::new(own.device, Revision(1), Duration::ZERO, crate::worker::RESTORE_GRACE, Vec::new()).0;
        worker.usage = UsageAccounting::paused();
        let peer = pb::Device { id: 3, sds_id: 3, uuid: vec![3; 16], incarnation: 5, ..Default::default() };
        let with_peer = pb::ClusterMap { cluster_id: vec![1; 16], devices: vec![peer], ..Default::default() };
        let mut map = test_map(1);
        map.devices = ClusterMap::from_full(with_peer).unwrap().devices;
        map.content_checks = worker.store.superblock().checksum == ChecksumKind::Xxh3;
        worker.env.map = Arc::new(map);
        worker.env.log_time.observe(1, LogTime(10), MonotonicTime::now());
        worker.clients.set_secrets(&worker.env, vec![secret()]);
        worker.pgs.get_or_create(worker.links.connected(), PG);
        let in_sync = if is_primary { vec![own] } else { vec![PEER, own] };
        let config = CoreConfig {
            pg: PG,
            epoch: EPOCH,
            primary: Some(in_sync[0].device),
            in_sync,
            min_in_sync: 1,
            volatility: VolatilityId(1),
            writeback: false,
            forced: false,
            needs_activation: false,
            coding: None,
        };
        worker.pgs.push(PG, Event::Config { config, joiners: Vec::new() });
        worker.run_cores();
        meta.set_manual_reads(true);
        tokio::task::spawn_local(worker.run());
        Self { own, meta, counters, has_ring, version: PROTOCOL_VERSION, commands }
    }

    /// Queues a command. The event loop does not run before the test awaits something.
    pub(crate) fn queue(&self, command: Command) {
        assert!(self.commands.try_send(command).is_ok(), "the queue has room");
    }

    pub(crate) async fn connect(&self, peer: Peer) -> Socket {
        let mut socket = self.queue_connection(peer, BytesMut::new());
        assert_eq!(socket.next().await.header.kind, FrameKind::HelloReply);
        socket
    }

    /// Queues a client's connection on which an `OpenSession` has already arrived.
    pub(crate) fn queue_session(&self, secret: &Secret) -> Socket {
        let token = token();
        let (open, _) = open_session(&token, secret);
        let mut frame = Vec::new();
        encode_frame(FrameKind::OpenSession, 0, &open, 0, &mut frame);
        self.queue_connection(Peer::Sdc { sdc: token.sdc, process: token.process }, frame[..].into())
    }

    fn queue_connection(&self, peer: Peer, leftover: BytesMut) -> Socket {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let ours = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (theirs, _) = listener.accept().unwrap();
        [&ours, &theirs].iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
        let oldest = self.version;
        let newest = self.version;
        let hello = Hello { oldest, newest, cluster: testing::CLUSTER, device: self.own.device, peer };
        self.queue(Command::Accepted(Accepted { stream: theirs.into(), hello, request_id: 1, leftover }));
        Socket(FrameReader::new(TcpStream::from_std(ours).unwrap()))
    }

    pub(crate) async fn client(&self) -> Client {
        let token = token();
        let mut socket = self.connect(Peer::Sdc { sdc: token.sdc, process: token.process }).await;
        let (open, key) = open_session(&token, &secret());
        socket.send(FrameKind::OpenSession, &open).await;
        let opened: SessionOpened = socket.next().await.message().unwrap();
        let key = key.session_key(&opened.nonce, &open.generation, self.own.device);
        Client { socket, session: opened.session, key, sequence: 0, read_length: 512, sends_crc: false }
    }

    pub(crate) async fn until_held(&self, frames: usize) {
        while self.counters.held_frames.load(Relaxed) < frames as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Lets all reads of the database complete from now on. Returns the number of reads that were waiting.
    pub(crate) fn finish_reads(&self) -> usize {
        self.meta.set_manual_reads(false);
        std::iter::from_fn(|| self.meta.step_read().then_some(())).count()
    }

    /// Returns the number of blocking loads, once the counters show that no frame is held any more.
    pub(crate) async fn blocking_loads(&self) -> u64 {
        while self.counters.held_frames.load(Relaxed) > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.counters.blocking_loads.load(Relaxed)
    }

    pub(crate) async fn replicate(&self, link: &mut Socket, body: Body<Payload>) {
        let message = Message { from: PEER, to: self.own, pg: PG, epoch: EPOCH, body };
        let mut body = Vec::new();
        let payload = wire::encode(&message, &mut LastTrees::default(), &mut body);
        link.send_with(FrameKind::Replication, 0, payload, |_, out| out.extend(body)).await;
    }
}

fn secret() -> Secret {
    Secret::new(KeyId(1), &[5; 32])
}

fn token() -> Token {
    Token { cluster: testing::CLUSTER, expires: LogTime(3_600_000), ..test_authorization().token().clone() }
}

fn open_session(token: &Token, secret: &Secret) -> (OpenSession, TokenKey) {
    let generation = Generation { boot: 1, counter: 1, process: token.process };
    let (signed, key) = secret.sign(token);
    (OpenSession { volume: token.volume, generation, token: signed, renews: None }, key)
}

pub(crate) struct Socket(pub(crate) FrameReader<TcpStream>);

impl Socket {
    pub(crate) async fn next(&mut self) -> Frame {
        loop {
            let frame = self.0.next().await.unwrap().expect("the connection is open");
            if frame.header.kind != FrameKind::Progress {
                return frame;
            }
        }
    }

    pub(crate) async fn next_body(&mut self) -> Body<Payload> {
        let frame = self.next().await;
        wire::decode(&frame.body, frame.payload, &mut LastTrees::default()).unwrap().body
    }

    pub(crate) async fn send(&mut self, kind: FrameKind, message: &impl Wire) {
        self.send_with(kind, 0, Bytes::new(), |_, out| message.encode(out)).await;
    }

    pub(crate) async fn send_with(
        &mut self,
        kind: FrameKind,
        id: u64,
        data: Bytes,
        body: impl FnOnce(&[u8; 24], &mut Vec<u8>),
    ) {
        let mut queue = FrameQueue::default();
        queue.push_with(data, |length, out| encode_frame_with(kind, id, length, out, body));
        queue.send_all(self.0.stream_mut()).await.unwrap();
    }
}

pub(crate) struct Client {
    pub(crate) socket: Socket,
    pub(crate) session: SessionId,
    key: SessionKey,
    sequence: u64,
    /// For the stored chunks. A read of a whole block is not held for its row.
    pub(crate) read_length: u32,
    pub(crate) sends_crc: bool,
}

impl Client {
    /// Sends a write of `fill` to the first block of a chunk, or else a read. Request ids count from 1.
    pub(crate) async fn request(&mut self, index: u64, fill: Option<u8>) {
        let request = self.encode(index, fill);
        self.socket.0.stream_mut().write_all(&request).await.unwrap();
    }

    pub(crate) fn encode(&mut self, index: u64, fill: Option<u8>) -> Vec<u8> {
        self.sequence += 1;
        let Self { session, sequence: id, ref key, .. } = *self;
        let volume = VolumeId(1);
        let chunk = chunk(index);
        let length = if fill.is_some() || index >= STORED { 4096 } else { self.read_length };
        let io = IoHeader { session, session_sequence: id, volume, pg: PG, epoch: EPOCH, chunk, offset: 0, length };
        let data = fill.map_or_else(Bytes::new, |fill| vec![fill; 4096].into());
        let kind = fill.map_or(FrameKind::Read, |_| FrameKind::Write);
        let mut write = write_request(io, &data);
        if self.sends_crc {
            write.checksums = write.checksums.into_crc32c(&data);
        }
        let body = |header: &[u8; 24], out: &mut Vec<u8>| match fill {
            Some(_) => key.append_with_mac(header, &write, out),
            None => key.append_with_mac(header, &ReadRequest { io }, out),
        };
        let mut frame = Vec::new();
        encode_frame_with(kind, id, data.len() as u32, &mut frame, body);
        [&frame[..], &data].concat()
    }

    /// Returns the kind and first data byte of the next `count` replies, ordered by request.
    pub(crate) async fn replies(&mut self, count: usize) -> Vec<(FrameKind, Option<u8>)> {
        let mut replies = BTreeMap::new();
        while replies.len() < count {
            let Frame { header, payload, .. } = self.socket.next().await;
            replies.insert(header.request_id, (header.kind, payload.first().copied()));
        }
        replies.into_values().collect()
    }
}

pub(crate) async fn run(test: impl Future<Output = ()>) {
    let test = tokio::time::timeout(Duration::from_secs(60), test);
    tokio::task::LocalSet::new().run_until(test).await.expect("the test does not hang");
}
