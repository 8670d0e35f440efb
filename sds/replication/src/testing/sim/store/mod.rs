//! A model of one device's store for one PG: applied state, durable state, and what survives a crash.

mod coded;
mod digests;
pub(super) mod layers;
pub(super) mod reads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use pflex_erasure::StripeHeader;
use pflex_proto::ids::{ChunkId, LayerId, Sequence, Version, VolatilityId};
use pflex_proto::layer_tree::{Tree, View};

use super::rng::Rng;
use crate::{
    BlockRun, ChunkDelta, ChunkEntry, ChunkRange, Effect, EffectTicket, Extent, ListCursor, OrderedWrite, Recovered,
    RunContent, Space, VersionPage, WriteKind, operations::OperationTable, testing::bugs::Bug,
};
use layers::{Layers, blocks_of, stack_of};

/// The number of blocks in a chunk of the simulated store.
pub(super) const BLOCKS: usize = 4;
/// The size in bytes of a block of the simulated store.
pub(super) const BLOCK: u32 = 4096;

/// The data of a simulated read or write: one number stands for each block's content.
pub(super) type Data = Vec<u64>;

/// A simulated block value with this bit set reads as zeros.
pub(super) const ZEROS: u64 = 1 << 41;

/// Returns whether a client that reads `value` sees zeros.
pub(super) const fn is_zeros(value: u64) -> bool {
    value == 0 || value & ZEROS != 0
}

#[derive(Clone, Default, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    /// The chunk's version; `None` while it is only partly resynced.
    pub(super) version: Option<Version>,
    pub(super) blocks: [u64; BLOCKS],
    /// A simulated chunk's snapshot layers above the base layer, in simulations with snapshots.
    pub(super) above: Layers,
}

/// The contents of a simulated store, either as applied in memory or as durable on disk.
#[derive(Clone, Default)]
pub(super) struct Image {
    pub(super) chunks: BTreeMap<ChunkId, Chunk>,
    pub(super) operations: OperationTable,
    pub(super) watermark: Sequence,
    watermark_volatility: VolatilityId,
    pub(super) floor: Sequence,
    /// The simulated store's unreadable blocks; their stored checksums are still known.
    pub(super) bad: BTreeSet<(ChunkId, usize)>,
    /// The stripes that coded blocks have ever named, by their tags (see `coded`).
    headers: BTreeMap<u64, Arc<StripeHeader>>,
}

/// The simulator's in-memory model of one PG replica's store.
#[derive(Default)]
pub(super) struct PgStore {
    pub(super) applied: Image,
    pub(super) durable: Image,
    queue: VecDeque<(EffectTicket, Effect<Data>, VolatilityId)>,
    /// The new chunks for which the simulated store has reserved space.
    pub(super) reserved: BTreeSet<ChunkId>,
    /// The blocks that the simulated store has reserved space for; `taken` are those released for the next write.
    pub(super) reserved_slots: u32,
    pub(super) taken: u32,
    /// The space held in advance; `drawn` is what was released from it for the next write.
    pub(super) granted: Space,
    pub(super) drawn: Space,
    /// The ticket of the first store change that failed; neither it nor later ones are executed.
    pub(super) failed: Option<EffectTicket>,
    /// The PG's configuration row is on disk. Without it, the data is a partly deleted replica (safety rule S19).
    pub(super) row: bool,
    /// The number of a stale replica's chunks that garbage collection has deleted from the simulated store.
    pub(super) dropped: usize,
}

impl Image {
    fn apply(&mut self, effect: &Effect<Data>, volatility: VolatilityId) {
        match effect.clone() {
            Effect::Apply { write, watermark, .. } => {
                self.raise_watermark(watermark, volatility);
                self.write(&write);
            }
            Effect::FixChunk { chunk, delta, operations, .. } => {
                self.operations.replace_chunk(chunk, &operations);
                self.put(chunk, &delta);
                self.version(chunk, delta.version);
            }
            Effect::MarkUnsynced { chunk, .. } => self.chunks.entry(chunk).or_default().version = None,
            Effect::WriteBlocks { chunk, delta, .. } => self.put(chunk, &delta),
            Effect::SetVersion { chunk, version, .. } => self.version(chunk, version),
            Effect::Repair { chunk, live_layer, extent, data, .. } if live_layer.tree.is_some() => {
                self.repair(chunk, &live_layer, extent, &data)
            }
            Effect::Repair { chunk, extent, data, .. } => {
                let first_block = (extent.offset / BLOCK) as u16;
                let layer = LayerId(0);
                let blocks = data.len() as u16;
                let content = RunContent::Data(data);
                self.blocks(chunk, &[BlockRun { layer, first_block, blocks, content }]);
            }
            Effect::ReplaceOperations { operations, watermark, last, .. } => {
                self.operations.replace(&operations);
                self.floor = self.floor.max(last);
                self.watermark = watermark;
                self.watermark_volatility = volatility;
            }
            other => panic!("not a store change: {other:?}"),
        }
    }

