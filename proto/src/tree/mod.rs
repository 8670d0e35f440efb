//! The layers of a tree of volumes: which of them a volume sees, and which count as one since a snapshot went.
//!
//! The MDM changes a tree, servers and tests only read it. All of it is pure data.
//!
//! **Invariants:** a layer's number is higher than those of all layers below it, and is never given twice. What a layer that went
//! counts as is never forgotten (L12), because a copy that was away for long still has blocks under its number. A number that a
//! tree does not know is newer than the tree.

mod message;
mod moving;

use std::collections::BTreeSet;

pub use self::moving::Move;
use crate::{
    geometry::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE},
    ids::{ByteOffset, ChunkIndex, LayerId},
};

/// Numbers of a run. A volume takes its next layers from its own run, so those of them that went are neighbours and one note.
pub const RUN: u32 = 4096;
/// Living layers on the way from a head to the root: a read may have to look at each.
pub const MAX_WAY: usize = 127;
/// Notes of layers that went, and ends. A tree that has more takes no new runs.
pub const MAX_NOTES: usize = 4096;

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tree {
    /// Runs that have begun: the next one has this number.
    pub runs: u32,
    /// Runs below this one are not gone on with: a restored MDM may have forgotten numbers that were given in them.
    pub since: u32,
    /// In rising order.
    pub live: Vec<Node>,
    /// In rising order, without overlaps.
    pub gone: Vec<Gone>,
    /// In rising order of `under`.
    pub ends: Vec<End>,
}

/// A living layer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Node {
    /// Its number.
    pub layer: LayerId,
    /// What is seen where it has nothing; none: zeros.
    pub below: Option<LayerId>,
}

/// Layers that went.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gone {
    /// The lowest number.
    pub first: LayerId,
    /// The highest.
    pub last: LayerId,
    /// The living layer that they count as; none: they are of nobody.
    pub into: Option<LayerId>,
}

/// A volume shrank: who sees the layer `under` sees nothing of lower layers from there on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct End {
    /// The first layer after the volume shrank.
    pub under: LayerId,
    /// The size it had then, whole blocks.
    pub from: ByteOffset,
}

/// What a layer's number stands for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Counts {
    /// For this living layer.
    As(LayerId),
    /// For nothing that anybody sees.
    OfNobody,
    /// The tree is older than the layer.
    Newer,
}

/// Why a tree does not grow. Nothing has changed then.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Full {
    /// Nothing can stand on a layer that went.
    #[error("layer {layer} is not alive")]
    NotAlive {
        /// Which.
        layer: LayerId,
    },
    /// Too many snapshots lie below.
    #[error("{MAX_WAY} layers lie on one another already")]
    Deep,
    /// Too much is known of layers that went.
    #[error("the tree has {MAX_NOTES} notes of layers that went")]
    Notes,
    /// There are no more numbers.
    #[error("all numbers of layers were given")]
    Numbers,
}

/// One step by which a copy of a place comes closer to the tree. It changes nothing that anybody sees (L11).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Merge {
    /// This layer goes.
    pub from: LayerId,
    /// This one takes the blocks that it says nothing about; none: they are of nobody.
    pub into: Option<LayerId>,
    /// Blocks of the place from this one on are not taken: they are behind an end.
    pub end: u16,
}

/// What a head sees.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// First and last numbers, newest first.
    ranges: Vec<(LayerId, LayerId)>,
    ends: Vec<End>,
}

impl Default for Tree {
    fn default() -> Self {
        Self::new()
    }
}

impl Tree {
    /// Of one volume, whose head is layer 0.
    pub fn new() -> Self {
        let root = Node { layer: LayerId(0), below: None };
        Self { runs: 1, since: 0, live: vec![root], gone: Vec::new(), ends: Vec::new() }
    }

    /// A new head on a living layer. It has the next number if nothing else took that; a clone finds it taken and begins a run.
    ///
    /// # Errors
    /// When there is no room for it.
    pub fn grow(&mut self, below: LayerId) -> Result<LayerId, Full> {
        self.grow_within(below, MAX_WAY)
    }

