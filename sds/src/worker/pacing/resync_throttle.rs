//! Throttles the resyncs that this device drives as primary: decides which PG may copy its next chunk, and when.
//!
//! PGs request permits (`replication::ResyncDemand`). Those with the fewest in-sync replicas get them, round-robin. By
//! default the [`Pacer`] decides when. Otherwise the pool's `RebuildPolicy` limits the chunks in flight across all PGs
//! and the bytes per second, under `favor-app-io` only while clients have IO on this device. The token bucket may go
//! into debt, because a chunk's cost is known only when it is sent.
//!
//! Even without a limit, client requests queue behind resync traffic in the disks, the connections and this event loop.
//! So while clients are busy only a few chunks are in flight ([`MAX_CHUNKS_WITH_CLIENT_IO`]), and while client
//! requests are waiting each loop iteration starts at most one chunk.

use std::time::Duration;

use pflex_common::fast_map::FastMap;
use pflex_erasure::WorkingSpace;
use pflex_proto::{
    ids::PgId,
    rebuild_policy::{RebuildMode, RebuildPolicy},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};

use super::pacer::Pacer;
use crate::{
    replication::{ResyncDemand, Time},
    store::Store,
};

/// The resync throttle treats a device as idle after this long without a client request.
const IDLE_AFTER: Duration = Duration::from_millis(500);
/// The token bucket holds at most this much time's worth of bytes, which bounds the burst after a pause.
const BURST: Duration = Duration::from_millis(200);

/// Chunks in flight when no limit applies but clients are busy. Each is 1 MiB that a request may queue behind on two
/// disks and a connection. Four keep the pipeline full: one being read, one sent, one written, one synced.
const MAX_CHUNKS_WITH_CLIENT_IO: u32 = 4;
/// Bytes in flight when no limit applies and clients are not busy. More would only wait for the targets' credit.
const MAX_BYTES: u64 = 16 << 20;
/// Other background work gives way for this long after a permit for a PG with one replica left. Spans a pause.
const RESCUE_PRIORITY: Duration = Duration::from_secs(1);

/// The resync throttle of one device.
#[derive(Debug, Default)]
pub(crate) struct ResyncThrottle {
    policy: RebuildPolicy,
    /// The pool is coded, so the device keeps a seal reserve.
    is_coded: bool,
    /// PGs that have a chunk to resync and wait for a permit to copy it, each with its number of in-sync replicas.
    waiting: FastMap<PgId, usize>,
    /// When a PG with one replica left last got a permit that no limit restricted.
    rescued_at: Option<Time>,
    /// The PG that got the last resync permit, for round-robin order.
    last: PgId,
    /// The number of chunks being resynced, for each PG that has any.
    syncing: FastMap<PgId, usize>,
    in_flight: usize,
    /// The balance of the resync rate limit's token bucket, in bytes; negative when in debt.
    credit: f64,
    refilled: Time,
    /// A client request was executed since the throttle last handed out resync permits.
    had_client_io: bool,
    last_client_io: Option<Time>,
    /// Moving average of the bytes sent to resync one chunk.
    bytes_per_chunk: Option<f64>,
}

impl ResyncThrottle {
    pub(crate) fn set_policy(&mut self, policy: RebuildPolicy) {
        if self.policy != policy {
            tracing::info!(
                mode = %policy.mode, paused = policy.paused, rate = policy.bytes_per_second,
                chunks = policy.concurrency,
                "rebuild policy changed"
            );
            self.policy = policy;
            self.credit = 0.0;
        }
    }

    /// Returns how many of the device's `total_units` units are withheld from clients, so that replicas lost elsewhere
    /// can be rebuilt here.
    pub(crate) fn spare_units(&self, total_units: u32) -> usize {
        (u64::from(total_units) * u64::from(self.policy.spare_percent) / 100) as usize
    }

    /// Returns how many of the store's allocation units are withheld from clients as spare space for rebuilds.
    pub(crate) fn device_spare_units(&self, store: &Store) -> usize {
        self.spare_units(store.stats().units_total)
    }

    /// Returns how many of the store's allocation units a client write must leave free for rebuilds and seals.
    pub(crate) fn units_withheld_from_clients(&self, store: &Store, may_use_spare: bool) -> usize {
        let spare = self.device_spare_units(store);
        self.seal_reserve_units(store) + if may_use_spare { spare / 2 } else { spare }
    }

