//! The layer tree of a volume with its snapshots and clones: which layers each volume sees, and which layers are
//! logically merged after a snapshot is deleted.
//!
//! A volume writes to its *head* layer, and reads through the chain of parent layers. A layer that is not needed on its
//! own is *retired*: its number becomes an alias of a live layer, or is unreferenced. A *chunk stack* is one
//! chunk in all its layers. Only the MDM changes a tree; servers read it. The module is pure data.
//!
//! **Invariants:** a layer's number is higher than those of all its ancestors, and is never reused. The alias of a
//! retired layer is never forgotten (L12), because a replica that was offline for long still has blocks under the old
//! number. A layer number that a tree does not know is newer than that version of the tree.

mod protobuf;
mod volume_move_state;

use std::collections::BTreeSet;

pub use self::volume_move_state::Move;
use crate::{
    ids::{ByteOffset, ChunkIndex, LayerId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE},
};

/// A snapshot tree's layer numbers are allocated in runs of this size. A volume takes consecutive numbers from its run,
/// so its retired layers (those of deleted snapshots) coalesce into one [`RetiredRange`] record.
pub const RUN_LENGTH: u32 = 4096;
/// The runs that fit into 32-bit layer numbers. A tree with more is invalid.
pub const MAX_RUNS: u32 = u32::MAX / RUN_LENGTH + 1;
/// Maximum live layers of a snapshot tree in the chain from a volume's writable layer to the root: a read may have to
/// check each of them.
pub const MAX_CHAIN_LENGTH: usize = 127;
/// Maximum number of [`RetiredRange`] and [`ShrinkBoundary`] records together. At the limit a tree refuses new runs and
/// shrinks.
pub const MAX_RECORDS: usize = 4096;

/// The live layers, retired layers and shrink boundaries of one tree of volumes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tree {
    /// The number of runs (blocks of consecutive layer numbers) started so far, which is also the index of the next
    /// run.
    pub runs: u32,
    /// No more layer numbers are taken from runs below this one: a restored MDM may not know all numbers allocated in
    /// them.
    pub since: u32,
    /// The snapshot tree's layers that are still in use, in ascending order.
    pub live: Vec<Node>,
    /// The ranges of retired layers (those of deleted snapshots and clones), in ascending order and without overlaps.
    pub retired: Vec<RetiredRange>,
    /// The offsets beyond which shrunk volumes no longer see older layers, in ascending order of `under`.
    pub boundaries: Vec<ShrinkBoundary>,
}

/// A layer of a snapshot tree that is still in use, and its parent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Node {
    /// The layer's number within its snapshot tree.
    pub layer: LayerId,
    /// The parent layer, which supplies the blocks that this layer lacks. With `None` they read as zeros.
    pub below: Option<LayerId>,
}

/// A range of a snapshot tree's retired layers (those no longer needed on their own) that are all merged into the same
/// live layer, or all unreferenced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetiredRange {
    /// The lowest number in a range of snapshot layers that are no longer in use.
    pub first: LayerId,
    /// The highest number, inclusive, in a range of snapshot layers that are no longer in use.
    pub last: LayerId,
    /// The live layer that these retired layers are merged into, or `None` if no volume references them.
    pub into: Option<LayerId>,
}

/// A shrink boundary: a volume that sees layer `under` sees no data of lower layers from offset `from` on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShrinkBoundary {
    /// The first snapshot layer created after the volume shrank.
    pub under: LayerId,
    /// The volume's size after the shrink; block-aligned.
    pub from: ByteOffset,
}

/// What a layer number resolves to in a tree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LayerResolution {
    /// The layer number resolves to this snapshot layer in use: itself, or the one that it is merged into.
    Live(LayerId),
    /// The snapshot layer is no longer in use, and no volume sees its data.
    Unreferenced,
    /// The layer is unknown because it is newer than this version of the snapshot tree.
    Newer,
}

/// Why a layer or a volume shrink cannot be recorded in a snapshot tree. The tree is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TreeError {
    /// The given layer is retired or unknown in this snapshot tree.
    #[error("layer {layer} is retired or unknown in the volume's snapshot tree")]
    NotLive {
        /// The requested snapshot layer, which is unknown or no longer in use.
        layer: LayerId,
    },
    /// The layer chain has reached its maximum length. `pflex volume import` matches this text in the replies of MDMs
    /// of any release, so it must not change.
    #[error("{MAX_CHAIN_LENGTH} layers lie on one another already")]
    ChainTooLong,
    /// The tree has reached [`MAX_RECORDS`] records of retired layers and shrinks.
    #[error(
        "the snapshot tree has reached its limit of {MAX_RECORDS} records of deleted snapshots, deleted clones and \
         shrinks"
    )]
    TooManyRecords,
    /// The snapshot tree has used up all layer numbers.
    #[error("the snapshot tree has run out of layer numbers; copy the data to a new volume")]
    NumbersExhausted,
}

