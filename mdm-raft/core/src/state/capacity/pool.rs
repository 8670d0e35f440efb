//! CAPACITY, USED and LEFT of a pool.
//!
//! - CAPACITY is what the pool holds once it is balanced, with each copy in another fault domain and without the spare
//!   space.
//! - USED is what one copy of its data allocates. Missing, partial and stale replicas do not change it.
//! - LEFT is what can be written, with the replicas where they are now, before the first device is full.
//!
//! A coded pool's CAPACITY also excludes the parity and the working space. `coded_pool` has its other figures.

use std::{
    cell::LazyCell,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pflex_proto::{
    ids::{ByteCount, DeviceId},
    pb::DeviceCensus,
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::{
    DeviceReports, DeviceSpace, bytes_of,
    coded_pool::without_working_space,
    scaled, sum,
    writable_estimate::{self, Target},
};
use crate::{
    placement::FaultDomain,
    state::{
        feature,
        model::{Device, FullnessWarning, Pg, Pool},
    },
};

/// The capacity, used space and writable space of one pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolSpace {
    /// What the pool holds once it is balanced, in bytes of one copy and without the spare space (CAPACITY).
    pub capacity: ByteCount,
    /// What one copy of the pool's data allocates (USED); an estimate unless `is_measured`.
    pub used: ByteCount,
    /// The pool's used space is measured: every device in service that has replicas has reported its space.
    pub is_measured: bool,
    /// What can still be written to the pool; `None` if no device has reported its space, or the pool has no PGs yet.
    pub left: Option<PoolHeadroom>,
    /// The fullness stage: by `left`, or else as last recorded. None while the pool has enough free space.
    pub fullness: Option<FullnessWarning>,
}

/// How much more can be written to a pool before its first device is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolHeadroom {
    /// The device of the pool that will be full first.
    pub device: DeviceId,
    /// How full the pool's fullest device is now.
    pub percent: u32,
    /// Bytes that can be written to the pool before its first device is full (LEFT).
    pub writable: ByteCount,
}

/// The indexes of one device's placement groups, in ascending order.
#[derive(Debug, Default)]
struct Load {
    assigned: Vec<u32>,
    in_sync: Vec<u32>,
}

/// A device in service that has replicas and has reported its space.
#[derive(Debug)]
struct Reporter<'a> {
    id: DeviceId,
    space: DeviceSpace,
    load: &'a Load,
    /// The device stores its in-sync replicas and nothing else, so its used space measures their size.
    is_settled: bool,
}

impl feature::Capacity {
    /// Returns a pool's capacity, used space and writable space.
    pub fn pool_space(&self, pool: &Pool, device_reports: &DeviceReports) -> PoolSpace {
        if pool.erasure.is_some() {
            return self.coded_pool_space(pool, device_reports);
        }
        let loads = self.loads(pool);
        let in_service = || loads.iter().filter(|(id, _)| self.device(**id).is_some_and(|device| device.alive));
        let reporters: Vec<Reporter<'_>> = in_service()
            .filter_map(|(id, load)| {
                let is_settled = load.is_settled(replica_count(pool, device_reports, *id));
                Some(Reporter { id: *id, space: *device_reports.spaces.get(id)?, load, is_settled })
            })
            .collect();
        let is_steady = reporters.len() == loads.len() && reporters.iter().all(|reporter| reporter.is_settled);
        let counted = self.counted_pg_bytes(pool, device_reports);
        let used = match &counted {
            Some(pgs) if is_steady => {
                with_changes_since_count(sum(pgs.values().copied()), pool, &reporters, device_reports)
            }
            Some(pgs) => sum(pgs.values().copied()),
            None => extrapolated(pool, reporters.iter().filter(|reporter| reporter.is_settled))
                .or_else(|| extrapolated(pool, reporters.iter()))
                .unwrap_or(0),
        };
        let average = used / u64::from(pool.pg_count.max(1));
        let pg_bytes = |index: u32| counted.as_ref().and_then(|pgs| pgs.get(&index).copied()).unwrap_or(average);
        let left = headroom(pool, &reporters, pg_bytes);
        PoolSpace {
            capacity: self.capacity_of(pool),
            used: ByteCount(used),
            is_measured: reporters.len() == in_service().count(),
            left,
            fullness: left.map_or(pool.fullness, |left| self.fullness_warning(pool, left)),
        }
    }

