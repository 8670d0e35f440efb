//! Publishes the data thread's counters ([`crate::worker::DeviceCounters`]) to the rest of
//! the process every tick.

use std::sync::{Arc, atomic::Ordering};

use pflex_proto::{ids::PgId, pg_config::PgConfig};

use crate::{
    replication::ResyncStall,
    store::{MetadataLocation, Store},
    worker::{
        context::env::Env, erasure::Erasure, gc::deleted_volumes::DeletedVolumeGc, io::requests::Requests,
        pacing::resync_throttle::ResyncThrottle, pg::table::PgTable,
    },
};

/// Maximum number of out-of-space resyncs reported per heartbeat. The rest are reported once these are resolved.
const MAX_BLOCKED_RESYNCS: usize = 64;
const OLD_LAYOUT: &str =
    "refusing erasure-coded data: the device keeps its metadata in the data directory; run `pflex device convert`";

pub(crate) fn publish(
    env: &Env,
    store: &Store,
    pgs: &PgTable,
    requests: &Requests,
    resync: &mut ResyncThrottle,
    deleted_volumes: &DeletedVolumeGc,
    erasure: &Erasure,
) {
    use crate::replication::RoleName;
    let mut roles = [0_u32; 3];
    let mut resync_chunks = 0_u64;
    let mut joins = 0;
    let mut stuck = 0_u32;
    let mut first_stall = None;
    let mut stalled_pgs = 0_usize;
    let mut blocked_resyncs = Vec::new();
    for (pg, replica) in pgs.iter() {
        let status = replica.core.status();
        let full_holders = replica.core.full_holders().map(|device| ResyncStall::NoSpace { device });
        let mut stalls = status.stall.into_iter().chain(full_holders.filter(|it| Some(*it) != status.stall)).peekable();
        stalled_pgs += usize::from(stalls.peek().is_some());
        for why in stalls {
            if let ResyncStall::NoSpace { device } = why
                && blocked_resyncs.len() < MAX_BLOCKED_RESYNCS
            {
                blocked_resyncs.push((*pg, device));
            }
            first_stall = first_stall.into_iter().chain([(*pg, why)]).min_by_key(|(pg, _)| *pg);
        }
        joins += u32::from(status.joining.is_some());
        let is_sole_replica = replica.core.config().is_some_and(|config| config.in_sync == [env.own]);
        stuck += u32::from(status.failed && is_sole_replica);
        resync_chunks += status.joining.and_then(|(_, chunks)| chunks).unwrap_or(0) as u64;
        match status.role {
            RoleName::Opening { .. } | RoleName::Serving => roles[0] += 1,
            RoleName::Secondary { .. } | RoleName::NoPrimary => roles[1] += 1,
            // A stale replica that awaits deletion has the joiner role too, but is not being resynced.
            RoleName::Joiner => {
                let joins = |config: &Arc<PgConfig>| config.has_replica_on(env.own.device);
                roles[2] += u32::from(replica.config.as_ref().is_some_and(joins));
            }
            RoleName::Outside => {}
        }
    }
    if joins == 0 {
        resync.reset_estimate();
    }
    let is_unusable = erasure.policy.is_some() && store.metadata_location() != MetadataLocation::Device;
    let resync_error = is_unusable
        .then(|| OLD_LAYOUT.to_owned())
        .or_else(|| first_stall.map(|(pg, why)| describe_resync_error(pg, why, stalled_pgs - 1)))
        .or_else(|| deleted_volumes.unknown_volumes_warning());
    env.counters.set_resync_error(resync_error);
    env.counters.set_blocked_resyncs(blocked_resyncs);
    let stats = store.stats();
    let unit = u64::from(pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE);
    let counters = &env.counters;
    counters.metadata.publish(store);
    counters.stuck_pgs.store(stuck, Ordering::Relaxed);
    counters.pgs_primary.store(roles[0], Ordering::Relaxed);
    counters.pgs_secondary.store(roles[1], Ordering::Relaxed);
    counters.pgs_joining.store(roles[2], Ordering::Relaxed);
    let shards = erasure.audits.left_bytes(store, pgs, &erasure.space);
    counters.resync_left_bytes.store(resync.estimate(resync_chunks) + shards, Ordering::Relaxed);
    counters.capacity_bytes.store(u64::from(stats.units_total) * unit, Ordering::Relaxed);
    let free = (stats.units_available + stats.units_unbacked).min(stats.units_total);
    let used = u64::from(stats.units_total - free);
    // Blocks that merging snapshot layers has freed inside shared allocation units count as free space.
    let unpacked = stats.blocks_packed * u64::from(pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE);
    counters.used_bytes.store((used * unit).saturating_sub(unpacked), Ordering::Relaxed);
    counters.usable_bytes.store(resync.usable_bytes(store), Ordering::Relaxed);
    let free_bytes = stats.free_bytes(resync.device_spare_units(store));
    counters.free_bytes.store(free_bytes, Ordering::Relaxed);
    counters.journal_bytes.store(stats.journal_bytes, Ordering::Relaxed);
    counters.journal_used_bytes.store(stats.journal_used_bytes, Ordering::Relaxed);
    counters.checkpoints.store(stats.checkpoints, Ordering::Relaxed);
    counters.checkpoint_backlog.store(stats.dirty, Ordering::Relaxed);
    counters.journal_pending.store(stats.pending_changes, Ordering::Relaxed);
    counters.journal_blocked.store(stats.waiting_changes, Ordering::Relaxed);
    counters.durable_batches.store(stats.durable_groups, Ordering::Relaxed);
    counters.index_bytes.store(stats.index_bytes, Ordering::Relaxed);
    counters.cache_bytes.store(stats.cache_bytes, Ordering::Relaxed);
    counters.cache_limit_bytes.store(stats.cache_limit_bytes, Ordering::Relaxed);
    counters.cache_hits.store(stats.cache_hits, Ordering::Relaxed);
    counters.cache_misses.store(stats.cache_misses, Ordering::Relaxed);
    counters.blocking_loads.store(stats.blocking_loads, Ordering::Relaxed);
    // Requests held for a snapshot do not count as waiting, or the device would seem stalled (safety rule S23).
    counters.waiting.store(requests.pending().ids().len() > requests.gate().len(), Ordering::Relaxed);
    counters.filesystem_full.store(stats.units_unbacked > 0, Ordering::Relaxed);
    counters.full.store(free_bytes < unit, Ordering::Relaxed);
    if let Some(poison) = store.poison() {
        counters.poison.get_or_init(|| format!("{poison}: {}", poison.cause));
    }
}

/// Formats for the operator why a resync is stuck, and how many other PGs have a problem too.
fn describe_resync_error(pg: PgId, stall: ResyncStall, others: usize) -> String {
    let mut message = match stall {
        ResyncStall::Unreadable { chunk } => {
            format!("resync of placement group {pg} is stuck: chunk {chunk} is unreadable")
        }
        ResyncStall::NoSpace { device } => {
            format!("resync of placement group {pg} is stuck: no space on device {device}")
        }
        ResyncStall::CannotApply { device } => {
            format!("resync of placement group {pg} is stuck: device {device} cannot apply its writes")
        }
    };
    if others > 0 {
        message.push_str(&format!(" (and {others} more)"));
    }
    message
}