/// One step in merging the retired layers of a replica's chunk stack. It does not change what any volume reads (layer
/// rule L11).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Merge {
    /// The snapshot layer that the merge removes.
    pub from: LayerId,
    /// The layer that inherits the blocks for which it has no data or zero marker of its own. With `None` the blocks
    /// are freed.
    pub into: Option<LayerId>,
    /// Blocks from this index on are freed instead of inherited, because they lie beyond a shrink boundary.
    pub end: u16,
}

/// The layers and shrink boundaries of a snapshot tree that one volume or snapshot reads through. The default sees
/// nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct View {
    /// The snapshot layers that a volume sees, as inclusive ranges of layer numbers, newest first.
    ranges: Vec<(LayerId, LayerId)>,
    boundaries: Vec<ShrinkBoundary>,
}

impl Default for Tree {
    fn default() -> Self {
        Self::new()
    }
}

impl Tree {
    /// Creates the snapshot tree of a single volume whose writable layer is layer 0.
    pub fn new() -> Self {
        let root = Node { layer: LayerId(0), below: None };
        Self { runs: 1, since: 0, live: vec![root], retired: Vec::new(), boundaries: Vec::new() }
    }

    /// Adds a head layer on top of the live layer `below`. It gets the next number if that is free and in the same run;
    /// otherwise, as for a clone, it starts a new run.
    ///
    /// # Errors
    /// If `below` is not live, or a limit of the tree is reached.
    pub fn add_layer(&mut self, below: LayerId) -> Result<LayerId, TreeError> {
        self.add_layer_within(below, MAX_CHAIN_LENGTH)
    }

    /// [`Self::add_layer`] with a custom chain length limit, for temporary layers that are merged when a shrink or move
    /// ends.
    ///
    /// # Errors
    /// If `below` is not live, or a limit of the tree is reached.
    pub fn add_layer_within(&mut self, below: LayerId, max_chain_length: usize) -> Result<LayerId, TreeError> {
        if self.node(below).is_none() {
            return Err(TreeError::NotLive { layer: below });
        }
        if self.chain(below).count() >= max_chain_length {
            return Err(TreeError::ChainTooLong);
        }
        // The highest number is never allocated: in a journal record it stands for "no layer".
        let next = below.0.checked_add(1).filter(|next| *next != u32::MAX).map(LayerId);
        let next = next.filter(|next| next.0 % RUN_LENGTH != 0 && run_of(*next) >= self.since);
        let layer = match next.filter(|next| self.resolve(*next) == LayerResolution::Newer) {
            Some(next) => next,
            None if self.retired.len() + self.boundaries.len() >= MAX_RECORDS => return Err(TreeError::TooManyRecords),
            None => {
                let first = self.runs.checked_mul(RUN_LENGTH).ok_or(TreeError::NumbersExhausted)?;
                self.runs += 1;
                LayerId(first)
            }
        };
        let at = self.live.partition_point(|node| node.layer < layer);
        self.live.insert(at, Node { layer, below: Some(below) });
        Ok(layer)
    }

    /// Closes all runs and skips `runs` more, or all that are left.
    pub fn skip_runs(&mut self, runs: u32) {
        if runs > 0 {
            self.runs = self.runs.saturating_add(runs).min(MAX_RUNS);
            self.since = self.runs;
        }
    }

    /// Records a shrink: a volume that sees the live layer `under` sees no data of lower layers from offset `from` on.
    ///
    /// # Errors
    /// If `under` is not live, or the tree has [`MAX_RECORDS`] records.
    pub fn shrink(&mut self, under: LayerId, from: ByteOffset) -> Result<(), TreeError> {
        if self.node(under).is_none() {
            return Err(TreeError::NotLive { layer: under });
        }
        if self.retired.len() + self.boundaries.len() >= MAX_RECORDS {
            return Err(TreeError::TooManyRecords);
        }
        let at = self.boundaries.partition_point(|end| end.under <= under);
        self.boundaries.insert(at, ShrinkBoundary { under, from });
        Ok(())
    }

