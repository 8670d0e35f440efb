//! The totals of each PG of a coded pool. The index keeps them up to date, so that no report needs a walk.

use std::collections::BTreeMap;

use pflex_erasure::Scheme;
use pflex_proto::ids::PgId;

use super::shard_stack::owner_pg;
use crate::store::{ChunkSummary, Store};

/// Fractions of a block are counted in these parts.
const PARTS: u64 = 1 << 16;

/// The durable blocks of one PG on this device. Those of a shard PG are all local.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PgUsage {
    /// The data blocks whose bytes are on this device.
    pub local_blocks: u64,
    /// The data blocks that are in stripes.
    pub coded_blocks: u64,
    /// The number of those stripes.
    pub stripes: u64,
    /// What they take on each holder.
    pub stripe_widths: u64,
    stripe_blocks: u64,
    /// The share of `stripe_widths` that is not dead, in [`PARTS`].
    live_widths: u64,
}

/// The totals of the PGs that have blocks.
#[derive(Debug, Default)]
pub(in crate::store) struct UsageTable(BTreeMap<PgId, PgUsage>);

impl PgUsage {
    /// Returns the blocks that are still in stripes, but in no layer.
    pub const fn dead_blocks(&self) -> u64 {
        self.stripe_blocks.saturating_sub(self.coded_blocks)
    }

    /// Returns what each holder would store if everything were sealed. Coded blocks count at their stripes' ratio.
    pub const fn sealed_width(&self, scheme: Scheme) -> u64 {
        (self.live_widths + self.local_blocks * PARTS / scheme.data_shards() as u64).div_ceil(PARTS)
    }
}

impl UsageTable {
    pub(in crate::store) fn add(&mut self, summary: &ChunkSummary) {
        self.change(summary, u64::saturating_add);
    }

    pub(in crate::store) fn subtract(&mut self, summary: &ChunkSummary) {
        self.change(summary, u64::saturating_sub);
    }

    fn change(&mut self, summary: &ChunkSummary, apply: fn(u64, u64) -> u64) {
        let (usage, total) = (summary.usage(), self.0.entry(summary.pg).or_default());
        let [local, coded, blocks, widths] =
            [usage.local_blocks, usage.coded_blocks, usage.stripe_blocks, usage.stripe_widths].map(u64::from);
        *total = PgUsage {
            local_blocks: apply(total.local_blocks, local),
            coded_blocks: apply(total.coded_blocks, coded),
            stripes: apply(total.stripes, summary.stripe_count().into()),
            stripe_widths: apply(total.stripe_widths, widths),
            stripe_blocks: apply(total.stripe_blocks, blocks),
            live_widths: apply(total.live_widths, (widths * coded * PARTS).checked_div(blocks).unwrap_or(0)),
        };
        if *total == PgUsage::default() {
            self.0.remove(&summary.pg);
        }
    }
}

impl Store {
    /// Starts keeping the totals, which replicated pools do not pay for. A device with stripes does from its opening.
    pub fn count_usage(&mut self) {
        self.chunks.index.count_usage();
    }

    pub(in crate::store) fn count_usage_if_coded(&mut self) {
        if self.superblock.coded {
            self.count_usage();
        }
    }

    /// Returns the totals of a PG or shard PG; none before [`Self::count_usage`].
    pub fn usage(&self, pg: PgId) -> PgUsage {
        self.chunks.index.usage().and_then(|table| table.0.get(&pg)).copied().unwrap_or_default()
    }

    /// Iterates in order over the PGs that have shards here, with the blocks of those.
    pub fn shard_blocks(&self) -> impl Iterator<Item = (PgId, u64)> {
        let all = self.chunks.index.usage().into_iter().flat_map(|table| &table.0);
        all.filter(|(pg, _)| owner_pg(**pg) != **pg).map(|(pg, usage)| (owner_pg(*pg), usage.local_blocks))
    }
}
