//! Whether the data still fits after an operation that copies it or takes space away.
//!
//! The leader checks this before it proposes the command. Whatever else is wrong with a request passes here and is
//! refused when the command is applied. A request that repeats one in progress passes too, so a retry gets the first
//! answer.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::size::format_size;
use pflex_proto::{
    ids::{ByteCount, DeviceId, PoolId, VtreeId},
    layer_tree::LayerResolution,
    pb::{Compression, EntityKind},
    rebuild_policy::RebuildPolicy,
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
};

use super::{DeviceReports, sum};
use crate::state::{
    feature,
    model::{Device, Pool, Volume},
};

/// Moved data counts in full until it is sealed. While this part of a pool's capacity is left (about twice its working
/// space), a move is slowed to the pace of sealing before the pool can seem full to its other volumes.
const SEALING_MARGIN_DIVISOR: u64 = 8;

/// An operator's request that is admitted only if the data still fits. Names are as in the request.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the fields are those of the requests")]
pub enum Operation<'a> {
    /// Changes a pool's number of copies.
    SetCopies { pool: &'a str, copies: u32 },
    /// Changes the spare space of a pool, or of all pools if the name is empty.
    SetSpare { pool: &'a str, percent: u32 },
    /// Empties a server, or a device if the name is empty: a drain or a protected maintenance.
    Evacuate { sds: &'a str, device: DeviceId },
    /// Moves a volume, or flattens it if the pool's name is empty. `copied` has the bytes that running moves have
    /// copied.
    Move { volume: &'a str, pool: &'a str, copied: &'a BTreeMap<VtreeId, u64> },
}

/// Why a pool's data would not fit after an operation, with the space needed, the space available and the remedy.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct DoesNotFit(String);

impl feature::Capacity {
    /// Returns the pools whose capacity decides whether an operation is admitted.
    pub fn pools_affected(&self, operation: Operation<'_>) -> Vec<&Pool> {
        match operation {
            Operation::SetSpare { pool: "", .. } => self.all_pools().collect(),
            Operation::SetCopies { pool, .. } | Operation::SetSpare { pool, .. } => {
                self.pool_by_name(&self.resolve(EntityKind::Pool, pool)).into_iter().collect()
            }
            Operation::Evacuate { sds, device } => {
                let pools: BTreeSet<PoolId> = self.evacuated(sds, device).filter_map(|device| device.pool).collect();
                pools.into_iter().filter_map(|pool| self.pool(pool)).collect()
            }
            Operation::Move { volume, pool, .. } => self.new_move(volume, pool).map(|(_, to)| to).into_iter().collect(),
        }
    }

    /// Checks that the affected pools' data still fits after the operation.
    ///
    /// # Errors
    /// If it does not.
    pub fn admit(&self, operation: Operation<'_>, device_reports: &DeviceReports) -> Result<(), DoesNotFit> {
        self.pools_affected(operation).into_iter().try_for_each(|pool| match operation {
            Operation::SetCopies { copies, .. } if copies > pool.copies => {
                let capacity =
                    self.capacity_on(&Pool { copies, ..pool.clone() }, |device| self.is_eligible_target(device));
                self.check_data_fits(
                    pool,
                    device_reports,
                    capacity,
                    &format!("with {copies} copies"),
                    "add devices first",
                )
            }
            Operation::SetSpare { percent, .. }
                if percent > pool.rebuild.spare_percent && percent <= RebuildPolicy::MAX_SPARE_PERCENT =>
            {
                let rebuild = RebuildPolicy { spare_percent: percent, ..pool.rebuild };
                let capacity = self.capacity_of(&Pool { rebuild, ..pool.clone() });
                self.check_data_fits(
                    pool,
                    device_reports,
                    capacity,
                    &format!("with {percent} % spare"),
                    "add devices or free space first",
                )
            }
            Operation::SetCopies { .. } | Operation::SetSpare { .. } => Ok(()),
            Operation::Evacuate { sds, device } => {
                let leaving: BTreeSet<DeviceId> = self.evacuated(sds, device).map(|device| device.id).collect();
                let capacity =
                    self.capacity_on(pool, |device| self.is_eligible_target(device) && !leaving.contains(&device.id));
                let without =
                    if sds.is_empty() { format!("without device {device}") } else { format!("without server {sds}") };
                let remedy = "add a device first, or lower the spare space (`pflex rebuild policy --spare`)";
                self.check_data_fits(pool, device_reports, capacity, &without, remedy)
            }
            Operation::Move { volume, pool: name, copied } => self
                .new_move(volume, name)
                .map_or(Ok(()), |(volume, _)| self.check_move_fits(pool, volume, copied, device_reports)),
        })
    }

    /// Checks that a pool's data fits into `capacity`. A capacity of 0 means too few fault domains, for which the
    /// command has its own refusal.
    fn check_data_fits(
        &self,
        pool: &Pool,
        device_reports: &DeviceReports,
        capacity: ByteCount,
        condition: &str,
        remedy: &str,
    ) -> Result<(), DoesNotFit> {
        let used = self.pool_space(pool, device_reports).used;
        if used <= capacity || capacity == ByteCount(0) {
            return Ok(());
        }
        let used = format_size(used.get());
        let capacity = format_size(capacity.get());
        Err(DoesNotFit(format!(
            "pool {}: it holds {used}, and {condition} its capacity would be {capacity}; {remedy}",
            pool.name
        )))
    }

    fn check_move_fits(
        &self,
        pool: &Pool,
        volume: &Volume,
        copied: &BTreeMap<VtreeId, u64>,
        device_reports: &DeviceReports,
    ) -> Result<(), DoesNotFit> {
        let Some(left) = self.pool_space(pool, device_reports).left.map(|left| left.writable.get()) else {
            return Ok(());
        };
        let running = self.volumes().all_moves().filter(|(_, moving)| moving.to_pool == pool.id);
        let arriving = sum(running.filter_map(|(_, moving)| {
            let copied = copied.get(&moving.to_tree).copied().unwrap_or(0);
            Some(self.bytes_to_arrive(pool, self.volume(*moving.volumes.first()?)?, copied, device_reports))
        }));
        let needed = self.bytes_to_arrive(pool, volume, 0, device_reports);
        let left = left.saturating_sub(arriving);
        if needed <= left {
            return Ok(());
        }
        let snapshots = if self.volumes().family_of(volume).len() > 1 { " with its snapshots" } else { "" };
        let after = if arriving > 0 { " after the moves that are running" } else { "" };
        Err(DoesNotFit(format!(
            "volume {}: it needs {}{snapshots}, and pool {} has {} left{after}; add devices or free space there first",
            volume.name,
            format_size(needed),
            pool.name,
            format_size(left)
        )))
    }

    /// Returns the most that the rest of a move takes of a pool's LEFT, after `copied` bytes.
    fn bytes_to_arrive(&self, pool: &Pool, volume: &Volume, copied: u64, device_reports: &DeviceReports) -> u64 {
        let uncompressed = self.bytes_needed_in(pool, volume, device_reports).saturating_sub(copied);
        self.compressed_bound(pool, volume, device_reports).map_or(uncompressed, |bound| bound.min(uncompressed))
    }

    /// Returns an upper bound of what a volume takes in a pool that compresses at least as well as its own: all that
    /// its own pool uses. Only pools count their compressed size. Their average ratio would admit a volume that does
    /// not compress, because of others that do.
    fn compressed_bound(&self, target: &Pool, volume: &Volume, device_reports: &DeviceReports) -> Option<u64> {
        let source = self.pool(volume.pool).filter(|source| source.erasure.is_some())?;
        let compresses_as_well = match target.compression {
            Compression::None => false,
            Compression::Lz4 => source.compression == Compression::Lz4,
            Compression::Zstd => true,
        };
        let space = compresses_as_well.then(|| self.pool_space(source, device_reports)).filter(|it| it.is_measured)?;
        let allocated = self.bytes_to_move(volume, device_reports);
        let padding = allocated / u64::from(BLOCKS_PER_CHUNK) * (target.data_shards() - 1);
        let there = self.pool_space(target, device_reports);
        let margin = if there.used == ByteCount(0) { 0 } else { there.capacity.get() / SEALING_MARGIN_DIVISOR };
        Some(sum([space.used.get(), padding, margin].into_iter()))
    }

    /// Returns what a volume and its snapshots take of a pool's LEFT, if they do not compress. A coded pool does not
    /// store the unwritten part of a chunk, but pads each to whole shards.
    fn bytes_needed_in(&self, pool: &Pool, volume: &Volume, device_reports: &DeviceReports) -> u64 {
        let allocated = self.bytes_to_move(volume, device_reports);
        let usage = self.volume_usage(volume, device_reports);
        if pool.erasure.is_none() || !usage.complete {
            return allocated;
        }
        let padding = allocated / u64::from(BLOCKS_PER_CHUNK) * (pool.data_shards() - 1);
        allocated.min(usage.tree_bytes.saturating_add(padding))
    }

    /// Returns whether a copy of these volumes of one tree takes at most half of their pool's free space, together with
    /// the moves that are running. `None` while the pool's usage is not known.
    pub(crate) fn has_room_to_flatten(&self, group: &[&Volume], device_reports: &DeviceReports) -> Option<bool> {
        let pool = self.pool(group.first()?.pool)?;
        let space = self.pool_space(pool, device_reports);
        if space.fullness.is_some() {
            return Some(false);
        }
        let left = space.left?;
        let bytes = |group: &[&Volume]| {
            let allocations = self.allocations(group.iter().copied(), device_reports);
            let own = sum(group.iter().filter_map(|it| Some(allocations.get(&it.id)?.allocated?.get())));
            // New clones may not be counted yet; their origin is.
            let origin = self.snapshots().volumes_of_tree(group.first()?.vtree).take(1);
            let written = |volume| self.volume_usage(volume, device_reports).written_bytes;
            let shared = origin.chain(group.iter().copied().filter(|it| !it.frozen)).map(written).max()?;
            // Clones of different versions may share nothing.
            let layers = &self.snapshots().tree(group[0].vtree)?.layers;
            let version = |clone: &&Volume| match layers.resolve(clone.layer) {
                LayerResolution::Live(first) => layers.parent(first),
                LayerResolution::Unreferenced | LayerResolution::Newer => Some(clone.layer),
            };
            let versions: BTreeSet<_> = group.iter().filter(|it| !it.frozen).map(version).collect();
            let bytes = own.saturating_add(shared.saturating_mul(versions.len() as u64));
            (!allocations.is_empty()).then(|| bytes.min(self.volume_usage(group[0], device_reports).tree_bytes))
        };
        let running =
            self.volumes().all_moves().filter(|(_, moving)| moving.to_pool == pool.id).filter_map(|(_, moving)| {
                bytes(&moving.volumes.iter().filter_map(|id| self.volume(*id)).collect::<Vec<_>>())
            });
        bytes(group).map(|needed| needed.saturating_add(sum(running)) <= left.writable.get() / 2)
    }

    /// Returns the volume and target pool of a volume move request, if it would start a new move.
    fn new_move(&self, volume: &str, pool: &str) -> Option<(&Volume, &Pool)> {
        let volume = self.volume_by_name(&self.resolve(EntityKind::Volume, volume))?;
        if volume.frozen || volume.name.contains('@') || self.volumes().move_of(volume).is_some_and(|it| !it.background)
        {
            return None;
        }
        let target = match pool {
            "" => self.pool(volume.pool).filter(|_| {
                self.volumes().family_of(volume).len() < self.snapshots().volumes_of_tree(volume.vtree).count()
            }),
            name => self.pool_by_name(&self.resolve(EntityKind::Pool, name)).filter(|pool| pool.id != volume.pool),
        };
        Some((volume, target?))
    }

    /// The devices that a drain or protected maintenance takes out of use. Those that are down are not among them:
    /// their space is gone already.
    fn evacuated(&self, sds: &str, device: DeviceId) -> impl Iterator<Item = &Device> {
        let server = self.sds_by_name(&self.resolve(EntityKind::Sds, sds)).map(|sds| sds.id);
        let device = Some(device).filter(|_| sds.is_empty());
        self.all_devices()
            .filter(move |row| (Some(row.sds) == server || Some(row.id) == device) && self.is_eligible_target(row))
    }

    /// Whether a device can be given replicas, now or after its maintenance.
    fn is_eligible_target(&self, device: &Device) -> bool {
        device.draining.is_none() && (device.alive || self.topology().is_in_maintenance(device.sds))
    }
}
