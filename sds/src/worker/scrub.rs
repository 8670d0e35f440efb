//! Schedules the scrub of the PGs whose primary is this device: which chunk is checked next, and when.
//!
//! The MDM orders passes. A pass checks every chunk once, one chunk at a time across all PGs. It is rate-limited, and
//! slows down while clients keep the device busy or a resync is running, but never stops. Progress is kept in memory
//! only, so a PG whose primary changes is scrubbed again. The replication core does the comparing and repairing
//! (`replication::scrub`).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::Ordering,
    time::Duration,
};

use pflex_proto::{
    geometry::CHUNK_SIZE,
    ids::{ChunkId, PgId},
};

use super::{env::Env, pg_table::PgTable, sorting::PgSplit};
use crate::{
    replication::{Event, ScrubOutcome, Time},
    store::{Sorting, Store, was},
};

/// Delay before rechecking replicas that seem to differ: the chunk's volume may be in the middle of deletion.
const SECOND_LOOK: Duration = Duration::from_secs(5);
/// Delay before retrying a chunk that is being written.
const COME_BACK: Duration = Duration::from_millis(500);
/// Maximum retries of a chunk before it is left to the next pass. A chunk that is written constantly is read by its
/// clients anyway.
const MOST_TRIES: u32 = 20;
/// Timeout for one chunk. The replication core always answers sooner, but a lost answer must not stall the scrub.
const PATIENCE: Duration = Duration::from_secs(60);
/// Maximum number of chunks queued for a retry.
const MOST_AGAIN: usize = 256;
/// A device counts as busy if it completed more client requests than this in one tick (50 ms).
const BUSY_IOS: u64 = 10;
/// A busy device still scrubs one chunk per this interval.
const BUSY_WAIT: Duration = Duration::from_secs(2);
/// Interval between rechecks of unreadable chunks.
const LOOK_AGAIN: Duration = Duration::from_secs(600);
/// Bytes per second for rechecks while no pass is running.
const USUAL_RATE: u64 = 8 << 20;
/// Maximum number of chunks tracked as unreadable; tracking more would not change the alarm.
const MOST_UNREADABLE: usize = 4096;

/// The MDM's order for this device's part in a scrub of its pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScrubOrder {
    /// The pass number, which only increases.
    pub(crate) pass: u64,
    /// The rate limit per device; 0 means unlimited.
    pub(crate) bytes_per_second: u64,
}

/// A request to the replication core to check one chunk.
#[derive(Clone, Copy, Debug)]
struct Asked {
    pg: PgId,
    chunk: ChunkId,
    tries: u32,
    confirmed: bool,
    since: Time,
}

/// The scrub progress of one device.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    order: Option<ScrubOrder>,
    done: BTreeSet<PgId>,
    /// The PG being scrubbed and its remaining chunks.
    current: Option<(PgId, VecDeque<ChunkId>)>,
    asked: Option<Asked>,
    /// Chunks to retry, each with the earliest time.
    again: VecDeque<(Asked, Time)>,
    next_at: Time,
    last_at: Time,
    completed: u64,
    busy: bool,
    checked: u64,
    bad_blocks: u64,
    mismatches: u64,
    unreadable: BTreeMap<ChunkId, PgId>,
    looked_again: Time,
    last_again: Option<ChunkId>,
}

impl Scrub {
    /// Records that a block of this chunk is unreadable on every replica.
    pub(super) fn cannot_read(&mut self, pg: PgId, chunk: ChunkId) {
        if self.unreadable.len() < MOST_UNREADABLE {
            self.unreadable.insert(chunk, pg);
        }
    }

    /// Clears a chunk's unreadable mark, for example after a repair.
    pub(super) fn can_read(&mut self, chunk: ChunkId) {
        self.unreadable.remove(&chunk);
    }

    /// Periodically queues one unreadable chunk for a recheck: it may have been rewritten, or another replica may be
    /// back.
    fn look_again(&mut self, now: Time) {
        if now.since(self.looked_again) < LOOK_AGAIN {
            return;
        }
        self.looked_again = now;
        let after = self.last_again.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        let next = self.unreadable.range((after, std::ops::Bound::Unbounded)).next();
        let next = next.or_else(|| self.unreadable.first_key_value()).map(|(chunk, pg)| (*chunk, *pg));
        if let Some((chunk, pg)) = next.filter(|_| self.again.is_empty()) {
            self.last_again = Some(chunk);
            self.again.push_back((Asked { pg, chunk, tries: 0, confirmed: false, since: now }, now));
        }
    }