    /// [`Self::grow`] with another limit, for layers that join the one below as soon as a shrink or a move is over.
    ///
    /// # Errors
    /// When there is no room for it.
    pub fn grow_within(&mut self, below: LayerId, longest_way: usize) -> Result<LayerId, Full> {
        if self.node(below).is_none() {
            return Err(Full::NotAlive { layer: below });
        }
        if self.way(below).count() >= longest_way {
            return Err(Full::Deep);
        }
        let next = below.0.checked_add(1).map(LayerId).filter(|next| next.0 % RUN != 0 && run_of(*next) >= self.since);
        let layer = match next.filter(|next| self.counts(*next) == Counts::Newer) {
            Some(next) => next,
            None if self.gone.len() + self.ends.len() >= MAX_NOTES => return Err(Full::Notes),
            None => {
                let first = self.runs.checked_mul(RUN).ok_or(Full::Numbers)?;
                self.runs += 1;
                LayerId(first)
            }
        };
        let at = self.live.partition_point(|node| node.layer < layer);
        self.live.insert(at, Node { layer, below: Some(below) });
        Ok(layer)
    }

    /// Who sees this living layer sees nothing of lower ones from there on.
    ///
    /// # Errors
    /// When there is no room for it.
    pub fn shrink(&mut self, under: LayerId, from: ByteOffset) -> Result<(), Full> {
        if self.node(under).is_none() {
            return Err(Full::NotAlive { layer: under });
        }
        if self.gone.len() + self.ends.len() >= MAX_NOTES {
            return Err(Full::Notes);
        }
        let at = self.ends.partition_point(|end| end.under <= under);
        self.ends.insert(at, End { under, from });
        Ok(())
    }

    /// Lets go of layers that nobody has as head any more, as far as that is possible: one with nothing on it is of nobody, and
    /// one with a single layer on it counts as that one.
    pub fn settle(&mut self, has: &BTreeSet<LayerId>) {
        while let Some((node, into)) = self.live.iter().find_map(|node| Some((*node, self.fate(node, has)?))) {
            self.live.retain(|other| other.layer != node.layer);
            for other in self.live.iter_mut().filter(|other| other.below == Some(node.layer)) {
                other.below = node.below;
            }
            for gone in self.gone.iter_mut().filter(|gone| gone.into == Some(node.layer)) {
                gone.into = into;
            }
            let at = self.gone.partition_point(|gone| gone.first < node.layer);
            self.gone.insert(at, Gone { first: node.layer, last: node.layer, into });
        }
        self.close_runs();
        self.gone.dedup_by(|next, gone| {
            let joins = gone.last.0.checked_add(1) == Some(next.first.0) && gone.into == next.into;
            if joins {
                gone.last = next.last;
            }
            joins
        });
        let ends = std::mem::take(&mut self.ends);
        let matters = |end: &End| {
            // Who sees it sees a later one as well that hides more.
            let hidden = |later: &&End| later.under > end.under && later.from <= end.from;
            let counts = self.counts(end.under);
            counts != Counts::OfNobody && !ends.iter().filter(hidden).any(|later| self.counts(later.under) == counts)
        };
        self.ends = ends.iter().filter(|end| matters(end)).copied().collect();
    }

    /// Some if a layer can go, with what it counts as from then on.
    fn fate(&self, node: &Node, has: &BTreeSet<LayerId>) -> Option<Option<LayerId>> {
        if has.contains(&node.layer) {
            return None;
        }
        let mut above = self.live.iter().filter(|other| other.below == Some(node.layer));
        match (above.next(), above.next()) {
            (Some(_), Some(_)) => None,
            (only, _) => Some(only.map(|only| only.layer)),
        }
    }

    /// Nobody takes numbers from a run in which nothing lives, so its last note may have the rest of them: it is a neighbour of the
    /// next run's then. Without that each clone that comes and goes would leave a note for ever.
    fn close_runs(&mut self) {
        for index in 0..self.gone.len() {
            let last = self.gone[index].last;
            let run = run_of(last);
            let end = LayerId(run * RUN + (RUN - 1));
            let follows = self.gone.get(index + 1).is_some_and(|next| next.first <= end);
            let lives = self.live.iter().any(|node| run_of(node.layer) == run);
            if run >= self.since && !follows && !lives {
                self.gone[index].last = end;
            }
        }
    }

    /// What a number stands for.
    pub fn counts(&self, layer: LayerId) -> Counts {
        if self.node(layer).is_some() {
            return Counts::As(layer);
        }
        let at = self.gone.partition_point(|gone| gone.last < layer);
        match self.gone.get(at).filter(|gone| gone.first <= layer) {
            Some(Gone { into: Some(into), .. }) => Counts::As(*into),
            Some(Gone { into: None, .. }) => Counts::OfNobody,
            None => Counts::Newer,
        }
    }

