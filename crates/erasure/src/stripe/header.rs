//! The header of a stripe, which every replica and holder stores, and the layout that it implies.
//!
//! Numbers are little-endian. The enclosing row, record or frame supplies the checksum and the address.
//!
//! | bytes | field |
//! |---|---|
//! | 1, 1, 1 | version, k, m. The checksums of the blocks and shards are CRC32C in version 1, and XXH3 in version 2 |
//! | 1 | compression: 0 none, 1 lz4 block, 2 zstd |
//! | 8, 8 | id: epoch, counter |
//! | 32 | the stripe's blocks: block b is bit b mod 8 of byte b / 8 |
//! | 2 | the width w |
//! | 4 each | the digests of the k+m shards |
//! | 2 each | only with compression: the stored length of each frame |
//!
//! The *stream* is the blocks in ascending order, or with compression their stored frames without gaps. It is padded
//! with zeros to k·w blocks, and data shard i has blocks i·w to (i+1)·w-1.

use std::ops::Range;

use pflex_checksum::ChecksumKind;

use super::blocks::{BlockBitmap, BlockSize};
use super::build::StripeFormat;
use super::compression::{Compression, FRAME_BLOCKS};
use super::id::StripeId;
use crate::scheme::{Scheme, ShardPosition};

const CRC32C_VERSION: u8 = 1;
const XXH3_VERSION: u8 = 2;
/// The bytes before the digests.
const FIXED_LEN: usize = 54;

/// Describes a stripe. It has at least one block, and its width and frames agree with its blocks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StripeHeader {
    id: StripeId,
    scheme: Scheme,
    compression: Compression,
    block_size: BlockSize,
    checksum: ChecksumKind,
    blocks: BlockBitmap,
    width: u16,
    /// Zero beyond k+m.
    digests: [u32; Scheme::MAX_SHARDS],
    /// Empty without compression.
    frame_lengths: Box<[u16]>,
}

/// Why bytes or fields are not a stripe header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum HeaderError {
    #[error("the stripe header is cut short")]
    Truncated,
    #[error("{count} bytes follow the stripe header")]
    TrailingBytes { count: usize },
    #[error("the stripe header has the unknown version {version}")]
    UnknownVersion { version: u8 },
    #[error("the stripe header has the unknown scheme {data}+{parity}")]
    UnknownScheme { data: u8, parity: u8 },
    #[error("the stripe header has the unknown compression {code}")]
    UnknownCompression { code: u8 },
    #[error("the stripe has no blocks")]
    NoBlocks,
    #[error("{count} digests do not fit the scheme {scheme}")]
    WrongDigestCount { scheme: Scheme, count: usize },
    #[error("frame {frame} of the stripe has {length} bytes, but must have 1 to {max}")]
    WrongFrameLength { frame: usize, length: usize, max: usize },
    #[error("the stripe has a width of {width} blocks, but its blocks take {expected}")]
    WrongWidth { width: u16, expected: u16 },
}

impl StripeHeader {
    /// The longest encoding: 8+2, with a whole chunk in frames.
    pub const MAX_ENCODED_LEN: usize = FIXED_LEN + 4 * Scheme::MAX_SHARDS + 2 * (256 / FRAME_BLOCKS);

    /// Returns the header of an uncompressed stripe with these k+m digests. It serves models that have no shards:
    /// [`Stripe::build`](crate::Stripe::build) makes the header of real data.
    pub fn new(
        id: StripeId,
        scheme: Scheme,
        block_size: BlockSize,
        blocks: BlockBitmap,
        digests: &[u32],
    ) -> Result<Self, HeaderError> {
        let format =
            StripeFormat { scheme, compression: Compression::None, block_size, checksum: ChecksumKind::Crc32c };
        Self::with_frames(id, format, blocks, digests, Box::default())
    }

    /// Decodes exactly one header.
    pub fn decode(mut bytes: &[u8], block_size: BlockSize) -> Result<Self, HeaderError> {
        let header = Self::decode_prefix(&mut bytes, block_size)?;
        if bytes.is_empty() { Ok(header) } else { Err(HeaderError::TrailingBytes { count: bytes.len() }) }
    }

    /// Decodes the header at the start of `bytes`. On success, `bytes` is what follows it.
    pub fn decode_prefix(bytes: &mut &[u8], block_size: BlockSize) -> Result<Self, HeaderError> {
        let mut rest = *bytes;
        let checksum = match take(&mut rest)? {
            [CRC32C_VERSION] => ChecksumKind::Crc32c,
            [XXH3_VERSION] => ChecksumKind::Xxh3,
            [version] => return Err(HeaderError::UnknownVersion { version }),
        };
        let [data, parity, code] = take(&mut rest)?;
        let scheme =
            Scheme::new(data.into(), parity.into()).map_err(|_| HeaderError::UnknownScheme { data, parity })?;
        let compression = Compression::from_code(code).ok_or(HeaderError::UnknownCompression { code })?;
        let mut word = || take(&mut rest).map(u64::from_le_bytes);
        let id = StripeId { epoch: word()?, counter: word()? };
        let blocks = BlockBitmap::from_words([word()?, word()?, word()?, word()?]);
        let width = u16::from_le_bytes(take(&mut rest)?);
        let digests = &mut [0; Scheme::MAX_SHARDS][..scheme.total_shards()];
        for digest in digests.iter_mut() {
            *digest = u32::from_le_bytes(take(&mut rest)?);
        }
        let frames = if compression == Compression::None { 0 } else { blocks.len().div_ceil(FRAME_BLOCKS) };
        let lengths = (0..frames).map(|_| take(&mut rest).map(u16::from_le_bytes)).collect::<Result<_, _>>()?;
        let format = StripeFormat { scheme, compression, block_size, checksum };
        let header = Self::with_frames(id, format, blocks, digests, lengths)?;
        if width != header.width {
            return Err(HeaderError::WrongWidth { width, expected: header.width });
        }
        *bytes = rest;
        Ok(header)
    }

