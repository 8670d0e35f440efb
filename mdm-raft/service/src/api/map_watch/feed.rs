//! The feed of cluster map updates on one MDM. Each update is encoded once, and recent ones are kept for watchers that
//! reconnect.
//!
//! The ring is the only buffer. Watchers read from it at their own pace, and one that falls off its end must fetch the
//! full map again. Its size in entries and bytes is fixed, regardless of the number and speed of watchers.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use pflex_common::shutdown::Shutdown;
use pflex_mdm_core::state::{MapChange, MapEvent, State};
use pflex_mdm_raft::{RaftGroup, group::Committed, watch::Watched};
use pflex_proto::{
    grpc_error_status,
    ids::Revision,
    mdm_history_position::LeadershipMark,
    pb::{HistoryPoint, MapUpdate, WatchReply, watch_reply::Event},
};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, broadcast::error::RecvError, watch};
use tonic::Status;

use crate::api::convert;

/// How many cluster map updates are kept for watchers that reconnect. A reconnect takes seconds, in which a busy
/// cluster produces a few hundred.
const RING_CAPACITY: usize = 4_096;
/// How many bytes of cluster map updates are kept for watchers that reconnect. Losing a server with thousands of PGs
/// produces an update of several hundred KiB.
const RING_BYTES: usize = 64 << 20;
/// The maximum number of cluster map watchers per MDM: four times the maximum of SDSs and SDCs, divided over three
/// MDMs, plus a second stream for those that reconnect before their old stream is seen to be dead.
pub(in crate::api) const MAX_WATCHERS: usize = 16_384;
/// The maximum number of full cluster maps being sent at once. Each stream holds its own copy, of up to tens of MiB.
pub(in crate::api) const MAX_FULL_MAPS: usize = 16;
/// The pause after draining the commit queue, so that a burst of commands does not cause one wake-up each.
const PAUSE: Duration = Duration::from_millis(1);

/// An encoded map update or full map, shared by all watchers.
#[derive(Clone)]
pub(super) struct EncodedUpdate {
    pub(super) revision: Revision,
    /// A cluster map update encoded as a `WatchReply`. Several can be concatenated into one message.
    pub(super) bytes: Bytes,
}

/// The cluster map updates that this MDM has applied. Clones share the feed.
#[derive(Clone)]
pub struct MapFeed(Arc<Feed>);

struct Feed {
    ring: Mutex<Ring>,
    /// Incremented whenever the ring buffer of cluster map updates changes.
    changes: watch::Sender<u64>,
    /// The revision of the newest change to a snapshot tree. It is sent to servers at once, because IO or a snapshot
    /// may be waiting for it.
    urgent: watch::Sender<Revision>,
    /// The cached full cluster map, valid while the ring buffer holds all later updates.
    cached_full_map: tokio::sync::Mutex<Option<EncodedUpdate>>,
    watcher_slots: Arc<Semaphore>,
    full_map_permits: Semaphore,
}

/// The most recent cluster map updates, without gaps.
struct Ring {
    /// Every cluster map update after this revision is in `updates`.
    complete_after: Revision,
    updates: VecDeque<EncodedUpdate>,
    bytes: usize,
}

impl Ring {
    const fn new(complete_after: Revision) -> Self {
        Self { complete_after, updates: VecDeque::new(), bytes: 0 }
    }

    fn push(&mut self, update: EncodedUpdate) {
        self.bytes += update.bytes.len();
        self.updates.push_back(update);
        // Keep the newest cluster map update even if it alone exceeds the size limit: watchers need it.
        while self.updates.len() > RING_CAPACITY || (self.bytes > RING_BYTES && self.updates.len() > 1) {
            let Some(oldest) = self.updates.pop_front() else { return };
            self.bytes -= oldest.bytes.len();
            self.complete_after = oldest.revision;
        }
    }

    /// Returns updates after `revision`, up to `max_bytes` bytes but at least one if any exists. Returns `None` if some
    /// were evicted.
    fn after(&self, revision: Revision, max_bytes: usize) -> Option<Vec<EncodedUpdate>> {
        if revision < self.complete_after {
            return None;
        }
        let first = self.updates.partition_point(|update| update.revision <= revision);
        let mut bytes = 0_usize;
        let mut batch = Vec::new();
        for update in self.updates.range(first..) {
            bytes = bytes.saturating_add(update.bytes.len());
            if bytes > max_bytes && !batch.is_empty() {
                break;
            }
            batch.push(update.clone());
        }
        Some(batch)
    }
}

