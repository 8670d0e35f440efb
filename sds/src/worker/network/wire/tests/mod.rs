//! Tests that every message round-trips and that malformed input is rejected.

use pflex_proto::ids::{ChunkId, DeviceId, Incarnation, SdcId, SdsId, Sequence, Version, VolumeId};
use proptest::prelude::*;

use super::*;
use crate::replication::{
    BlockRun, BlockState, ChunkDelta, Digest, Digests, LayerBlock, LayerSelection, LiveLayer, RunContent,
};

mod coded;

fn member(n: u32) -> Member {
    Member { device: DeviceId(n), sds: SdsId(n), incarnation: Incarnation(7) }
}

fn data(blocks: usize, fill: u8) -> Payload {
    Payload::computed(Bytes::from(vec![fill; blocks * 4096]))
}

fn operations() -> Vec<OperationEntry> {
    let client = ClientKey { sdc: SdcId(1), volume: VolumeId(2) };
    let version = Version { epoch: Epoch(3), sequence: Sequence(4) };
    vec![OperationEntry { client, operation: OperationId(9), version, chunk: ChunkId::default() }]
}

fn digests(tree: Option<Arc<Tree>>, layer: LayerId) -> Digests {
    let coded = BlockState::Coded(pflex_erasure::StripeId { epoch: 3, counter: 4 });
    let states = [BlockState::Data(Digest::of(&[1])), BlockState::Unknown, BlockState::Zeros, coded];
    let blocks = (252..).zip(states).map(|(block, state)| (LayerBlock { layer, block }, state)).collect();
    Digests { tree, layers: LayerSelection { until: Some(LayerId(9)), ..LayerSelection::only([layer]) }, blocks }
}

fn bodies() -> Vec<Body<Payload>> {
    let round = Round(5);
    let chunk = ChunkId::default();
    let version = Version { epoch: Epoch(3), sequence: Sequence(4) };
    let client = ClientKey { sdc: SdcId(1), volume: VolumeId(2) };
    let snapshot = OperationSnapshot { entries: operations(), low_waters: vec![(client, OperationId(8))] };
    let run = |first_block, content| BlockRun { layer: LayerId(0), first_block, blocks: 2, content };
    let image = ChunkDelta {
        version: Some(version),
        tree: None,
        runs: vec![
            run(0, RunContent::Data(data(2, 1))),
            run(9, RunContent::Zeros),
            run(100, RunContent::Data(data(2, 3))),
        ],
        more: false,
    };
    let write = |kind| OrderedWrite {
        version,
        chunk,
        layer: LayerId(0),
        extent: Extent { offset: 4096, length: 8192 },
        kind,
        reservation: None,
        client,
        operation: OperationId(9),
        low_water: OperationId(8),
        trace: None,
    };
    let blocks = |version, data| Body::Blocks {
        round,
        chunk,
        live_layer: LiveLayer::default(),
        extent: Extent::block(9),
        version,
        data,
    };
    let seq = Sequence(11);
    let ordered = |kind| Body::Write { round, previous: seq, committed: seq, write: write(kind) };
    vec![
        ordered(WriteKind::Data(data(2, 5))),
        ordered(WriteKind::Zeroes),
        Body::WriteAck { round, through: seq },
        Body::Durable { round, through: seq },
        Body::Gap { round, after: seq },
        Body::CannotApply,
        Body::Committed { round, through: seq },
        Body::Collect { round },
        Body::VersionList {
            round,
            highest: seq,
            watermark: seq,
            entries: vec![ChunkEntry { chunk, version: None }, ChunkEntry { chunk, version: Some(version) }],
            more: true,
        },
        Body::DigestsRequest { round, chunk, tree: None, layers: LayerSelection::ALL },
        Body::Digests { round, chunk, digests: digests(None, LayerId(0)) },
        Body::Fix { round, chunk, delta: image.clone(), operations: operations() },
        Body::Fixed { round, chunk },
        Body::Open { round, last: seq, operations: snapshot.clone() },
        Body::Opened { round },
        Body::SyncChunk { round, chunk, delta: image },
        Body::ChunkSynced { round, chunk },
        Body::JoinEnd { round, last: seq, watermark: seq, operations: snapshot },
        Body::JoinReady { round },
        Body::Reserve { round, chunk, spare: false },
        Body::Reserve { round, chunk, spare: true },
        Body::Reserved { round, chunk, granted: true },
        Body::Unreserve { round, chunk },
        Body::Verify { round, scrub: Round(5), chunk, tree: None, from: LayerId(0) },
        Body::Verified {
            round,
            scrub: Round(5),
            chunk,
            verified: VerifiedChunk {
                version: Some(version),
                digests: digests(None, LayerId(0)),
                bad: vec![LayerBlock::in_base_layer(0), LayerBlock::in_base_layer(255)],
            },
        },
        Body::ChunkRefused { round, chunk },
        Body::NoSpace,
        Body::Refused,
        Body::ReturnLeases,
        Body::FetchBlocks { round, chunk, live_layer: LiveLayer::default(), extent: Extent::block(9) },
        blocks(Some(version), Some(data(1, 5))),
        blocks(None, None),
    ]
}