    pub(crate) const fn set_coded(&mut self, is_coded: bool) {
        self.is_coded = is_coded;
    }

    /// Returns the device's space beside the spare space.
    pub(crate) fn usable_bytes(&self, store: &Store) -> u64 {
        let total = store.stats().units_total;
        u64::from(total).saturating_sub(self.spare_units(total) as u64) * u64::from(CHUNK_SIZE)
    }

    /// Returns the space that the device keeps for unsealed and dead blocks; none in a replicated pool.
    pub(crate) fn working_space(&self, store: &Store) -> WorkingSpace {
        if self.is_coded { WorkingSpace::of_device(self.usable_bytes(store)) } else { WorkingSpace::from_bytes(0) }
    }

    /// Returns the units that only seals for space may use (E18).
    pub(crate) fn seal_reserve_units(&self, store: &Store) -> usize {
        (self.working_space(store).seal_reserve() / u64::from(CHUNK_SIZE)) as usize
    }

    /// Returns the free units beside the spare ones below which a coded pool's writers are slowed.
    pub(crate) fn pressure_units(&self, store: &Store) -> Option<usize> {
        self.is_coded.then(|| (self.working_space(store).bytes() / 2 / u64::from(CHUNK_SIZE)) as usize)
    }

    /// Charges bytes against the rate limit.
    pub(crate) fn charge(&mut self, bytes: u64) {
        self.credit -= bytes as f64;
    }

    /// Records that a client read or write was executed, so that resyncs are throttled in favor of clients.
    pub(crate) fn record_client_io(&mut self) {
        self.had_client_io = true;
    }

    /// Records how many chunks a PG is resyncing and whether it wants another permit.
    pub(crate) fn set_demand(&mut self, pg: PgId, demand: ResyncDemand) {
        let before = match demand.syncing {
            0 => self.syncing.remove(&pg),
            chunks => self.syncing.insert(pg, chunks),
        };
        self.in_flight = self.in_flight + demand.syncing - before.unwrap_or(0);
        if demand.wants_permit {
            self.waiting.insert(pg, demand.in_sync);
        } else {
            self.waiting.remove(&pg);
        }
    }

    /// Charges the bytes that were sent to resync one chunk against the rate limit.
    pub(crate) fn record_sent(&mut self, bytes: u64) {
        self.charge(bytes);
        let cost = self.bytes_per_chunk.get_or_insert(bytes as f64);
        *cost += (bytes as f64 - *cost) / 32.0;
    }

    /// Estimates the bytes needed to resync `chunks` chunks. Assumes whole chunks until some have been sent.
    pub(crate) fn estimate(&self, chunks: u64) -> u64 {
        (chunks as f64 * self.bytes_per_chunk.unwrap_or(f64::from(CHUNK_SIZE))) as u64
    }

    /// Resets the estimate of bytes per chunk while no resync is running, because the next one may be quite different.
    pub(crate) fn reset_estimate(&mut self) {
        self.bytes_per_chunk = None;
    }

    /// Returns the PG that may resync its next chunk, if the limits allow. Call again after it has used the permit.
    pub(crate) fn grant(&mut self, now: Time, pacer: &Pacer) -> Option<PgId> {
        let has_client_io = self.has_recent_client_io(now);
        let is_adaptive = self.policy.is_adaptive();
        let limited = match self.policy.mode {
            RebuildMode::Unlimited => false,
            RebuildMode::Limit => true,
            RebuildMode::FavorAppIo => has_client_io && !is_adaptive,
        };
        self.refill(now, limited);
        let limit = match (limited, pacer.is_busy()) {
            (true, _) => self.policy.concurrency,
            (false, true) => MAX_CHUNKS_WITH_CLIENT_IO,
            (false, false) => RebuildPolicy::MAX_CONCURRENCY.min((MAX_BYTES / self.estimate(1).max(1)) as u32),
        };
        let spent = limited && self.policy.bytes_per_second > 0 && self.credit < 0.0;
        if self.policy.paused || (is_adaptive && pacer.pauses_resync()) || spent || self.in_flight >= limit as usize {
            return None;
        }
        let (&next, &in_sync) = self.waiting.iter().min_by_key(|(pg, in_sync)| (**in_sync, **pg <= self.last, **pg))?;
        if in_sync == 1 && !limited {
            self.rescued_at = Some(now);
        }
        self.waiting.remove(&next);
        self.last = next;
        Some(next)
    }

