//! Stripes with known content, and holders that answer from them.

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind};
use pflex_erasure::*;

pub(crate) const ID: StripeId = StripeId { epoch: 7, counter: 0x0102 };

pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % bound
    }

    pub(crate) fn bytes(&mut self, length: usize) -> Vec<u8> {
        (0..length).map(|_| self.below(256) as u8).collect()
    }

    /// Returns `count` of the blocks.
    pub(crate) fn subset(&mut self, blocks: BlockBitmap, count: usize) -> BlockBitmap {
        let mut left: Vec<u8> = blocks.iter().collect();
        (0..count).map(|_| left.swap_remove(self.below(left.len()))).collect()
    }
}

/// Every scheme with every compression.
pub(crate) fn formats(block_size: usize) -> impl Iterator<Item = StripeFormat> {
    let block_size = BlockSize::new(block_size).expect("a valid size");
    let checksum = ChecksumKind::Crc32c;
    let with =
        move |scheme| Compression::ALL.map(|compression| StripeFormat { scheme, compression, block_size, checksum });
    Scheme::ALL.into_iter().flat_map(with)
}

pub(crate) fn format(scheme: &str, compression: Compression, block_size: usize) -> StripeFormat {
    let mut found = formats(block_size).filter(|format| format.scheme.to_string() == scheme);
    found.find(|format| format.compression == compression).expect("a known scheme")
}

pub(crate) fn positions(indexes: impl IntoIterator<Item = u8>) -> PositionSet {
    indexes.into_iter().map(ShardPosition::new).collect()
}

/// Every set of up to m positions.
pub(crate) fn erasures(scheme: Scheme) -> impl Iterator<Item = PositionSet> {
    let sets = (0..1 << scheme.total_shards()).map(|bits: u32| positions((0..10).filter(|i| bits >> i & 1 == 1)));
    sets.filter(move |set| set.len() <= scheme.parity_shards())
}

pub(crate) struct Sample {
    pub(crate) header: StripeHeader,
    pub(crate) shards: Vec<Shard>,
    pub(crate) data: Bytes,
}

impl Sample {
    pub(crate) fn of(format: StripeFormat, blocks: BlockBitmap, data: Vec<u8>) -> Self {
        let checksums: Vec<_> =
            data.chunks(format.block_size.bytes()).map(|block| ChecksumKind::Crc32c.of(block)).collect();
        let data = Bytes::from(data);
        let Stripe { header, shards, .. } =
            Stripe::build(format, ID, blocks, &data, &checksums).expect("intact blocks");
        Self { header, shards, data }
    }

    /// Every third frame is incompressible, and the others shrink by different amounts.
    pub(crate) fn mixed(format: StripeFormat, count: usize, random: &mut Random) -> Self {
        let size = format.block_size.bytes();
        let mut data = random.bytes(count * size);
        for (_, block) in data.chunks_mut(size).enumerate().filter(|(rank, _)| rank / 8 % 3 != 2) {
            block[1 + random.below(size / 4)..].fill(0);
        }
        Self::of(format, random.subset(BlockBitmap::FULL, count), data)
    }

    pub(crate) fn fetch(&self, plan: &ReadPlan) -> Vec<Fragment> {
        let answer = |range: &ShardRange| Fragment {
            position: range.position,
            offset: range.offsets.start,
            data: self.shards[range.position.index()].data.slice(range.bytes(self.header.block_size())),
        };
        plan.fetches().iter().map(answer).collect()
    }

    /// Returns the bytes and checksums of the `wanted` blocks.
    pub(crate) fn expected(&self, wanted: BlockBitmap) -> (Bytes, Vec<Checksum>) {
        let all = self.header.blocks().iter().zip(self.data.chunks(self.header.block_size().bytes()));
        let blocks: Vec<_> = all.filter(|(block, _)| wanted.contains(*block)).map(|(_, bytes)| bytes).collect();
        (blocks.concat().into(), blocks.into_iter().map(|block| ChecksumKind::Crc32c.of(block)).collect())
    }

    pub(crate) fn damage(&mut self, position: ShardPosition, change: impl FnOnce(&mut [u8])) {
        let mut bytes = self.shards[position.index()].data.to_vec();
        change(&mut bytes);
        self.shards[position.index()].data = bytes.into();
    }
}
