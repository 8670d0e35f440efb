//! Runs the real event loop over loopback sockets, on a metadata database whose reads complete when the test says so.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use pflex_common::{
    frame_io::{Frame, FrameQueue, FrameReader},
    map::ClusterMap,
};
use pflex_proto::{
    auth::io_token::{Secret, SessionKey, Token},
    codec::Wire,
    data::{
        Checksums, Hello, IoHeader, OpenSession, PROTOCOL_VERSION, Peer, ReadRequest, SessionOpened, WriteKind,
        WriteRequest,
    },
    frame::{FrameKind, encode_frame_with},
    ids::{
        ChunkIndex, DeviceId, Epoch, Generation, Incarnation, KeyId, LayerId, LogTime, Member, OperationId, PgId,
        PgIndex, PoolId, Revision, SdsId, Sequence, SessionId, Version, VolatilityId, VolumeId, VtreeId,
    },
    pb,
};
use tokio::{io::AsyncWriteExt as _, net::TcpStream, sync::mpsc};

use super::*;
use crate::{
    checksummed_payload::Payload,
    io_authorization::{test_authorization, test_map},
    replication::{self, Body, ClientKey, CoreConfig, Event, Extent, LeaseRequest, Message, Round, Time},
    store::{self, BlockRange, MemoryMeta, Run},
    worker::{
        Accepted, Command, DeviceCounters,
        event_loop::{MAX_BATCH, Worker},
        gc::stale_replicas::StaleReplicaGc,
        network::wire::{self, LastTrees, LeaseMessage},
        stats::space_usage::UsageAccounting,
        testing,
    },
};

pub(super) const PEER: Member = Member { device: DeviceId(3), sds: SdsId(3), incarnation: Incarnation(5) };
const PG: PgId = PgId { pool: PoolId(1), index: PgIndex(0) };
const EPOCH: Epoch = Epoch(2);
/// The first block of each chunk below this index is filled with the index plus 1. The other chunks do not exist.
const STORED: u64 = 4;

fn chunk(index: u64) -> ChunkId {
    ChunkId { vtree: VtreeId(1), layer: LayerId(0), index: ChunkIndex(index) }
}

pub(super) fn write_request(io: IoHeader, data: &[u8]) -> WriteRequest {
    let (operation, low_water) = (OperationId(100 + io.session_sequence), OperationId(0));
    WriteRequest { io, operation, low_water, kind: WriteKind::Data, fua: false, checksums: Checksums::compute(0, data) }
}

/// A running data thread whose cache is empty.
struct Fixture {
    own: Member,
    meta: Arc<MemoryMeta>,
    counters: Arc<DeviceCounters>,
    commands: mpsc::Sender<Command>,
}

impl Fixture {
    /// Starts the PG's only replica, or a secondary of [`PEER`].
    async fn start(is_primary: bool) -> Self {
        let (device, meta) = testing::disk();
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
        let (own, counters, (commands, receiver)) = (config.own, Arc::<DeviceCounters>::default(), mpsc::channel(8));
        let mut worker = Worker::new(config, Arc::clone(&counters), receiver);
        // The PG has no configuration row, and would count as partially deleted.
        worker.stale_replicas =
            StaleReplicaGc::new(own.device, Revision(1), Duration::ZERO, crate::worker::RESTORE_GRACE, Vec::new()).0;
        worker.usage = UsageAccounting::paused();
        let peer = pb::Device { id: 3, sds_id: 3, uuid: vec![3; 16], incarnation: 5, ..Default::default() };
        let with_peer = pb::ClusterMap { cluster_id: vec![1; 16], devices: vec![peer], ..Default::default() };
        let mut map = test_map(1);
        map.devices = ClusterMap::from_full(with_peer).unwrap().devices;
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
        Self { own, meta, counters, commands }
    }

    async fn connect(&self, peer: Peer) -> Socket {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let ours = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (theirs, _) = listener.accept().unwrap();
        [&ours, &theirs].iter().for_each(|stream| stream.set_nonblocking(true).unwrap());
        let (oldest, newest) = (PROTOCOL_VERSION, PROTOCOL_VERSION);
        let hello = Hello { oldest, newest, cluster: testing::CLUSTER, device: self.own.device, peer };
        let accepted = Accepted { stream: theirs.into(), hello, request_id: 1, leftover: BytesMut::new() };
        self.commands.send(Command::Accepted(accepted)).await.unwrap();
        let mut socket = Socket(FrameReader::new(TcpStream::from_std(ours).unwrap()));
        assert_eq!(socket.next().await.header.kind, FrameKind::HelloReply);
        socket
    }

