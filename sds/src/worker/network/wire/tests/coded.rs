//! The messages of coded pools.

use pflex_checksum::{Checksum, ChecksumKind};
use pflex_erasure::{BlockBitmap, BlockSize, Compression, ShardPosition, Stripe, StripeFormat, StripeId};

use super::*;
use crate::{
    replication::{
        Effect, Event,
        erasure::{CodedBlocks, ListedStack, ShardError, ShardMessage, ShardPage, ShardReply, ShardRequest, StripeKey},
    },
    worker::disk::conversions::{block_run_to_store_run, to_store_run},
};

const ID: StripeId = StripeId { epoch: 3, counter: 1 << 40 };

/// Returns a stripe of blocks 7, 9 and 200.
fn stripe() -> Stripe {
    let scheme = "2+1".parse().unwrap();
    let blocks = data(3, 6);
    let format = StripeFormat {
        scheme,
        compression: Compression::None,
        block_size: BlockSize::STANDARD,
        checksum: ChecksumKind::Crc32c,
    };
    Stripe::build(format, ID, BlockBitmap::from_iter([7, 9, 200]), &blocks.data, &blocks.checksums).unwrap()
}

fn coded() -> Arc<CodedBlocks> {
    Arc::new(
        CodedBlocks::new(
            Arc::new(stripe().header),
            BlockBitmap::from_iter([7, 9]),
            [11, 12].map(|sum| Checksum::from_le_bytes([sum, 0, 0, 0])).into(),
        )
        .unwrap(),
    )
}

fn write(extent: Extent) -> Body<Payload> {
    let Body::Write { round, previous, committed, write } = layered_bodies().swap_remove(0) else {
        panic!("it is the first one")
    };
    let write = OrderedWrite { extent, kind: WriteKind::Coded(coded()), reservation: None, ..write };
    Body::Write { round, previous, committed, write }
}

fn run(blocks: u16) -> BlockRun<Payload> {
    BlockRun { layer: LayerId(1), first_block: 7, blocks, content: RunContent::Coded(coded()) }
}

fn sync(tree: Option<Arc<Tree>>, blocks: u16) -> Body<Payload> {
    let delta = ChunkDelta { version: None, tree, runs: vec![run(blocks)], more: false };
    Body::SyncChunk { round: Round(5), chunk: ChunkId::default(), delta }
}

fn request(request: ShardRequest<Payload>) -> Body<Payload> {
    Body::Shard(Box::new(ShardMessage::Request(Round(5), request)))
}

/// Returns a request to store the last shard at `position`.
fn put(position: u8) -> Body<Payload> {
    let Stripe { header, mut shards, .. } = stripe();
    let header = Arc::new(header);
    let data = Payload::computed(shards.swap_remove(2).data);
    let chunk = ChunkId::default();
    let position = ShardPosition::new(position);
    request(ShardRequest::Put { chunk, header, position, data, may_use_reserve: true })
}

pub(super) fn bodies() -> Vec<Body<Payload>> {
    let round = Round(5);
    let chunk = ChunkId::default();
    let key = StripeKey { chunk, id: ID };
    let stack = |is_damaged, shards| ListedStack { stack: chunk, is_damaged, shards };
    let stacks = vec![stack(true, Vec::new()), stack(false, vec![(chunk, Arc::new(stripe().header))])];
    let errors = [
        ShardError::Refused,
        ShardError::Missing,
        ShardError::Unreadable,
        ShardError::DamagedStack,
        ShardError::NoSpace,
        ShardError::TreeDeleted,
    ];
    let page = ShardReply::Page(ShardPage { end: ListCursor::End, stacks });
    let replies = [ShardReply::Done, ShardReply::Data(data(1, 4)), ShardReply::Digest(77), page];
    let replies = replies.into_iter().chain(errors.map(ShardReply::Failed));
    let mut all = vec![
        write(coded().span()),
        sync(Some(Arc::default()), 3),
        put(2),
        request(ShardRequest::Get(key, 1..2)),
        request(ShardRequest::Verify(key)),
        request(ShardRequest::List(ListCursor::After(chunk))),
        request(ShardRequest::Delete(vec![key, key])),
        request(ShardRequest::Discard(chunk)),
    ];
    all.extend(replies.map(|reply| Body::Shard(Box::new(ShardMessage::Reply(round, reply)))));
    all
}

#[test]
fn the_data_of_shards_is_checked_like_any_other() {
    let fails_when_damaged = |message: &Message<Payload>| {
        let mut body = Vec::new();
        let data: Vec<u8> = encode(message, &mut LastTrees::default(), &mut body).iter().map(|byte| byte ^ 1).collect();
        !verify_data(&mut decode(&body, data.into(), &mut LastTrees::default()).unwrap(), ChecksumKind::Xxh3)
    };
    let with_data = bodies().into_iter().map(message).filter(fails_when_damaged);
    assert_eq!(with_data.count(), 2, "a stored shard and a fetched one");
}

#[test]
fn coded_fields_that_contradict_one_another_are_rejected() {
    let chunk = ChunkId::default();
    for (what, body) in [
        ("a write's extent is not the span", write(Extent::CHUNK)),
        ("a run is not the span", sync(Some(Arc::default()), 2)),
        ("a coded run has no tree", sync(None, 3)),
        ("the shard is another position's", put(0)),
        ("the scheme lacks the position", put(3)),
        ("the range is empty", request(ShardRequest::Get(StripeKey { chunk, id: ID }, 1..1))),
    ] {
        let mut bytes = Vec::new();
        let payload = encode(&message(body), &mut LastTrees::default(), &mut bytes);
        assert!(decode(&bytes, payload, &mut LastTrees::default()).is_err(), "{what}");
    }
}

#[test]
fn coded_blocks_are_never_stored_as_zeros() {
    assert!(to_store_run(coded().span(), WriteKind::Coded(coded())).is_none());
    assert!(block_run_to_store_run(run(3)).is_none());
}

/// Every write of a replicated pool is moved through these. A small one has its checksums inline.
#[test]
fn coding_does_not_enlarge_the_hot_types() {
    let write = size_of::<OrderedWrite<Payload>>();
    assert!(write <= 184, "a write has {write} bytes");
    assert_eq!(size_of::<Body<Payload>>(), write + 24);
    let message = size_of::<Message<Payload>>();
    assert_eq!([size_of::<Event<Payload>>(), size_of::<Effect<Payload>>()], [message; 2]);
}