    /// Applies an order. A new pass number resets the progress; the rate may change within a pass.
    pub(super) fn set_order(&mut self, order: Option<ScrubOrder>) {
        if self.order.map(|order| order.pass) != order.map(|order| order.pass) {
            let unreadable = std::mem::take(&mut self.unreadable);
            *self = Self { unreadable, asked: self.asked, completed: self.completed, ..Self::default() };
        }
        self.order = order;
    }

    /// Adjusts the progress after a PG split. Children of a finished PG are finished; the current PG keeps only its own
    /// chunks.
    pub(super) fn sorted(&mut self, into: Sorting, from: u32) {
        let done: Vec<PgId> = self.done.iter().flat_map(|pg| into.halves(*pg, from)).collect();
        self.done.extend(done);
        self.unreadable.iter_mut().for_each(|(chunk, pg)| *pg = into.group_of(*pg, *chunk));
        self.again.iter_mut().for_each(|(asked, _)| asked.pg = into.group_of(asked.pg, asked.chunk));
        if let Some((pg, left)) = &mut self.current {
            left.retain(|chunk| into.group_of(*pg, *chunk) == *pg);
        }
    }

    fn left(&self) -> usize {
        self.current.as_ref().map_or(0, |(_, left)| left.len()) + self.again.len() + usize::from(self.asked.is_some())
    }

    /// Returns a chunk whose retry is due, or else the next chunk of the current PG.
    fn pick(&mut self, now: Time) -> Option<Asked> {
        if let Some(place) = self.again.iter().position(|(_, at)| *at <= now) {
            return self.again.remove(place).map(|(asked, _)| Asked { since: now, ..asked });
        }
        let (pg, left) = self.current.as_mut()?;
        let chunk = left.pop_front()?;
        Some(Asked { pg: *pg, chunk, tries: 0, confirmed: false, since: now })
    }

    fn come_back(&mut self, asked: Asked, at: Time) {
        if asked.tries < MOST_TRIES && self.again.len() < MOST_AGAIN {
            self.again.push_back((asked, at));
        }
    }

    /// Starts checking the next chunk if one is due. Runs every tick.
    pub(super) fn tick(&mut self, env: &Env, store: &Store, pgs: &mut PgTable, split: &PgSplit) {
        let now = env.time();
        self.sample_load(env);
        if self.asked.is_some_and(|asked| now.since(asked.since) > PATIENCE) {
            self.asked = None;
        }
        self.look_again(now);
        let rate = self.order.map_or(USUAL_RATE, |order| order.bytes_per_second);
        if self.asked.is_none()
            && now >= self.next_at
            && !((self.busy || is_resyncing(env)) && now.since(self.last_at) < BUSY_WAIT)
            && store.poison().is_none()
            && !split.is_paused()
        {
            if self.order.is_some() {
                self.choose_pg(env, store, pgs);
            }
            // Skip the recheck of a suspected mismatch if the volume has been deleted.
            let picked = self.pick(now);
            if let Some(asked) = picked.filter(|asked| !asked.confirmed || is_in_use(env, asked.chunk)) {
                (self.asked, self.last_at) = (Some(asked), now);
                let cost = if store.has_unit(asked.chunk) { u64::from(CHUNK_SIZE) } else { 4096 };
                let nanos = (cost * 1_000_000_000).checked_div(rate).unwrap_or(0);
                self.next_at = now.plus(Duration::from_nanos(nanos));
                let Asked { pg, chunk, confirmed, .. } = asked;
                pgs.push(pg, Event::Scrub { chunk, confirmed });
            }
        }
        self.publish(env, store);
    }

    /// Records whether clients kept the device busy since the last tick.
    fn sample_load(&mut self, env: &Env) {
        let completed = env.counters.completed.load(Ordering::Relaxed);
        self.busy = completed.saturating_sub(self.completed) > BUSY_IOS;
        self.completed = completed;
    }

