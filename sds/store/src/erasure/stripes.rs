//! The stripes of a row or a journal record, and their encoding.
//!
//! Little-endian, two lists, each after a u32 count. Coded runs: layer u32, header, a 32-byte bitmap of the blocks, and
//! the checksum u32 of each. Shards: layer u32, header, chunk index u64, position u8. A header follows its length u8.

use std::sync::Arc;

use pflex_checksum::{Checksum, ChecksumKind};
use pflex_erasure::{BlockBitmap, BlockSize, ShardPosition, StripeHeader};
use pflex_proto::{
    codec::{CodecError, MAX_LIST, Reader, Wire},
    ids::{ChunkIndex, LayerId},
};

use crate::block_bitmap::BlockSet;

/// The most that a coded run or a shard takes in a row, without checksums.
pub(super) const MAX_ENTRY_BYTES: usize = 4 + 1 + StripeHeader::MAX_ENCODED_LEN + 32;
const _: () = assert!(StripeHeader::MAX_ENCODED_LEN <= u8::MAX as usize, "a header's length is stored in a byte");

/// Blocks of a chunk whose bytes are in one stripe.
#[derive(Clone, Debug)]
pub struct CodedBlocks {
    /// The stripe.
    pub header: Arc<StripeHeader>,
    /// At least one of the stripe's blocks.
    pub blocks: BlockBitmap,
    /// The checksum of each of `blocks`, in ascending order.
    pub checksums: Vec<Checksum>,
}
pflex_checksum::equal_with_checksums!(CodedBlocks { header, blocks });

/// The blocks that one layer has in one stripe.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CodedRun {
    /// The layer of the chunk stack.
    pub layer: LayerId,
    /// The stripe and its blocks.
    pub coded: CodedBlocks,
}

/// Says which shard a layer of a shard stack is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShardLayer {
    pub(crate) layer: LayerId,
    pub(crate) header: Arc<StripeHeader>,
    /// The chunk that the stripe belongs to.
    pub(crate) chunk: ChunkIndex,
    pub(crate) position: ShardPosition,
}

/// The coded blocks of a chunk stack, or the shards of a shard stack. In a journal record, those that it adds.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stripes {
    /// In a row, sorted by layer and stripe. A stripe may be in two layers until they are merged.
    pub(crate) coded: Vec<CodedRun>,
    /// Sorted by layer.
    pub(crate) shards: Vec<ShardLayer>,
}

impl CodedBlocks {
    /// Iterates over the blocks with their checksums.
    pub fn iter(&self) -> impl Iterator<Item = (u8, Checksum)> {
        self.blocks.iter().zip(self.checksums.iter().copied())
    }

    pub(crate) const fn as_set(&self) -> BlockSet {
        BlockSet(self.blocks.words())
    }

    pub(crate) fn checksum(&self, block: u16) -> Option<Checksum> {
        self.checksums.get(self.blocks.rank(block.try_into().ok()?)?).copied()
    }

    /// Returns those of the blocks that are in `kept`, unless that is none.
    pub(crate) fn only(&self, kept: &BlockSet) -> Option<Self> {
        let mut blocks = self.as_set();
        blocks.intersect(kept);
        if blocks.is_empty() {
            return None;
        }
        let mut checksums = Vec::with_capacity(blocks.len());
        checksums.extend(blocks.iter().filter_map(|block| self.checksum(block)));
        Some(Self { header: Arc::clone(&self.header), blocks: BlockBitmap::from_words(blocks.0), checksums })
    }

    /// Adds other blocks of the same stripe.
    pub(crate) fn join(&mut self, other: &Self) {
        let mut all: Vec<_> = self.iter().chain(other.iter()).collect();
        all.sort_unstable_by_key(|(block, _)| *block);
        self.blocks = all.iter().map(|(block, _)| *block).collect();
        self.checksums = all.iter().map(|(_, checksum)| *checksum).collect();
    }