/// Returns sample replication messages that refer to snapshot layers, for the encoding tests.
fn layered_bodies() -> Vec<Body<Payload>> {
    let round = Round(5);
    let chunk = ChunkId::default();
    let mut tree = Tree::new();
    let head = tree.add_layer(LayerId(0)).unwrap();
    tree.add_layer(LayerId(0)).unwrap();
    let tree = Some(Arc::new(tree));
    let other = Some(Arc::new(Tree::new()));
    let version = Some(Version { epoch: Epoch(3), sequence: Sequence(4) });
    let run = |layer, content| BlockRun { layer, first_block: 7, blocks: 2, content };
    let runs = vec![
        run(head, RunContent::Absent),
        run(head, RunContent::Data(data(2, 1))),
        run(LayerId(0), RunContent::Zeros),
    ];
    let image = ChunkDelta { version, tree: tree.clone(), runs, more: true };
    let digests = digests(tree.clone(), head);
    let bad = vec![LayerBlock { layer: head, block: 9 }];
    let verified = VerifiedChunk { version, digests: digests.clone(), bad };
    let live = LiveLayer { layer: head, tree: tree.clone() };
    let Body::Write { write, .. } = bodies().swap_remove(0) else { panic!("it is the first one") };
    let write = OrderedWrite { layer: head, reservation: Some(ReservationId::new(77)), ..write };
    let previous = Sequence(1);
    let committed = Sequence(1);
    vec![
        Body::Write { round, previous, committed, write },
        Body::DigestsRequest { round, chunk, tree: tree.clone(), layers: LayerSelection::ALL },
        Body::DigestsRequest { round, chunk, tree: other, layers: LayerSelection::ALL },
        Body::Digests { round, chunk, digests },
        Body::Fix { round, chunk, delta: image.clone(), operations: operations() },
        Body::SyncChunk { round, chunk, delta: image },
        Body::Verify { round, scrub: round, chunk, tree, from: head },
        Body::Verified { round, scrub: round, chunk, verified },
        Body::FetchBlocks { round, chunk, live_layer: live.clone(), extent: Extent::block(9) },
        Body::Blocks { round, chunk, live_layer: live, extent: Extent::block(9), version, data: Some(data(1, 5)) },
        Body::ReserveBlocks { round, reservation: ReservationId::new(77), blocks: 9, spare: true },
        Body::BlocksReserved { round, reservation: ReservationId::new(77), granted: false },
        Body::KeepBlocks { round, wanted: vec![ReservationId::new(77), ReservationId::new(78)] },
    ]
}

