//! Comparing replicas with a server of protocol 7, which takes blocks with equal checksums for equal (safety rule S42).
//!
//! Its checksums are discarded, so it gets every block. As a primary it asks for checksums, and gets an answer that
//! makes it send every block too:
//!
//! - Without layers, the checksums are random. If one happens to match, the delta lacks that block and is dropped.
//! - With layers it asks again after each part, until nothing differs. Blocks that it has not sent yet are reported
//!   as being in a stripe that does not exist. The last part is dropped unless all parts had the same version.
//!
//! A dropped part is answered like a request for checksums, so the primary starts over, with the chunk still locked.
// Expires after 0.7: servers of 0.6.0 know no digests.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use pflex_erasure::{BlockBitmap, StripeId};
use pflex_proto::{
    codec::CodecError,
    data::BLOCK_WORDS,
    ids::{ChunkId, Epoch, LayerId, PgId, Version},
    layer_tree::Tree,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

use super::{Decoder, Encoder, LAYERED, LastTrees};
use crate::{
    checksummed_payload::{Payload, is_zero_block},
    replication::{
        BlockRun, BlockState, Body, ChunkDelta, Digests, LayerBlock, LayerSelection, Message, Round, RunContent,
        VerifiedChunk,
    },
    store::{LayerSums, Store},
};

/// Takes the place of [`LAYERED`] if the checksums of each layer are followed by its stripes.
pub(super) const WITH_STRIPES: u8 = 43;

const SUMS_REQUEST: u8 = 9;
const SUMS: u8 = 10;
const VERIFY: u8 = 28;
const VERIFIED: u8 = 29;

/// Maximum layers in a list of checksums.
const MAX_LAYERS: usize = 16 << 10;
/// No PG reaches this epoch.
const NO_STRIPE: StripeId = StripeId { epoch: u64::MAX, counter: u64::MAX };

/// One link's state of the comparisons with an old primary.
#[derive(Debug, Default)]
pub(in crate::worker) struct OldPeer {
    /// The stacks of which a part has arrived, in each PG's latest attempt. The primary tracks each of them too.
    attempts: BTreeMap<PgId, (Attempt, BTreeMap<ChunkId, Received>)>,
}

type Attempt = (Epoch, Round);

/// The parts of one chunk stack that have arrived.
#[derive(Debug)]
struct Received {
    /// That of the first part.
    version: Option<Version>,
    has_other_versions: bool,
    blocks: BTreeMap<LayerId, BlockBitmap>,
}

/// The checksums of one layer, and its stripes by ascending id.
type OldLayer = (LayerSums, Vec<(StripeId, BlockBitmap)>);

impl OldPeer {
    /// Like [`super::encode`].
    pub(in crate::worker) fn encode(
        &mut self,
        store: &Store,
        message: &Message<Payload>,
        trees: &mut LastTrees,
        out: &mut Vec<u8>,
    ) -> Bytes {
        let mut encoder = Encoder { out, trees, layered: false, pieces: Vec::new() };
        match &message.body {
            Body::DigestsRequest { round, chunk, .. } => {
                encoder.begin(message, LAYERED).put(&SUMS_REQUEST).put(&round.0).put(chunk);
            }
            Body::Verify { round, scrub, chunk, .. } => {
                encoder.begin(message, LAYERED).put(&VERIFY).put(&round.0).put(&scrub.0).put(chunk);
            }
            Body::Digests { round, chunk, digests } => {
                encoder.begin(message, WITH_STRIPES).put(&SUMS).put(&round.0).put(chunk);
                match &digests.tree {
                    None => encoder.put(&(0..BLOCKS_PER_CHUNK).map(|_| rand::random()).collect::<Vec<u32>>()),
                    Some(_) if digests.is_empty() => encoder.old_layers(&[]),
                    Some(tree) => {
                        let received = self.stacks(message, *round).get(chunk);
                        encoder.old_layers(&hide_unsent(stored_layers(store, *chunk, tree), received))
                    }
                };
            }
            // Only the first page was read. The scrub after the upgrade reads the others.
            Body::Verified { round, scrub, chunk, verified } => {
                encoder.begin(message, WITH_STRIPES).put(&VERIFIED).put(&round.0).put(&scrub.0).put(chunk);
                encoder.put(&verified.version);
                match &verified.digests.tree {
                    None => {
                        encoder.put(&store.checksums(*chunk).ok().flatten().map(|it| it.blocks).unwrap_or_default())
                    }
                    Some(tree) => encoder.old_layers(&stored_layers(store, *chunk, tree)),
                };
                encoder.bad_blocks(&verified.bad);
            }
            body => {
                if let Body::ChunkRefused { round, chunk } = body {
                    self.stacks(message, *round).remove(chunk);
                }
                return super::encode(message, encoder.trees, encoder.out);
            }
        }
        Bytes::new()
    }

    /// Notes the blocks of a delta, and replaces one that would leave the chunk incomplete by a request for checksums.
    pub(in crate::worker) fn on_message(&mut self, message: &mut Message<Payload>) {
        let (Body::SyncChunk { round, chunk, .. } | Body::Fix { round, chunk, .. }) = message.body else { return };
        let stacks = self.stacks(message, round);
        let (Body::SyncChunk { delta, .. } | Body::Fix { delta, .. }) = &mut message.body else { return };
        let is_usable = if delta.tree.is_some() { note_part(stacks, chunk, delta) } else { has_all_blocks(delta) };
        if !is_usable {
            message.body = sums_request(round, chunk, delta.tree.clone());
        } else if delta.tree.is_none() {
            delta.runs = std::mem::take(&mut delta.runs).into_iter().flat_map(separate_zeros).collect();
        }
    }

    fn stacks(&mut self, message: &Message<Payload>, round: Round) -> &mut BTreeMap<ChunkId, Received> {
        let (attempt, stacks) = self.attempts.entry(message.pg).or_default();
        if std::mem::replace(attempt, (message.epoch, round)) != *attempt {
            stacks.clear();
        }
        stacks
    }
}

/// Records a part of a stack with layers. Returns `false` for a last part that relies on those of another version.
fn note_part(stacks: &mut BTreeMap<ChunkId, Received>, chunk: ChunkId, delta: &ChunkDelta<Payload>) -> bool {
    let first = Received { version: delta.version, has_other_versions: false, blocks: BTreeMap::new() };
    let received = stacks.entry(chunk).or_insert(first);
    received.has_other_versions |= received.version != delta.version;
    for run in delta.runs.iter().filter(|run| run.content.data().is_some()) {
        let blocks = received.blocks.entry(run.layer).or_default();
        let numbers = (usize::from(run.first_block)..).take(run.blocks.into());
        numbers.filter_map(|block| u8::try_from(block).ok()).for_each(|block| blocks.insert(block));
    }
    delta.more || stacks.remove(&chunk).is_some_and(|received| !received.has_other_versions)
}

/// A delta without runs is for a chunk of a deleted tree.
fn has_all_blocks(delta: &ChunkDelta<Payload>) -> bool {
    delta.runs.is_empty() || delta.runs.iter().map(|run| u32::from(run.blocks)).sum::<u32>() == BLOCKS_PER_CHUNK
}

/// Splits a run in which the primary has sent its holes as data, so that they stay holes.
fn separate_zeros(run: BlockRun<Payload>) -> Vec<BlockRun<Payload>> {
    let size = BLOCK_SIZE as usize;
    let is_whole =
        |it: &&Payload| it.checksums.len() == usize::from(run.blocks) && it.data.len() == it.checksums.len() * size;
    let Some(Payload { data, checksums }) = run.content.data().filter(is_whole) else { return vec![run] };
    let are_zeros: Vec<bool> = data.chunks(size).map(is_zero_block).collect();
    let mut end = 0;
    let parts = are_zeros.chunk_by(|one, next| one == next).map(|part| {
        let start = end;
        end += part.len();
        let payload = Payload::verified(data.slice(start * size..end * size), &checksums[start..end]);
        let content = if part[0] { RunContent::Zeros } else { RunContent::Data(payload) };
        BlockRun {
            layer: run.layer,
            first_block: run.first_block.saturating_add(start as u16),
            blocks: part.len() as u16,
            content,
        }
    });
    parts.collect()
}

/// Selects no layer, because the reply is made from the chunk's row.
fn sums_request(round: Round, chunk: ChunkId, tree: Option<Arc<Tree>>) -> Body<Payload> {
    Body::DigestsRequest { round, chunk, tree, layers: LayerSelection::only([]) }
}

/// Returns no layer for a damaged chunk, which a resync replaces.
fn stored_layers(store: &Store, chunk: ChunkId, tree: &Tree) -> Vec<OldLayer> {
    let (Ok(layers), Ok(coded)) = (store.sums(chunk, tree), store.stripes_in_use(chunk, tree)) else {
        return Vec::new();
    };
    let with_stripes = |sums: LayerSums| {
        let of_layer = coded.iter().filter(|run| run.layer == sums.layer);
        let mut stripes: Vec<_> = of_layer.map(|run| (run.coded.header.id(), run.coded.blocks)).collect();
        stripes.sort_unstable_by_key(|(id, _)| *id);
        (sums, stripes)
    };
    layers.into_iter().map(with_stripes).collect()
}

fn hide_unsent(mut layers: Vec<OldLayer>, received: Option<&Received>) -> Vec<OldLayer> {
    for (sums, stripes) in &mut layers {
        let sent = received.and_then(|received| received.blocks.get(&sums.layer));
        let known = stripes.iter().map(|(_, blocks)| blocks).chain(sent);
        let unsent = known.fold(BlockBitmap::from_words(sums.written), |left, blocks| left.without(*blocks));
        if !unsent.is_empty() {
            stripes.push((NO_STRIPE, unsent));
        }
    }
    layers
}

impl Encoder<'_> {
    fn old_layers(&mut self, layers: &[OldLayer]) -> &mut Self {
        self.list(layers, |encoder, (sums, stripes)| {
            encoder.put(&sums.layer);
            sums.written.iter().chain(&sums.zeroed).for_each(|word| _ = encoder.put(word));
            encoder.put(&sums.sums).locations(stripes);
        })
    }
}