    /// Appends the header's [`Self::encoded_len`] bytes.
    pub fn encode(&self, out: &mut impl bytes::BufMut) {
        let k = self.scheme.data_shards() as u8;
        let m = self.scheme.parity_shards() as u8;
        let version = match self.checksum {
            ChecksumKind::Crc32c => CRC32C_VERSION,
            ChecksumKind::Xxh3 => XXH3_VERSION,
        };
        out.put_slice(&[version, k, m, self.compression.code()]);
        out.put_u64_le(self.id.epoch);
        out.put_u64_le(self.id.counter);
        self.blocks.words().into_iter().for_each(|word| out.put_u64_le(word));
        out.put_u16_le(self.width);
        self.digests[..self.scheme.total_shards()].iter().for_each(|digest| out.put_u32_le(*digest));
        self.frame_lengths.iter().for_each(|length| out.put_u16_le(*length));
    }

    /// The length of the encoding.
    pub fn encoded_len(&self) -> usize {
        FIXED_LEN + 4 * self.scheme.total_shards() + 2 * self.frame_lengths.len()
    }

    /// The stripe's id.
    pub const fn id(&self) -> StripeId {
        self.id
    }

    /// The stripe's scheme.
    pub const fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// How this stripe is stored, which is [`Compression::None`] for incompressible data in any pool.
    pub const fn compression(&self) -> Compression {
        self.compression
    }

    /// The size of the blocks of the chunk and of the shards.
    pub const fn block_size(&self) -> BlockSize {
        self.block_size
    }

    /// The kind of the checksums of the stripe's blocks and shards.
    pub const fn checksum_kind(&self) -> ChecksumKind {
        self.checksum
    }

    /// The blocks of the chunk that the stripe has, including those that are dead by now.
    pub const fn blocks(&self) -> BlockBitmap {
        self.blocks
    }

    /// Returns the number of `block` among the stripe's blocks, if it is one of them.
    pub fn rank(&self, block: u8) -> Option<usize> {
        self.blocks.rank(block)
    }

    /// w: the blocks in each shard, 1 to 128.
    pub const fn width(&self) -> u16 {
        self.width
    }

    /// The bytes in each shard.
    pub const fn shard_len(&self) -> usize {
        self.width as usize * self.block_size.bytes()
    }

    /// Returns the [digest](crate::shard_digest) of a shard, if the scheme has that position.
    pub fn digest(&self, position: ShardPosition) -> Option<u32> {
        self.digests[..self.scheme.total_shards()].get(position.index()).copied()
    }

    /// `frame_lengths` has an entry for each frame, or none without compression.
    pub(super) fn with_frames(
        id: StripeId,
        StripeFormat { scheme, compression, block_size, checksum }: StripeFormat,
        blocks: BlockBitmap,
        digests: &[u32],
        frame_lengths: Box<[u16]>,
    ) -> Result<Self, HeaderError> {
        if blocks.is_empty() {
            return Err(HeaderError::NoBlocks);
        }
        if digests.len() != scheme.total_shards() {
            return Err(HeaderError::WrongDigestCount { scheme, count: digests.len() });
        }
        let digests = std::array::from_fn(|position| digests.get(position).copied().unwrap_or(0));
        let mut header =
            Self { id, scheme, compression, block_size, checksum, blocks, width: 0, digests, frame_lengths };
        for (frame, length) in header.frame_lengths.iter().map(|length| usize::from(*length)).enumerate() {
            let max = header.frame_of(frame * FRAME_BLOCKS).ranks.len() * block_size.bytes();
            if !(1..=max).contains(&length) {
                return Err(HeaderError::WrongFrameLength { frame, length, max });
            }
        }
        header.width = width_of(header.frame_of(blocks.len() - 1).stored.end, scheme, block_size) as u16;
        Ok(header)
    }

    /// Returns the frame that has `rank`. Without compression, each block counts as a frame that is stored as it is.
    pub(crate) fn frame_of(&self, rank: usize) -> Frame {
        if self.compression == Compression::None {
            let size = self.block_size.bytes();
            return Frame { ranks: rank..rank + 1, stored: rank * size..(rank + 1) * size };
        }
        let frame = rank / FRAME_BLOCKS;
        let start = self.frame_lengths[..frame].iter().map(|length| usize::from(*length)).sum();
        Frame {
            ranks: frame * FRAME_BLOCKS..self.blocks.len().min((frame + 1) * FRAME_BLOCKS),
            stored: start..start + usize::from(self.frame_lengths[frame]),
        }
    }
}

/// The blocks that are read together.
pub(crate) struct Frame {
    pub(crate) ranks: Range<usize>,
    /// Its bytes in the stream.
    pub(crate) stored: Range<usize>,
}

/// Returns the width of a stream of `length` bytes.
pub(super) const fn width_of(length: usize, scheme: Scheme, block_size: BlockSize) -> usize {
    length.div_ceil(scheme.data_shards() * block_size.bytes())
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], HeaderError> {
    let (first, rest) = bytes.split_first_chunk().ok_or(HeaderError::Truncated)?;
    *bytes = rest;
    Ok(*first)
}