    async fn client(&self) -> Client {
        let token = test_authorization().token().clone();
        let token = Token { cluster: testing::CLUSTER, expires: LogTime(3_600_000), ..token };
        let mut socket = self.connect(Peer::Sdc { sdc: token.sdc, process: token.process }).await;
        let generation = Generation { boot: 1, counter: 1, process: token.process };
        let (signed, key) = secret().sign(&token);
        let open = OpenSession { volume: token.volume, generation, token: signed, renews: None };
        socket.send(FrameKind::OpenSession, &open).await;
        let opened: SessionOpened = socket.next().await.message().unwrap();
        let key = key.session_key(&opened.nonce, &generation, self.own.device);
        Client { socket, session: opened.session, key, sequence: 0 }
    }

    async fn until_held(&self, frames: usize) {
        while self.counters.held_frames.load(Relaxed) < frames as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Lets all reads of the database complete from now on. Returns the number of reads that were waiting.
    fn finish_reads(&self) -> usize {
        self.meta.set_manual_reads(false);
        std::iter::from_fn(|| self.meta.step_read().then_some(())).count()
    }

    /// Returns the number of blocking loads, once the counters show that no frame is held any more.
    async fn blocking_loads(&self) -> u64 {
        while self.counters.held_frames.load(Relaxed) > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.counters.blocking_loads.load(Relaxed)
    }

    async fn replicate(&self, link: &mut Socket, body: Body<Payload>) {
        let message = Message { from: PEER, to: self.own, pg: PG, epoch: EPOCH, body };
        let mut body = Vec::new();
        let payload = wire::encode(&message, &mut LastTrees::default(), &mut body);
        link.send_with(FrameKind::Replication, 0, payload, |_, out| out.extend(body)).await;
    }
}

fn secret() -> Secret {
    Secret::new(KeyId(1), &[5; 32])
}

struct Socket(FrameReader<TcpStream>);

impl Socket {
    async fn next(&mut self) -> Frame {
        loop {
            let frame = self.0.next().await.unwrap().expect("the connection is open");
            if frame.header.kind != FrameKind::Progress {
                return frame;
            }
        }
    }

    async fn next_body(&mut self) -> Body<Payload> {
        let frame = self.next().await;
        wire::decode(&frame.body, frame.payload, &mut LastTrees::default()).unwrap().body
    }

    async fn send(&mut self, kind: FrameKind, message: &impl Wire) {
        self.send_with(kind, 0, Bytes::new(), |_, out| message.encode(out)).await;
    }

    async fn send_with(&mut self, kind: FrameKind, id: u64, data: Bytes, body: impl FnOnce(&[u8; 24], &mut Vec<u8>)) {
        let mut queue = FrameQueue::default();
        queue.push_with(data, |length, out| encode_frame_with(kind, id, length, out, body));
        queue.send_all(self.0.stream_mut()).await.unwrap();
    }
}

struct Client {
    socket: Socket,
    session: SessionId,
    key: SessionKey,
    sequence: u64,
}

impl Client {
    /// Sends a write of `fill` to the first block of a chunk, or else a read. Request ids count from 1.
    async fn request(&mut self, index: u64, fill: Option<u8>) {
        self.sequence += 1;
        let Self { session, sequence: id, ref key, .. } = *self;
        let (volume, chunk) = (VolumeId(1), chunk(index));
        let io =
            IoHeader { session, session_sequence: id, volume, pg: PG, epoch: EPOCH, chunk, offset: 0, length: 4096 };
        let data = fill.map_or_else(Bytes::new, |fill| vec![fill; 4096].into());
        let (kind, write) = (fill.map_or(FrameKind::Read, |_| FrameKind::Write), write_request(io, &data));
        let body = |header: &[u8; 24], out: &mut Vec<u8>| match fill {
            Some(_) => key.append_with_mac(header, &write, out),
            None => key.append_with_mac(header, &ReadRequest { io }, out),
        };
        self.socket.send_with(kind, id, data, body).await;
    }

