//! Estimates how long the rebuild of one device takes, from the PGs that it shares with each other device.

use std::{collections::BTreeMap, time::Duration};

use pflex_proto::{
    ids::{ByteCount, DeviceId},
    rebuild_policy::RebuildMode,
};

use crate::state::{feature, model::Pool};

/// What a device is assumed to supply to a rebuild, in bytes a second, unless the pool's policy limits that.
const ASSUMED_RATE: u64 = 200 << 20;

/// The rebuild of a pool's devices, each figure for the worst of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RebuildEstimate {
    /// The fewest devices with which a device shares its PGs.
    pub partners: u32,
    /// The time that the busiest partner needs to supply its part.
    pub time: Duration,
    /// The rate of each partner, in bytes a second, that the time is based on.
    pub rate: u64,
}

impl feature::Rebuild {
    /// Returns the estimate for a pool that holds `used` bytes; `None` if nothing could rebuild a device.
    pub fn estimate(&self, pool: &Pool, used: ByteCount) -> Option<RebuildEstimate> {
        // For each device and partner, the number of replicas or shards that the partner would supply.
        let mut supplied: BTreeMap<DeviceId, BTreeMap<DeviceId, u64>> = BTreeMap::new();
        for pg in self.pgs_of(pool.id) {
            for lost in pg.final_replicas() {
                let partners = supplied.entry(lost).or_default();
                let survivors = pg.final_replicas().filter(|device| *device != lost);
                let primary = pg.config.primary.filter(|primary| *primary != lost);
                for (at, partner) in survivors.enumerate() {
                    let supplies = match pool.erasure {
                        Some(scheme) => at < scheme.data_shards(),
                        None => primary.map_or(at == 0, |primary| primary == partner),
                    };
                    *partners.entry(partner).or_default() += u64::from(supplies);
                }
            }
        }
        let partners = supplied.values().map(BTreeMap::len).min().filter(|partners| *partners > 0)?;
        let most = supplied.values().flat_map(BTreeMap::values).max()?;
        let limit = Some(pool.rebuild.bytes_per_second).filter(|_| pool.rebuild.mode == RebuildMode::Limit);
        let rate = limit.filter(|limit| *limit > 0).map_or(ASSUMED_RATE, |limit| limit.min(ASSUMED_RATE));
        let bytes = (used.get() / u64::from(pool.pg_count) / pool.data_shards()).saturating_mul(*most);
        Some(RebuildEstimate { partners: partners as u32, time: Duration::from_secs(bytes.div_ceil(rate)), rate })
    }
}
