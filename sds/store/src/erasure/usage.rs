//! The totals of each PG of a coded pool. The index keeps them up to date, so that no report needs a walk.

use std::collections::BTreeMap;

use pflex_erasure::{Scheme, settled_blocks};
use pflex_proto::ids::{LayerId, PgId};

use super::shard_stack::owner_pg;
use crate::{ChunkSummary, Store};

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
    /// What the local blocks will take on the average holder, in [`PARTS`]. The store does not know the pool's scheme,
    /// so this has a figure for each.
    local_widths: [u64; Scheme::ALL.len()],
}

/// The totals of the PGs that have blocks.
#[derive(Debug, Default)]
pub(crate) struct UsageTable(BTreeMap<PgId, PgUsage>);

impl PgUsage {
    /// Returns the blocks that are still in stripes, but in no layer.
    pub const fn dead_blocks(&self) -> u64 {
        self.stripe_blocks.saturating_sub(self.coded_blocks)
    }

    /// Returns what the average holder will store once sealing is done. Coded blocks count at their stripes' ratio, and
    /// layers that are too small to seal with their replicas.
    pub fn sealed_width(&self, scheme: Scheme) -> u64 {
        let local = Scheme::ALL.into_iter().zip(self.local_widths).find(|(known, _)| *known == scheme);
        (self.live_widths + local.map_or(0, |(_, widths)| widths)).div_ceil(PARTS)
    }
}

impl UsageTable {
    pub(crate) fn add(&mut self, summary: &ChunkSummary) {
        self.change(summary, u64::saturating_add);
    }

    pub(crate) fn subtract(&mut self, summary: &ChunkSummary) {
        self.change(summary, u64::saturating_sub);
    }

    fn change(&mut self, summary: &ChunkSummary, apply: fn(u64, u64) -> u64) {
        let usage = summary.usage();
        let total = self.0.entry(summary.pg).or_default();
        let [local, coded, blocks, widths] =
            [usage.local_blocks, usage.coded_blocks, usage.stripe_blocks, usage.stripe_widths].map(u64::from);
        *total = PgUsage {
            local_blocks: apply(total.local_blocks, local),
            coded_blocks: apply(total.coded_blocks, coded),
            stripes: apply(total.stripes, summary.stripe_count().into()),
            stripe_widths: apply(total.stripe_widths, widths),
            stripe_blocks: apply(total.stripe_blocks, blocks),
            live_widths: apply(total.live_widths, (widths * coded * PARTS).checked_div(blocks).unwrap_or(0)),
            local_widths: std::array::from_fn(|at| {
                apply(total.local_widths[at], local_width(summary, Scheme::ALL[at]))
            }),
        };
        if *total == PgUsage::default() {
            self.0.remove(&summary.pg);
        }
    }
}

/// Estimates what a stack's local blocks will take on the average holder, in [`PARTS`]. The index has only the number
/// of local blocks. One for each dead coded block counts as an overwrite, and the rest as spread over the layers that
/// have no stripe.
fn local_width(summary: &ChunkSummary, scheme: Scheme) -> u64 {
    let usage = summary.usage();
    if usage.local_blocks == 0 {
        return 0;
    }
    let overwrites = usage.local_blocks.min(usage.stripe_blocks.saturating_sub(usage.coded_blocks));
    let layers = summary.upper_layer_count() + u32::from(summary.may_have(LayerId(0)));
    let new = usage.local_blocks - overwrites;
    let uncoded_layers = layers.saturating_sub(summary.stripe_count());
    u64::from(overwrites) * PARTS / scheme.data_shards() as u64
        + settled_blocks(scheme, new.into(), uncoded_layers.into()) * PARTS / scheme.total_shards() as u64
}

impl Store {
    /// Starts keeping the totals, which replicated pools do not pay for. A device with stripes does from its opening.
    pub fn count_usage(&mut self) {
        self.chunks.index.count_usage();
    }

    pub(crate) fn count_usage_if_coded(&mut self) {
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