    /// Selects the next PG once the current one is finished. If a PG's primary moves in mid-scrub, the new primary
    /// scrubs all of it, and this device starts over if the role returns.
    fn choose_pg(&mut self, env: &Env, store: &Store, pgs: &PgTable) {
        if let Some(pg) = self.current.as_ref().map(|(pg, _)| *pg).filter(|pg| !is_primary(env, *pg)) {
            self.current = None;
            self.again.retain(|(asked, _)| asked.pg != pg);
        }
        if self.current.as_ref().is_some_and(|(_, left)| !left.is_empty()) || !self.again.is_empty() {
            return;
        }
        if let Some((pg, _)) = self.current.take() {
            self.done.insert(pg);
        }
        let leads = |(pg, slot): (&PgId, &super::slot::Slot)| {
            (slot.core.is_serving() && !self.done.contains(pg)).then_some(*pg)
        };
        if let Some(pg) = pgs.iter().filter_map(leads).min() {
            let chunks = store.versions(pg, None);
            self.current = Some((pg, chunks.into_iter().map(|entry| entry.chunk).collect()));
        }
    }

    pub(super) fn on_checked(&mut self, env: &Env, store: &Store, pg: PgId, chunk: ChunkId, outcome: ScrubOutcome) {
        let Some(asked) = self.asked.take_if(|asked| (asked.pg, asked.chunk) == (pg, chunk)) else { return };
        let now = env.time();
        let again = Asked { tries: asked.tries + 1, ..asked };
        // The chunk was purged with its volume meanwhile.
        if store.chunk(chunk).is_none() {
            self.can_read(chunk);
            return;
        }
        match outcome {
            ScrubOutcome::Busy => self.come_back(again, now.plus(COME_BACK)),
            ScrubOutcome::Suspect if !is_in_use(env, chunk) => {}
            ScrubOutcome::Suspect => {
                tracing::warn!(%pg, device = %env.own.device, %chunk, "scrub found a possible mismatch between replicas; will compare them again");
                self.come_back(Asked { confirmed: true, ..again }, now.plus(SECOND_LOOK));
            }
            // The PG's new primary scrubs the chunk.
            ScrubOutcome::Interrupted if !is_primary(env, pg) => {}
            ScrubOutcome::Interrupted => self.come_back(again, now.plus(SECOND_LOOK)),
            ScrubOutcome::Checked(found) => {
                self.checked += 1;
                if found.bad_here == 0 {
                    self.unreadable.remove(&chunk);
                }
                let bad = found.bad_here + found.bad_elsewhere;
                self.bad_blocks += bad as u64;
                self.mismatches += found.differing as u64;
                if bad > 0 {
                    tracing::warn!(%pg, device = %env.own.device, %chunk, bad_here = found.bad_here, bad_elsewhere = found.bad_elsewhere, "scrub found unreadable blocks");
                    env.counters.scrub_bad_blocks.fetch_add(bad as u64, Ordering::Relaxed);
                }
                if found.differing > 0 {
                    tracing::error!(%pg, device = %env.own.device, %chunk, copies = found.differing, "critical: scrub found replicas with different data for the same version; overwrote them \
                         with the primary's data");
                    env.counters.scrub_mismatches.fetch_add(found.differing as u64, Ordering::Relaxed);
                }
            }
        }
    }

    /// Publishes the scrub counters. Also called for each new map, before its revision is confirmed.
    pub(super) fn publish(&mut self, env: &Env, store: &Store) {
        // The new primary reports the unreadable chunks of a PG that has moved. A new epoch with the same primary
        // changes nothing, nor does the core's lack of a role during a PG split.
        let Env { map, own, .. } = env;
        let leads = |config: &std::sync::Arc<pflex_proto::pg::PgConfig>| config.primary == Some(own.device);
        self.unreadable.retain(|_, pg| map.pgs.get(pg).is_none_or(leads));
        let pass = self.order.map_or(0, |order| order.pass);
        // Until the store has been split as the map says, look up the parent PG.
        let whole = |pg: PgId| store.sorting_of(pg.pool).map_or(pg, |known| was(pg, known.pg_count));
        // Use the map, not the cores' roles: a heartbeat's scrub status refers to the map revision that it confirms.
        let open = |(pg, config): (&PgId, &std::sync::Arc<pflex_proto::pg::PgConfig>)| {
            config.primary == Some(own.device) && !self.done.contains(&whole(*pg))
        };
        let done = pass > 0 && self.left() == 0 && !map.pgs.iter().any(open);
        let counters = &env.counters;
        counters.unreadable_chunks.store(self.unreadable.len() as u64, Ordering::Relaxed);
        counters.scrub_pass_bad_blocks.store(self.bad_blocks, Ordering::Relaxed);
        counters.scrub_pass_mismatches.store(self.mismatches, Ordering::Relaxed);
        counters.scrubbed_chunks.store(self.checked, Ordering::Relaxed);
        counters.scrub_left_chunks.store(self.left() as u64, Ordering::Relaxed);
        counters.scrub_done.store(done, Ordering::Relaxed);
        counters.scrub_pass.store(pass, Ordering::Release);
    }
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
    env.map.volumes.values().any(|volume| volume.vtree == chunk.vtree)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_proto::ids::{ChunkIndex, Epoch, Sequence, Version};