    /// Raises the persisted watermark: the write sequence up to which in-sync replicas are identical.
    pub(super) fn raise_watermark(&mut self, watermark: Sequence, volatility: VolatilityId) {
        if watermark >= self.watermark {
            self.watermark = watermark;
            self.watermark_volatility = volatility;
        }
    }

    /// Remembers the highest sequence even after its chunk and operation are gone, as the real store does.
    fn remember(&mut self, version: Option<Version>) {
        self.floor = self.floor.max(version.unwrap_or(Version::ZERO).sequence);
    }

    fn write(&mut self, write: &OrderedWrite<Data>) {
        self.operations.record(write);
        self.remember(Some(write.version));
        let chunk =
            self.chunks.entry(write.chunk).or_insert(Chunk { version: Some(Version::ZERO), ..Chunk::default() });
        let first = (write.extent.offset / BLOCK) as usize;
        for block in 0..(write.extent.length / BLOCK) as usize {
            let value = match &write.kind {
                WriteKind::Data(data) => Some(data[block]),
                WriteKind::Zeroes => Some(0),
                WriteKind::Coded(blocks) => coded::cell(&mut self.headers, blocks, first + block),
            };
            let Some(value) = value else { continue };
            self.bad.remove(&(ChunkId { layer: write.layer, ..write.chunk }, first + block));
            chunk.put(write.layer, first + block, Some(value));
        }
        // A partly resynced chunk stays without a version: one write does not validate its other blocks.
        if chunk.version.is_some() {
            chunk.version = Some(write.version);
        }
    }

    fn put(&mut self, id: ChunkId, image: &ChunkDelta<Data>) {
        match &image.tree {
            Some(tree) => self.put_layers(id, image, tree),
            None => self.blocks(id, &image.runs),
        }
    }

    fn blocks(&mut self, id: ChunkId, runs: &[BlockRun<Data>]) {
        let chunk = self.chunks.entry(id).or_default();
        for run in runs {
            for block in 0..usize::from(run.blocks) {
                self.bad.remove(&(id, usize::from(run.first_block) + block));
                let value = run.content.data().map_or(0, |data| data[block]);
                chunk.blocks[usize::from(run.first_block) + block] = value;
            }
        }
    }

    fn version(&mut self, chunk: ChunkId, version: Option<Version>) {
        self.remember(version);
        match version {
            Some(version) => self.chunks.entry(chunk).or_default().version = Some(version),
            None => {
                self.chunks.remove(&chunk);
                self.bad.retain(|(of, _)| stack_of(*of) != chunk);
            }
        }
    }

    pub(super) fn recovered(&self) -> Recovered {
        let operations = self.operations.snapshot();
        let chunks = self.chunks.values().filter_map(|chunk| chunk.version);
        let executed = operations.entries.iter().map(|entry| entry.version);
        let highest = chunks.chain(executed).map(|version| version.sequence).max().unwrap_or_default();
        let highest = super::aging::highest(highest.max(self.floor));
        Recovered { highest, watermark: self.watermark, watermark_volatility: self.watermark_volatility, operations }
    }
}

/// Returns the chunk that a store operation changes; `None` if it applies to the whole PG.
pub(super) fn affected_chunk(effect: &Effect<Data>) -> Option<ChunkId> {
    match effect {
        Effect::Apply { write, .. } => Some(write.chunk),
        Effect::FixChunk { chunk, .. }
        | Effect::MarkUnsynced { chunk, .. }
        | Effect::WriteBlocks { chunk, .. }
        | Effect::Repair { chunk, .. }
        | Effect::SetVersion { chunk, .. } => Some(*chunk),
        _ => None,
    }
}

