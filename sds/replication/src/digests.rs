//! What replicas tell each other about a chunk stack, to find the blocks in which they differ (safety rule S42).
//!
//! A stack may hold a gigabyte, so it is described a *page* at a time: a few whole layers, lowest first. Merges move
//! blocks only upwards, so none escapes from a later page into an earlier one.
//!
//! **Invariant:** two blocks count as equal only if their SHA-256 digests are, or if they are in the same stripe.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use pflex_erasure::StripeId;
use pflex_proto::{
    ids::LayerId,
    layer_tree::Tree,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

use crate::{layers::LayerBlock, limits::PAGE_LAYERS};

/// The SHA-256 of a block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Digest(pub [u8; 32]);

impl Digest {
    /// Hashes the bytes of a block.
    pub fn of(block: &[u8]) -> Self {
        planted!(ChecksumAsDigest => return Self::of_checksum(block));
        Self::sha256(block)
    }

    fn sha256(block: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, block);
        Self(digest.as_ref().try_into().expect("a SHA-256 has 32 bytes"))
    }

    pub(crate) fn of_zeros() -> Self {
        static ZEROS: LazyLock<Digest> = LazyLock::new(|| Digest::sha256(&[0; BLOCK_SIZE as usize]));
        *ZEROS
    }
}

/// What a layer holds for one block. `T` is the data, or its digest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BlockState<T = Digest> {
    /// Data on the replica's own device.
    Data(T),
    /// Data that the replica cannot read or for which its release gives no digest, or a zero marker that hides nothing.
    Unknown,
    /// A zero marker, which hides the data of lower layers.
    Zeros,
    /// The block is in this stripe. Equal replicas agree on that too (E5).
    Coded(StripeId),
}

impl BlockState<&[u8]> {
    /// Replaces the data by its digest.
    pub fn digest(self) -> BlockState {
        match self {
            Self::Data(bytes) => BlockState::Data(Digest::of(bytes)),
            Self::Unknown => BlockState::Unknown,
            Self::Zeros => BlockState::Zeros,
            Self::Coded(stripe) => BlockState::Coded(stripe),
        }
    }
}

/// Some live layers of a chunk stack.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LayerSelection {
    /// The lowest layer.
    pub from: LayerId,
    /// The first layer above the selection; `None` if there is no limit.
    pub until: Option<LayerId>,
    /// Restricts the range to these layers.
    pub only: Option<BTreeSet<LayerId>>,
}

impl LayerSelection {
    /// Every layer.
    pub const ALL: Self = Self { from: LayerId(0), until: None, only: None };

    /// Selects exactly these layers.
    pub fn only(layers: impl IntoIterator<Item = LayerId>) -> Self {
        Self { only: Some(layers.into_iter().collect()), ..Self::ALL }
    }

    /// Selects `from` and all layers above it.
    pub const fn starting_at(from: LayerId) -> Self {
        Self { from, until: None, only: None }
    }

    /// Returns whether `layer` is selected.
    pub fn contains(&self, layer: LayerId) -> bool {
        self.from <= layer
            && self.until.is_none_or(|until| layer < until)
            && self.only.as_ref().is_none_or(|only| only.contains(&layer))
    }

    /// Cuts the selection to its first page: at most [`PAGE_LAYERS`] layers with at most a chunk's worth of blocks.
    /// `sizes` has the stack's layers, each with the number of blocks that must be read for it.
    #[must_use]
    pub fn first_page(&self, sizes: &BTreeMap<LayerId, u32>) -> Self {
        self.first_page_within(sizes, PAGE_LAYERS)
    }

    /// Like [`Self::first_page`], with a lower limit on the layers.
    #[must_use]
    pub fn first_page_within(&self, sizes: &BTreeMap<LayerId, u32>, max_layers: usize) -> Self {
        let mut blocks = 0;
        let mut selected = sizes.iter().filter(|(layer, _)| self.contains(**layer)).enumerate();
        let first_left_out = selected.find(|(index, (_, size))| {
            blocks += **size;
            *index > 0 && (*index == max_layers || blocks > BLOCKS_PER_CHUNK)
        });
        Self { until: first_left_out.map(|(_, (layer, _))| *layer).or(self.until), ..self.clone() }
    }
}

