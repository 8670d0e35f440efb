//! Makes a stripe from blocks.
//!
//! The checks of E16 come last and read the buffers that are sent, so they also find damage during the encoding. From
//! then on the shards' checksums protect them.

use std::iter;

use bytes::Bytes;

use super::blocks::{BlockBitmap, BlockSize};
use super::compression::Compression;
use super::header::{StripeHeader, width_of};
use super::id::StripeId;
use super::shard::{Shard, shard_digest};
use super::stream::Stream;
use crate::field::multiply;
use crate::scheme::Scheme;

/// How a pool makes its stripes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StripeFormat {
    /// The pool's scheme.
    pub scheme: Scheme,
    /// Applies only to stripes that it shrinks.
    pub compression: Compression,
    /// [`BlockSize::STANDARD`], except in simulators.
    pub block_size: BlockSize,
}

/// A stripe that is ready to be sent to its holders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stripe {
    /// For every replica and holder.
    pub header: StripeHeader,
    /// All k+m shards, in the order of their positions.
    pub shards: Vec<Shard>,
}

/// Why a stripe was not built. The last four are damage in memory, or to the blocks before the call (E16).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum BuildError {
    #[error("a stripe needs at least one block")]
    NoBlocks,
    #[error("{bytes} bytes and {checksums} checksums do not fit a stripe of {blocks} blocks")]
    WrongLength { blocks: usize, bytes: usize, checksums: usize },
    #[error("block {block} of the new stripe does not match its checksum")]
    BlockMismatch { block: u8 },
    #[error("the padding of the new stripe is not zero")]
    PaddingMismatch,
    #[error("the parity of the new stripe does not match its data at offset {offset}")]
    ParityMismatch { offset: usize },
    #[error("the second parity shard of the new stripe does not match its data")]
    SecondParityMismatch,
}

impl Stripe {
    /// Encodes and checks a stripe. `data` and `checksums` have the `blocks` in ascending order, without gaps.
    /// Uncompressed data shards share the buffer of `data`, unless they need padding.
    pub fn build(
        format: StripeFormat,
        id: StripeId,
        blocks: BlockBitmap,
        data: &Bytes,
        checksums: &[u32],
    ) -> Result<Self, BuildError> {
        let count = blocks.len();
        if count == 0 {
            return Err(BuildError::NoBlocks);
        }
        if (data.len(), checksums.len()) != (count * format.block_size.bytes(), count) {
            return Err(BuildError::WrongLength { blocks: count, bytes: data.len(), checksums: checksums.len() });
        }
        Unchecked::encode(format, data).check(id, blocks, checksums)
    }
}

struct Unchecked {
    /// Has the compression that was applied.
    format: StripeFormat,
    frame_lengths: Box<[u16]>,
    shards: Vec<Bytes>,
}

impl Unchecked {
    fn encode(format: StripeFormat, data: &Bytes) -> Self {
        let StripeFormat { scheme, compression, block_size } = format;
        let (compression, stream, frame_lengths) = match compression.compress(data, scheme, block_size) {
            Some((stream, lengths)) => (compression, stream.into(), lengths),
            None => (Compression::None, data.clone(), Box::default()),
        };
        let shard_len = width_of(stream.len(), scheme, block_size) * block_size.bytes();
        let mut shards: Vec<_> = (0..scheme.data_shards()).map(|i| cut(&stream, i * shard_len, shard_len)).collect();
        let mut parity: Vec<_> = scheme.parity_positions().map(|_| vec![0; shard_len]).collect();
        scheme.encode(&shards, &mut parity).expect("there are k+m shards of one length");
        shards.extend(parity.into_iter().map(Bytes::from));
        Self { format: StripeFormat { compression, ..format }, frame_lengths, shards }
    }

    fn check(self, id: StripeId, blocks: BlockBitmap, checksums: &[u32]) -> Result<Stripe, BuildError> {
        let StripeFormat { scheme, compression, block_size } = self.format;
        let shards: Vec<_> = scheme
            .positions()
            .zip(self.shards)
            .map(|(position, data)| Shard::new(position, data, block_size))
            .collect();
        let digests: Vec<_> = shards.iter().map(|shard| shard_digest(&shard.checksums)).collect();
        let header =
            StripeHeader::with_frames(id, scheme, block_size, blocks, &digests, compression, self.frame_lengths)
                .expect("the frames were made from these blocks");
        let (data, parity) = shards.split_at(scheme.data_shards());
        let zero_checksum = crc32c::crc32c(&[0; BlockSize::STANDARD.bytes()][..block_size.bytes()]);
        match compression {
            Compression::None => check_blocks(data, blocks, checksums, zero_checksum)?,
            Compression::Lz4 | Compression::Zstd => check_frames(data, &header, checksums)?,
        }
        check_p(data, &parity[0], zero_checksum)?;
        parity.get(1).map_or(Ok(()), |q| check_q(data, q))?;
        Ok(Stripe { header, shards })
    }
}

