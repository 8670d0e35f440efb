//! Encodes stripes, and completes reads with what the holders have returned. Pure.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pflex_checksum::ChecksumKind;
use pflex_erasure::{
    BlockBitmap, BlockSize, Fragment, ParityCheck, PositionSet, SealPolicy, ShardPosition, Stripe, StripeFormat,
    StripeHeader, StripeId, shard_digest,
};
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;

use crate::{
    checksummed_payload::Payload,
    replication::{
        Extent,
        erasure::{Assembled, CodedBlocks, EncodedStripe, Layout, Piece},
    },
    store,
};

const BLOCK: usize = BLOCK_SIZE as usize;

/// Builds a stripe. Returns `None` if it fails its checks (E16).
pub(crate) fn encode(
    SealPolicy { scheme, compression }: SealPolicy,
    checksum: ChecksumKind,
    id: StripeId,
    blocks: BlockBitmap,
    data: &Payload,
) -> Option<EncodedStripe<Payload>> {
    let format = StripeFormat { scheme, compression, block_size: BlockSize::STANDARD, checksum };
    let Stripe { header, shards, checksums } = Stripe::build(format, id, blocks, &data.data, &data.checksums)
        .inspect_err(|error| tracing::error!(stripe = %id, %error, "discarding a new stripe; memory may be faulty"))
        .ok()?;
    let shards = shards.into_iter().map(|shard| Payload::verified(shard.data, shard.checksums)).collect();
    Some(EncodedStripe { header: Arc::new(header), checksums, shards })
}

/// Puts the blocks of `stripes` into their places in `local`, once they match their checksums (E10).
pub(crate) fn assemble(
    kind: ChecksumKind,
    layout: Layout,
    local: Payload,
    stripes: &[(CodedBlocks, Vec<Piece<Payload>>)],
) -> Assembled<Payload> {
    let mut fetched = Vec::with_capacity(stripes.len());
    let mut wrong = Vec::with_capacity(stripes.len());
    for (index, (coded, pieces)) in stripes.iter().enumerate() {
        let blocks = pflex_erasure::assemble(coded.header(), coded.blocks(), coded.checksums(), &fragments(pieces));
        let Ok(blocks) = blocks else { return Assembled::Mismatch(index) };
        fetched.push((coded, blocks.value));
        wrong.push(blocks.bad);
    }
    let from = |extent: Extent| move |block: u8| usize::from(block).checked_sub(extent.offset as usize / BLOCK);
    let within = |extent: Extent| extent.offset as usize % BLOCK;
    let data = match layout {
        Layout::Blocks(all) => fill(local, &fetched, |block| all.rank(block)),
        Layout::Read(extent) => fill(local, &fetched, from(extent)).map(|all| {
            let data = all.data.slice(within(extent)..within(extent) + extent.length as usize);
            if data.len() == all.data.len() { all } else { Payload::verified(data, []) }
        }),
        Layout::Merge(extent) => {
            let mut local = local;
            let written = local.data.split_off(local.checksums.len() * BLOCK);
            let old = fill(local, &fetched, from(extent));
            let merged = old.and_then(|old| store::patch_blocks(kind, &old.data, within(extent), &written));
            merged.map(|(data, checksums)| Payload::verified(data, checksums))
        }
        Layout::Coded => {
            let data: Vec<&[u8]> = fetched.iter().map(|(_, data)| &data[..]).collect();
            let checksums: Vec<_> = fetched.iter().flat_map(|(coded, _)| coded.checksums()).copied().collect();
            Some(Payload::verified(data.concat().into(), checksums))
        }
    };
    Assembled::Verified(data.expect("a read's coded blocks are among its blocks"), wrong)
}

/// Computes the shard at `position` from whole shards.
pub(crate) fn rebuild_shard(
    header: &StripeHeader,
    position: ShardPosition,
    pieces: &[Piece<Payload>],
) -> Assembled<Payload> {
    if let Ok(shard) = pflex_erasure::rebuild_shard(header, position, &fragments(pieces)) {
        return Assembled::Verified(Payload::verified(shard.value.data, shard.value.checksums), vec![shard.bad]);
    }
    let is_good = |piece: &&Piece<Payload>| header.digest(piece.position) == Some(shard_digest(&piece.data.checksums));
    let good: PositionSet = pieces.iter().filter(is_good).map(|piece| piece.position).collect();
    if good.len() >= header.scheme().data_shards() { Assembled::Inconsistent } else { Assembled::Mismatch(0) }
}

/// Compares a stripe's parity with its data.
pub(crate) fn check_parity(header: &StripeHeader, pieces: &[Piece<Payload>]) -> ParityCheck<Payload> {
    pflex_erasure::check_parity(header, &fragments(pieces)).map(|shard| Payload::verified(shard.data, shard.checksums))
}

/// Returns whether a read has fetched parity.
pub(crate) fn is_degraded(stripes: &[(CodedBlocks, Vec<Piece<Payload>>)]) -> bool {
    stripes.iter().any(|(coded, pieces)| {
        pieces.iter().any(|piece| piece.position.index() >= coded.header().scheme().data_shards())
    })
}

/// Copies each fetched block to its `place` in `local`. A read that one stripe covers is not copied.
fn fill(local: Payload, fetched: &[(&CodedBlocks, Bytes)], place: impl Fn(u8) -> Option<usize>) -> Option<Payload> {
    if let [(coded, data)] = fetched
        && data.len() == local.data.len()
    {
        return Some(Payload::verified(data.clone(), coded.checksums()));
    }
    let mut all = BytesMut::from(local.data);
    let mut checksums = local.checksums.to_vec();
    for (coded, data) in fetched {
        for ((block, checksum), bytes) in coded.iter().zip(data.chunks(BLOCK)) {
            let at = place(block)?;
            all.get_mut(at * BLOCK..(at + 1) * BLOCK)?.copy_from_slice(bytes);
            *checksums.get_mut(at)? = checksum;
        }
    }
    Some(Payload::verified(all.freeze(), checksums))
}

fn fragments(pieces: &[Piece<Payload>]) -> Vec<Fragment> {
    pieces.iter().map(|it| Fragment { position: it.position, offset: it.offset, data: it.data.data.clone() }).collect()
}
