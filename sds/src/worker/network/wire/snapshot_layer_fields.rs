//! Wire encoding of the layer fields of replication messages, and of the layer trees that they refer to.
//!
//! A tree may be 100 KB, and a round compares thousands of chunk stacks by the same tree. So a tree is sent once per
//! connection, and both ends cache the last one in each direction.

use std::sync::Arc;

use pflex_proto::{codec::CodecError, layer_tree::Tree, sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK};

use super::{Decoder, Encoder, LAYERED, coded_fields, compat::WITH_STRIPES};
use crate::{
    checksummed_payload::Payload,
    replication::{BlockRun, Body, ChunkDelta, LayerBlock, LiveLayer, RunContent, limits::MAX_DELTA_RUNS},
};

/// Maximum number of runs in a delta, and of unreadable blocks in a scrub's reply.
// Expires after 0.7: a server of 0.6.0 sends all layers at once, not a page of `MAX_DELTA_RUNS`.
const MAX_RUNS: usize = if cfg!(test) { MAX_DELTA_RUNS } else { 8 * MAX_DELTA_RUNS };

const ZEROS: u8 = 0;
const DATA: u8 = 1;
const ABSENT: u8 = 2;
const CODED: u8 = 3;
const LOST: u8 = 4;

/// The snapshot layer trees last sent and received on a connection, cached so that each is sent only once.
#[derive(Debug, Default)]
pub(in crate::worker) struct LastTrees {
    sent: Option<Arc<Tree>>,
    received: Option<Arc<Tree>>,
}

/// Returns `None` if the message involves no layer above 0, otherwise the tree that it refers to, if any.
fn tree_of(body: &Body<Payload>) -> Option<Option<&Arc<Tree>>> {
    let compared = match body {
        Body::Write { write, .. } => return (write.layer.0 != 0 || write.reservation.is_some()).then_some(None),
        Body::DigestsRequest { tree, .. } | Body::Verify { tree, .. } => tree,
        Body::Digests { digests, .. } => &digests.tree,
        Body::Verified { verified, .. } => &verified.digests.tree,
        Body::Fix { delta, .. } | Body::SyncChunk { delta, .. } => &delta.tree,
        Body::FetchBlocks { live_layer, .. } | Body::Blocks { live_layer, .. } => &live_layer.tree,
        _ => return None,
    };
    compared.as_ref().map(Some)
}

impl Encoder<'_> {
    /// Writes the prefix of a layered message: `prefix`, then 0 for no tree, 1 followed by a tree, or 2 for the tree
    /// last sent.
    pub(super) fn begin_layers(&mut self, body: &Body<Payload>, prefix: u8) {
        let Some(tree) = tree_of(body) else { return };
        self.layered = true;
        self.put(&prefix);
        match tree {
            None => self.put(&0_u8),
            Some(tree) if self.trees.sent.as_ref() == Some(tree) => self.put(&2_u8),
            Some(tree) => {
                self.trees.sent = Some(Arc::clone(tree));
                self.put(&1_u8).put(&**tree)
            }
        };
    }

    pub(super) fn bad_blocks(&mut self, bad: &[LayerBlock]) -> &mut Self {
        let layered = self.layered;
        self.list(bad, |encoder, at| {
            if layered {
                encoder.put(&at.layer);
            }
            encoder.put(&at.block);
        })
    }

    pub(super) fn live_layer(&mut self, entry: &LiveLayer) -> &mut Self {
        if self.layered { self.put(&entry.layer) } else { self }
    }

    pub(super) fn delta(&mut self, delta: &ChunkDelta<Payload>) -> &mut Self {
        self.put(&delta.version);
        if !self.layered {
            return self.list(&delta.runs, |encoder, run| {
                encoder.put(&run.first_block).put(&run.blocks);
                match &run.content {
                    // Coded blocks need a tree. No receiver accepts this, and so none takes them for zeros.
                    RunContent::Coded(_) => _ = encoder.put(&CODED),
                    RunContent::Zeros | RunContent::Absent => _ = encoder.put(&ZEROS),
                    RunContent::Data(payload) => encoder.put(&DATA).payload(payload),
                    RunContent::Lost(payload) => encoder.put(&LOST).payload(payload),
                }
            });
        }
        self.put(&delta.more);
        self.list(&delta.runs, |encoder, run| {
            encoder.put(&run.layer).put(&run.first_block).put(&run.blocks);
            match &run.content {
                RunContent::Zeros => _ = encoder.put(&ZEROS),
                RunContent::Absent => _ = encoder.put(&ABSENT),
                RunContent::Data(payload) => encoder.put(&DATA).payload(payload),
                RunContent::Coded(coded) => encoder.put(&CODED).coded_blocks(coded),
                RunContent::Lost(payload) => encoder.put(&LOST).payload(payload),
            }
        })
    }
}

