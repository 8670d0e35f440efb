//! Makes a stripe from blocks.
//!
//! The checks of E16 come last and read the buffers that are sent, so they also find damage during the encoding. From
//! then on the shards' checksums protect them.

use std::iter;

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind};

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
    /// The kind of checksum that the blocks and shards get.
    pub checksum: ChecksumKind,
}

/// A stripe that is ready to be sent to its holders.
#[derive(Clone, Debug)]
pub struct Stripe {
    /// For every replica and holder.
    pub header: StripeHeader,
    /// All k+m shards, in the order of their positions.
    pub shards: Vec<Shard>,
    /// For the replicas: the checksum of each block, of the stripe's kind.
    pub checksums: Vec<Checksum>,
}
pflex_checksum::equal_with_checksums!(Stripe { header, shards });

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
        checksums: &[Checksum],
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
        let StripeFormat { scheme, compression, block_size, .. } = format;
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

    fn check(self, id: StripeId, blocks: BlockBitmap, checksums: &[Checksum]) -> Result<Stripe, BuildError> {
        let StripeFormat { scheme, compression, block_size, checksum: kind } = self.format;
        let k = scheme.data_shards();
        // The checksums of an uncompressed data shard are those of its blocks, so one pass gives and checks both.
        let mut converted = match compression {
            Compression::None => check_blocks(&self.shards[..k], self.format, blocks, checksums)?,
            Compression::Lz4 | Compression::Zstd => Vec::new(),
        };
        let mut known = converted.chunks(self.shards[0].len() / block_size.bytes());
        let shard = |(position, data)| match known.next() {
            Some(checksums) => Shard { position, data, checksums: checksums.to_vec() },
            None => Shard::new(position, data, block_size, kind),
        };
        let shards: Vec<_> = scheme.positions().zip(self.shards).map(shard).collect();
        let digests: Vec<_> = shards.iter().map(|shard| shard_digest(&shard.checksums)).collect();
        let header = StripeHeader::with_frames(id, self.format, blocks, &digests, self.frame_lengths)
            .expect("the frames were made from these blocks");
        let (data, parity) = shards.split_at(k);
        match compression {
            Compression::None => converted.truncate(blocks.len()),
            Compression::Lz4 | Compression::Zstd => converted = check_frames(data, &header, checksums)?,
        }
        let folds = check_p(data, &parity[0], block_size)?;
        parity.get(1).map_or(Ok(()), |q| check_q(&folds, q, block_size))?;
        Ok(Stripe { header, shards, checksums: converted })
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

/// Returns the checksums of the blocks and of the padding.
fn check_blocks(
    data: &[Bytes],
    StripeFormat { block_size, checksum: kind, .. }: StripeFormat,
    blocks: BlockBitmap,
    checksums: &[Checksum],
) -> Result<Vec<Checksum>, BuildError> {
    let mut expected = blocks.iter().zip(checksums);
    let check = |bytes: &[u8]| match expected.next() {
        Some((block, checksum)) => kind.convert(*checksum, bytes).ok_or(BuildError::BlockMismatch { block }),
        None => Some(kind.of(bytes)).filter(|_| bytes.iter().all(|byte| *byte == 0)).ok_or(BuildError::PaddingMismatch),
    };
    data.iter().flat_map(|shard| shard.chunks(block_size.bytes())).map(check).collect()
}

/// Returns the checksums of the blocks.
fn check_frames(data: &[Shard], header: &StripeHeader, checksums: &[Checksum]) -> Result<Vec<Checksum>, BuildError> {
    let mut stream = Stream::default();
    iter::zip(0.., data).for_each(|(i, shard)| stream.push(i * header.shard_len(), shard.data.clone()));
    let mismatch = |block| BuildError::BlockMismatch { block };
    let plain = stream.unpack(header, header.blocks(), checksums).map_err(mismatch)?;
    let blocks = header.blocks().iter().zip(checksums).zip(plain.chunks(header.block_size().bytes()));
    blocks
        .map(|((block, checksum), bytes)| header.checksum_kind().convert(*checksum, bytes).ok_or(mismatch(block)))
        .collect()
}

/// The fold of a block of P is the XOR of the folds of its data. Returns the fold of each data shard.
fn check_p(data: &[Shard], p: &Shard, block_size: BlockSize) -> Result<Vec<u128>, BuildError> {
    let size = block_size.bytes();
    let mut folds = vec![0; data.len()];
    for (offset, block) in p.data.chunks(size).enumerate() {
        let mut difference = fold(block);
        for (shard, of_shard) in data.iter().zip(&mut folds) {
            let of_block = fold(&shard.data[offset * size..][..size]);
            *of_shard ^= of_block;
            difference ^= of_block;
        }
        if difference != 0 {
            return Err(BuildError::ParityMismatch { offset });
        }
    }
    Ok(folds)
}

/// The fold of Q is the Q of the data's folds. That is computed without the vector kernel. Folds miss only errors that
/// cancel out, at distances of a multiple of 16 bytes.
fn check_q(folds: &[u128], q: &Shard, block_size: BlockSize) -> Result<(), BuildError> {
    let double = |sum: u128| u128::from_ne_bytes(sum.to_ne_bytes().map(|byte| multiply(2, byte)));
    let expected = folds.iter().rev().fold(0, |sum, of_shard| double(sum) ^ of_shard);
    let found = q.data.chunks(block_size.bytes()).fold(0, |sum, block| sum ^ fold(block));
    if found == expected { Ok(()) } else { Err(BuildError::SecondParityMismatch) }
}

/// Returns the XOR of all pieces of 16 bytes, the last one padded with zeros.
fn fold(bytes: &[u8]) -> u128 {
    let (pieces, rest) = bytes.as_chunks::<16>();
    let mut last = [0; 16];
    last[..rest.len()].copy_from_slice(rest);
    pieces.iter().fold(u128::from_ne_bytes(last), |sum, piece| sum ^ u128::from_ne_bytes(*piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a stripe of 37 blocks in which one bit of a shard flips, before or after the parity is computed.
    fn build_damaged(format: StripeFormat, shard: usize, byte: usize, before_parity: bool) -> BuildError {
        let data: Bytes = (0..37 * 64).map(|i| (i / 100) as u8).collect();
        let checksums: Vec<_> = data.chunks(64).map(|block| ChecksumKind::Crc32c.of(block)).collect();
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
            let format = StripeFormat {
                scheme,
                compression,
                block_size: BlockSize::new(64).unwrap(),
                checksum: ChecksumKind::Xxh3,
            };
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