    /// What is seen from a living layer.
    pub fn view(&self, head: LayerId) -> View {
        let way: BTreeSet<_> = self.way(head).collect();
        let gone = self.gone.iter().filter(|gone| gone.into.is_some_and(|into| way.contains(&into)));
        let mut ranges: Vec<_> = gone.map(|gone| (gone.first, gone.last)).collect();
        ranges.extend(way.iter().map(|layer| (*layer, *layer)));
        ranges.sort_unstable_by(|a, b| b.cmp(a));
        ranges.dedup_by(|lower, upper| {
            let joins = lower.1.0 + 1 == upper.0.0;
            if joins {
                upper.0 = lower.0;
            }
            joins
        });
        let mut view = View { ranges, ends: Vec::new() };
        view.ends = self.ends.iter().filter(|end| view.has(end.under)).copied().collect();
        view
    }

    /// What a copy can do next about a place that has these layers, in rising order; none: it is as the tree says.
    pub fn next_merge(&self, present: &[LayerId], place: ChunkIndex) -> Option<Merge> {
        present.iter().enumerate().find_map(|(index, from)| {
            let living = match self.counts(*from) {
                Counts::Newer => return None,
                Counts::OfNobody => return Some(Merge { from: *from, into: None, end: 0 }),
                Counts::As(living) => living,
            };
            let same = |layer: &LayerId| self.counts(*layer) == Counts::As(living);
            // Ends of others, who saw this layer, too, do not count.
            let ends = self.ends.iter().filter(|end| end.under > *from && same(&end.under));
            let end_in = |end: &End| blocks_before(end.from, place);
            if let Some(into) = present[index + 1..].iter().find(|layer| same(layer)) {
                let end = ends.filter(|end| end.under <= *into).map(end_in).min().unwrap_or(BLOCKS_PER_CHUNK as u16);
                return Some(Merge { from: *from, into: Some(*into), end });
            }
            // Alone, it keeps its number, unless something of it is behind an end.
            let cuts: Vec<_> = ends.filter(|end| end_in(end) < BLOCKS_PER_CHUNK as u16).collect();
            let end = cuts.iter().map(|end| end_in(end)).min()?;
            Some(Merge { from: *from, into: cuts.last().map(|end| end.under), end })
        })
    }

    /// The layer that a living one stands on.
    pub fn below(&self, layer: LayerId) -> Option<LayerId> {
        self.node(layer)?.below
    }

    fn node(&self, layer: LayerId) -> Option<&Node> {
        self.live.binary_search_by_key(&layer, |node| node.layer).ok().map(|at| &self.live[at])
    }

    /// The living layers from this one down to the root.
    fn way(&self, from: LayerId) -> impl Iterator<Item = LayerId> {
        std::iter::successors(self.node(from), |node| self.node(node.below?)).map(|node| node.layer)
    }
}

impl View {
    /// Whether what a layer has at this byte of the volume can be seen, if no newer layer hides it.
    pub fn sees(&self, layer: LayerId, at: ByteOffset) -> bool {
        self.has(layer) && !self.ends.iter().any(|end| end.under > layer && end.from <= at)
    }

    /// How many blocks of a place can be seen of a layer: the first ones.
    pub fn blocks(&self, layer: LayerId, place: ChunkIndex) -> u16 {
        if !self.has(layer) {
            return 0;
        }
        let ends = self.ends.iter().filter(|end| end.under > layer);
        ends.map(|end| blocks_before(end.from, place)).min().unwrap_or(BLOCKS_PER_CHUNK as u16)
    }

    fn has(&self, layer: LayerId) -> bool {
        let at = self.ranges.partition_point(|(first, _)| *first > layer);
        self.ranges.get(at).is_some_and(|(_, last)| layer <= *last)
    }
}

const fn run_of(layer: LayerId) -> u32 {
    layer.0 / RUN
}

/// How many blocks of a place begin before this byte of the volume.
fn blocks_before(at: ByteOffset, place: ChunkIndex) -> u16 {
    let start = place.0.saturating_mul(u64::from(CHUNK_SIZE));
    at.0.saturating_sub(start).div_ceil(u64::from(BLOCK_SIZE)).min(u64::from(BLOCKS_PER_CHUNK)) as u16
}

mod sent;
#[cfg(test)]
mod tests;