impl Decoder<'_> {
    /// Decodes a replication message's snapshot layer prefix, if it has one, and returns its type tag.
    pub(super) fn tag(&mut self) -> Result<u8, CodecError> {
        let tag = self.get::<u8>()?;
        self.with_stripes = tag == WITH_STRIPES;
        if tag != LAYERED && !self.with_stripes {
            return Ok(tag);
        }
        self.layered = Some(match self.get::<u8>()? {
            0 => None,
            1 => {
                self.trees.received = Some(Arc::new(self.get()?));
                self.trees.received.clone()
            }
            2 if self.trees.received.is_some() => self.trees.received.clone(),
            other => {
                return Err(CodecError::BadTag {
                    what: "snapshot layer tree of a replication message",
                    value: other.into(),
                });
            }
        });
        self.get()
    }

    /// Returns the snapshot layer tree that came with the message being decoded.
    pub(super) fn tree(&self) -> Option<Arc<Tree>> {
        self.layered.clone().flatten()
    }

    pub(super) fn bad_blocks(&mut self) -> Result<Vec<LayerBlock>, CodecError> {
        if self.tree().is_none() {
            return self.list(BLOCKS_PER_CHUNK as usize, |decoder| Ok(LayerBlock::in_base_layer(decoder.get()?)));
        }
        self.list(MAX_RUNS, |decoder| Ok(LayerBlock { layer: decoder.get()?, block: decoder.get()? }))
    }

    pub(super) fn live_layer(&mut self) -> Result<LiveLayer, CodecError> {
        let Some(tree) = self.tree() else { return Ok(LiveLayer::default()) };
        Ok(LiveLayer { layer: self.get()?, tree: Some(tree) })
    }

    pub(super) fn delta(&mut self) -> Result<ChunkDelta<Payload>, CodecError> {
        let version = self.get()?;
        let tree = self.tree();
        if tree.is_none() {
            let runs = self.list(BLOCKS_PER_CHUNK as usize, |decoder| {
                let first_block = decoder.get()?;
                let blocks = decoder.get()?;
                let content = match decoder.get::<u8>()? {
                    ZEROS => RunContent::Zeros,
                    DATA => RunContent::Data(decoder.piece()?),
                    LOST => RunContent::Lost(decoder.piece()?),
                    other => return Err(CodecError::BadTag { what: "content of a block run", value: other.into() }),
                };
                Ok(BlockRun { layer: Default::default(), first_block, blocks, content })
            })?;
            return Ok(ChunkDelta { version, tree, runs, more: false });
        }
        let more = self.get()?;
        let runs = self.list(MAX_RUNS, |decoder| {
            let layer = decoder.get()?;
            let first_block = decoder.get()?;
            let blocks = decoder.get()?;
            let content = match decoder.get::<u8>()? {
                ZEROS => RunContent::Zeros,
                ABSENT => RunContent::Absent,
                DATA => RunContent::Data(decoder.piece()?),
                LOST => RunContent::Lost(decoder.piece()?),
                CODED => RunContent::Coded(decoder.coded_blocks(coded_fields::extent_of_run(first_block, blocks))?),
                other => return Err(CodecError::BadTag { what: "content of a block run", value: other.into() }),
            };
            Ok(BlockRun { layer, first_block, blocks, content })
        })?;
        Ok(ChunkDelta { version, tree, runs, more })
    }
}