    use super::*;
    use crate::{
        payload::Payload,
        replication::{self, Effect, EffectTicket, Extent, LayerBlock, Round, Sums, WriteKind},
        store::Geometry,
        worker::{scrub::Scrub, testing, worker::Worker},
    };

    fn chunk(n: u64) -> ChunkId {
        ChunkId { index: ChunkIndex(n), ..ChunkId::default() }
    }

    #[test]
    fn a_pass_looks_at_each_chunk_once_and_comes_back_to_those_that_are_written() {
        let mut scrub = Scrub::default();
        let order = ScrubOrder { pass: 1, bytes_per_second: 0 };
        scrub.set_order(Some(order));
        scrub.current = Some((PgId::default(), [chunk(1), chunk(2)].into()));
        let first = scrub.pick(Time(0)).unwrap();
        assert_eq!((first.chunk, first.confirmed), (chunk(1), false));
        scrub.come_back(Asked { confirmed: true, ..first }, Time(100));
        assert_eq!(scrub.pick(Time(1)).unwrap().chunk, chunk(2), "the others go on");
        assert_eq!((scrub.pick(Time(99)).map(|asked| asked.chunk), scrub.left()), (None, 1));
        let again = scrub.pick(Time(100)).unwrap();
        assert_eq!((again.chunk, again.confirmed), (chunk(1), true));
        scrub.come_back(Asked { tries: MOST_TRIES, ..again }, Time(200));
        assert_eq!(scrub.left(), 0, "not for ever");
        scrub.done.insert(PgId::default());
        scrub.set_order(Some(ScrubOrder { bytes_per_second: 5, ..order }));
        assert!(!scrub.done.is_empty(), "another rate is no other pass");
        scrub.set_order(Some(ScrubOrder { pass: 2, ..order }));
        assert!(scrub.done.is_empty());
    }

    /// Uses one fully written chunk whose block 5 is corrupt on disk.
    #[tokio::test]
    async fn every_block_is_read_and_what_is_unsound_is_named() {
        let verify = async {
            let (device, meta) = testing::disk();
            let (config, _reports) = testing::config(device.clone(), &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let (sender, mut fetched) = tokio::sync::mpsc::unbounded_channel();
            worker.read_completions = sender;
            let (pg, round, version) = (PgId::default(), Round(3), Version { epoch: Epoch(1), sequence: Sequence(1) });
            worker.pgs.get_or_create(&worker.links, pg);
            let write = replication::OrderedWrite {
                version,
                chunk: chunk(0),
                layer: Default::default(),
                extent: Extent::CHUNK,
                kind: WriteKind::Data(Payload::computed(vec![7; CHUNK_SIZE as usize].into())),
                room: None,
                client: replication::ClientKey { sdc: Default::default(), volume: Default::default() },
                operation: Default::default(),
                low_water: Default::default(),
                trace: None,
            };
            let ticket = EffectTicket(1);
            worker.execute(pg, Effect::Apply { ticket, write, view: None, watermark: Sequence(0) });
            let durable = worker.store.durable().await;
            worker.on_durable(durable);
            for bad in [&[][..], &[LayerBlock::of_base(5)]] {
                worker.pgs.events_mut().clear();
                worker.execute(pg, Effect::Verify { round, chunk: chunk(0), tree: None });
                while worker.pgs.events().is_empty() {
                    let fetched = fetched.recv().await.unwrap();
                    worker.disk_reader().on_completion(fetched);
                }
                let (_, Event::Verified { verified, .. }) = &worker.pgs.events()[0] else {
                    panic!("{:?}", worker.pgs.events())
                };
                assert_eq!((verified.version, verified.bad.as_slice()), (Some(version), bad));
                assert!(matches!(&verified.sums, Sums::Plain(sums) if sums.len() == 256));
                let geometry = Geometry { units: 16, ..Geometry::divide(1 << 30, 0).unwrap() };
                (0..16).for_each(|unit| device.corrupt(geometry.unit_offset(unit) + 5 * 4096 + 17));
            }
        };
        tokio::task::LocalSet::new().run_until(verify).await;
    }
}