/// The content of some layers of a chunk stack on one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Digests {
    /// The tree by which merged layers count as one; `None` if there is only layer 0.
    pub tree: Option<Arc<Tree>>,
    /// The layers for which `blocks` is complete.
    pub layers: LayerSelection,
    /// The blocks that those layers have. Without a tree, blocks of zeros are left out like holes.
    pub blocks: BTreeMap<LayerBlock, BlockState>,
}

impl Digests {
    /// Describes a chunk stack without any block.
    pub const fn empty(tree: Option<Arc<Tree>>) -> Self {
        Self { tree, layers: LayerSelection::ALL, blocks: BTreeMap::new() }
    }

    /// Returns whether the whole stack has no block.
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.layers == LayerSelection::ALL
    }

    /// Returns whether this replica is known to have what another one has at `at`. `None` is an absent block.
    pub fn matches(&self, at: LayerBlock, other: Option<BlockState<&[u8]>>) -> bool {
        match (self.blocks.get(&at), other) {
            (None, None) | (Some(BlockState::Zeros), Some(BlockState::Zeros)) => true,
            (Some(BlockState::Data(digest)), Some(BlockState::Data(bytes))) => *digest == Digest::of(bytes),
            (Some(BlockState::Coded(stripe)), Some(BlockState::Coded(other))) => *stripe == other,
            _ => false,
        }
    }

    /// Narrows a reply to the layers that were `requested`; `None` if it answers another request.
    pub(crate) fn answering(self, requested: &LayerSelection) -> Option<Self> {
        let layers = LayerSelection { until: self.layers.until, ..requested.clone() };
        let has_first = self.layers.from <= layers.from && layers.until.is_none_or(|until| layers.from < until);
        let has_all = self.layers.only.is_none() || self.layers.only == layers.only;
        (has_first && has_all).then_some(Self { layers, ..self })
    }
}

/// Returns whether layers may have been merged under `newer` that `older` keeps apart.
pub(crate) fn may_have_merged(older: Option<&Arc<Tree>>, newer: Option<&Arc<Tree>>) -> bool {
    older.is_some_and(|older| {
        newer.is_none_or(|newer| older.retired != newer.retired || older.boundaries != newer.boundaries)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_each_selected_layer_once_and_fit_into_a_message() {
        let sizes: BTreeMap<_, _> = (0..300).map(|n| (LayerId(3 * n), [0, 256, 1, 128, 0][n as usize / 60])).collect();
        for mut left in [LayerSelection::ALL, LayerSelection::only((0..900).step_by(2).map(LayerId))] {
            let wanted: Vec<_> = sizes.keys().filter(|layer| left.contains(**layer)).collect();
            let mut covered: Vec<&LayerId> = Vec::new();
            loop {
                let page = left.first_page(&sizes);
                let layers: Vec<_> = sizes.keys().filter(|layer| page.contains(**layer)).collect();
                assert!((1..=PAGE_LAYERS).contains(&layers.len()));
                assert!(layers.iter().map(|layer| sizes[layer]).sum::<u32>() <= BLOCKS_PER_CHUNK);
                covered.extend(layers);
                let Some(next) = page.until else { break };
                left.from = next;
            }
            assert_eq!(covered, wanted);
        }
    }

    /// Otherwise the delta would treat the joiner's later layers as empty, and leave their stale blocks.
    #[test]
    fn an_answer_ends_where_the_page_of_its_sender_ends() {
        let page = LayerSelection { until: Some(LayerId(5)), ..LayerSelection::starting_at(LayerId(2)) };
        let reply = Digests { layers: page.clone(), ..Digests::default() };
        assert_eq!(reply.answering(&LayerSelection::starting_at(LayerId(2))).map(|it| it.layers), Some(page));
    }

    #[test]
    fn a_block_of_unknown_content_matches_nothing() {
        let at = LayerBlock::in_base_layer(0);
        let digests = Digests { blocks: [(at, BlockState::Unknown)].into(), ..Digests::default() };
        for other in [None, Some(BlockState::Unknown), Some(BlockState::Zeros), Some(BlockState::Data(&[0][..]))] {
            assert!(!digests.matches(at, other));
        }
    }
}
