//! Frames that wait for their rows, in the real event loop.

use std::sync::atomic::Ordering::Relaxed;

use pflex_proto::{
    data::Peer,
    frame::FrameKind,
    ids::{LayerId, OperationId, Sequence, Version, VolumeId},
};
use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::{
    checksummed_payload::Payload,
    replication::{self, Body, ClientKey, Extent, LeaseRequest, Round, Time},
    store,
    worker::{
        event_loop::turn::MAX_BATCH,
        network::wire::{self, LeaseMessage},
        testing::{
            self,
            loopback::{EPOCH, Fixture, PEER, STORED, chunk, run},
        },
    },
};

#[tokio::test]
async fn a_miss_delays_only_its_own_connection_and_keeps_its_order() {
    run(async {
        let device = Fixture::start(true).await;
        let mut waiting = device.client().await;
        let mut other = device.client().await;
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
async fn a_read_of_whole_blocks_waits_for_its_row_without_delaying_its_connection() {
    run(async {
        let device = Fixture::start(true).await;
        let mut client = device.client().await;
        client.read_length = 4096;
        for (index, fill) in [(0, None), (1, None), (STORED, None), (1, Some(9))] {
            client.request(index, fill).await;
        }
        assert_eq!(client.replies(1).await, [(FrameKind::ReadReply, None)], "the third read overtakes");
        device.until_held(1).await;
        assert_eq!(device.finish_reads(), 2);
        let read = |byte| (FrameKind::ReadReply, Some(byte));
        assert_eq!(client.replies(3).await, [read(1), read(2), (FrameKind::WriteReply, None)]);
        assert_eq!(device.blocking_loads().await, 0);
    })
    .await;
}

#[tokio::test]
async fn the_close_of_a_connection_waits_behind_its_frames() {
    run(async {
        let device = Fixture::start(true).await;
        let mut closing = device.client().await;
        let mut other = device.client().await;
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
        let known = device.client().await;
        let mut other = device.client().await;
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
        let mut client = device.client().await;
        let mut link = device.connect(Peer::Replication(PEER)).await;
        let sent = MAX_HELD_FRAMES + 2 * MAX_BATCH;
        for _ in 0..sent {
            client.request(0, None).await;
        }
        device.until_held(MAX_HELD_FRAMES).await;
        let round = Round(1);
        let last = Sequence(STORED);
        device.replicate(&mut link, Body::Collect { round }).await;
        while !matches!(link.next_body().await, Body::VersionList { more: false, .. }) {}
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
        let mut link = device.connect(Peer::Replication(PEER)).await;
        let round = Round(1);
        device.replicate(&mut link, Body::Collect { round }).await;
        while !matches!(link.next_body().await, Body::VersionList { more: false, .. }) {}
        let sent = (0..(MAX_HELD_FRAMES + 2 * MAX_BATCH) as u64).map(|n| chunk(n % (STORED + 1)));
        for chunk in sent.clone() {
            // Without layers to read, the replies for stored chunks have the order of the requests.
            let layers = crate::replication::LayerSelection::only([]);
            device.replicate(&mut link, Body::DigestsRequest { round, chunk, tree: None, layers }).await;
        }
        device.until_held(MAX_HELD_FRAMES).await;
        let mut leases = device.connect(Peer::Lease(PEER)).await;
        let request = LeaseRequest { from: PEER, to: device.own, requested_at: Time(1) };
        leases.send(FrameKind::Lease, &LeaseMessage::Request(request)).await;
        while !matches!(leases.next().await.message().unwrap(), LeaseMessage::Grant(_)) {}
        assert!(device.counters.held_frames.load(Relaxed) < (MAX_HELD_FRAMES + MAX_BATCH) as u64);
        device.finish_reads();
        let mut answered = Vec::new();
        for _ in sent.clone() {
            let Body::Digests { chunk, .. } = link.next_body().await else { panic!("another message") };
            answered.push(chunk);
        }
        let is_stored = |it: &_| *it != chunk(STORED);
        assert!(answered.into_iter().filter(is_stored).eq(sent.filter(is_stored)));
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
    let mut held = HeldFrames::default();
    let store = device.worker.store.narrow::<store::views::Reads>();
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