    /// Retires the layers that are not in `in_use`, the set of layers in use, where possible: a layer without children
    /// becomes unreferenced, and a layer with one child is merged into that child.
    pub fn retire_unused(&mut self, in_use: &BTreeSet<LayerId>) {
        while let Some((node, into)) = self.live.iter().find_map(|node| Some((*node, self.merge_target(node, in_use)?)))
        {
            self.live.retain(|other| other.layer != node.layer);
            for other in self.live.iter_mut().filter(|other| other.below == Some(node.layer)) {
                other.below = node.below;
            }
            for range in self.retired.iter_mut().filter(|range| range.into == Some(node.layer)) {
                range.into = into;
            }
            let at = self.retired.partition_point(|range| range.first < node.layer);
            self.retired.insert(at, RetiredRange { first: node.layer, last: node.layer, into });
        }
        self.close_runs();
        self.retired.dedup_by(|next, range| {
            let joins = range.last.0.checked_add(1) == Some(next.first.0) && range.into == next.into;
            if joins {
                range.last = next.last;
            }
            joins
        });
        let ends = std::mem::take(&mut self.boundaries);
        let is_needed = |end: &ShrinkBoundary| {
            // A shrink boundary is redundant if a later one of the same live layer hides at least as much.
            let hidden = |later: &&ShrinkBoundary| later.under > end.under && later.from <= end.from;
            let resolution = self.resolve(end.under);
            resolution != LayerResolution::Unreferenced
                && !ends.iter().filter(hidden).any(|later| self.resolve(later.under) == resolution)
        };
        self.boundaries = ends.iter().filter(|end| is_needed(end)).copied().collect();
    }

    /// Returns `None` if the snapshot layer must stay. Otherwise returns `Some` of the child that it merges into, if it
    /// has one.
    fn merge_target(&self, node: &Node, in_use: &BTreeSet<LayerId>) -> Option<Option<LayerId>> {
        if in_use.contains(&node.layer) {
            return None;
        }
        let mut above = self.live.iter().filter(|other| other.below == Some(node.layer));
        match (above.next(), above.next()) {
            (Some(_), Some(_)) => None,
            (only, _) => Some(only.map(|only| only.layer)),
        }
    }

    /// Extends the last record of each run without live layers to the end of the run, whose numbers will never be used.
    /// It can then coalesce with the next run's record. Otherwise each deleted clone would leave a record for ever.
    fn close_runs(&mut self) {
        for index in 0..self.retired.len() {
            let last = self.retired[index].last;
            let run = run_of(last);
            let end = LayerId(run * RUN_LENGTH + (RUN_LENGTH - 1));
            let follows = self.retired.get(index + 1).is_some_and(|next| next.first <= end);
            let has_live_layer = self.live.iter().any(|node| run_of(node.layer) == run);
            if run >= self.since && !follows && !has_live_layer {
                self.retired[index].last = end;
            }
        }
    }

    /// Resolves a layer number to the live layer that it belongs to, if any.
    pub fn resolve(&self, layer: LayerId) -> LayerResolution {
        if self.node(layer).is_some() {
            return LayerResolution::Live(layer);
        }
        let at = self.retired.partition_point(|range| range.last < layer);
        match self.retired.get(at).filter(|range| range.first <= layer) {
            Some(RetiredRange { into: Some(into), .. }) => LayerResolution::Live(*into),
            Some(RetiredRange { into: None, .. }) => LayerResolution::Unreferenced,
            None => LayerResolution::Newer,
        }
    }

    /// Returns the layers and shrink boundaries that are visible from the live layer `head`.
    pub fn view(&self, head: LayerId) -> View {
        let chain_layers: BTreeSet<_> = self.chain(head).collect();
        let range = self.retired.iter().filter(|range| range.into.is_some_and(|into| chain_layers.contains(&into)));
        let mut ranges: Vec<_> = range.map(|range| (range.first, range.last)).collect();
        ranges.extend(chain_layers.iter().map(|layer| (*layer, *layer)));
        ranges.sort_unstable_by(|a, b| b.cmp(a));
        ranges.dedup_by(|lower, upper| {
            let joins = lower.1.0 + 1 == upper.0.0;
            if joins {
                upper.0 = lower.0;
            }
            joins
        });
        let mut view = View { ranges, boundaries: Vec::new() };
        view.boundaries = self.boundaries.iter().filter(|end| view.contains(end.under)).copied().collect();
        view
    }