impl PgStore {
    /// Applies a change, or fails it for lack of space if `fails`. Returns whether this is the first failure.
    pub(super) fn change(
        &mut self,
        ticket: EffectTicket,
        effect: Effect<Data>,
        volatility: VolatilityId,
        fails: bool,
    ) -> bool {
        if let Effect::Repair { chunk, version, .. } = &effect
            && self.version(*chunk) != Some(*version)
            && !Bug::RepairFromOtherVersion.is_planted()
        {
            return false;
        }
        // Changes that the simulated store accepted before it failed one still reach the disk.
        if let Effect::ClearFailure { .. } = effect {
            self.failed = None;
            return false;
        }
        if self.failed.is_some() {
            return false;
        }
        if fails {
            self.failed = Some(ticket);
            return true;
        }
        if let Effect::Apply { .. } | Effect::WriteBlocks { .. } | Effect::FixChunk { .. } = &effect
            && let Some(chunk) = affected_chunk(&effect)
        {
            self.reserved.remove(&chunk);
        }
        self.applied.apply(&effect, volatility);
        self.queue.push_back((ticket, effect, volatility));
        false
    }

    /// Merges the layers of a chunk stack without pending changes, in one crash-atomic record. Returns whether anything
    /// changed.
    pub(super) fn merge(&mut self, chunk: ChunkId, tree: &Tree) -> bool {
        if !self.is_idle(chunk) || self.version(chunk).is_none() {
            return false;
        }
        [&mut self.applied, &mut self.durable].map(|image| image.merge(chunk, tree))[0]
    }

    /// Persists the PG's committed sequence number in the simulated store if no changes are pending.
    pub(super) fn flush_if_idle(&mut self) {
        if self.queue.is_empty() {
            self.durable.raise_watermark(self.applied.watermark, self.applied.watermark_volatility);
        }
    }

    /// Reverts the store to an earlier disk image.
    pub(super) fn restore(&mut self, image: Image) {
        debug_assert!(self.queue.is_empty(), "the device is powered off");
        self.applied = image.clone();
        self.durable = image;
    }

    /// Returns whether the store is rejecting changes after a failure.
    pub(super) fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// Makes all changes up to `through` durable. Returns `None` if that ticket or an earlier one failed.
    pub(super) fn flush(&mut self, through: EffectTicket) -> Option<EffectTicket> {
        while self.queue.front().is_some_and(|(ticket, ..)| *ticket <= through) {
            let (_, effect, volatility) = self.queue.pop_front().expect("just seen");
            self.durable.apply(&effect, volatility);
        }
        self.failed.is_none_or(|failed| through < failed).then_some(through)
    }

    pub(super) fn flush_all(&mut self) {
        while let Some((_, effect, volatility)) = self.queue.pop_front() {
            self.durable.apply(&effect, volatility);
        }
    }

    /// Simulates a power loss. A random prefix of each chunk's unflushed changes survives; a PG-wide change survives
    /// only if all earlier changes did.
    pub(super) fn crash(&mut self, rng: &mut Rng) {
        let mut lost: Vec<ChunkId> = Vec::new();
        let mut all = true;
        for (_, effect, volatility) in std::mem::take(&mut self.queue) {
            match affected_chunk(&effect) {
                Some(chunk) if lost.contains(&chunk) => {}
                Some(chunk) if rng.percent(30) => {
                    lost.push(chunk);
                    all = false;
                    // Block writes into a partly resynced chunk need not be atomic, so a crash may tear them.
                    if let Effect::WriteBlocks { ticket, chunk, mut delta } = effect
                        && rng.percent(50)
                    {
                        delta.runs.truncate(1);
                        self.durable.apply(&Effect::WriteBlocks { ticket, chunk, delta }, volatility);
                    }
                }
                Some(_) => self.durable.apply(&effect, volatility),
                None if all => self.durable.apply(&effect, volatility),
                None => {}
            }
        }
        self.applied = self.durable.clone();
        self.reserved.clear();
        self.reserved_slots = 0;
        self.taken = 0;
        self.granted = Space::NONE;
        self.failed = None;
    }

    /// Reads a range of a chunk from the simulated store; `None` if any of its blocks is unreadable.
    pub(super) fn read(&self, chunk: ChunkId, view: Option<&View>, extent: Extent) -> Option<Data> {
        let (blocks, is_readable) = match (view, self.applied.chunks.get(&chunk)) {
            (Some(view), Some(copy)) => {
                let seen = copy.visible(view, chunk.index);
                (seen, !self.sees_bad(chunk, &seen, extent))
            }
            (_, _) => (self.blocks(chunk), self.unreadable(chunk, extent).is_empty()),
        };
        is_readable.then(|| blocks[blocks_of(extent)].to_vec())
    }

