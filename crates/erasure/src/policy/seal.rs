//! Weighs the space that a seal frees against the blocks that it writes. All sizes are in blocks.

use std::time::Duration;

use crate::scheme::Scheme;
use crate::stripe::Compression;

/// A smaller gain does not pay for the k+m messages and records of a seal.
const MIN_GAIN: i64 = 4;
/// A seal writes at most this many blocks for each that it frees. So an idle pool wastes at most 1.6 %.
const MAX_COST_PER_GAIN: i64 = 64;
/// How long a layer rests before a seal that frees as much as it writes.
const MIN_SCORE: Duration = Duration::from_secs(30);

/// A pool's rules for sealing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealPolicy {
    /// The pool's scheme.
    pub scheme: Scheme,
    /// The pool's current setting.
    pub compression: Compression,
}

/// The counts of one layer, or their sums for a stack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LayerUsage {
    /// The data blocks whose bytes are on the replicas.
    pub local_blocks: u32,
    /// a: what those allocate on one replica. In layer 0, that is a whole unit.
    pub allocated_blocks: u32,
    /// The data blocks that are in stripes.
    pub coded_blocks: u32,
    /// All blocks of those stripes, the dead ones too.
    pub stripe_blocks: u32,
    /// s: the sum of those stripes' widths.
    pub stripe_widths: u32,
}

/// What the policy needs to know of a PG's holders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HolderSpace {
    /// The fullest holder has less than its [working space](crate::WorkingSpace::is_short) free.
    pub is_short: bool,
    /// The fullest holder is also a replica, so it stores the local blocks.
    pub fullest_is_replica: bool,
    /// A holder is down.
    pub any_is_down: bool,
}

/// How fast due layers are sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// As the pacer of background work allows.
    Paced,
    /// At full speed, and the highest score first. Only these seals may use the seal reserve (E18).
    Urgent,
}

impl SealPolicy {
    /// Returns whether to seal a layer whose stack was last written `age` ago, and how fast.
    pub fn decide(self, usage: LayerUsage, age: Duration, holders: HolderSpace) -> Option<Pace> {
        if holders.is_short {
            // A seal at a loss would take space that the admission of the data has not counted (E17).
            let relieves = self.freed_on_holder(usage, holders.fullest_is_replica) > 0 && self.gain(usage) >= 0;
            return relieves.then_some(Pace::Urgent);
        }
        let gain = self.gain(usage);
        let is_worth_it = gain >= MIN_GAIN && gain * MAX_COST_PER_GAIN >= self.cost(usage) as i64;
        (!holders.any_is_down && is_worth_it && self.score(usage, age) >= MIN_SCORE).then_some(Pace::Paced)
    }

    /// Returns what the layer takes on each holder once it is sealed. While the pool compresses, coded blocks count at
    /// their stripes' ratio, and local ones in full.
    pub fn sealed_width(self, usage: LayerUsage) -> u64 {
        let k = self.scheme.data_shards() as u64;
        let coded = u64::from(usage.coded_blocks);
        let stored = u64::from(usage.stripe_widths) * k;
        // Padding makes uncompressed stripes larger than their blocks, which is no ratio.
        let is_compressed = self.compression != Compression::None && stored < u64::from(usage.stripe_blocks);
        let coded = if is_compressed { (coded * stored).div_ceil(usage.stripe_blocks.into()) } else { coded };
        (u64::from(usage.local_blocks) + coded).div_ceil(k)
    }

    /// Returns what a seal writes to all holders.
    pub fn cost(self, usage: LayerUsage) -> u64 {
        self.sealed_width(usage) * self.scheme.total_shards() as u64
    }

    /// Returns what a seal frees in the whole pool. It is negative for a few blocks, whose replicas are smaller.
    pub fn gain(self, usage: LayerUsage) -> i64 {
        let replicas = self.scheme.parity_shards() as i64 + 1;
        let shards = i64::from(usage.stripe_widths) * self.scheme.total_shards() as i64;
        i64::from(usage.allocated_blocks) * replicas + shards - self.cost(usage) as i64
    }

    /// Returns what a seal frees on one holder. It is negative where the new shard is larger than what it replaces.
    pub fn freed_on_holder(self, usage: LayerUsage, is_replica: bool) -> i64 {
        let local = if is_replica { usage.allocated_blocks } else { 0 };
        i64::from(local) + i64::from(usage.stripe_widths) - self.sealed_width(usage) as i64
    }

    /// Returns gain / cost times `age`. It is zero without a gain, or without blocks to seal.
    pub fn score(self, usage: LayerUsage, age: Duration) -> Duration {
        let weighted = age.as_micros().saturating_mul(self.gain(usage).max(0) as u128);
        let micros = weighted.checked_div(self.cost(usage).into()).unwrap_or(0);
        Duration::from_micros(micros.try_into().unwrap_or(u64::MAX))
    }
}

/// Returns what new `blocks`, spread evenly over `layers`, take in the whole pool once the policy is done with them.
/// Each layer is padded to whole shards, or stays on the replicas if that is smaller.
pub fn settled_blocks(scheme: Scheme, blocks: u64, layers: u64) -> u64 {
    let k = scheme.data_shards() as u64;
    let m = scheme.parity_shards() as u64;
    let layers = layers.max(1);
    let of_layer = |blocks: u64| (blocks * (m + 1)).min(blocks.div_ceil(k) * (k + m));
    let each = blocks / layers;
    let larger = blocks % layers;
    of_layer(each) * (layers - larger) + of_layer(each + 1) * larger
}
