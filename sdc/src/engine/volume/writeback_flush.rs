//! FLUSH in writeback pools (safety rule S14): tracks which placement groups have unflushed writes, and under which
//! volatility id.
//!
//! Each acknowledgement carries the PG's volatility id. The first write after a FLUSH, on any connection, marks the PG
//! dirty with that id. A FLUSH goes to every dirty PG and names the recorded id. If the primary's id differs, or this
//! client sees two ids for one dirty PG, an acknowledged write may be lost: the FLUSH fails with EIO, all connections
//! of the export are closed, and new connections start with no dirty PGs. FLUSH keeps failing on an old connection
//! until it closes, because its handle holds the cancelled session token.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, future, stream};
use pflex_proto::auth::io_token::Rights;
use pflex_proto::ids::{ChunkId, OperationId, PgId, PoolId, VolatilityId};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::{Attempts, MAX_CONCURRENT_PARTS, Target, Volume};
use crate::{
    block::IoError,
    engine::{
        link::{DeviceReply, Operation},
        persisted_unflushed_pgs::VolatilityIds,
        split_into_chunks::Part,
    },
};

/// The write cache id (volatility id) and latest acknowledgement of a PG with unflushed writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct DirtyPg {
    volatility: VolatilityId,
    /// The serial number of the PG's last acknowledged write.
    last: u64,
}

/// The set of PGs with unflushed writes. Does no I/O.
#[derive(Debug, Default)]
struct DirtyPgs {
    pgs: HashMap<PgId, DirtyPg>,
    acknowledged: u64,
}

impl DirtyPgs {
    fn from_marks(volatility_ids: &VolatilityIds) -> Self {
        let pgs =
            volatility_ids.iter().map(|(pg, volatility)| (*pg, DirtyPg { volatility: *volatility, last: 0 })).collect();
        Self { pgs, acknowledged: 0 }
    }

    /// Records an acknowledged write. Returns `false` if the PG has unflushed writes under a different write cache id,
    /// which means that they may be lost.
    fn acknowledge(&mut self, pg: PgId, volatility: VolatilityId) -> bool {
        self.acknowledged += 1;
        let last = self.acknowledged;
        match self.pgs.entry(pg) {
            Entry::Vacant(place) => {
                place.insert(DirtyPg { volatility, last });
                true
            }
            Entry::Occupied(mut known) => {
                known.get_mut().last = last;
                known.get().volatility == volatility
            }
        }
    }

    fn all(&self) -> Vec<(PgId, DirtyPg)> {
        self.pgs.iter().map(|(pg, dirty_pg)| (*pg, *dirty_pg)).collect()
    }

    /// Marks a PG as clean after a flush, unless it was written since the state `then` was captured.
    fn mark_clean(&mut self, pg: PgId, then: DirtyPg) {
        if self.pgs.get(&pg) == Some(&then) {
            self.pgs.remove(&pg);
        }
    }
}

/// The flush tracking state of a volume in a writeback pool.
#[derive(Debug)]
pub(super) struct Unflushed {
    dirty: Mutex<DirtyPgs>,
    /// The PGs that are recorded on disk as having unflushed writes, with their write cache ids.
    marked: Mutex<VolatilityIds>,
    /// The PGs to record on disk as having unflushed writes. The next holder of `saving` writes them for all waiters.
    wanted: Mutex<VolatilityIds>,
    /// Held only by tasks of their own. A request's future may be suspended (`attach`), which would block all other
    /// requests, or be dropped while the file is still being written.
    saving: tokio::sync::Mutex<()>,
    /// The cancellation token that the export's open connections share; `None` before the first connection.
    session: Mutex<Option<CancellationToken>>,
    /// Set to the error if the previous process's record of unflushed writes could not be loaded, so the dirty PGs are
    /// unknown.
    load_error: Mutex<Option<String>>,
}

