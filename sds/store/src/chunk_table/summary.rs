//! What the store knows about a chunk without reading its row.

use pflex_erasure::LayerUsage;
use pflex_proto::{
    ids::{ChunkId, ChunkIndex, Epoch, LayerId, PgId, PgIndex, PoolId, Sequence, Version, VtreeId},
    layer_tree::Tree,
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
};

use crate::{
    chunk::Stable,
    erasure::counts::StripeCounts,
    journal::record::UnitId,
    types::{ChunkEntry, ChunkState},
};

/// The number of integers in a summary, without its [`StripeCounts`]. Their order is part of the saved index's format.
pub(super) const FIELDS: usize = 14;
pub(super) const PG_FIELD: usize = 4;
/// Has the number of blocks of layer 0, and above [`EXTENTS_SHIFT`] bits that of its extents.
pub(super) const BASE_FIELD: usize = 9;
pub(super) const EXTENTS_SHIFT: u32 = 9;
pub(super) const LAYER_BLOCKS_FIELD: usize = 10;
pub(super) const LAYERS_FIELD: usize = 11;
pub(super) const TOP_FIELD: usize = 12;

/// The bit of a layer mask that stands for all layers too far below the top layer to have a bit of their own.
const OLDER: u32 = 31;

/// The resident part of a chunk's metadata: its version, its unit, and the size of its layers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkSummary {
    /// The id of the chunk stack, which is that of its base layer.
    pub id: ChunkId,
    /// The placement group that holds the chunk.
    pub pg: PgId,
    pub(crate) state: ChunkState,
    pub(crate) unit: Option<UnitId>,
    pub(crate) base_blocks: u16,
    /// The number of extents of a scattered layer 0, which has no `unit`; otherwise 0.
    pub(crate) extents: u16,
    /// The number of local data blocks in all layers above 0, and the number of those layers.
    pub(super) upper_blocks: u32,
    pub(super) upper_layers: u32,
    pub(super) top: LayerId,
    /// Bit `n` is set if the chunk has the layer `top - n` and that is not layer 0; see also [`OLDER`].
    pub(super) mask: u32,
    pub(super) stripes: StripeCounts,
}

/// Selects chunks in [`Store::summaries`](crate::Store::summaries).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkFilter {
    /// Every chunk.
    All,
    /// The chunks of one placement group.
    Pg(PgId),
    /// The chunks whose top layer is this one or a newer one.
    LayerAtLeast(LayerId),
    /// The chunks that may have slots in packed units.
    Packed,
}

impl ChunkFilter {
    pub(super) fn accepts(self, summary: &ChunkSummary) -> bool {
        match self {
            Self::All => true,
            Self::Pg(pg) => summary.pg == pg,
            Self::LayerAtLeast(layer) => summary.top >= layer,
            Self::Packed => summary.may_have_slots(),
        }
    }
}

impl ChunkSummary {
    pub(crate) fn of(id: ChunkId, pg: PgId, stable: &Stable) -> Self {
        let upper = stable.layers.as_ref().map_or(&[][..], |layers| &layers.all);
        let top = upper.last().map_or(LayerId(0), |layer| layer.number);
        Self {
            id,
            pg,
            state: stable.state(),
            unit: stable.unit,
            base_blocks: stable.written.len() as u16,
            extents: stable.extents.len() as u16,
            upper_blocks: upper.iter().map(|layer| layer.mappings().len() as u32).sum(),
            upper_layers: upper.len() as u32,
            top,
            mask: upper.iter().fold(0, |mask, layer| mask | 1 << (top.0 - layer.number.0).min(OLDER)),
            stripes: stable.stripes().map(StripeCounts::of).unwrap_or_default(),
        }
    }

    /// Returns the summary of a damaged chunk whose space was freed. It may have data in any layer, so every query
    /// turns to its row, and fails.
    pub(super) fn given_up(id: ChunkId, pg: PgId, state: ChunkState) -> Self {
        let top = LayerId(u32::MAX);
        let mask = 1 << OLDER;
        let stripes = StripeCounts::default();
        Self {
            id,
            pg,
            state,
            unit: None,
            base_blocks: 0,
            extents: 0,
            upper_blocks: 1,
            upper_layers: 1,
            top,
            mask,
            stripes,
        }
    }

    /// Whether this is a summary of [`Self::given_up`]. Any other has the bit of its top layer, or no bit at all.
    pub(crate) const fn is_given_up(&self) -> bool {
        self.mask == 1 << OLDER
    }

    /// Returns a stand-in for the chunk's row, for a change that drops all its content.
    pub(super) fn without_content(&self) -> Stable {
        let (version, unsynced) = self.state.version().map_or((Version::ZERO, true), |at| (at, false));
        Stable { exists: true, version, unsynced, unit: self.unit, ..Stable::default() }
    }

    /// Returns the chunk's id and version, as listed for comparing replicas.
    pub const fn entry(&self) -> ChunkEntry {
        ChunkEntry { chunk: self.id, version: self.state.version() }
    }

    /// Whether the base layer has its MiB of the device: a unit of its own, or as many scattered slots.
    pub const fn has_unit(&self) -> bool {
        self.unit.is_some() || self.extents > 0
    }

    /// Whether the chunk may have slots in packed units, which only its row names.
    pub const fn may_have_slots(&self) -> bool {
        self.upper_blocks > 0 || self.extents > 0
    }

    /// Returns the number of the chunk's slots in packed units.
    pub(crate) fn slots(&self) -> u64 {
        u64::from(self.upper_blocks) + if self.extents > 0 { BLOCKS_PER_CHUNK.into() } else { 0 }
    }