fn paging_bodies() -> Vec<Body<Payload>> {
    let round = Round(7);
    let chunk = ChunkId::default();
    let page = |from, to| {
        let entries = vec![ChunkEntry { chunk, version: None }];
        Body::VersionPage { round, watermark: Sequence(5), range: ChunkRange { from, to }, entries }
    };
    vec![
        Body::JoinStart { round },
        Body::ListMore { round, from: ListCursor::After(chunk) },
        page(ListCursor::Start, ListCursor::After(chunk)),
        page(ListCursor::After(chunk), ListCursor::End),
    ]
}

fn grant_bodies() -> Vec<Body<Payload>> {
    let round = Round(7);
    let id = Round(8);
    let Body::Write { previous, committed, write, .. } = bodies().swap_remove(0) else { panic!("it is the first one") };
    let write = OrderedWrite { reservation: Some(ReservationId::GRANT), ..write };
    vec![
        Body::Write { round: Round(5), previous, committed, write },
        Body::HoldGrant { round, id, after: Sequence(9), space: Space { chunks: 4, blocks: 1024 } },
        Body::GrantHeld { round, id, granted: true },
    ]
}

fn message(body: Body<Payload>) -> Message<Payload> {
    Message { from: member(1), to: member(2), pg: PgId::default(), epoch: Epoch(3), body }
}

#[test]
fn every_message_arrives_as_sent_and_no_prefix_of_it_is_a_message() {
    let all = [bodies(), layered_bodies(), paging_bodies(), grant_bodies(), coded::bodies()];
    for message in all.into_iter().flatten().map(message) {
        let mut bytes = Vec::new();
        let mut trees = LastTrees::default();
        let payload = encode(&message, &mut trees, &mut bytes);
        let decode = |bytes: &[u8], payload| decode(bytes, payload, &mut LastTrees::default());
        assert_eq!(decode(&bytes, payload.clone()), Ok(message.clone()));
        for length in 0..bytes.len() {
            assert!(decode(&bytes[..length], payload.clone()).is_err(), "{message:?} truncated to {length}");
        }
        if !payload.is_empty() {
            assert!(decode(&bytes, payload.slice(1..)).is_err(), "truncated payload");
        }
    }
}

#[test]
fn peeking_finds_the_chunk_of_each_message_that_needs_its_row() {
    let wanted = ChunkId { index: pflex_proto::ids::ChunkIndex(0x0102_0304), ..ChunkId::default() };
    for mut message in bodies().into_iter().chain(layered_bodies()).chain(coded::bodies()).map(message) {
        let chunk = match &mut message.body {
            Body::Write { write: OrderedWrite { chunk, .. }, .. }
            | Body::DigestsRequest { chunk, .. }
            | Body::Digests { chunk, .. }
            | Body::Fix { chunk, .. }
            | Body::SyncChunk { chunk, .. }
            | Body::FetchBlocks { chunk, .. }
            | Body::Blocks { chunk, .. }
            | Body::Verify { chunk, .. } => Some(chunk),
            _ => None,
        };
        let expected = chunk.map(|chunk| *chunk = wanted).map(|()| wanted);
        // The second encoding refers to the tree that the first one carries.
        let mut trees = LastTrees::default();
        for _ in 0..2 {
            let mut bytes = Vec::new();
            encode(&message, &mut trees, &mut bytes);
            assert_eq!(peek_chunk(&bytes), expected, "{message:?}");
            assert!((0..bytes.len()).filter_map(|length| peek_chunk(&bytes[..length])).all(|chunk| chunk == wanted));
        }
    }
}

/// Older releases must still understand these messages: the checksum is that of their encoding.
#[test]
fn messages_without_layers_keep_their_original_encoding() {
    let mut all = Vec::new();
    let has_digests = |body: &Body<Payload>| {
        matches!(body, Body::DigestsRequest { .. } | Body::Digests { .. } | Body::Verify { .. } | Body::Verified { .. })
    };
    for message in bodies().into_iter().filter(|body| !has_digests(body)).map(message) {
        let payload = encode(&message, &mut LastTrees::default(), &mut all);
        all.extend_from_slice(&payload);
    }
    assert_eq!((all.len(), crc32c::crc32c(&all)), (47610, 0x7d31_b1cf));
}