    pub(super) fn is_well_formed(&self) -> bool {
        !self.blocks.is_empty()
            && self.blocks.without(self.header.blocks()).is_empty()
            && self.checksums.len() == self.blocks.len()
            && self.header.block_size() == BlockSize::STANDARD
    }
}

impl Stripes {
    pub(crate) const fn is_empty(&self) -> bool {
        self.coded.is_empty() && self.shards.is_empty()
    }

    pub(crate) fn has_xxh3(&self) -> bool {
        let mut headers = self.coded.iter().map(|run| &run.coded.header).chain(self.shards.iter().map(|it| &it.header));
        headers.any(|header| header.checksum_kind() == ChecksumKind::Xxh3)
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        let run = |run: &CodedRun| 4 + 1 + run.coded.header.encoded_len() + 32 + 4 * run.coded.checksums.len();
        let shard = |shard: &ShardLayer| 4 + 1 + shard.header.encoded_len() + 8 + 1;
        2 * 4 + self.coded.iter().map(run).sum::<usize>() + self.shards.iter().map(shard).sum::<usize>()
    }
}

/// Returns the blocks that `layer` has in any of these runs.
pub(crate) fn coded_in(runs: &[CodedRun], layer: LayerId) -> BlockSet {
    let mut blocks = BlockSet::EMPTY;
    runs.iter().filter(|run| run.layer == layer).for_each(|run| blocks.add(&run.coded.as_set()));
    blocks
}

impl Wire for Stripes {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.coded.len() as u32).encode(out);
        for CodedRun { layer, coded } in &self.coded {
            layer.encode(out);
            encode_header(&coded.header, out);
            coded.blocks.words().iter().for_each(|word| word.encode(out));
            coded.checksums.iter().for_each(|checksum| out.extend_from_slice(&checksum.to_le_bytes()));
        }
        (self.shards.len() as u32).encode(out);
        for shard in &self.shards {
            shard.layer.encode(out);
            encode_header(&shard.header, out);
            shard.chunk.encode(out);
            out.push(shard.position.index() as u8);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut stripes = Self::default();
        for _ in 0..count(reader)? {
            let layer: LayerId = reader.get()?;
            let header = decode_header(reader)?;
            let blocks = BlockBitmap::from_words([reader.get()?, reader.get()?, reader.get()?, reader.get()?]);
            let checksums = reader.take(4 * blocks.len())?.as_chunks().0.iter().copied().map(Checksum::from_le_bytes);
            let coded = CodedBlocks { header, blocks, checksums: checksums.collect() };
            if !coded.is_well_formed() {
                return Err(CodecError::BadTag { what: "coded blocks of layer", value: layer.0.into() });
            }
            stripes.coded.push(CodedRun { layer, coded });
        }
        for _ in 0..count(reader)? {
            let layer = reader.get()?;
            let header = decode_header(reader)?;
            let chunk = reader.get()?;
            let position = ShardPosition::new(reader.get()?);
            if header.digest(position).is_none() {
                return Err(CodecError::BadTag { what: "position of a shard", value: position.index() as u64 });
            }
            stripes.shards.push(ShardLayer { layer, header, chunk, position });
        }
        Ok(stripes)
    }
}

fn count(reader: &mut Reader<'_>) -> Result<usize, CodecError> {
    match reader.get::<u32>()? as usize {
        count @ ..=MAX_LIST => Ok(count),
        count => Err(CodecError::TooLong { count, limit: MAX_LIST }),
    }
}

fn encode_header(header: &StripeHeader, out: &mut Vec<u8>) {
    out.push(header.encoded_len() as u8);
    header.encode(out);
}

fn decode_header(reader: &mut Reader<'_>) -> Result<Arc<StripeHeader>, CodecError> {
    let length: u8 = reader.get()?;
    let header = StripeHeader::decode(reader.take(length.into())?, BlockSize::STANDARD);
    header.map(Arc::new).map_err(|_| CodecError::BadTag { what: "stripe header of length", value: length.into() })
}