impl MapFeed {
    /// Starts a task that feeds the updates committed by `group` into the ring until `shutdown`.
    pub fn start(group: RaftGroup, shutdown: Shutdown) -> Self {
        // Subscribe before reading the revision, so that an update in between is seen twice rather than missed.
        let mut committed = group.subscribe();
        // Start at the last map change, not at the last command. Otherwise every watcher that is up to date would have
        // to fetch a full map from a restarted MDM.
        let feed = Self::starting_at(group.map_revision());
        let task = feed.clone();
        tokio::spawn(async move {
            loop {
                let next = tokio::select! {
                    () = shutdown.cancelled() => return,
                    next = committed.recv() => next,
                };
                match next {
                    Ok(Committed::Changed { revision, events }) => {
                        let (_, leadership) = group.read_stale(|state| state.recovery().leadership_at(revision));
                        task.publish(revision, leadership.unwrap_or_default(), &events);
                    }
                    Ok(Committed::Replaced { revision }) => task.restart(revision),
                    Err(RecvError::Lagged(_)) => task.restart(group.read_stale(|_| ()).0),
                    Err(RecvError::Closed) => return,
                }
                if committed.is_empty() {
                    tokio::time::sleep(PAUSE).await;
                }
            }
        });
        feed
    }

    fn starting_at(complete_after: Revision) -> Self {
        Self(Arc::new(Feed {
            ring: Mutex::new(Ring::new(complete_after)),
            changes: watch::Sender::new(0),
            urgent: watch::Sender::default(),
            cached_full_map: tokio::sync::Mutex::default(),
            watcher_slots: Arc::new(Semaphore::new(MAX_WATCHERS)),
            full_map_permits: Semaphore::new(MAX_FULL_MAPS),
        }))
    }

    fn publish(&self, revision: Revision, leadership: LeadershipMark, events: &[MapEvent]) {
        if events.is_empty() || revision <= self.newest_known() {
            return;
        }
        if events.iter().any(|event| event.change == MapChange::CatalogAdopted) {
            self.restart(revision);
        } else {
            self.push(convert::update(revision, events), leadership);
        }
    }

    fn push(&self, update: MapUpdate, leadership: LeadershipMark) {
        let revision = Revision(update.revision);
        let reached = Some(HistoryPoint { revision: update.revision, leadership: leadership.0 });
        let is_urgent = !update.trees.is_empty();
        let bytes = WatchReply { event: None, updates: vec![update], reached }.encode_to_vec().into();
        self.ring().push(EncodedUpdate { revision, bytes });
        if is_urgent {
            self.0.urgent.send_replace(revision);
        }
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// Empties the ring buffer of cluster map updates. Watchers behind `revision` must fetch the full map again.
    fn restart(&self, revision: Revision) {
        *self.ring() = Ring::new(revision);
        self.0.changes.send_modify(|count| *count += 1);
    }

    /// Returns cluster map updates after `revision`, oldest first: up to `max_bytes` bytes, but at least one if any
    /// exists.
    ///
    /// # Errors
    ///
    /// If some of them were evicted. The status names the oldest available revision.
    pub(super) fn after(&self, revision: Revision, max_bytes: usize) -> Result<Vec<EncodedUpdate>, Status> {
        let ring = self.ring();
        ring.after(revision, max_bytes).ok_or_else(|| {
            let oldest = ring.complete_after;
            let what = format!(
                "the cluster map updates after revision {revision} are no longer available (the oldest is \
                     {oldest})"
            );
            grpc_error_status::compacted(format!("{what}; watch again from revision 0"), oldest)
        })
    }

    /// Returns a receiver that is notified of every cluster map update.
    pub(in crate::api) fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Waits for a change to a snapshot tree after `revision`. Such a change is urgent: taking a snapshot waits until
    /// the servers have it (layer rule L2), and so may IO (L15).
    pub(super) async fn urgent_after(&self, revision: Revision) {
        // The wait for an urgent map update cannot fail: its sender lives as long as this feed.
        drop(Watched::from(self.0.urgent.subscribe()).wait_for(|urgent| *urgent > revision).await);
    }

    /// Returns the number of cluster map watchers on this MDM.
    pub(super) fn watchers(&self) -> u32 {
        u32::try_from(MAX_WATCHERS.saturating_sub(self.0.watcher_slots.available_permits())).unwrap_or(u32::MAX)
    }

    /// Reserves a slot for a cluster map watcher. Returns `None` at the limit.
    pub(super) fn reserve_watcher_slot(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.watcher_slots).try_acquire_owned().ok()
    }