    /// Whether the chunk has no layer above 0 and no coded block.
    pub const fn is_plain(&self) -> bool {
        self.upper_layers == 0 && self.stripes.is_empty()
    }

    /// Returns the number of blocks with data in all layers, local or coded.
    pub fn blocks(&self) -> u64 {
        u64::from(self.base_blocks) + u64::from(self.upper_blocks) + u64::from(self.stripes.coded_blocks)
    }

    /// Returns the device blocks allocated to the chunk. The base layer occupies a whole MiB, however little of it is
    /// written. A coded block counts as one; [`Self::usage`] has what this device alone allocates.
    pub fn allocated_blocks(&self) -> u64 {
        let usage = self.usage();
        u64::from(usage.allocated_blocks) + u64::from(usage.coded_blocks)
    }

    /// Returns the local and coded blocks of all layers together, for the policy of sealing.
    pub fn usage(&self) -> LayerUsage {
        LayerUsage {
            local_blocks: u32::from(self.base_blocks) + self.upper_blocks,
            allocated_blocks: self.upper_blocks + if self.has_unit() { BLOCKS_PER_CHUNK } else { 0 },
            coded_blocks: self.stripes.coded_blocks,
            stripe_blocks: self.stripes.stripe_blocks,
            stripe_widths: self.stripes.widths,
        }
    }

    /// Returns the number of the row's coded runs, or of its shards.
    pub const fn stripe_count(&self) -> u32 {
        self.stripes.headers
    }

    /// Returns the number of the chunk's layers above 0.
    pub const fn upper_layer_count(&self) -> u32 {
        self.upper_layers
    }

    /// Returns the chunk's newest layer, or 0 for a plain chunk.
    pub const fn top_layer(&self) -> LayerId {
        self.top
    }

    /// Whether the chunk may have data or zero markers in `layer`. `false` is always exact.
    pub fn may_have(&self, layer: LayerId) -> bool {
        if layer == LayerId(0) {
            return self.base_blocks > 0 || self.stripes.has_base;
        }
        self.top.0.checked_sub(layer.0).is_some_and(|below| self.mask >> below.min(OLDER) & 1 == 1)
    }

    /// Returns the chunk's layers in ascending order, or `None` if only its row can tell.
    pub fn layers(&self) -> Option<Vec<LayerId>> {
        let base = self.may_have(LayerId(0)).then_some(LayerId(0));
        let upper = (0..OLDER).rev().filter(|below| self.mask >> below & 1 == 1);
        let upper = upper.map(|below| LayerId(self.top.0.wrapping_sub(below)));
        (self.mask >> OLDER == 0).then(|| base.into_iter().chain(upper).collect())
    }

    /// Returns whether the chunk has separate layers that `tree` allows to be merged; `None` if only its row can tell.
    pub fn is_unmerged(&self, tree: &Tree) -> Option<bool> {
        Some(!tree.retired.is_empty() && tree.next_merge(&self.layers()?, self.id.index).is_some())
    }

    pub(crate) fn exists(&self) -> bool {
        self.state != ChunkState::Absent
    }

    pub(super) fn to_fields(self) -> [u64; FIELDS] {
        let (state, version) = match self.state {
            ChunkState::Absent => (0, Version::ZERO),
            ChunkState::Unsynced => (1, Version::ZERO),
            ChunkState::At(version) => (2, version),
        };
        let sequence = version.sequence.0;
        planted!(NarrowSequence => let sequence = u64::from(sequence as u32));
        [
            self.id.vtree.0,
            self.id.layer.0.into(),
            self.id.index.0,
            self.pg.pool.0.into(),
            self.pg.index.0.into(),
            state,
            version.epoch.0,
            sequence,
            self.unit.map_or(0, |unit| u64::from(unit.0) + 1),
            u64::from(self.base_blocks) | u64::from(self.extents) << EXTENTS_SHIFT,
            self.upper_blocks.into(),
            self.upper_layers.into(),
            self.top.0.into(),
            self.mask.into(),
        ]
    }

    /// Builds a summary from `field`, which returns the integers of [`Self::to_fields`] by position. It has no
    /// stripes.
    #[inline]
    pub(super) fn from_fields(field: impl Fn(usize) -> u64) -> Self {
        Self {
            id: Self::id_from_fields(&field),
            pg: PgId { pool: PoolId(field(3) as u32), index: PgIndex(field(PG_FIELD) as u32) },
            state: match field(5) {
                0 => ChunkState::Absent,
                1 => ChunkState::Unsynced,
                _ => ChunkState::At(Version { epoch: Epoch(field(6)), sequence: Sequence(field(7)) }),
            },
            unit: field(8).checked_sub(1).map(|unit| UnitId(unit as u32)),
            base_blocks: (field(BASE_FIELD) % (1 << EXTENTS_SHIFT)) as u16,
            extents: (field(BASE_FIELD) >> EXTENTS_SHIFT) as u16,
            upper_blocks: field(LAYER_BLOCKS_FIELD) as u32,
            upper_layers: field(LAYERS_FIELD) as u32,
            top: LayerId(field(TOP_FIELD) as u32),
            mask: field(13) as u32,
            stripes: StripeCounts::default(),
        }
    }

    #[inline]
    pub(super) fn id_from_fields(field: impl Fn(usize) -> u64) -> ChunkId {
        ChunkId { vtree: VtreeId(field(0)), layer: LayerId(field(1) as u32), index: ChunkIndex(field(2)) }
    }
}