impl Unflushed {
    pub(super) fn new(left: Result<VolatilityIds, String>) -> Self {
        let (marked, unknown) = match left {
            Ok(volatility_ids) => (volatility_ids, None),
            Err(why) => (VolatilityIds::new(), Some(why)),
        };
        Self {
            dirty: Mutex::new(DirtyPgs::from_marks(&marked)),
            wanted: Mutex::new(marked.clone()),
            marked: Mutex::new(marked),
            saving: tokio::sync::Mutex::default(),
            session: Mutex::default(),
            load_error: Mutex::new(unknown),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The retry hooks of a FLUSH of one PG's write cache with this id. A FLUSH is idempotent.
struct FlushAttempts(VolatilityId);

impl Attempts for FlushAttempts {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::Flush(self.0)
    }

    fn plan(&self) -> Option<(OperationId, Rights)> {
        None
    }
}

impl Volume {
    /// Returns the cancellation token that all connections of the export share. It is cancelled when unflushed writes
    /// may have been lost, or when `mapped` is cancelled.
    pub fn session(&self, mapped: &CancellationToken) -> CancellationToken {
        let mut session = lock(&self.unflushed.session);
        match &*session {
            Some(open) if !open.is_cancelled() => open.clone(),
            Some(_) | None => session.insert(mapped.child_token()).clone(),
        }
    }

    /// Returns the number of PGs with unflushed writes.
    pub fn unflushed_pgs(&self) -> usize {
        lock(&self.unflushed.dirty).pgs.len()
    }

    /// Records a write that the primary acknowledged from memory. Must complete before the application gets the reply.
    ///
    /// # Errors
    /// If the record of unflushed writes cannot be saved.
    pub(super) async fn record_unflushed(self: &Arc<Self>, pg: PgId, volatility: VolatilityId) -> Result<(), IoError> {
        let is_marked = lock(&self.unflushed.marked).get(&pg) == Some(&volatility);
        // Internal volumes need no marks: after a restart, a transfer repeats everything that it had not flushed.
        if !is_marked && !self.spec().is_internal() {
            self.mark(pg, volatility).await?;
        }
        let same = lock(&self.unflushed.dirty).acknowledge(pg, volatility);
        if !same {
            self.handle_lost_writes(&format!(
                "placement group {pg} may have lost its write cache (its volatility id changed to {volatility})"
            ));
        }
        Ok(())
    }

    /// Makes durable all writes that were acknowledged before the call, on any connection.
    ///
    /// # Errors
    /// EIO if the deadline passes, in which case the flush can be retried, or if unflushed writes may have been lost.
    pub(super) async fn flush(self: &Arc<Self>, session: &CancellationToken, allowed: Duration) -> Result<(), IoError> {
        self.leave_former_pools();
        // Read the dirty PGs before checking the session: `handle_lost_writes` cancels the session first and then
        // clears them.
        let dirty_pgs = lock(&self.unflushed.dirty).all();
        if session.is_cancelled() {
            return Err(IoError::Failed(
                "unflushed writes may have been lost; reconnect to the export (NBD) and check its file system"
                    .to_owned(),
            ));
        }
        let unknown = lock(&self.unflushed.load_error).clone();
        if let Some(why) = unknown {
            self.handle_lost_writes(&why);
            return Err(IoError::Failed(format!(
                "cannot tell which writes were unflushed before the client restarted: {why}"
            )));
        }
        let flushes = stream::iter(dirty_pgs)
            .map(|(pg, dirty_pg)| self.flush_pg(pg, dirty_pg, allowed))
            .buffer_unordered(MAX_CONCURRENT_PARTS);
        flushes.try_for_each(|()| future::ready(Ok(()))).await?;
        self.prune_marks().await;
        Ok(())
    }

    /// Flushes at a graceful shutdown, and deletes the volume's on-disk record of unflushed writes if that succeeds.
    pub(in crate::engine) async fn flush_at_shutdown(self: &Arc<Self>) {
        let session = self.session(&CancellationToken::new());
        match self.flush(&session, self.engine.timeouts.io_deadline).await {
            Ok(()) => self.engine.marks.remove(self.id),
            Err(error) => {
                warn!(volume = self.spec().name, %error, "final flush failed; acknowledged writes may not be durable")
            }
        }
    }

    async fn flush_pg(self: &Arc<Self>, pg: PgId, dirty_pg: DirtyPg, allowed: Duration) -> Result<(), IoError> {
        let part = Part { pg, chunk: ChunkId::default(), offset: 0, length: 0 };
        match self.attempt(part, allowed, &mut FlushAttempts(dirty_pg.volatility)).await {
            Ok(DeviceReply::Flushed(volatility)) if volatility == dirty_pg.volatility => {
                lock(&self.unflushed.dirty).mark_clean(pg, dirty_pg);
                Ok(())
            }
            Ok(_other) => Err(IoError::Failed("unexpected reply to a flush".to_owned())),
            Err(IoError::UnflushedWritesLost(why)) => {
                self.handle_lost_writes(&format!("placement group {pg}: {why}"));
                Err(IoError::UnflushedWritesLost(why))
            }
            Err(error) => Err(error),
        }
    }

    /// Forgets the dirty PGs of pools that the volume has left, so that no FLUSH depends on their servers. The move
    /// made their writes durable, unless they were lost before. The routes are at least as new as the volume's pool.
    pub(super) fn leave_former_pools(&self) {
        // The pool is read last. An older pool would make a PG of the new one count as flushed.
        let dirty_pgs = lock(&self.unflushed.dirty).all();
        let pool = self.spec().layout.pool;
        for (pg, dirty_pg) in dirty_pgs.into_iter().filter(|(pg, _)| pg.pool != pool) {
            if self.engine.routes.route(pg).is_some_and(|route| route.volatility > dirty_pg.volatility) {
                return self.handle_lost_writes(&format!("placement group {pg} may have lost its write cache"));
            }
            lock(&self.unflushed.dirty).mark_clean(pg, dirty_pg);
        }
    }

    /// Handles a possible loss of acknowledged writes (safety rule S14): closes the export's connections and resets the
    /// dirty PGs.
    fn handle_lost_writes(&self, why: &str) {
        let session = lock(&self.unflushed.session).take();
        error!(
            volume = self.spec().name,
            why, "unflushed writes may be lost; closing the export's connections so that NBD clients notice"
        );
        if let Some(session) = session {
            session.cancel();
        }
        lock(&self.unflushed.dirty).pgs.clear();
        *lock(&self.unflushed.load_error) = None;
    }

    /// Records on disk that a PG has unflushed writes under this write cache id, batched with concurrent callers.
    async fn mark(self: &Arc<Self>, pg: PgId, volatility: VolatilityId) -> Result<(), IoError> {
        lock(&self.unflushed.wanted).insert(pg, volatility);
        let volume = Arc::clone(self);
        let saved = self.engine.runtime.spawn(async move {
            let _one_at_a_time = volume.unflushed.saving.lock().await;
            let is_marked = lock(&volume.unflushed.marked).get(&pg) == Some(&volatility);
            if is_marked { Ok(()) } else { volume.save_marks().await }
        });
        saved.await.map_err(|_ended| IoError::ShuttingDown)?
    }

    /// Removes flushed PGs with an outdated write cache id from the on-disk record; a restart would mistake them for
    /// lost writes.
    async fn prune_marks(self: &Arc<Self>) {
        let pool = self.spec().layout.pool;
        if !lock(&self.unflushed.marked).iter().any(|(pg, volatility)| self.is_stale_mark(pool, *pg, *volatility)) {
            return;
        }
        let volume = Arc::clone(self);
        let saved = self.engine.runtime.spawn(async move {
            let _one_at_a_time = volume.unflushed.saving.lock().await;
            lock(&volume.unflushed.wanted).retain(|pg, volatility| !volume.is_stale_mark(pool, *pg, *volatility));
            volume.save_marks().await
        });
        if let Ok(Err(error)) = saved.await {
            warn!(
                volume = self.spec().name, %error,
                "cannot remove outdated entries from the record of unflushed writes"
            );
        }
    }

    /// Whether a mark names a flushed PG outside the volume's `pool`, or a write cache that no longer exists.
    fn is_stale_mark(&self, pool: PoolId, pg: PgId, volatility: VolatilityId) -> bool {
        let present = self.engine.routes.route(pg).map(|route| route.volatility);
        let is_over = pg.pool != pool || present.is_some_and(|present| present > volatility);
        is_over && !lock(&self.unflushed.dirty).pgs.contains_key(&pg)
    }

    /// Saves the record of PGs with unflushed writes (`wanted`). The caller must hold `saving`.
    async fn save_marks(&self) -> Result<(), IoError> {
        let wanted = lock(&self.unflushed.wanted).clone();
        // Treat the PGs dropped from the record as gone from disk from here on, whether or not the file write succeeds.
        lock(&self.unflushed.marked).retain(|pg, volatility| wanted.get(pg) == Some(volatility));
        let marks = self.engine.marks.clone();
        let volume = self.id;
        let volatility_ids = wanted.clone();
        let saved = tokio::task::spawn_blocking(move || marks.save(volume, &volatility_ids)).await;
        saved
            .map_err(|_ended| IoError::ShuttingDown)?
            .map_err(|why| IoError::Failed(format!("cannot save the record of unflushed writes: {why}")))?;
        *lock(&self.unflushed.marked) = wanted;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::PgIndex;

    use super::*;

    #[test]
    fn a_write_during_a_flush_leaves_its_pg_dirty() {
        let pg = |index| PgId { pool: PoolId(1), index: PgIndex(index) };
        let mut dirty = DirtyPgs::from_marks(&VolatilityIds::from([(pg(3), VolatilityId(7))]));
        assert!(dirty.acknowledge(pg(1), VolatilityId(1)) && dirty.acknowledge(pg(2), VolatilityId(1)));
        let flush = dirty.all();
        assert_eq!(flush.len(), 3, "an earlier process's marks count as dirty");
        assert!(dirty.acknowledge(pg(2), VolatilityId(1)));
        flush.iter().for_each(|(pg, dirty_pg)| dirty.mark_clean(*pg, *dirty_pg));
        assert_eq!(dirty.all().iter().map(|(pg, _)| *pg).collect::<Vec<_>>(), [pg(2)]);
        assert!(!dirty.acknowledge(pg(2), VolatilityId(2)), "the volatility id differs from that of the earlier write");
        assert!(dirty.acknowledge(pg(1), VolatilityId(2)), "that PG had no unflushed writes");
    }
}