    /// Returns a pool's capacity. A device that is down or draining counts until its replicas are assigned elsewhere,
    /// so a restart of a server does not change it.
    pub fn capacity_of(&self, pool: &Pool) -> ByteCount {
        let assigned = LazyCell::new(|| BTreeSet::from_iter(self.pgs_of(pool.id).flat_map(Pg::final_replicas)));
        self.capacity_on(pool, |device| device.alive && device.draining.is_none() || assigned.contains(&device.id))
    }

    /// What the pool would hold on some of its devices; 0 if they are in fewer fault domains than it has copies.
    pub(in crate::state) fn capacity_on(&self, pool: &Pool, counts: impl Fn(&Device) -> bool) -> ByteCount {
        let mut domains: BTreeMap<FaultDomain, u64> = BTreeMap::new();
        for device in self.all_devices().filter(|device| device.pool == Some(pool.id) && counts(device)) {
            let bytes = domains.entry(self.rebuild().fault_domain_of(device)).or_default();
            let usable = without_spare(device.capacity, pool.rebuild.spare_percent);
            *bytes = bytes.saturating_add(without_working_space(pool, usable));
        }
        let mut sizes: Vec<u64> = domains.into_values().collect();
        sizes.sort_unstable_by_key(|size| Reverse(*size));
        // A fault domain holds at most one copy of the data. If it has more space than that, the other domains share
        // the remaining copies.
        let mut total = sum(sizes.iter().copied());
        for (size, copies) in sizes.into_iter().zip((1..=pool.width() as u64).rev()) {
            if size <= total / copies {
                return ByteCount((total / copies).saturating_mul(pool.data_shards()));
            }
            total = total.saturating_sub(size);
        }
        ByteCount(0)
    }

    fn loads(&self, pool: &Pool) -> BTreeMap<DeviceId, Load> {
        let mut loads: BTreeMap<DeviceId, Load> = BTreeMap::new();
        for pg in self.pgs_of(pool.id) {
            for device in &pg.replicas {
                loads.entry(*device).or_default().assigned.push(pg.id.index.get());
            }
            for member in &pg.config.in_sync {
                loads.entry(member.device).or_default().in_sync.push(pg.id.index.get());
            }
        }
        loads
    }

    /// The size of each placement group, by the newest usage count of an in-sync replica. None if one has no count.
    ///
    /// The primary's count is preferred, because volumes are counted there. Replicas may differ: a backfill packs
    /// blocks that an older replica keeps in a whole chunk.
    fn counted_pg_bytes(&self, pool: &Pool, device_reports: &DeviceReports) -> Option<BTreeMap<u32, u64>> {
        let size = |pg: &Pg| {
            let index = pg.id.index.get();
            let counts = pg.config.in_sync.iter().filter_map(|member| {
                let count = replica_count(pool, device_reports, member.device)?;
                let is_primary = pg.config.primary == Some(member.device);
                Some(((count.revision, is_primary), member, *count.replica_blocks.get(&index)?))
            });
            // Only a tie needs a lookup of the devices.
            let newest = counts
                .max_by(|a, b| a.0.cmp(&b.0).then_with(|| (self.is_alive(a.1), a.2).cmp(&(self.is_alive(b.1), b.2))));
            newest.map(|(_, _, blocks)| (index, bytes_of(blocks)))
        };
        self.pgs_of(pool.id).map(size).collect()
    }
}

impl Load {
    /// Whether a device stores only its in-sync replicas. Until its first usage count, stale replicas go unnoticed.
    fn is_settled(&self, count: Option<&DeviceCensus>) -> bool {
        let agrees = |count: &DeviceCensus| {
            count.other_blocks == 0
                && count.replica_blocks.len() == self.in_sync.len()
                && self.in_sync.iter().all(|index| count.replica_blocks.contains_key(index))
        };
        self.assigned == self.in_sync && count.is_none_or(agrees)
    }
}