    /// Returns the next merge step for a chunk that a replica stores in the layers `present` (ascending), or `None` if
    /// it is fully merged.
    pub fn next_merge(&self, present: &[LayerId], chunk: ChunkIndex) -> Option<Merge> {
        present.iter().enumerate().find_map(|(index, from)| {
            let live_layer = match self.resolve(*from) {
                LayerResolution::Newer => return None,
                LayerResolution::Unreferenced => return Some(Merge { from: *from, into: None, end: 0 }),
                LayerResolution::Live(live_layer) => live_layer,
            };
            let same = |layer: &LayerId| self.resolve(*layer) == LayerResolution::Live(live_layer);
            // Ignore the shrink boundaries of other volumes that also saw this layer.
            let ends = self.boundaries.iter().filter(|end| end.under > *from && same(&end.under));
            let end_in = |end: &ShrinkBoundary| blocks_before(end.from, chunk);
            if let Some(into) = present[index + 1..].iter().find(|layer| same(layer)) {
                let end = ends.filter(|end| end.under <= *into).map(end_in).min().unwrap_or(BLOCKS_PER_CHUNK as u16);
                return Some(Merge { from: *from, into: Some(*into), end });
            }
            // With no layer to merge into, the layer keeps its number, unless a shrink boundary cuts into this chunk.
            let cutting: Vec<_> = ends.filter(|end| end_in(end) < BLOCKS_PER_CHUNK as u16).collect();
            let end = cutting.iter().map(|end| end_in(end)).min()?;
            Some(Merge { from: *from, into: cutting.last().map(|end| end.under), end })
        })
    }

    /// Returns the parent of a snapshot layer that is in use.
    pub fn parent(&self, layer: LayerId) -> Option<LayerId> {
        self.node(layer)?.below
    }

    /// Returns the number of live layers from `head` down to the root.
    pub fn depth(&self, head: LayerId) -> usize {
        self.chain(head).count()
    }

    /// Returns the parent of `layer` if both show the same content, given that the layer numbers from `unwritten` on
    /// hold no block (layer rule L18).
    pub fn identical_parent(&self, layer: LayerId, unwritten: LayerId) -> Option<LayerId> {
        let lowest = self.retired.iter().find(|range| range.into == Some(layer)).map_or(layer, |range| range.first);
        let hides_data = self.boundaries.iter().any(|end| self.resolve(end.under) == LayerResolution::Live(layer));
        self.parent(layer).filter(|_| lowest >= unwritten && !hides_data)
    }

    fn node(&self, layer: LayerId) -> Option<&Node> {
        self.live.binary_search_by_key(&layer, |node| node.layer).ok().map(|at| &self.live[at])
    }

    /// Returns the chain of snapshot layers from `from` down to the tree's root.
    fn chain(&self, from: LayerId) -> impl Iterator<Item = LayerId> {
        std::iter::successors(self.node(from), |node| self.node(node.below?)).map(|node| node.layer)
    }
}

impl View {
    /// Whether the data of `layer` at volume offset `at` is visible, unless a newer layer covers it.
    pub fn sees(&self, layer: LayerId, at: ByteOffset) -> bool {
        self.contains(layer) && !self.boundaries.iter().any(|end| end.under > layer && end.from <= at)
    }

    /// Returns how many leading blocks of `layer` are visible in the chunk `chunk`.
    pub fn blocks(&self, layer: LayerId, chunk: ChunkIndex) -> u16 {
        if !self.contains(layer) {
            return 0;
        }
        let ends = self.boundaries.iter().filter(|end| end.under > layer);
        ends.map(|end| blocks_before(end.from, chunk)).min().unwrap_or(BLOCKS_PER_CHUNK as u16)
    }

    /// Returns a layer below which both views see the same [blocks](Self::blocks) of every layer, in all chunks up to
    /// and including `last`. `None` if that holds for all layers.
    pub fn lowest_difference(&self, other: &Self, last: ChunkIndex) -> Option<LayerId> {
        let cuts = |end: &&ShrinkBoundary| blocks_before(end.from, last) < BLOCKS_PER_CHUNK as u16;
        let is_shared = |end| self.boundaries.contains(end) && other.boundaries.contains(end);
        if !self.boundaries.iter().chain(&other.boundaries).filter(cuts).all(is_shared) {
            return Some(LayerId(0));
        }
        // Membership changes only where a range starts or ends.
        let ranges = self.ranges.iter().chain(&other.ranges);
        let edges = ranges.flat_map(|(first, last)| [*first, LayerId(last.0.saturating_add(1))]);
        edges.filter(|layer| self.contains(*layer) != other.contains(*layer)).min()
    }

    fn contains(&self, layer: LayerId) -> bool {
        let at = self.ranges.partition_point(|(first, _)| *first > layer);
        self.ranges.get(at).is_some_and(|(_, last)| layer <= *last)
    }
}

const fn run_of(layer: LayerId) -> u32 {
    layer.0 / RUN_LENGTH
}

/// Returns how many blocks of the chunk `chunk` start before volume offset `at`.
fn blocks_before(at: ByteOffset, chunk: ChunkIndex) -> u16 {
    let start = chunk.0.saturating_mul(u64::from(CHUNK_SIZE));
    at.0.saturating_sub(start).div_ceil(u64::from(BLOCK_SIZE)).min(u64::from(BLOCKS_PER_CHUNK)) as u16
}

mod data_plane_encoding;
#[cfg(test)]
mod tests;