/// Returns `length` bytes of the stream from `start`, with zeros beyond its end.
fn cut(stream: &Bytes, start: usize, length: usize) -> Bytes {
    if start + length <= stream.len() {
        return stream.slice(start..start + length);
    }
    let mut padded = Vec::with_capacity(length);
    padded.extend_from_slice(stream.get(start..).unwrap_or_default());
    padded.resize(length, 0);
    padded.into()
}

fn check_blocks(data: &[Shard], blocks: BlockBitmap, checksums: &[u32], zero_checksum: u32) -> Result<(), BuildError> {
    let mut found = data.iter().flat_map(|shard| &shard.checksums);
    if let Some((block, _)) = blocks.iter().zip(checksums).find(|(_, expected)| found.next() != Some(expected)) {
        return Err(BuildError::BlockMismatch { block });
    }
    if found.all(|checksum| *checksum == zero_checksum) { Ok(()) } else { Err(BuildError::PaddingMismatch) }
}

fn check_frames(data: &[Shard], header: &StripeHeader, checksums: &[u32]) -> Result<(), BuildError> {
    let mut stream = Stream::default();
    iter::zip(0.., data).for_each(|(i, shard)| stream.push(i * header.shard_len(), shard.data.clone()));
    stream.unpack(header, header.blocks(), checksums).map(drop).map_err(|block| BuildError::BlockMismatch { block })
}

/// CRC32C is affine and k is even, so the checksum of a block of P is the XOR of those of its data and of zeros.
fn check_p(data: &[Shard], p: &Shard, zero_checksum: u32) -> Result<(), BuildError> {
    let expected = |offset: usize| data.iter().fold(zero_checksum, |sum, shard| sum ^ shard.checksums[offset]);
    let wrong = (0..p.checksums.len()).find(|offset| p.checksums[*offset] != expected(*offset));
    wrong.map_or(Ok(()), |offset| Err(BuildError::ParityMismatch { offset }))
}

/// Checksums do not commute with multiplication, but XOR does: the fold of Q is the Q of the data's folds. That is
/// computed without the vector kernel. It misses only errors that cancel out, at distances of a multiple of 16 bytes.
fn check_q(data: &[Shard], q: &Shard) -> Result<(), BuildError> {
    let double = |sum: u128| u128::from_ne_bytes(sum.to_ne_bytes().map(|byte| multiply(2, byte)));
    let expected = data.iter().rev().fold(0, |sum, shard| double(sum) ^ fold(&shard.data));
    if fold(&q.data) == expected { Ok(()) } else { Err(BuildError::SecondParityMismatch) }
}

/// Returns the XOR of all pieces of 16 bytes, the last one padded with zeros.
fn fold(bytes: &[u8]) -> u128 {
    let ((pieces, rest), mut last) = (bytes.as_chunks::<16>(), [0; 16]);
    last[..rest.len()].copy_from_slice(rest);
    pieces.iter().fold(u128::from_ne_bytes(last), |sum, piece| sum ^ u128::from_ne_bytes(*piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a stripe of 37 blocks in which one bit of a shard flips, before or after the parity is computed.
    fn build_damaged(format: StripeFormat, shard: usize, byte: usize, before_parity: bool) -> BuildError {
        let data: Bytes = (0..37 * 64).map(|i| (i / 100) as u8).collect();
        let checksums: Vec<_> = data.chunks(64).map(crc32c::crc32c).collect();
        let mut unchecked = Unchecked::encode(format, &data);
        assert_eq!(unchecked.format, format);
        let mut shards: Vec<_> = unchecked.shards.iter().map(|shard| shard.to_vec()).collect();
        let byte = byte.min(shards[shard].len() - 1);
        shards[shard][byte] ^= 1;
        if before_parity {
            let (data, parity) = shards.split_at_mut(format.scheme.data_shards());
            format.scheme.encode(data, parity).unwrap();
        }
        unchecked.shards = shards.into_iter().map(Bytes::from).collect();
        unchecked.check(StripeId { epoch: 1, counter: 1 }, (0..37).collect(), &checksums).unwrap_err()
    }

    #[test]
    fn damage_during_encoding_is_found() {
        for (scheme, compression) in Scheme::ALL.into_iter().flat_map(|s| Compression::ALL.map(|c| (s, c))) {
            let format = StripeFormat { scheme, compression, block_size: BlockSize::new(64).unwrap() };
            let k = scheme.data_shards();
            for before_parity in [false, true] {
                assert_eq!(build_damaged(format, 0, 1, before_parity), BuildError::BlockMismatch { block: 0 });
            }
            assert_eq!(build_damaged(format, k, 9, false), BuildError::ParityMismatch { offset: 0 });
            for byte in [0, 77, usize::MAX].into_iter().filter(|_| scheme.parity_shards() == 2) {
                assert_eq!(build_damaged(format, k + 1, byte, false), BuildError::SecondParityMismatch);
            }
            if compression == Compression::None {
                assert_eq!(build_damaged(format, k - 1, usize::MAX, true), BuildError::PaddingMismatch);
            }
        }
    }
}