    pub(super) fn unreadable(&self, chunk: ChunkId, extent: Extent) -> Vec<u16> {
        let first = (extent.offset / BLOCK) as usize;
        let end = first + (extent.length / BLOCK) as usize;
        let bad = self.applied.bad.range((chunk, first)..(chunk, end));
        bad.map(|(_, block)| *block as u16).collect()
    }

    pub(super) fn version(&self, chunk: ChunkId) -> Option<Version> {
        self.applied.chunks.get(&chunk)?.version
    }

    /// Returns whether the simulated store has no change to this chunk waiting to become durable.
    pub(super) fn is_idle(&self, chunk: ChunkId) -> bool {
        !self.queue.iter().any(|(_, effect, _)| affected_chunk(effect).is_none_or(|of| of == chunk))
    }

    /// Returns whether this block has durable data that a media error could destroy.
    pub(super) fn can_lose(&self, chunk: ChunkId, block: usize) -> bool {
        let written = self.applied.chunks.get(&chunk).is_some_and(|chunk| !is_zeros(chunk.blocks[block]));
        written && self.is_idle(chunk) && self.version(chunk).is_some()
    }

    /// Silently alters a simulated block's data, keeping its checksum valid, so that the replicas differ.
    pub(super) fn falsify(&mut self, chunk: ChunkId, block: usize) {
        for image in [&mut self.applied, &mut self.durable] {
            image.chunks.get_mut(&chunk).expect("the chunk exists").blocks[block] ^= 1 << 40;
        }
    }

    /// Returns whether this is a partly deleted replica: data without a persisted PG configuration.
    pub(super) fn is_partly_deleted(&self) -> bool {
        !self.row && (self.dropped > 0 || !self.applied.chunks.is_empty())
    }

    /// Deletes one chunk of a stale replica, unless a flush is pending. Returns `true` when nothing is left.
    pub(super) fn drop_some(&mut self) -> bool {
        if !self.queue.is_empty() {
            return false;
        }
        if let Some(chunk) = self.applied.chunks.keys().next().copied() {
            self.applied.version(chunk, None);
            self.durable.version(chunk, None);
            self.dropped += 1;
            return false;
        }
        self.applied = Image::default();
        self.durable = Image::default();
        self.dropped = 0;
        true
    }

    /// Makes a block of the simulated store unreadable, as a media error would.
    pub(super) fn corrupt(&mut self, chunk: ChunkId, block: usize) {
        self.applied.bad.insert((chunk, block));
        self.durable.bad.insert((chunk, block));
    }

    fn blocks(&self, chunk: ChunkId) -> [u64; BLOCKS] {
        self.applied.chunks.get(&chunk).map(|chunk| chunk.blocks).unwrap_or_default()
    }

    /// Lists a page that examines at most `limit` chunks.
    pub(super) fn list(&self, above: Option<Sequence>, range: ChunkRange, limit: usize) -> VersionPage {
        let chunks = self.applied.chunks.iter().filter(|(chunk, _)| range.contains(**chunk));
        let mut entries: Vec<_> =
            chunks.take(limit).map(|(chunk, state)| ChunkEntry { chunk: *chunk, version: state.version }).collect();
        let examined = entries.len();
        let to = entries.get(limit - 1).map_or(range.to, |last| ListCursor::After(last.chunk));
        entries.retain(|entry| above.zip(entry.version).is_none_or(|(above, version)| version.sequence > above));
        VersionPage { range: ChunkRange { to, ..range }, entries, examined, pg_chunks: self.applied.chunks.len() }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::Epoch;

    use super::*;

    /// The model must match the real store here, or a replica loses a write that it reported durable (writeback seed
    /// 5378).
    #[test]
    fn changes_submitted_before_a_failure_become_durable() {
        let mut store = PgStore::default();
        let chunk = ChunkId::default();
        let version = Version { epoch: Epoch(1), sequence: Sequence(1) };
        let change = |n| Effect::SetVersion { ticket: EffectTicket(n), chunk, version: Some(version) };
        let mut submit = |n, effect, fails| store.change(EffectTicket(n), effect, VolatilityId(1), fails);
        assert!(!submit(1, change(1), false) && submit(2, change(2), true));
        submit(3, Effect::ClearFailure { ticket: EffectTicket(3) }, false);
        assert_eq!(store.flush(EffectTicket(3)), Some(EffectTicket(3)));
        assert_eq!(store.durable.chunks[&chunk].version, Some(version));
    }
}
