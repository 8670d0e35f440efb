//! Plain data types of coded pools: the holders of a PG, and the blocks and stripes that a replica names.

use std::sync::Arc;

use pflex_checksum::Checksum;
use pflex_erasure::{BlockBitmap, Scheme, ShardPosition, StripeHeader, StripeId};
use pflex_proto::ids::{ChunkId, DeviceId, Member};

use crate::types::Extent;

/// What the configuration of a coded PG has beside its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Coding {
    /// The pool's scheme.
    pub scheme: Scheme,
    /// One for each position, and during a move also its target, which has the position of the source.
    pub holders: Vec<Holder>,
}

impl Coding {
    /// Returns whether a move from `source` to `target` is running.
    pub(crate) fn moves(&self, source: DeviceId, target: DeviceId) -> bool {
        let Some((last, others)) = self.holders.split_last() else { return false };
        last.device == target && others.iter().any(|it| it.device == source && it.position == last.position)
    }
}

/// A device that stores one position of every stripe of a PG.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    /// The device.
    pub device: DeviceId,
    /// The shard of each stripe that it stores.
    pub position: ShardPosition,
    /// Whether the MDM records that it has its shard of every stripe in use.
    pub is_complete: bool,
    /// Its registered incarnation, while it is in service. Only this field may change within an epoch.
    pub member: Option<Member>,
}

/// Names a stripe within a PG.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StripeKey {
    /// The chunk stack whose blocks the stripe has.
    pub chunk: ChunkId,
    /// The stripe's id.
    pub id: StripeId,
}

/// Some blocks of one stripe, and at least one, with their checksums: what a replica has instead of their data.
#[derive(Clone, Debug)]
pub struct CodedBlocks {
    header: Arc<StripeHeader>,
    blocks: BlockBitmap,
    checksums: Vec<Checksum>,
}
pflex_checksum::equal_with_checksums!(CodedBlocks { header, blocks });

impl CodedBlocks {
    /// Returns `None` unless there are blocks, the stripe has them all, and each has a checksum, in ascending order.
    pub fn new(header: Arc<StripeHeader>, blocks: BlockBitmap, checksums: Vec<Checksum>) -> Option<Self> {
        let is_valid =
            !blocks.is_empty() && blocks.without(header.blocks()).is_empty() && checksums.len() == blocks.len();
        is_valid.then_some(Self { header, blocks, checksums })
    }

    /// The stripe's header.
    pub const fn header(&self) -> &Arc<StripeHeader> {
        &self.header
    }

    /// The blocks, by their numbers in the chunk.
    pub const fn blocks(&self) -> BlockBitmap {
        self.blocks
    }

    /// The checksum of each block, in ascending order.
    pub fn checksums(&self) -> &[Checksum] {
        &self.checksums
    }

    /// Returns each block's number with its checksum.
    pub fn iter(&self) -> impl Iterator<Item = (u8, Checksum)> {
        self.blocks.iter().zip(self.checksums.iter().copied())
    }

    /// Returns the smallest extent that contains the blocks.
    pub fn span(&self) -> Extent {
        let extents = self.blocks.iter().map(|block| Extent::block(block.into()));
        extents.reduce(Extent::span).expect("there is at least one block")
    }

    /// Returns each block by itself.
    pub(super) fn singly(&self) -> impl Iterator<Item = Self> {
        self.iter().map(|(block, checksum)| Self {
            header: Arc::clone(&self.header),
            blocks: BlockBitmap::from_iter([block]),
            checksums: vec![checksum],
        })
    }

    /// Returns the blocks that `omitted` lacks, if any are left.
    pub(super) fn without(&self, omitted: BlockBitmap) -> Option<Self> {
        let kept = self.iter().filter(|(block, _)| !omitted.contains(*block)).map(|(_, checksum)| checksum);
        Self::new(Arc::clone(&self.header), self.blocks.without(omitted), kept.collect())
    }
}

/// The stripes that the local row of one chunk stack names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StripeRow {
    /// The chunk stack.
    pub chunk: ChunkId,
    /// The stack in which holders store its shards.
    pub shard_stack: ChunkId,
    /// The row is unreadable and may name any stripe, so none of the chunk's shards may be deleted (E8).
    pub is_damaged: bool,
    /// The stripes with a block of a live layer, by this device's tree.
    pub in_use: Vec<Arc<StripeHeader>>,
    /// The others, which the next merge removes.
    pub unused: Vec<Arc<StripeHeader>>,
}

impl StripeRow {
    pub(super) fn stripes_in_use(&self) -> impl Iterator<Item = &Arc<StripeHeader>> {
        let unused: &[Arc<StripeHeader>] = &[];
        planted!(RebuildUnusedStripes => let unused = self.unused.as_slice());
        self.in_use.iter().chain(unused)
    }

    pub(super) fn uses(&self, id: StripeId) -> bool {
        self.stripes_in_use().any(|header| header.id() == id)
    }

    /// Returns whether the stripe must be kept (E8).
    pub(super) fn may_name(&self, id: StripeId) -> bool {
        let is_damaged = self.is_damaged;
        planted!(DamagedRowIsEmpty => let is_damaged = false);
        is_damaged || self.in_use.iter().chain(&self.unused).any(|header| header.id() == id)
    }
}

/// The work of a coded PG's primary, for status output and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CodedStatus {
    /// The seals and whole chunks that are not ordered yet.
    pub seals: usize,
    /// Too few holders are complete and reachable for any seal (E9).
    pub is_sealing_blocked: bool,
    /// An audit or a scrub is running, or is due for a reachable holder.
    pub is_auditing: bool,
    /// A holder, perhaps one that is down, has yet to verify shards for a scrub.
    pub is_scrubbing: bool,
    /// One of those is in service, and is complete or can verify now. So the scrub must not end yet.
    pub delays_scrub: bool,
    /// The page in progress is a scrub's, so its shards are expected to be good.
    pub is_verifying: bool,
    /// The shards that are known to need a check or a rebuild.
    pub rebuilds: usize,
    /// Whether shards wait to be deleted.
    pub is_deleting: bool,
}
