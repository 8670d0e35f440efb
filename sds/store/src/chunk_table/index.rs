//! The resident index: the summary of every chunk's durable state, ordered by id.
//!
//! Summaries are stored in leaves, by column. Most fields of neighbouring chunks are equal or small, so a summary takes
//! 15 to 30 bytes, and a scan for one PG or layer reads one or two bytes per chunk.

use std::{collections::BTreeMap, ops::Bound};

use pflex_proto::{
    codec::{CodecError, Reader, Wire as _},
    ids::{ChunkId, PgId},
};

use super::{
    column::Column,
    summary::{
        BASE_FIELD, ChunkFilter, ChunkSummary, EXTENTS_SHIFT, FIELDS, LAYER_BLOCKS_FIELD, LAYERS_FIELD, PG_FIELD,
        TOP_FIELD,
    },
};
use crate::erasure::{
    counts::{STRIPE_FIELDS, StripeCounts},
    usage::UsageTable,
};

/// A leaf splits beyond this many chunks. Tests use small leaves, so that a few chunks exercise every path.
const LEAF_CHUNKS: usize = if cfg!(test) { 4 } else { 512 };
/// Decoding limit for the chunks of one leaf. The largest leaf written is a checkpoint round's delta.
const MAX_DECODED_CHUNKS: usize = 1 << 16;
/// Flag in the encoded length of a leaf that has the columns of [`StripeCounts`].
const HAS_STRIPES: u32 = 1 << 31;

/// Summaries in ascending order of id.
#[derive(Clone, Debug, Default)]
pub(super) struct Leaf {
    len: usize,
    columns: [Column; FIELDS],
    /// Absent until a summary has stripes, so that replicated pools do not pay for them.
    stripes: Option<Box<[Column; STRIPE_FIELDS]>>,
}

impl Leaf {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn id(&self, at: usize) -> ChunkId {
        ChunkSummary::id_from_fields(|field| self.columns[field].get(at))
    }

    pub(super) fn get(&self, at: usize) -> ChunkSummary {
        ChunkSummary {
            stripes: self.stripe_counts(at),
            ..ChunkSummary::from_fields(|field| self.columns[field].get(at))
        }
    }

    pub(super) fn insert(&mut self, at: usize, summary: ChunkSummary) {
        let values = self.columns.iter_mut().zip(summary.to_fields());
        values.for_each(|(column, value)| column.insert(at, value, self.len));
        let len = self.len;
        if let Some(columns) = self.columns_for(summary.stripes) {
            columns
                .iter_mut()
                .zip(summary.stripes.to_fields())
                .for_each(|(column, value)| column.insert(at, value, len));
        }
        self.len += 1;
    }

