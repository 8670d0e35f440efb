//! Publishes the data thread's counters ([`super::handle::DeviceCounters`]) to the rest of the process every tick.

use std::sync::{Arc, atomic::Ordering};

use pflex_proto::{ids::PgId, pg::PgConfig};

use super::{env::Env, orphans::Orphans, pg_table::PgTable, requests::Requests, resync::Resync};
use crate::{replication::JoinTrouble, store::Store};

/// Maximum number of out-of-space resyncs reported per heartbeat. The rest are reported once these are resolved.
const MAX_NO_ROOM: usize = 64;

pub(super) fn publish(
    env: &Env,
    store: &Store,
    pgs: &PgTable,
    requests: &Requests,
    resync: &mut Resync,
    orphans: &Orphans,
) {
    use crate::replication::RoleName;
    let mut roles = [0_u32; 3];
    let (mut resync_chunks, mut joins) = (0_u64, 0);
    let mut stuck = 0_u32;
    let (mut trouble, mut troubled, mut no_room) = (None, 0_usize, Vec::new());
    for (pg, slot) in pgs.iter() {
        let status = slot.core.status();
        if let Some(why) = status.trouble {
            troubled += 1;
            if let JoinTrouble::NoSpace { device } = why
                && no_room.len() < MAX_NO_ROOM
            {
                no_room.push((*pg, device));
            }
            trouble = trouble.into_iter().chain([(*pg, why)]).min_by_key(|(pg, _)| *pg);
        }
        joins += u32::from(status.joining.is_some());
        let alone = slot.core.config().is_some_and(|config| config.in_sync == [env.own]);
        stuck += u32::from(status.failed && alone);
        resync_chunks += status.joining.and_then(|(_, chunks)| chunks).unwrap_or(0) as u64;
        match status.role {
            RoleName::Opening { .. } | RoleName::Serving => roles[0] += 1,
            RoleName::Backup { .. } | RoleName::Orphan => roles[1] += 1,
            // A stale replica has this role too, because it is not in sync, but it is not joining.
            RoleName::Joiner => {
                let joins = |config: &Arc<PgConfig>| config.replicas.contains(&env.own.device);
                roles[2] += u32::from(slot.config.as_ref().is_some_and(joins));
            }
            RoleName::Outside => {}
        }
    }
    if joins == 0 {
        resync.rest();
    }
    let trouble = trouble.map(|(pg, why)| said(pg, why, troubled - 1)).or_else(|| orphans.keeps());
    env.counters.say_join_trouble(trouble);
    env.counters.say_no_room(no_room);
    let stats = store.stats();
    let unit = u64::from(pflex_proto::geometry::CHUNK_SIZE);
    let counters = &env.counters;
    counters.stuck_groups.store(stuck, Ordering::Relaxed);
    counters.pgs_primary.store(roles[0], Ordering::Relaxed);
    counters.pgs_backup.store(roles[1], Ordering::Relaxed);
    counters.pgs_joining.store(roles[2], Ordering::Relaxed);
    counters.resync_left_bytes.store(resync.estimate(resync_chunks), Ordering::Relaxed);
    counters.capacity_bytes.store(u64::from(stats.units_total) * unit, Ordering::Relaxed);
    let free = (stats.units_available + stats.units_refused).min(stats.units_total);
    let used = u64::from(stats.units_total - free);
    // Block slots that merging has freed inside packed units count as free space.
    let unpacked = stats.blocks_packed * u64::from(pflex_proto::geometry::BLOCK_SIZE);
    counters.used_bytes.store((used * unit).saturating_sub(unpacked), Ordering::Relaxed);
    let spare = resync.device_spare_units(store) as u64;
    counters.room_bytes.store(u64::from(stats.units_total).saturating_sub(spare) * unit, Ordering::Relaxed);
    let free_bytes = stats.free_bytes(resync.device_spare_units(store));
    counters.free_bytes.store(free_bytes, Ordering::Relaxed);
    counters.journal_bytes.store(stats.journal_bytes, Ordering::Relaxed);
    counters.journal_used_bytes.store(stats.journal_used_bytes, Ordering::Relaxed);
    counters.checkpoints.store(stats.checkpoints, Ordering::Relaxed);
    counters.checkpoint_backlog.store(stats.dirty, Ordering::Relaxed);
    counters.journal_pending.store(stats.pending_changes, Ordering::Relaxed);
    counters.journal_blocked.store(stats.waiting_changes, Ordering::Relaxed);
    counters.durable_groups.store(stats.durable_groups, Ordering::Relaxed);
    // S23: requests held at the snapshot gate are not waiting for the device.
    counters.waiting.store(requests.pending().ids().len() > requests.gate().len(), Ordering::Relaxed);
    counters.starved.store(stats.units_refused > 0, Ordering::Relaxed);
    counters.full.store(free_bytes < unit, Ordering::Relaxed);
    if let Some(poison) = store.poison() {
        counters.poison.get_or_init(|| format!("{poison}: {}", poison.cause));
    }
}

/// Formats for the operator why a resync is stuck, and how many other PGs have a problem too.
fn said(pg: PgId, trouble: JoinTrouble, others: usize) -> String {
    let mut said = match trouble {
        JoinTrouble::Unreadable { chunk } => {
            format!("resync of placement group {pg} is stuck: chunk {chunk} is unreadable")
        }
        JoinTrouble::NoSpace { device } => {
            format!("resync of placement group {pg} is stuck: no space on device {device}")
        }
        JoinTrouble::CannotApply { device } => {
            format!("resync of placement group {pg} is stuck: device {device} cannot apply its writes")
        }
    };
    if others > 0 {
        said.push_str(&format!(" (and {others} more)"));
    }
    said
}
