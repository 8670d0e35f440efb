//! Schedules the scrub of the PGs whose primary is this device: which chunk is checked next, and when.
//!
//! The MDM orders passes. A pass checks every chunk once, one chunk at a time across all PGs. It is rate-limited,
//! follows the pacer, and slows down while a resync is running, but never stops. Progress is kept in memory
//! only, so a PG whose primary changes is scrubbed again. The replication core does the comparing and repairing
//! (`replication::scrub`). A coded PG's shards are verified after its chunks, by an audit.
//!
//! The other comparisons of replicas (`comparisons`) take turns with the pass.

mod comparisons;
mod cursor;
pub(super) mod damage_report;
mod differences;
pub(super) mod lost_stripes;
pub(super) mod seal_gate;
mod unreadable;
mod verification;

use std::{
    collections::{BTreeSet, VecDeque},
    sync::atomic::Ordering,
    time::Duration,
};

use pflex_erasure::MAX_DAMAGED_TREES;
use pflex_proto::{
    ids::{ChunkId, DeviceId, PgId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};

use self::{
    comparisons::Comparisons, cursor::ScrubCursor, differences::ChunkState, lost_stripes::LostStripes,
    unreadable::UnreadableChunks,
};
use super::{
    context::{commands::ScrubOrder, env::Env},
    pg::{
        coding::{coded_event, holders_of, policy_of, rebuilding_holders},
        split::PgSplit,
        table::PgTable,
    },
};
use crate::{
    replication::{Event, ScrubFindings, ScrubOutcome, Time, erasure::CodedEvent, limits::TICK},
    store::{PoolPgCount, Store, parent_pg, views::Reads},
};

/// Delay before rechecking replicas that seem to differ: the chunk's volume may be in the middle of deletion.
const RECHECK_DELAY: Duration = Duration::from_secs(5);
/// Delay before the scrub retries a chunk that clients were writing.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum retries of a chunk before it is left to the next pass. A chunk that is written constantly is read by its
/// clients anyway.
const MAX_TRIES: u32 = 20;
/// Timeout for one chunk. The replication core always answers sooner, but a lost answer must not stall the scrub.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of chunks queued to be scrubbed again.
const MAX_QUEUED_RETRIES: usize = 256;
/// A device that is busy with a resync still scrubs one chunk per this interval, or more if [`BUSY_PASS`] requires it.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// Within the rate limit, a busy device scrubs fast enough to check all its chunks in this time: a day less than the
/// default `scrub.interval_s`.
const BUSY_PASS: Duration = Duration::from_secs(6 * 24 * 3600);
/// Maximum chunks started per tick (1.25 GiB/s). Chunks without data complete at once, and would hold the event loop.
const MAX_CHUNKS_PER_TICK: u32 = 64;
/// Bytes per second for rereading chunks known to be unreadable, while no scrub pass is running.
const RECHECK_BYTES_PER_SECOND: u64 = 8 << 20;
/// Maximum number of trees for which an unreadable chunk is reported in a replicated pool.
const MAX_UNREADABLE_EXAMPLES: usize = 8;

/// A request to a PG's replication state machine to scrub one chunk.
#[derive(Clone, Copy, Debug)]
struct ChunkCheck {
    pg: PgId,
    chunk: ChunkId,
    tries: u32,
    confirmed: bool,
    purpose: Purpose,
    /// When the check started, and the chunk's state then.
    since: Time,
    state: ChunkState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    Pass,
    Verification,
    /// The replicas are known to differ. That of this device overwrites the others.
    Recheck(Option<DeviceId>),
    Seal,
}

impl ChunkCheck {
    fn new(pg: PgId, chunk: ChunkId, purpose: Purpose) -> Self {
        Self { pg, chunk, tries: 0, confirmed: false, purpose, since: Time(0), state: ChunkState::default() }
    }
}

/// The scrub progress of one device.
#[derive(Debug, Default)]
pub(super) struct ScrubScheduler {
    order: Option<ScrubOrder>,
    done: BTreeSet<PgId>,
    /// The position in the PG being scrubbed.
    current: Option<ScrubCursor>,
    /// The audit that verifies its shards was requested.
    has_audit: bool,
    /// The PGs whose shards are verified after a rebuild. That may take long, so other PGs are scrubbed meanwhile.
    deferred: BTreeSet<PgId>,
    in_flight: Option<ChunkCheck>,
    /// Chunks to scrub again, each with the earliest time for that.
    retries: VecDeque<(ChunkCheck, Time)>,
    pace: Pace,
    checked: u64,
    bad_blocks: u64,
    mismatches: u64,
    unreadable: UnreadableChunks,
    pub(super) lost: LostStripes,
    pub(super) comparisons: Comparisons,
    /// Which source of checks was asked last.
    turn: u8,
}

/// Spaces the starts of chunks. Ticks are too coarse for that, so the scrub may catch up by one tick.
#[derive(Debug, Default)]
struct Pace {
    /// When the last chunk was due.
    last_due: Time,
    /// The time that the last chunk takes at the rate limit.
    last_cost: Duration,
    started_in_tick: u32,
}

impl Pace {
    /// Returns when the next chunk was due, at least `interval` after the last; `None` if it must wait.
    fn due(&self, now: Time, interval: Duration) -> Option<Time> {
        let due = self.last_due.plus(self.last_cost.max(interval));
        let last_tick = Time(now.0.saturating_sub(TICK.as_nanos() as u64));
        (due <= now && self.started_in_tick < MAX_CHUNKS_PER_TICK).then_some(due.max(last_tick))
    }

    fn record_start(&mut self, due: Time, bytes: u64, bytes_per_second: u64) {
        let last_cost = Duration::from_nanos((bytes * 1_000_000_000).checked_div(bytes_per_second).unwrap_or(0));
        *self = Self { last_due: due, last_cost, started_in_tick: self.started_in_tick + 1 };
    }
}

impl ScrubScheduler {
    /// Records that a block of this chunk is unreadable on every replica.
    pub(super) fn mark_unreadable(&mut self, pg: PgId, chunk: ChunkId) {
        self.unreadable.report(pg, chunk);
    }

    /// Records that a resync has stored a block of this chunk as lost.
    pub(super) fn mark_suspect(&mut self, pg: PgId, chunk: ChunkId) {
        self.unreadable.suspect(pg, chunk);
    }

    pub(super) fn is_unreadable(&self, chunk: ChunkId) -> bool {
        self.unreadable.is_reported(chunk)
    }

    /// Forgets that a chunk was unreadable on every replica, for example after a repair.
    pub(super) fn mark_readable(&mut self, chunk: ChunkId) {
        self.unreadable.remove(chunk);
    }

    /// Returns the rate limit of the verification or the pass that may be reading shards.
    pub(super) fn shard_rate(&self) -> Option<u64> {
        let pass = self.current.as_ref().and(self.order).map(|order| order.bytes_per_second);
        self.comparisons.verification.verifies_shards().then_some(self.comparisons.bytes_per_second).or(pass)
    }

    /// Counts a bad shard as one bad block, if its PG is being scrubbed.
    pub(super) fn record_bad_shard(&mut self, env: &Env, pg: PgId) {
        if self.current.as_ref().is_some_and(|cursor| cursor.pg() == pg) || self.deferred.contains(&pg) {
            self.bad_blocks += 1;
            env.counters.scrub_bad_blocks.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn record_inconsistent_stripe(&mut self, env: &Env) {
        self.mismatches += 1;
        env.counters.scrub_mismatches.fetch_add(1, Ordering::Relaxed);
    }

    /// Applies the MDM's scrub order. A new pass number resets the progress; the rate may change within a pass.
    pub(super) fn set_order(&mut self, order: Option<ScrubOrder>) {
        if self.order.map(|order| order.pass) != order.map(|order| order.pass) {
            let unreadable = std::mem::take(&mut self.unreadable);
            let lost = std::mem::take(&mut self.lost);
            let comparisons = std::mem::take(&mut self.comparisons);
            *self = Self { unreadable, lost, comparisons, in_flight: self.in_flight, ..Self::default() };
        }
        self.order = order;
    }

    /// Adjusts the scrub progress after a PG split. Children of a scrubbed PG count as scrubbed; the current PG keeps
    /// only its own chunks.
    pub(super) fn on_pg_split(&mut self, into: PoolPgCount, from: u32) {
        let done: Vec<PgId> = self.done.iter().flat_map(|pg| into.children(*pg, from)).collect();
        self.done.extend(done);
        self.lost.on_pg_split(into);
        self.deferred.clear();
        self.has_audit = false;
        self.unreadable.on_pg_split(into);
        self.retries.iter_mut().for_each(|(check, _)| check.pg = into.pg_of(check.pg, check.chunk));
        if let Some(cursor) = &mut self.current {
            cursor.on_pg_split(into);
        }
    }

    fn remaining_chunks(&self) -> usize {
        self.current.as_ref().map_or(0, ScrubCursor::remaining)
            + self.retries.len()
            + usize::from(self.in_flight.is_some_and(|check| check.purpose == Purpose::Pass))
    }

    /// Returns the next chunk to scrub: one whose retry is due, or else the next of the current PG.
    fn next_check(&mut self, store: &mut Reads, now: Time) -> Option<ChunkCheck> {
        if let Some(position) = self.retries.iter().position(|(_, at)| *at <= now) {
            return self.retries.remove(position).map(|(check, _)| check);
        }
        // The chunk may need a retry, for example to confirm a difference.
        let cursor = self.current.as_mut().filter(|_| self.retries.len() < MAX_QUEUED_RETRIES)?;
        let chunk = cursor.next(store)?;
        Some(ChunkCheck::new(cursor.pg(), chunk, Purpose::Pass))
    }

    fn queue_retry(&mut self, check: ChunkCheck, at: Time) {
        if check.tries < MAX_TRIES && self.retries.len() < MAX_QUEUED_RETRIES {
            self.retries.push_back((check, at));
        }
    }

    /// Advances the scrub on every timer tick.
    pub(super) fn tick(&mut self, env: &Env, store: &mut Reads, pgs: &mut PgTable, split: &PgSplit) {
        let now = env.time();
        if let Some(check) = self.in_flight.take_if(|check| now.since(check.since) > CHUNK_TIMEOUT) {
            self.comparisons.on_checked(env, check, Some(ScrubOutcome::Interrupted));
        }
        self.comparisons.tick(pgs);
        if self.retries.is_empty()
            && let Some((chunk, pg)) = self.unreadable.next_recheck(env)
        {
            self.retries.push_back((ChunkCheck::new(pg, chunk, Purpose::Pass), now));
        }
        self.finish_deferred(pgs);
        self.pace.started_in_tick = 0;
        self.start_next(env, store, pgs, split);
        self.publish(env, store);
    }

    /// Starts scrubbing the next chunk if one is due. Also called when a chunk has been checked, so that the tick does
    /// not limit the rate.
    pub(super) fn start_next(&mut self, env: &Env, store: &mut Reads, pgs: &mut PgTable, split: &PgSplit) {
        if self.in_flight.is_some() || store.poison().is_some() || split.is_paused() {
            return;
        }
        if self.comparisons.differences.room() == 0 {
            return;
        }
        for _ in 0..3 {
            self.turn = (self.turn + 1) % 3;
            let picked = match self.turn {
                // The sealer has its own pace, and space may be short.
                0 => self.comparisons.seal_gate.next(),
                _ if env.pacer.is_paused() => None,
                1 => self.next_ordered(env, store, pgs),
                _ => self.next_of_pass(env, store, pgs),
            };
            let Some(check @ ChunkCheck { pg, chunk, confirmed, .. }) = picked else { continue };
            let state = ChunkState::of(env, store, pgs, pg, chunk);
            self.in_flight = Some(ChunkCheck { since: env.time(), state, ..check });
            let keep = if let Purpose::Recheck(keep) = check.purpose { keep } else { None };
            return pgs.push(pg, Event::Scrub { chunk, confirmed, keep });
        }
    }

    /// A resync does not slow these down: a drain waits for them.
    fn next_ordered(&mut self, env: &Env, store: &mut Reads, pgs: &PgTable) -> Option<ChunkCheck> {
        let comparisons = &mut self.comparisons;
        let due = comparisons.pace.due(env.time(), Duration::ZERO)?;
        let check = comparisons.next(env, store, pgs, env.time())?;
        comparisons.pace.record_start(due, bytes_of(store, check.chunk), comparisons.bytes_per_second);
        Some(check)
    }

    fn next_of_pass(&mut self, env: &Env, store: &mut Reads, pgs: &mut PgTable) -> Option<ChunkCheck> {
        let now = env.time();
        let interval = if is_resyncing(env) { busy_interval(store.stats().chunks) } else { Duration::ZERO };
        let due = self.pace.due(now, interval)?;
        if self.order.is_some() {
            self.choose_pg(env, store, pgs);
        }
        // Skip the recheck of a suspected mismatch if the volume has been deleted.
        let check = self.next_check(store, now).filter(|check| !check.confirmed || is_in_use(env, check.chunk))?;
        let bytes_per_second = self.order.map_or(RECHECK_BYTES_PER_SECOND, |order| order.bytes_per_second);
        self.pace.record_start(due, bytes_of(store, check.chunk), bytes_per_second);
        Some(check)
    }

    /// Selects the next PG once the current one is finished. If a PG's primary moves in mid-scrub, the new primary
    /// scrubs all of it, and this device starts over if the role returns.
    fn choose_pg(&mut self, env: &Env, store: &mut Reads, pgs: &mut PgTable) {
        if let Some(pg) = self.current.as_ref().map(ScrubCursor::pg).filter(|pg| !is_primary(env, *pg)) {
            self.current = None;
            self.retries.retain(|(check, _)| check.pg != pg);
        }
        if self.current.as_ref().is_some_and(|cursor| cursor.remaining() > 0) || !self.retries.is_empty() {
            return;
        }
        if self.awaits_shards(pgs) {
            return;
        }
        if let Some(cursor) = self.current.take() {
            self.done.insert(cursor.pg());
        }
        let is_primary_here = |(pg, replica): (&PgId, &super::pg::replica::LocalReplica)| {
            (replica.core.is_serving() && !self.done.contains(pg) && !self.deferred.contains(pg)).then_some(*pg)
        };
        if let Some(pg) = pgs.iter().filter_map(is_primary_here).min() {
            self.current = Some(ScrubCursor::new(store, pg));
            self.has_audit = false;
        }
    }

    /// Has the shards of the current PG verified, and returns whether the next PG must wait for that.
    fn awaits_shards(&mut self, pgs: &mut PgTable) -> bool {
        let Some(pg) = self.current.as_ref().map(ScrubCursor::pg) else { return false };
        let Some(core) = pgs.get(&pg).map(|it| &it.core).filter(|core| !holders_of(core).is_empty()) else {
            return false;
        };
        let Some(status) = core.coded_status() else {
            // The primary has lost its audit, as in a PG split.
            self.has_audit = false;
            return true;
        };
        if !std::mem::replace(&mut self.has_audit, true) {
            self.lost.begin_scrub(pg);
            pgs.push(pg, coded_event(CodedEvent::Audit { verify: true }));
            return true;
        }
        if !status.is_scrubbing {
            self.lost.end_scrub(pg);
        }
        if status.delays_scrub && rebuilding_holders(core) > 0 {
            self.deferred.insert(pg);
            self.current = None;
            return false;
        }
        // A holder that is down verifies its shards when it returns.
        status.delays_scrub
    }

    /// Ends the deferred PGs whose shards are verified. One whose primary has lost its audit is scrubbed again.
    fn finish_deferred(&mut self, pgs: &PgTable) {
        self.deferred.retain(|pg| {
            let Some(status) = pgs.get(pg).and_then(|replica| replica.core.coded_status()) else { return false };
            if !status.is_scrubbing {
                self.lost.end_scrub(*pg);
            }
            if !status.delays_scrub {
                self.done.insert(*pg);
            }
            status.delays_scrub
        });
    }

    pub(super) fn on_checked(&mut self, env: &Env, store: &Store, pg: PgId, chunk: ChunkId, outcome: ScrubOutcome) {
        let Some(check) = self.in_flight.take_if(|check| (check.pg, check.chunk) == (pg, chunk)) else { return };
        // The chunk was deleted with its volume while it was being scrubbed.
        if store.chunk(chunk).is_none() {
            self.mark_readable(chunk);
            return self.comparisons.on_checked(env, check, None);
        }
        if let ScrubOutcome::Checked(found) = outcome {
            self.record_findings(env, &check, &found);
        }
        if check.purpose != Purpose::Pass {
            return self.comparisons.on_checked(env, check, Some(outcome));
        }
        let now = env.time();
        let again = ChunkCheck { tries: check.tries + 1, ..check };
        match outcome {
            ScrubOutcome::Busy => self.queue_retry(again, now.plus(RETRY_DELAY)),
            ScrubOutcome::Suspect if !is_in_use(env, chunk) => {}
            ScrubOutcome::Suspect => {
                tracing::warn!(
                    %pg, device = %env.own.device, %chunk,
                    "scrub found a possible mismatch between replicas; will compare them again"
                );
                self.queue_retry(ChunkCheck { confirmed: true, ..again }, now.plus(RECHECK_DELAY));
            }
            // This device is no longer the PG's primary, so the new primary scrubs the chunk.
            ScrubOutcome::Interrupted if !is_primary(env, pg) => {}
            ScrubOutcome::Interrupted => self.queue_retry(again, now.plus(RECHECK_DELAY)),
            ScrubOutcome::Checked(found) => {
                self.checked += 1;
                self.mismatches += found.differing as u64;
            }
        }
    }

    fn record_findings(&mut self, env: &Env, check: &ChunkCheck, found: &ScrubFindings) {
        let ChunkCheck { pg, chunk, .. } = *check;
        self.unreadable.on_checked(chunk);
        if found.bad_on_primary == 0 {
            self.unreadable.remove(chunk);
        }
        let bad = (found.bad_on_primary + found.bad_on_secondaries) as u64;
        if bad > 0 {
            tracing::warn!(
                %pg, device = %env.own.device, %chunk, bad_here = found.bad_on_primary,
                bad_elsewhere = found.bad_on_secondaries,
                "scrub found unreadable blocks"
            );
            self.bad_blocks += bad;
            env.counters.scrub_bad_blocks.fetch_add(bad, Ordering::Relaxed);
        }
        if self.comparisons.differences.record(env, check, found) && is_in_use(env, chunk) {
            tracing::error!(
                %pg, device = %env.own.device, %chunk, copies = found.differing,
                "critical: scrub found replicas with different data for the same version; all are kept, see `pflex \
                 volume differences`"
            );
            env.counters.scrub_mismatches.fetch_add(found.differing as u64, Ordering::Relaxed);
        }
    }

    /// Publishes the scrub counters. Also called for each new map, before its revision is confirmed.
    pub(super) fn publish(&mut self, env: &Env, store: &Store) {
        self.unreadable.on_map(env);
        let Env { map, own, .. } = env;
        let is_primary = |config: &std::sync::Arc<pflex_proto::pg_config::PgConfig>| config.primary == Some(own.device);
        self.lost.retain(|pg, chunk| map.pgs.get(&pg).is_none_or(is_primary) && store.chunk(chunk).is_some());
        let pass = self.order.map_or(0, |order| order.pass);
        // Until the store has been split as the map says, look up the parent PG.
        let whole = |pg: PgId| store.pg_count_of(pg.pool).map_or(pg, |known| parent_pg(pg, known.pg_count));
        // Take the primaries from the cluster map, not from the local replicas' roles: a heartbeat's scrub status
        // refers to the map revision that it confirms.
        let is_all_done = || map.pgs_led_by(own.device).all(|pg| self.done.contains(&whole(pg)));
        let unrecorded = self.comparisons.differences.unrecorded();
        let done = pass > 0 && self.remaining_chunks() == 0 && unrecorded.is_empty() && is_all_done();
        let counters = &env.counters;
        *counters.comparisons() = unrecorded.iter().cloned().collect();
        let mut tree = None;
        let unreadable: BTreeSet<ChunkId> = self.unreadable.reported().chain(self.lost.chunks()).collect();
        let examples = unreadable.iter().filter(|chunk| tree.replace(chunk.vtree) != Some(chunk.vtree));
        let policy = map.devices.get(&own.device).and_then(|device| policy_of(map, device.pool?));
        let most = if policy.is_some() { MAX_DAMAGED_TREES } else { MAX_UNREADABLE_EXAMPLES };
        *counters.unreadable_examples() = examples.take(most).copied().collect();
        counters.unreadable_chunks.store(unreadable.len() as u64, Ordering::Relaxed);
        counters.scrub_pass_bad_blocks.store(self.bad_blocks, Ordering::Relaxed);
        counters.scrub_pass_mismatches.store(self.mismatches, Ordering::Relaxed);
        counters.scrubbed_chunks.store(self.checked, Ordering::Relaxed);
        counters.scrub_left_chunks.store(self.remaining_chunks() as u64, Ordering::Relaxed);
        counters.scrub_done.store(done, Ordering::Relaxed);
        counters.scrub_pass.store(pass, Ordering::Release);
    }
}

/// Returns what a chunk's check counts as towards the rate limit.
fn bytes_of(store: &Store, chunk: ChunkId) -> u64 {
    let blocks = store.summary(chunk).map_or(0, |summary| u64::from(summary.usage().local_blocks));
    let unit = if store.has_unit(chunk) { u64::from(CHUNK_SIZE) } else { 0 };
    (blocks.max(1) * u64::from(BLOCK_SIZE)).max(unit)
}

/// Returns the time between chunks on a busy device that stores `chunks` of them.
fn busy_interval(chunks: u64) -> Duration {
    BUSY_PASS.div_f64(chunks.max(1) as f64).min(BUSY_INTERVAL)
}

/// Returns whether a resync from or to this device is running. A resync may never finish (paused policy, unreadable
/// chunk), so it only slows a scrub and does not stop it.
fn is_resyncing(env: &Env) -> bool {
    env.counters.pgs_joining.load(Ordering::Relaxed) > 0 || env.counters.resync_left_bytes.load(Ordering::Relaxed) > 0
}

/// Returns whether this device is the PG's primary and so must scrub it, now or once the epoch is open. Uses the
/// map, because replication cores have no role during a PG split.
fn is_primary(env: &Env, pg: PgId) -> bool {
    env.map.pgs.get(&pg).is_some_and(|config| config.primary == Some(env.own.device))
}

/// Returns whether any volume still uses the chunk's tree. Replicas purge a deleted tree at their own pace, so
/// differences between them are expected and harmless.
fn is_in_use(env: &Env, chunk: ChunkId) -> bool {
    env.map.volumes.any_of_tree(chunk.vtree)
}

#[cfg(test)]
mod tests;