    /// Returns the kind and first data byte of the next `count` replies, ordered by request.
    async fn replies(&mut self, count: usize) -> Vec<(FrameKind, Option<u8>)> {
        let mut replies = BTreeMap::new();
        while replies.len() < count {
            let Frame { header, payload, .. } = self.socket.next().await;
            replies.insert(header.request_id, (header.kind, payload.first().copied()));
        }
        replies.into_values().collect()
    }
}

async fn run(test: impl Future<Output = ()>) {
    let test = tokio::time::timeout(Duration::from_secs(60), test);
    tokio::task::LocalSet::new().run_until(test).await.expect("the test does not hang");
}

#[tokio::test]
async fn a_miss_delays_only_its_own_connection_and_keeps_its_order() {
    run(async {
        let device = Fixture::start(true).await;
        let (mut waiting, mut other) = (device.client().await, device.client().await);
        // A request that overtook another would make that one fail the session's check of sequence numbers.
        for (index, fill) in [(0, None), (STORED, None), (1, Some(9)), (1, None), (2, None)] {
            waiting.request(index, fill).await;
        }
        device.until_held(5).await;
        other.request(STORED, None).await;
        assert_eq!(other.replies(1).await, [(FrameKind::ReadReply, None)]);
        assert_eq!(device.finish_reads(), 3, "the loads overlap, and each row is read once");
        let read = |byte| (FrameKind::ReadReply, byte);
        let expected = [read(Some(1)), read(None), (FrameKind::WriteReply, None), read(Some(9)), read(Some(3))];
        assert_eq!(waiting.replies(5).await, expected);
        assert_eq!(device.blocking_loads().await, 0);
    })
    .await;
}

#[tokio::test]
async fn the_close_of_a_connection_waits_behind_its_frames() {
    run(async {
        let device = Fixture::start(true).await;
        let (mut closing, mut other) = (device.client().await, device.client().await);
        closing.request(1, Some(9)).await;
        closing.socket.0.stream_mut().shutdown().await.unwrap();
        device.until_held(2).await;
        device.finish_reads();
        assert_eq!(device.blocking_loads().await, 0);
        other.request(1, None).await;
        assert_eq!(other.replies(1).await, [(FrameKind::ReadReply, Some(9))]);
    })
    .await;
}

#[tokio::test]
async fn a_client_without_a_session_causes_no_read() {
    run(async {
        let device = Fixture::start(true).await;
        let (known, mut other) = (device.client().await, device.client().await);
        other.session = known.session;
        other.request(0, None).await;
        assert_eq!(other.replies(1).await, [(FrameKind::Refusal, None)]);
        assert_eq!(device.finish_reads(), 0);
    })
    .await;
}

#[tokio::test]
async fn a_failed_load_takes_the_device_out_of_service_and_every_held_request_is_answered() {
    run(async {
        let device = Fixture::start(true).await;
        let mut client = device.client().await;
        device.meta.set_failing_reads(true);
        for (index, fill) in [(0, None), (1, Some(9)), (2, None)] {
            client.request(index, fill).await;
        }
        device.until_held(3).await;
        // The other two loads never complete.
        assert!(device.meta.step_read());
        assert_eq!(client.replies(3).await, [(FrameKind::Refusal, None); 3]);
        assert_eq!(device.blocking_loads().await, 0);
        assert!(device.counters.failure_reason(MonotonicTime::now()).is_some());
    })
    .await;
}

#[tokio::test]
async fn replication_proceeds_while_clients_are_at_their_bound() {
    run(async {
        let device = Fixture::start(false).await;
        let (mut client, mut link) = (device.client().await, device.connect(Peer::Replication(PEER)).await);
        let sent = MAX_HELD_FRAMES + 2 * MAX_BATCH;
        for _ in 0..sent {
            client.request(0, None).await;
        }
        device.until_held(MAX_HELD_FRAMES).await;
        let (round, last) = (Round(1), Sequence(STORED));
        device.replicate(&mut link, Body::Collect { round }).await;
        assert!(matches!(link.next_body().await, Body::VersionList { .. }));
        device.replicate(&mut link, Body::Open { round, last, operations: Default::default() }).await;
        assert!(matches!(link.next_body().await, Body::Opened { .. }));
        let write = replication::OrderedWrite {
            version: Version { epoch: EPOCH, sequence: Sequence(STORED + 1) },
            chunk: chunk(1),
            layer: LayerId(0),
            extent: Extent::block(1),
            kind: replication::WriteKind::Data(Payload::computed(vec![9; 4096].into())),
            reservation: None,
            client: ClientKey { sdc: Default::default(), volume: VolumeId(1) },
            operation: OperationId(50),
            low_water: OperationId(0),
            trace: None,
        };
        let reads = device.meta.chunk_reads();
        device.replicate(&mut link, Body::Write { round, previous: last, committed: last, write }).await;
        while device.meta.chunk_reads() == reads {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(device.counters.held_frames.load(Relaxed) <= (MAX_HELD_FRAMES + MAX_BATCH) as u64);
        device.finish_reads();
        assert!(matches!(link.next_body().await, Body::WriteAck { through, .. } if through.0 == STORED + 1));
        assert_eq!(client.replies(sent).await.len(), sent);
        assert_eq!(device.blocking_loads().await, 0);
    })
    .await;
}

#[tokio::test]
async fn leases_are_granted_while_replication_is_at_its_bound() {
    run(async {
        let device = Fixture::start(false).await;
        let (mut link, round) = (device.connect(Peer::Replication(PEER)).await, Round(1));
        device.replicate(&mut link, Body::Collect { round }).await;
        assert!(matches!(link.next_body().await, Body::VersionList { .. }));
        let sent = (0..(MAX_HELD_FRAMES + 2 * MAX_BATCH) as u64).map(|n| chunk(n % (STORED + 1)));
        for chunk in sent.clone() {
            device.replicate(&mut link, Body::SumsRequest { round, chunk, tree: None }).await;
        }
        device.until_held(MAX_HELD_FRAMES).await;
        let mut leases = device.connect(Peer::Lease(PEER)).await;
        let request = LeaseRequest { from: PEER, to: device.own, requested_at: Time(1) };
        leases.send(FrameKind::Lease, &LeaseMessage::Request(request)).await;
        while !matches!(leases.next().await.message().unwrap(), LeaseMessage::Grant(_)) {}
        assert!(device.counters.held_frames.load(Relaxed) < (MAX_HELD_FRAMES + MAX_BATCH) as u64);
        device.finish_reads();
        for expected in sent {
            assert!(matches!(link.next_body().await, Body::Sums { chunk, .. } if chunk == expected));
        }
        assert_eq!(device.blocking_loads().await, 0);
    })
    .await;
}

#[test]
fn time_held_with_the_row_cached_does_not_count_as_a_hung_read() {
    let with_uncached_row = || {
        let mut device = testing::paged_device::PagedDevice::new(64);
        let volume = device.create();
        device.fill(volume, 0..1, 0);
        device.evict_all();
        device.meta.set_manual_reads(true);
        device
    };
    let mut device = with_uncached_row();
    let (mut held, store) = (HeldFrames::default(), device.worker.store.narrow::<store::views::Reads>());
    assert!(held.admit(store, Incoming::Closed(ConnectionId(1), None), Some(chunk(0))).is_none());
    let minute = Duration::from_secs(60);
    let later = MonotonicTime::from_start(MonotonicTime::now().since_boot() + minute);
    assert!(held.longest_wait(store, later) >= minute, "the read has not ended");

    assert!(device.meta.step_read());
    while device.poll_store() {}
    assert_eq!(held.longest_wait(&device.worker.store, later), Duration::ZERO);
    // Only later arrivals make a row that has just arrived evictable, so a new store stands in for the eviction.
    let mut again = with_uncached_row();
    assert!(!again.worker.store.read_ahead(chunk(0)));
    assert_eq!(held.longest_wait(&again.worker.store, later), Duration::ZERO);
}

#[tokio::test]
async fn a_replicated_pool_refuses_a_request_to_a_holder() {
    use replication::erasure::{ShardError, ShardMessage, ShardReply, ShardRequest};
    run(async {
        let device = Fixture::start(false).await;
        let mut link = device.connect(Peer::Replication(PEER)).await;
        let list = ShardMessage::Request(Round(1), ShardRequest::List(replication::ListCursor::Start));
        device.replicate(&mut link, Body::Shard(Box::new(list))).await;
        let reply = loop {
            let frame = link.0.next().await.unwrap().unwrap();
            if frame.header.kind != FrameKind::Progress {
                break wire::decode(&frame.body, frame.payload.clone(), &mut wire::LastTrees::default()).unwrap();
            }
        };
        assert_eq!(
            reply.body,
            Body::Shard(Box::new(ShardMessage::Reply(Round(1), ShardReply::Failed(ShardError::Refused))))
        );
        // The data thread goes on.
        device.client().await;
    })
    .await;
}
