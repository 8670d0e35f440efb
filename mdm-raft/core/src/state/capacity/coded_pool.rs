//! USED and LEFT of a coded pool, and how its data is stored.
//!
//! Both go by the size of the data once it is sealed, as the admission of writes does (E17). So unsealed and dead
//! blocks may fill the devices without making the pool full.

use std::{cmp::Reverse, collections::BTreeMap};

use pflex_erasure::{Admission, PgLimit, WorkingSpace};
use pflex_proto::{
    ids::{ByteCount, DeviceId},
    pb::{CodedPgReport, CodedSpace, CodingStatus},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::{
    DeviceReports, PoolHeadroom, PoolSpace, bytes_of,
    coded_reports::divided,
    pool::without_spare,
    scaled, sum,
    writable_estimate::{self, Target},
};
use crate::state::{feature, model::Pool};

/// What the primaries have counted in a pool. A placement group (PG) without a report counts as an average one.
#[derive(Debug, Default)]
struct Census {
    total: CodedPgReport,
    holders: BTreeMap<DeviceId, Holder>,
    /// Every PG that has a primary has a report, and every holder in service has reported its space.
    is_measured: bool,
}

/// One device's part of a pool.
#[derive(Clone, Copy, Debug, Default)]
struct Holder {
    pgs: usize,
    /// What its shards would take if everything were sealed.
    sealed: u64,
    /// What they take now, in the PGs where it is complete.
    shards: u64,
}

impl feature::Capacity {
    /// Returns the redundancy and the stored bytes of a coded pool; `None` for a replicated one.
    pub fn coding_status(&self, pool: &Pool, reports: &DeviceReports) -> Option<CodingStatus> {
        pool.erasure?;
        let census = self.census(pool, reports).filter(|census| census.is_measured);
        Some(CodingStatus {
            failures_survived: self.erasure().failures_survived_by_pool(pool).map(|failures| failures as u32),
            fault_domains: self.erasure().fault_domains_in_service(pool) as u32,
            can_heal: self.erasure().can_heal(pool),
            space: census.map(|census| self.coded_space(pool, &census, reports)),
            pgs_slowed: self.count_coded_pgs(pool, reports, |report| report.writers_slowed),
        })
    }

    /// Returns the number of a coded pool's PGs whose report matches `which`.
    pub(crate) fn count_coded_pgs(
        &self,
        pool: &Pool,
        reports: &DeviceReports,
        which: fn(CodedPgReport) -> bool,
    ) -> u32 {
        self.pgs_of(pool.id).filter(|pg| reports.coded.of(pool, pg).is_some_and(which)).count() as u32
    }

    pub(super) fn coded_pool_space(&self, pool: &Pool, reports: &DeviceReports) -> PoolSpace {
        let census = self.census(pool, reports).unwrap_or_default();
        let left = self.coded_headroom(pool, &census, reports);
        PoolSpace {
            capacity: self.capacity_of(pool),
            used: ByteCount(bytes_of(census.total.sealed_blocks).saturating_mul(pool.data_shards())),
            is_measured: census.is_measured,
            left,
            fullness: left.map_or(pool.fullness, |left| self.fullness_warning(pool, left)),
        }
    }

    /// Returns `None` if the pool may have data, and no primary has reported.
    fn census(&self, pool: &Pool, reports: &DeviceReports) -> Option<Census> {
        let empty = (!pool.used).then(CodedPgReport::default);
        let pgs: Vec<_> = self.pgs_of(pool.id).map(|pg| (pg, reports.coded.of(pool, pg).or(empty))).collect();
        let known = || pgs.iter().filter_map(|(_, report)| *report);
        let average = match known().count() as u64 {
            0 => empty?,
            count => divided(known().fold(CodedPgReport::default(), added), count),
        };
        let mut census = Census { is_measured: true, ..Census::default() };
        for (pg, report) in pgs {
            census.is_measured &= report.is_some() || pg.config.primary.is_none();
            let report = report.unwrap_or(average);
            census.total = added(census.total, report);
            for device in &pg.replicas {
                let holder = census.holders.entry(*device).or_default();
                holder.pgs += 1;
                holder.sealed = holder.sealed.saturating_add(bytes_of(report.sealed_blocks));
                if pg.is_complete_holder(*device) {
                    holder.shards = holder.shards.saturating_add(bytes_of(report.shard_blocks));
                }
            }
        }
        let is_silent = |id: &DeviceId| self.rebuild().device_alive(*id) && !reports.spaces.contains_key(id);
        census.is_measured &= !census.holders.keys().any(is_silent);
        Some(census)
    }

    /// A device that is down counts with its shards, so that a restart does not seem to lower the overhead.
    fn coded_space(&self, pool: &Pool, census: &Census, reports: &DeviceReports) -> CodedSpace {
        let stored = |id: DeviceId| match reports.spaces.get(&id) {
            Some(space) => space.used.get(),
            None => census.holders.get(&id).map_or(0, |holder| holder.shards),
        };
        CodedSpace {
            coded_bytes: bytes_of(census.total.coded_blocks),
            unsealed_bytes: bytes_of(census.total.unsealed_blocks),
            dead_bytes: bytes_of(census.total.dead_blocks),
            stored_bytes: sum(self.all_devices().filter(|it| it.pool == Some(pool.id)).map(|it| stored(it.id))),
        }
    }

    /// A holder that is down or silent counts with its registered size, because it must take its shards when it
    /// returns. The primaries admit writes by the same rule.
    fn coded_headroom(&self, pool: &Pool, census: &Census, reports: &DeviceReports) -> Option<PoolHeadroom> {
        let reported = |id: &DeviceId| reports.spaces.get(id).filter(|_| self.rebuild().device_alive(*id));
        census.holders.keys().find_map(reported)?;
        // The size of a device that a restored cluster has not seen yet is unknown.
        let registered = |id: &DeviceId| {
            let capacity = Some(self.device(*id)?.capacity).filter(|capacity| capacity.get() > 0)?;
            Some(without_spare(capacity, pool.rebuild.spare_percent))
        };
        let holders = census.holders.iter().filter_map(|(id, holder)| {
            let usable = reported(id).map(|space| space.usable.get()).or_else(|| registered(id))?;
            let free = holder.free_bytes(pool, usable);
            let percent = scaled(holder.sealed, 100, holder.sealed.saturating_add(free)).filter(|_| free > 0);
            // The estimate counts whole chunks, of which a holder stores 1/k.
            let target = Target { free_bytes: free.saturating_mul(pool.data_shards()), pgs: holder.pgs as u64 };
            Some((*id, target, percent.map_or(100, |percent| percent as u32)))
        });
        let holders: Vec<_> = holders.collect();
        let (device, ..) =
            holders.iter().min_by_key(|(_, target, percent)| (target.even_limit(pool.pg_count), Reverse(*percent)))?;
        let targets: Vec<Target> = holders.iter().map(|(_, target, _)| *target).collect();
        Some(PoolHeadroom {
            device: *device,
            percent: holders.iter().map(|(.., percent)| *percent).max()?,
            writable: ByteCount(writable_estimate::writable(&targets, pool.pg_count)),
        })
    }
}

impl Holder {
    /// Returns the bytes of new shards that the holder admits. It divides its space among its PGs, so the last chunk
    /// is admitted while each of them still has room for one.
    fn free_bytes(self, pool: &Pool, usable: u64) -> u64 {
        let shard = u64::from(CHUNK_SIZE) / pool.data_shards();
        let limit = PgLimit::new(usable, WorkingSpace::of_device(usable), self.sealed, self.pgs, 0);
        match limit.admit(0, shard, shard) {
            Admission::Admit => (limit.left - shard) * self.pgs as u64 + shard,
            Admission::Wait | Admission::Full => 0,
        }
    }
}

/// Returns how much of a device's `usable` bytes the sealed data of `pool` may take.
pub(super) fn without_working_space(pool: &Pool, usable: u64) -> u64 {
    usable.saturating_sub(pool.erasure.map_or(0, |_| WorkingSpace::of_device(usable).bytes()))
}

const fn added(total: CodedPgReport, more: CodedPgReport) -> CodedPgReport {
    CodedPgReport {
        unsealed_blocks: total.unsealed_blocks.saturating_add(more.unsealed_blocks),
        coded_blocks: total.coded_blocks.saturating_add(more.coded_blocks),
        dead_blocks: total.dead_blocks.saturating_add(more.dead_blocks),
        shard_blocks: total.shard_blocks.saturating_add(more.shard_blocks),
        sealed_blocks: total.sealed_blocks.saturating_add(more.sealed_blocks),
        ..total
    }
}