impl Reporter<'_> {
    /// The device's free space. Less than a chunk is of no use to a write that needs a new one.
    fn free_now(&self) -> u64 {
        Some(self.space.free.get()).filter(|free| *free >= CHUNK_SIZE.into()).unwrap_or(0)
    }

    fn percent_full(&self) -> u32 {
        let of = self.space.usable.get();
        scaled(of.saturating_sub(self.free_now()), 100, of).map_or(100, |percent| percent as u32)
    }

    /// The device's free space and share of new writes. Counts resyncs as finished and stale replicas as deleted: a
    /// device drops those when it needs their space.
    fn target(&self, pg_bytes: impl Fn(u32) -> u64) -> Target {
        let mut free_bytes = self.free_now();
        if !self.is_settled && free_bytes > 0 {
            let needed = sum(self.load.assigned.iter().map(|index| pg_bytes(*index)));
            free_bytes =
                free_bytes.saturating_add(self.space.used.get()).min(self.space.usable.get()).saturating_sub(needed);
        }
        Target { free_bytes, pgs: self.load.assigned.len() as u64 }
    }
}

/// A device's usage count, if it includes the sizes of the replicas and no PG split has outdated them.
fn replica_count<'a>(pool: &Pool, device_reports: &'a DeviceReports, device: DeviceId) -> Option<&'a DeviceCensus> {
    device_reports
        .counts
        .get(&device)
        .map(AsRef::as_ref)
        .filter(|count: &&DeviceCensus| count.pool_pg_count == pool.pg_count)
}

/// Brings a pool's usage count, which may be minutes old, up to date with the used space in heartbeats. Valid only if
/// every device stores just its in-sync replicas.
fn with_changes_since_count(
    counted: u64,
    pool: &Pool,
    reporters: &[Reporter<'_>],
    device_reports: &DeviceReports,
) -> u64 {
    let mut then = 0_u64;
    let mut now = 0_u64;
    let mut replicas = 0;
    for reporter in reporters {
        let Some(count) = replica_count(pool, device_reports, reporter.id) else { continue };
        then = then.saturating_add(bytes_of(sum(count.replica_blocks.values().copied())));
        now = now.saturating_add(reporter.space.used.get());
        replicas += reporter.load.in_sync.len() as u64;
    }
    let change = scaled(now.abs_diff(then), pool.pg_count.into(), replicas).unwrap_or(0);
    if now > then { counted.saturating_add(change) } else { counted.saturating_sub(change) }
}

/// The size of the pool's data if these devices are typical of it; exact if they have all replicas.
fn extrapolated<'a>(pool: &Pool, reporters: impl Iterator<Item = &'a Reporter<'a>> + Clone) -> Option<u64> {
    let replicas = sum(reporters.clone().map(|reporter| reporter.load.in_sync.len() as u64));
    scaled(sum(reporters.map(|reporter| reporter.space.used.get())), pool.pg_count.into(), replicas)
}

fn headroom(pool: &Pool, reporters: &[Reporter<'_>], pg_bytes: impl Fn(u32) -> u64) -> Option<PoolHeadroom> {
    let targets: Vec<Target> = reporters.iter().map(|reporter| reporter.target(&pg_bytes)).collect();
    let (first, _) = reporters
        .iter()
        .zip(&targets)
        .min_by_key(|(reporter, target)| (target.even_limit(pool.pg_count), Reverse(reporter.percent_full())))?;
    Some(PoolHeadroom {
        device: first.id,
        percent: reporters.iter().map(Reporter::percent_full).max()?,
        writable: ByteCount(writable_estimate::writable(&targets, pool.pg_count)),
    })
}

/// A device's capacity without its spare space, which is a whole number of chunks, rounded down.
pub(super) fn without_spare(capacity: ByteCount, spare_percent: u32) -> u64 {
    let chunk = u64::from(CHUNK_SIZE);
    capacity.get() - capacity.get() / chunk * u64::from(spare_percent.min(100)) / 100 * chunk
}