impl Decoder<'_> {
    pub(super) fn old_message(&mut self, tag: u8) -> Result<Body<Payload>, CodecError> {
        Ok(match tag {
            SUMS_REQUEST => sums_request(self.round()?, self.get()?, self.tree()),
            SUMS => Body::Digests { round: self.round()?, chunk: self.get()?, digests: self.old_sums()? },
            VERIFY => Body::Verify {
                round: self.round()?,
                scrub: self.round()?,
                chunk: self.get()?,
                tree: self.tree(),
                from: LayerId(0),
            },
            VERIFIED => Body::Verified {
                round: self.round()?,
                scrub: self.round()?,
                chunk: self.get()?,
                verified: VerifiedChunk { version: self.get()?, digests: self.old_sums()?, bad: self.bad_blocks()? },
            },
            other => return Err(CodecError::BadTag { what: "replication message", value: other.into() }),
        })
    }

    /// Keeps only which blocks each layer has, and where.
    fn old_sums(&mut self) -> Result<Digests, CodecError> {
        let mut digests = Digests::empty(self.tree());
        if digests.tree.is_none() {
            let sums: Vec<u32> = self.body.list(BLOCKS_PER_CHUNK as usize)?;
            let blocks = (0..sums.len() as u16).map(LayerBlock::in_base_layer);
            digests.blocks.extend(blocks.map(|at| (at, BlockState::Unknown)));
            return Ok(digests);
        }
        let layers = self.list(MAX_LAYERS, |decoder| {
            let layer: LayerId = decoder.get()?;
            let mut bitmaps = [[0; BLOCK_WORDS]; 2];
            for word in bitmaps.as_flattened_mut() {
                *word = decoder.get()?;
            }
            let _checksums: Vec<u32> = decoder.body.list(BLOCKS_PER_CHUNK as usize)?;
            let stripes = if decoder.with_stripes { decoder.locations(bitmaps[0])? } else { Vec::new() };
            Ok((layer, bitmaps.map(BlockBitmap::from_words), stripes))
        })?;
        for (layer, [written, zeroed], stripes) in layers {
            let coded = stripes.into_iter().map(|(stripe, blocks)| (blocks, BlockState::Coded(stripe)));
            for (blocks, state) in
                [(zeroed, BlockState::Zeros), (written, BlockState::Unknown)].into_iter().chain(coded)
            {
                digests.blocks.extend(blocks.iter().map(|block| (LayerBlock { layer, block: block.into() }, state)));
            }
        }
        Ok(digests)
    }
}