    /// Waits for a permit to send a full cluster map, which limits how many are sent at once.
    pub(super) async fn acquire_full_map_permit(&self) -> Option<tokio::sync::SemaphorePermit<'_>> {
        self.0.full_map_permits.acquire().await.ok()
    }

    /// Returns a full cluster map after which all updates are still buffered. Concurrent clients share one encoding.
    pub(super) async fn full_map(&self, group: &RaftGroup) -> EncodedUpdate {
        let mut cached = self.0.cached_full_map.lock().await;
        let is_usable = |full: &EncodedUpdate| {
            let ring = self.ring();
            let later = ring.after(full.revision, usize::MAX)?;
            // Reuse the cached full map only while the updates since then are no larger than the map itself.
            (later.iter().map(|update| update.bytes.len()).sum::<usize>() <= full.bytes.len()).then_some(())
        };
        if let Some(full) = cached.as_ref().filter(|full| is_usable(full).is_some()) {
            return full.clone();
        }
        let (revision, state) = group.read_stale(State::clone);
        let map = convert::full_map(&state, state.revision());
        let full = EncodedUpdate { revision, bytes: encode(Event::Full(map), None) };
        *cached = Some(full.clone());
        full
    }

    /// Returns the revision of the newest buffered cluster map update, or 0 if there is none.
    pub(in crate::api) fn newest(&self) -> Revision {
        self.ring().updates.back().map_or(Revision(0), |update| update.revision)
    }

    /// Returns the revision that the feed has reached. A watcher below it needs updates or a full map.
    pub(super) fn newest_known(&self) -> Revision {
        let ring = self.ring();
        ring.updates.back().map_or(ring.complete_after, |update| update.revision)
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.0.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn encode(event: Event, reached: Option<HistoryPoint>) -> Bytes {
    WatchReply { event: Some(event), updates: Vec::new(), reached }.encode_to_vec().into()
}

#[cfg(test)]
mod tests {
    use pflex_proto::grpc_error_status::Reason;

    use super::*;

    fn feed(revisions: impl IntoIterator<Item = u64>) -> MapFeed {
        let feed = MapFeed::starting_at(Revision(10));
        revisions
            .into_iter()
            .for_each(|revision| feed.push(MapUpdate { revision, ..Default::default() }, LeadershipMark(7)));
        feed
    }

    const ANY: usize = usize::MAX;

    fn held(feed: &MapFeed, after: u64, max_bytes: usize) -> Option<Vec<u64>> {
        let updates = feed.after(Revision(after), max_bytes).ok()?;
        Some(updates.into_iter().map(|update| update.revision.get()).collect())
    }

    #[test]
    fn a_resuming_watcher_gets_the_later_updates() {
        let feed = feed([12, 15, 16]);
        assert_eq!(held(&feed, 10, ANY), Some(vec![12, 15, 16]));
        assert_eq!(held(&feed, 12, 1), Some(vec![15]));
        assert_eq!(held(&feed, 14, ANY), Some(vec![15, 16]));
        assert_eq!(held(&feed, 16, ANY), Some(vec![]));
        assert_eq!(feed.newest(), Revision(16));
    }

    #[test]
    fn an_evicted_revision_is_reported_with_the_oldest_available() {
        let end = 11 + u64::try_from(RING_CAPACITY).unwrap();
        let feed = feed(11..=end);
        let evicted = feed.after(Revision(10), ANY).err().unwrap();
        assert_eq!(grpc_error_status::reason(&evicted), Some(Reason::Compacted));
        assert_eq!(grpc_error_status::oldest_revision(&evicted), Some(Revision(11)));
        assert_eq!(held(&feed, 11, 1), Some(vec![12]));
        feed.restart(Revision(end + 100));
        let evicted = feed.after(Revision(end), ANY).err().unwrap();
        assert_eq!(grpc_error_status::oldest_revision(&evicted), Some(Revision(end + 100)));
    }

    #[test]
    fn a_batch_is_bounded_and_decodes_as_one_message() {
        let feed = feed([12, 15, 16]);
        let one = feed.after(Revision(10), 1).unwrap().remove(0).bytes.len();
        assert_eq!(held(&feed, 10, 2 * one), Some(vec![12, 15]));
        assert_eq!(held(&feed, 10, 2 * one - 1), Some(vec![12]));
        let batch: Vec<u8> =
            feed.after(Revision(10), ANY).unwrap().iter().flat_map(|update| update.bytes.clone()).collect();
        let WatchReply { event, updates, reached } = WatchReply::decode(batch.as_slice()).unwrap();
        assert_eq!(reached, Some(HistoryPoint { revision: 16, leadership: 7 }), "the last history point wins");
        assert_eq!(updates.iter().map(|update| update.revision).collect::<Vec<_>>(), [12, 15, 16]);
        assert_eq!(event, None);
    }

    #[test]
    fn the_ring_is_bounded_in_bytes() {
        let mut ring = Ring::new(Revision(0));
        for revision in 1..=10 {
            ring.push(EncodedUpdate { revision: Revision(revision), bytes: vec![0; RING_BYTES / 4].into() });
        }
        assert!(ring.bytes <= RING_BYTES, "{}", ring.bytes);
        assert_eq!((ring.updates.len(), ring.complete_after), (4, Revision(6)));
        ring.push(EncodedUpdate { revision: Revision(11), bytes: vec![0; 2 * RING_BYTES].into() });
        assert_eq!(ring.updates.len(), 1, "the newest update is always kept");
    }
}