#[test]
fn the_checksums_of_protocol_7_show_only_which_blocks_a_replica_has() {
    let sent = message(Body::Refused);
    let mut bytes = [sent.from.to_bytes(), sent.to.to_bytes(), sent.pg.to_bytes(), sent.epoch.to_bytes()].concat();
    bytes.extend([32, 1].into_iter().chain(Tree::new().to_bytes()).chain([10]).chain(5_u64.to_le_bytes()));
    bytes.extend(ChunkId::default().to_bytes().into_iter().chain(1_u32.to_le_bytes()).chain(LayerId(0).to_bytes()));
    bytes.extend([3_u64, 0, 0, 0, 4, 0, 0, 0].iter().flat_map(|word| word.to_le_bytes()));
    bytes.extend(vec![7_u32, 8].to_bytes());
    let states = [BlockState::Unknown, BlockState::Unknown, BlockState::Zeros];
    let blocks = (0..).map(LayerBlock::in_base_layer).zip(states).collect();
    let digests = Digests { blocks, ..Digests::empty(Some(Arc::default())) };
    let expected = message(Body::Digests { round: Round(5), chunk: ChunkId::default(), digests });
    assert_eq!(decode(&bytes, Bytes::new(), &mut LastTrees::default()), Ok(expected));
}

#[test]
fn a_tree_goes_over_a_connection_once() {
    let mut sender = LastTrees::default();
    let mut receiver = LastTrees::default();
    let mut lengths = Vec::new();
    for message in [1, 1, 2, 1].map(|nth| message(layered_bodies().swap_remove(nth))) {
        let mut bytes = Vec::new();
        let payload = encode(&message, &mut sender, &mut bytes);
        assert_eq!(decode(&bytes, payload, &mut receiver), Ok(message));
        lengths.push(bytes.len());
    }
    assert!(lengths[1] < lengths[2] && lengths[2] < lengths[0] && lengths[3] == lengths[0], "{lengths:?}");
}

#[test]
fn leases_arrive_as_sent() {
    let request = LeaseRequest { from: member(1), to: member(2), requested_at: Time(5) };
    let bytes = LeaseMessage::Request(request).to_bytes();
    assert!(matches!(LeaseMessage::from_bytes(&bytes), Ok(LeaseMessage::Request(found)) if found == request));
    let epochs = vec![(PgId::default(), Epoch(4))];
    let grant = LeaseGrant { from: member(2), to: member(1), requested_at: Time(5), epochs };
    let bytes = LeaseMessage::Grant(grant.clone()).to_bytes();
    assert!(matches!(LeaseMessage::from_bytes(&bytes), Ok(LeaseMessage::Grant(found)) if found == grant));
}

proptest! {
    #![proptest_config(pflex_proto::test_seed::proptest_config())]

    #[test]
    fn garbage_never_panics(bytes: Vec<u8>, payload: Vec<u8>) {
        let _ = decode(&bytes, payload.into(), &mut LastTrees::default());
        let _ = LeaseMessage::from_bytes(&bytes);
    }

    #[test]
    fn damaged_messages_never_panic(which: prop::sample::Index, at: prop::sample::Index, value: u8) {
        let mut all = [bodies(), layered_bodies(), paging_bodies(), coded::bodies()].concat();
        let message = message(all.swap_remove(which.index(all.len())));
        let mut bytes = Vec::new();
        let payload = encode(&message, &mut LastTrees::default(), &mut bytes);
        let place = at.index(bytes.len());
        bytes[place] = value;
        let _ = decode(&bytes, payload, &mut LastTrees::default());
    }
}