    /// Encodes the number of chunks as a u32, then each column. Those of the stripes are last; see [`HAS_STRIPES`].
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        (self.len as u32 | if self.stripes.is_some() { HAS_STRIPES } else { 0 }).encode(out);
        self.columns.iter().chain(self.stripe_columns()).for_each(|column| column.encode(out));
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        let len: u32 = reader.get()?;
        let stripes = (len & HAS_STRIPES != 0).then(Box::default);
        let mut leaf = Self { len: (len & !HAS_STRIPES) as usize, stripes, ..Self::default() };
        if leaf.len > MAX_DECODED_CHUNKS {
            return Err(CodecError::TooLong { count: leaf.len, limit: MAX_DECODED_CHUNKS });
        }
        for column in leaf.columns.iter_mut().chain(leaf.stripes.iter_mut().flat_map(|columns| columns.iter_mut())) {
            *column = Column::decode(reader, leaf.len)?;
        }
        Ok(leaf)
    }

    /// Replaces `old`, the summary at that position. An overwrite changes only one of its fields.
    fn set(&mut self, at: usize, old: ChunkSummary, summary: ChunkSummary) {
        let len = self.len;
        for ((column, value), old) in self.columns.iter_mut().zip(summary.to_fields()).zip(old.to_fields()) {
            if value != old {
                column.set(at, value, len);
            }
        }
        if let Some(columns) = self.columns_for(summary.stripes) {
            columns.iter_mut().zip(summary.stripes.to_fields()).for_each(|(column, value)| column.set(at, value, len));
        }
    }

    fn remove(&mut self, at: usize) {
        let stripes = self.stripes.iter_mut().flat_map(|columns| columns.iter_mut());
        self.columns.iter_mut().chain(stripes).for_each(|column| column.remove(at));
        self.len -= 1;
    }

    fn stripe_columns(&self) -> &[Column] {
        self.stripes.as_deref().map_or(&[], |columns| columns)
    }

    /// Returns the columns of the stripes, which are added if `counts` needs them.
    fn columns_for(&mut self, counts: StripeCounts) -> Option<&mut [Column; STRIPE_FIELDS]> {
        if !counts.is_empty() {
            self.stripes.get_or_insert_default();
        }
        self.stripes.as_deref_mut()
    }

    fn stripe_counts(&self, at: usize) -> StripeCounts {
        let counts = self.stripes.as_ref().map(|columns| StripeCounts::from_fields(|field| columns[field].get(at)));
        counts.unwrap_or_default()
    }

    /// Returns the position of the first chunk that is within `from`.
    fn first_within(&self, from: Bound<ChunkId>) -> usize {
        let is_before = |id| match from {
            Bound::Included(from) => id < from,
            Bound::Excluded(from) => id <= from,
            Bound::Unbounded => false,
        };
        let mut low = 0;
        let mut high = self.len;
        while low < high {
            let middle = low.midpoint(high);
            if is_before(self.id(middle)) { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// Returns the position of a chunk, or else the position at which it belongs.
    fn search(&self, id: ChunkId) -> Result<usize, usize> {
        let at = self.first_within(Bound::Included(id));
        if at < self.len && self.id(at) == id { Ok(at) } else { Err(at) }
    }

    /// Iterates over the chunks from position `from` on that `filter` accepts.
    fn matches(&self, from: usize, filter: ChunkFilter) -> impl Iterator<Item = ChunkSummary> {
        let find = move |from| match filter {
            ChunkFilter::All => (from < self.len).then_some(from),
            ChunkFilter::Pg(pg) => self.columns[PG_FIELD].find(from, self.len, pg.index.0.into(), pg.index.0.into()),
            ChunkFilter::LayerAtLeast(layer) => self.columns[TOP_FIELD].find(from, self.len, layer.0.into(), u64::MAX),
            ChunkFilter::Packed => {
                let layered = self.columns[LAYER_BLOCKS_FIELD].find(from, self.len, 1, u64::MAX);
                let scattered = self.columns[BASE_FIELD].find(from, self.len, 1 << EXTENTS_SHIFT, u64::MAX);
                layered.into_iter().chain(scattered).min()
            }
        };
        let positions = std::iter::successors(find(from), move |at| find(at + 1));
        positions.map(|at| self.get(at)).filter(move |summary| filter.accepts(summary))
    }

    fn extents(&self, at: usize) -> u64 {
        self.columns[BASE_FIELD].get(at) >> EXTENTS_SHIFT
    }

    fn split_off(&mut self, at: usize) -> Self {
        let columns = self.columns.each_mut().map(|column| column.split_off(at));
        let stripes =
            self.stripes.as_mut().map(|columns| Box::new(columns.each_mut().map(|column| column.split_off(at))));
        Self { len: std::mem::replace(&mut self.len, at) - at, columns, stripes }
    }

    fn bytes(&self) -> usize {
        let stripes: usize = self.stripe_columns().iter().map(|column| size_of::<Column>() + column.heap_bytes()).sum();
        size_of::<Self>() + self.columns.iter().map(Column::heap_bytes).sum::<usize>() + stripes
    }
}

/// The summaries of all chunks that exist in the device's durable state.
#[derive(Debug, Default)]
pub(crate) struct SummaryIndex {
    /// No leaf is empty. A leaf's key is at most its first id, and above every id of the leaves before it.
    leaves: BTreeMap<ChunkId, Box<Leaf>>,
    len: usize,
    layers: u64,
    layer_blocks: u64,
    extents: u64,
    stripe_bytes: u64,
    /// Only in a coded pool.
    usage: Option<UsageTable>,
    bytes: usize,
}

impl SummaryIndex {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of layers above 0, summed over all chunks.
    pub(crate) const fn layers(&self) -> u64 {
        self.layers
    }

    /// Returns the number of data blocks in those layers.
    pub(crate) const fn layer_blocks(&self) -> u64 {
        self.layer_blocks
    }

    /// Returns the number of extents of scattered base layers.
    pub(crate) const fn extents(&self) -> u64 {
        self.extents
    }

    /// Returns the most that coded blocks and the headers of shards take in the rows.
    pub(crate) const fn stripe_bytes(&self) -> u64 {
        self.stripe_bytes
    }

    pub(crate) const fn usage(&self) -> Option<&UsageTable> {
        self.usage.as_ref()
    }

    pub(crate) fn count_usage(&mut self) {
        if self.usage.is_none() {
            let mut usage = UsageTable::default();
            self.range((Bound::Unbounded, Bound::Unbounded), ChunkFilter::All).for_each(|summary| usage.add(&summary));
            self.usage = Some(usage);
        }
    }

    /// Returns the memory that the index takes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, id: ChunkId) -> Option<ChunkSummary> {
        let (_, leaf) = self.leaves.range(..=id).next_back()?;
        leaf.search(id).ok().map(|at| leaf.get(at))
    }

    /// Adds or replaces a summary, or removes it if its chunk does not exist.
    pub(super) fn update(&mut self, summary: ChunkSummary) {
        let Some((&key, leaf)) = self.leaves.range_mut(..=summary.id).next_back() else {
            if summary.exists() {
                // Extend the first leaf's range downwards.
                let first = self.leaves.pop_first().map(|(_, leaf)| leaf).unwrap_or_else(|| {
                    self.bytes += size_of::<Leaf>();
                    Box::default()
                });
                self.leaves.insert(ChunkId::default(), first);
                self.update(summary);
            }
            return;
        };
        self.bytes -= leaf.bytes();
        self.len -= leaf.len;
        let found = leaf.search(summary.id).map(|at| (at, leaf.get(at)));
        if let Ok((_, old)) = &found {
            self.layers -= u64::from(old.upper_layers);
            self.layer_blocks -= u64::from(old.upper_blocks);
            self.extents -= u64::from(old.extents);
            self.stripe_bytes -= old.stripes.row_bytes();
        }
        self.layers += u64::from(summary.upper_layers);
        self.layer_blocks += u64::from(summary.upper_blocks);
        self.extents += u64::from(summary.extents);
        self.stripe_bytes += summary.stripes.row_bytes();
        if let Some(usage) = &mut self.usage {
            found.iter().for_each(|(_, old)| usage.subtract(old));
            if summary.exists() {
                usage.add(&summary);
            }
        }
        match (found, summary.exists()) {
            (Ok((at, old)), true) => leaf.set(at, old, summary),
            (Ok((at, _)), false) => leaf.remove(at),
            (Err(at), true) => leaf.insert(at, summary),
            (Err(_), false) => {}
        }
        self.len += leaf.len;
        if leaf.len == 0 {
            self.leaves.remove(&key);
            return;
        }
        let upper = (leaf.len > LEAF_CHUNKS).then(|| leaf.split_off(leaf.len / 2));
        self.bytes += leaf.bytes();
        if let Some(upper) = upper {
            self.bytes += upper.bytes();
            self.leaves.insert(upper.id(0), Box::new(upper));
        }
    }

    /// Iterates in order over the summaries within `from` and `to` that `filter` accepts.
    pub(crate) fn range(
        &self,
        (from, to): (Bound<ChunkId>, Bound<ChunkId>),
        filter: ChunkFilter,
    ) -> impl Iterator<Item = ChunkSummary> {
        let is_within = move |id: ChunkId| match to {
            Bound::Included(to) => id <= to,
            Bound::Excluded(to) => id < to,
            Bound::Unbounded => true,
        };
        let leaves = self.leaves_from(from).take_while(move |(leaf, _)| is_within(leaf.id(0)));
        leaves.flat_map(move |(leaf, at)| leaf.matches(at, filter)).take_while(move |summary| is_within(summary.id))
    }

    /// Moves each chunk to the PG that `pg_of` returns for it, and passes its new summary to `visit`.
    pub(super) fn reassign(&mut self, pg_of: impl Fn(PgId, ChunkId) -> PgId, mut visit: impl FnMut(ChunkSummary)) {
        for leaf in self.leaves.values_mut() {
            self.bytes -= leaf.bytes();
            for at in 0..leaf.len {
                let summary = leaf.get(at);
                let pg = pg_of(summary.pg, summary.id);
                leaf.columns[PG_FIELD].set(at, pg.index.0.into(), leaf.len);
                if let Some(usage) = self.usage.as_mut().filter(|_| pg != summary.pg) {
                    usage.subtract(&summary);
                    usage.add(&ChunkSummary { pg, ..summary });
                }
                visit(ChunkSummary { pg, ..summary });
            }
            self.bytes += leaf.bytes();
        }
    }

    /// Iterates over copies of the leaves, with only the chunks within `from`.
    pub(super) fn copy_leaves(&self, from: Bound<ChunkId>) -> impl Iterator<Item = Leaf> {
        let leaves = self.leaves_from(from).filter(|(leaf, at)| *at < leaf.len);
        leaves.map(|(leaf, at)| if at == 0 { leaf.clone() } else { leaf.clone().split_off(at) })
    }

    /// Appends a leaf. Returns `false`, and changes nothing, unless it has chunks and they follow all present ones.
    pub(super) fn push_leaf(&mut self, leaf: Leaf) -> bool {
        let last = self.leaves.last_key_value().map(|(_, last)| last.id(last.len - 1));
        if leaf.len == 0 || last >= Some(leaf.id(0)) {
            return false;
        }
        self.len += leaf.len;
        let sum = |field: usize| (0..leaf.len).map(|at| u64::from(leaf.columns[field].get(at) as u32)).sum::<u64>();
        self.layers += sum(LAYERS_FIELD);
        self.layer_blocks += sum(LAYER_BLOCKS_FIELD);
        self.extents += (0..leaf.len).map(|at| u64::from(leaf.extents(at) as u16)).sum::<u64>();
        self.stripe_bytes += (0..leaf.len).map(|at| leaf.stripe_counts(at).row_bytes()).sum::<u64>();
        self.bytes += leaf.bytes();
        self.leaves.insert(leaf.id(0), Box::new(leaf));
        true
    }

    /// Iterates over the leaves from the one that covers `from`, each with the position of its first chunk within it.
    fn leaves_from(&self, from: Bound<ChunkId>) -> impl Iterator<Item = (&Leaf, usize)> {
        let first = match from {
            Bound::Included(id) | Bound::Excluded(id) => self.leaves.range(..=id).next_back().map(|(key, _)| *key),
            Bound::Unbounded => None,
        };
        let leaves = self.leaves.range(first.unwrap_or_default()..);
        leaves.map(move |(key, leaf)| (&**leaf, if Some(*key) == first { leaf.first_within(from) } else { 0 }))
    }
}