    /// Returns whether data with one replica left is being copied, as fast as the device allows.
    pub(crate) fn is_rescuing(&self, now: Time) -> bool {
        self.rescued_at.is_some_and(|at| now.since(at) < RESCUE_PRIORITY)
    }

    /// Returns whether clients have recently had IO on this device.
    fn has_recent_client_io(&mut self, now: Time) -> bool {
        if std::mem::take(&mut self.had_client_io) {
            self.last_client_io = Some(now);
        }
        self.last_client_io.is_some_and(|used| now.since(used) < IDLE_AFTER)
    }

    /// Refills the token bucket that limits resync bandwidth. While no limit applies, any debt is cleared.
    fn refill(&mut self, now: Time, limited: bool) {
        let passed = now.since(self.refilled).as_secs_f64();
        self.refilled = now;
        let rate = self.policy.bytes_per_second as f64;
        let limit = rate * BURST.as_secs_f64();
        let is_rate_limited = limited && rate > 0.0;
        self.credit =
            if is_rate_limited { (self.credit + rate * passed).min(limit) } else { self.credit.clamp(0.0, limit) };
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{PgIndex, PoolId};

    use super::*;
    use crate::worker::pacing::resync_throttle::ResyncThrottle;

    const CHUNK: u64 = 1 << 20;
    const WANTS: ResyncDemand = ResyncDemand { syncing: 0, wants_permit: true, in_sync: 2 };

    fn pg(index: u32) -> PgId {
        PgId { pool: PoolId(1), index: PgIndex(index) }
    }

    fn ms(ms: u64) -> Time {
        Time((1_000_000 + ms) * 1_000_000)
    }

    fn with(mode: RebuildMode, mib_per_second: u64, concurrency: u32) -> ResyncThrottle {
        let mut resync = ResyncThrottle::default();
        resync.set_policy(RebuildPolicy {
            mode,
            bytes_per_second: mib_per_second << 20,
            concurrency,
            ..RebuildPolicy::default()
        });
        resync
    }

    /// Simulates PGs that each copy whole chunks instantly. Returns the number of chunks per PG.
    fn run(resync: &mut ResyncThrottle, pgs: u32, from: u64, until: u64, used: bool) -> Vec<u32> {
        let mut copied = vec![0; pgs as usize];
        (0..pgs).for_each(|index| resync.set_demand(pg(index), WANTS));
        for at in from..until {
            if used {
                resync.record_client_io();
            }
            for _ in 0..4 {
                let Some(next) = resync.grant(ms(at), &Pacer::default()) else { break };
                resync.record_sent(CHUNK);
                copied[next.index.get() as usize] += 1;
                resync.set_demand(next, WANTS);
            }
        }
        copied
    }

    #[test]
    fn the_rate_limit_holds_and_pgs_take_turns() {
        let mut resync = with(RebuildMode::Limit, 10, 4);
        let copied = run(&mut resync, 5, 0, 10_000, false);
        let total: u32 = copied.iter().sum();
        assert!((98..=104).contains(&total), "10 MiB/s for 10 s: {total}");
        assert!(copied.iter().max().unwrap() - copied.iter().min().unwrap() <= 1, "{copied:?}");
        let after_a_pause: u32 = run(&mut resync, 5, 60_000, 60_100, false).iter().sum();
        assert!(after_a_pause <= 5, "unused credit does not accumulate: {after_a_pause}");
    }

    #[test]
    fn favor_app_io_limits_resync_only_during_client_io() {
        let mut resync = with(RebuildMode::FavorAppIo, 10, 1);
        let quiet: u32 = run(&mut resync, 3, 0, 1_000, false).iter().sum();
        assert_eq!(quiet, 4_000, "no limit while idle");
        let busy: u32 = run(&mut resync, 3, 1_000, 3_000, true).iter().sum();
        assert!((18..=24).contains(&busy), "{busy}");
        let still: u32 = run(&mut resync, 3, 3_000, 3_400, false).iter().sum();
        assert!(still <= 6, "clients were active recently: {still}");
        let quiet: u32 = run(&mut resync, 3, 3_600, 3_700, false).iter().sum();
        assert_eq!(quiet, 400);
        let mut resync = with(RebuildMode::Unlimited, 10, 1);
        assert_eq!(run(&mut resync, 3, 0, 100, true).iter().sum::<u32>(), 400);
    }

    #[test]
    fn chunks_in_flight_never_exceed_the_concurrency_limit() {
        let mut resync = with(RebuildMode::Limit, 0, 2);
        (0..4).for_each(|index| resync.set_demand(pg(index), WANTS));
        let mut granted = Vec::new();
        while let Some(next) = resync.grant(ms(0), &Pacer::default()) {
            resync.set_demand(next, ResyncDemand { syncing: 1, wants_permit: true, ..WANTS });
            granted.push(next);
        }
        assert_eq!(granted.len(), 2);
        resync.set_demand(granted[0], ResyncDemand::default());
        assert!(resync.grant(ms(1), &Pacer::default()).is_some(), "a finished chunk frees its permit");
        let mut paused = with(RebuildMode::Unlimited, 0, 2);
        paused.set_policy(RebuildPolicy { paused: true, ..RebuildPolicy::default() });
        paused.set_demand(pg(1), WANTS);
        assert_eq!(paused.grant(ms(0), &Pacer::default()), None);
        paused.set_policy(RebuildPolicy::default());
        assert_eq!(paused.grant(ms(0), &Pacer::default()), Some(pg(1)));
        assert_eq!(paused.grant(ms(0), &Pacer::default()), None, "no PG is waiting");
    }

    #[test]
    fn an_unlimited_resync_keeps_few_chunks_in_flight_during_client_io() {
        let mut resync = with(RebuildMode::Unlimited, 0, 1);
        (0..100).for_each(|index| resync.set_demand(pg(index), WANTS));
        let mut grant = |pacer: &Pacer| {
            let mut granted = 0;
            while let Some(next) = resync.grant(ms(0), pacer) {
                resync.set_demand(next, ResyncDemand { syncing: 1, wants_permit: false, ..WANTS });
                granted += 1;
            }
            granted
        };
        assert_eq!(grant(&Pacer::saturated()), MAX_CHUNKS_WITH_CLIENT_IO);
        assert_eq!(grant(&Pacer::default()), (MAX_BYTES / CHUNK) as u32 - MAX_CHUNKS_WITH_CLIENT_IO);
        (0..100)
            .for_each(|index| resync.set_demand(pg(index), ResyncDemand { syncing: 0, wants_permit: true, ..WANTS }));
        resync.record_client_io();
        assert_eq!(
            std::iter::from_fn(|| resync.grant(ms(600), &Pacer::default())).count(),
            100,
            "only concurrency is limited, not the rate"
        );
    }

    #[test]
    fn the_default_policy_follows_the_pacer_and_not_a_trickle_of_client_io() {
        let mut resync = ResyncThrottle::default();
        assert_eq!(run(&mut resync, 3, 0, 1_000, true).iter().sum::<u32>(), 4_000);
        assert_eq!(resync.grant(ms(1_000), &Pacer::saturated()), None);
    }

    #[test]
    fn pgs_with_one_replica_left_go_first() {
        let mut resync = ResyncThrottle::default();
        for (index, in_sync) in [(1, 3), (2, 2), (3, 1), (4, 2), (5, 1)] {
            resync.set_demand(pg(index), ResyncDemand { in_sync, ..WANTS });
        }
        let order: Vec<_> = std::iter::from_fn(|| resync.grant(ms(0), &Pacer::default())).collect();
        assert_eq!(order, [3, 5, 2, 4, 1].map(pg));
        assert!(resync.is_rescuing(ms(900)) && !resync.is_rescuing(ms(1_000)));
    }

    #[test]
    fn no_debt_accumulates_without_a_rate_limit() {
        let mut resync = with(RebuildMode::Limit, 0, 1);
        assert_eq!(run(&mut resync, 2, 0, 1_000, true).iter().sum::<u32>(), 4_000);
        let limit = RebuildPolicy { mode: RebuildMode::Limit, bytes_per_second: 10 << 20, ..RebuildPolicy::default() };
        resync.set_policy(limit);
        let copied: u32 = run(&mut resync, 2, 1_000, 2_000, true).iter().sum();
        assert!((9..=13).contains(&copied), "{copied}");
    }

    #[test]
    fn remaining_bytes_are_estimated_from_the_average_chunk() {
        let mut resync = ResyncThrottle::default();
        assert_eq!(resync.estimate(3), 3 * CHUNK);
        (0..500).for_each(|_| resync.record_sent(4096));
        assert_eq!(resync.estimate(100) / 4096, 100);
        resync.reset_estimate();
        assert_eq!(resync.estimate(1), CHUNK);
    }
}
