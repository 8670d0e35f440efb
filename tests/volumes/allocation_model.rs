//! A model of the space that a volume with snapshots allocates.
//!
//! Until its first snapshot a volume allocates whole chunks, and afterwards single blocks. A whole chunk shrinks to its
//! blocks when it is merged with later changes of the same chunk.

use std::collections::{BTreeMap, BTreeSet};

use crate::kit::io::{BLOCK, MIB};

pub(crate) const BLOCKS_PER_CHUNK: u64 = MIB / BLOCK;

/// In the test's space model, the blocks that one snapshot, or the live volume, stores for one chunk.
#[derive(Clone, Debug, Default)]
struct Part {
    data: BTreeSet<u64>,
    /// Trimmed blocks, which hide the data of older snapshots.
    zeros: BTreeSet<u64>,
    is_whole_chunk: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Chain {
    /// The names of the volume's snapshots, oldest first.
    pub(crate) snapshots: Vec<String>,
    /// The blocks that each snapshot stores, and lastly those of the live volume, keyed by chunk.
    layers: Vec<BTreeMap<u64, Part>>,
    had_snapshots: bool,
    has_first_layer: bool,
}

impl Chain {
    pub(crate) fn new() -> Self {
        Self { snapshots: Vec::new(), layers: vec![BTreeMap::new()], had_snapshots: false, has_first_layer: true }
    }

    pub(crate) fn allocated(&self) -> u64 {
        let parts = self.layers.iter().flat_map(BTreeMap::values);
        parts.map(|part| if part.is_whole_chunk { MIB } else { part.data.len() as u64 * BLOCK }).sum()
    }

    /// The fewest bytes that a replica allocates after a full resync. Once the first snapshot is deleted, a resync
    /// stores only the written blocks of a chunk instead of the whole chunk.
    pub(crate) fn allocated_if_backfilled(&self) -> u64 {
        let parts = self.layers.iter().flat_map(BTreeMap::values);
        if self.has_first_layer { self.allocated() } else { parts.map(|part| part.data.len() as u64 * BLOCK).sum() }
    }

    pub(crate) fn freed_by_deleting(&self, snapshot: usize) -> u64 {
        let mut after = self.clone();
        after.delete(snapshot);
        self.allocated() - after.allocated()
    }

    pub(crate) fn change(&mut self, blocks: std::ops::Range<u64>, is_trim: bool) {
        let head = self.layers.last_mut().unwrap();
        for block in blocks {
            let part = head.entry(block / BLOCKS_PER_CHUNK).or_default();
            let had_data = part.data.remove(&block);
            part.zeros.remove(&block);
            if is_trim { &mut part.zeros } else { &mut part.data }.insert(block);
            let is_change = had_data || !is_trim;
            part.is_whole_chunk = !self.had_snapshots || part.is_whole_chunk && !is_change;
        }
        self.prune();
    }

    pub(crate) fn take_snapshot(&mut self, name: String) {
        self.snapshots.push(name);
        self.layers.push(BTreeMap::new());
        self.had_snapshots = true;
    }

    pub(crate) fn delete(&mut self, snapshot: usize) -> String {
        self.has_first_layer &= snapshot > 0;
        for (chunk, lower) in self.layers.remove(snapshot) {
            let merge = |upper: &mut Part| {
                let data: Vec<u64> = lower.data.difference(&upper.zeros).copied().collect();
                upper.zeros.extend(lower.zeros.difference(&upper.data));
                upper.data.extend(data);
            };
            self.layers[snapshot].entry(chunk).and_modify(merge).or_insert_with(|| lower.clone());
        }
        self.prune();
        self.snapshots.remove(snapshot)
    }

    /// Drops from the space model the trim markers that hide no older data, and chunks without blocks.
    fn prune(&mut self) {
        let mut below: BTreeSet<u64> = BTreeSet::new();
        for layer in &mut self.layers {
            layer.values_mut().for_each(|part| part.zeros.retain(|block| below.contains(block)));
            layer.retain(|_, part| !part.data.is_empty() || !part.zeros.is_empty());
            below.extend(layer.values().flat_map(|part| &part.data));
        }
    }
}
