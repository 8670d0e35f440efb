//! FLUSH in writeback pools (S14): tracks which placement groups have unflushed writes, and under which volatility id.
//!
//! Each acknowledgement carries the PG's volatility id. The first write after a FLUSH, on any connection, marks the PG
//! dirty with that id. A FLUSH goes to every dirty PG and names the recorded id. If the primary's id differs, or this
//! client sees two ids for one dirty PG, an acknowledged write may be lost: the FLUSH fails with EIO, all connections
//! of the export are closed, and new connections start with no dirty PGs. FLUSH keeps failing on an old connection
//! until it closes, because its handle holds the cancelled session token.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, PoisonError};

use futures::{StreamExt, TryStreamExt, future, stream};
use pflex_proto::ids::{ChunkId, OperationId, PgId, VolatilityId};
use pflex_proto::token::Rights;
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use super::super::link::{Answer, Operation};
use super::super::marks::Memories;
use super::super::plan::Part;
use super::{Attempts, PARTS_AT_ONCE, Target, Volume};
use crate::block::IoError;

/// The volatility id and latest acknowledgement of a PG with unflushed writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Owed {
    memory: VolatilityId,
    /// The serial number of the PG's last acknowledged write.
    last: u64,
}

/// The set of PGs with unflushed writes. Does no I/O.
#[derive(Debug, Default)]
struct Owing {
    groups: HashMap<PgId, Owed>,
    acknowledged: u64,
}

impl Owing {
    fn of_before(memories: &Memories) -> Self {
        let groups = memories.iter().map(|(pg, memory)| (*pg, Owed { memory: *memory, last: 0 })).collect();
        Self { groups, acknowledged: 0 }
    }

    /// Records an acknowledged write. Returns `false` if the PG has unflushed writes under a different volatility id.
    fn acknowledge(&mut self, pg: PgId, memory: VolatilityId) -> bool {
        self.acknowledged += 1;
        let last = self.acknowledged;
        match self.groups.entry(pg) {
            Entry::Vacant(place) => {
                place.insert(Owed { memory, last });
                true
            }
            Entry::Occupied(mut known) => {
                known.get_mut().last = last;
                known.get().memory == memory
            }
        }
    }

    fn all(&self) -> Vec<(PgId, Owed)> {
        self.groups.iter().map(|(pg, owed)| (*pg, *owed)).collect()
    }

    /// Marks a PG as clean after a flush, unless it was written since the state `then` was captured.
    fn flushed(&mut self, pg: PgId, then: Owed) {
        if self.groups.get(&pg) == Some(&then) {
            self.groups.remove(&pg);
        }
    }
}

/// The flush tracking state of a volume in a writeback pool.
#[derive(Debug)]
pub(super) struct Unflushed {
    owing: Mutex<Owing>,
    /// The marks (PG and volatility id) that are on disk.
    marked: Mutex<Memories>,
    /// The marks to persist. The next holder of `saving` writes them for all waiters.
    wanted: Mutex<Memories>,
    saving: tokio::sync::Mutex<()>,
    /// The cancellation token that the export's open connections share; `None` before the first connection.
    session: Mutex<Option<CancellationToken>>,
    /// Set to the error if the previous process's marks could not be loaded, so the dirty PGs are unknown.
    unknown: Mutex<Option<String>>,
}

impl Unflushed {
    pub(super) fn new(left: Result<Memories, String>) -> Self {
        let (marked, unknown) = match left {
            Ok(memories) => (memories, None),
            Err(why) => (Memories::new(), Some(why)),
        };
        Self {
            owing: Mutex::new(Owing::of_before(&marked)),
            wanted: Mutex::new(marked.clone()),
            marked: Mutex::new(marked),
            saving: tokio::sync::Mutex::default(),
            session: Mutex::default(),
            unknown: Mutex::new(unknown),
        }
    }
}

fn held<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The attempts of a FLUSH of one PG under this volatility id. A FLUSH is idempotent.
struct Flushing(VolatilityId);

impl Attempts for Flushing {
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
        let mut session = held(&self.unflushed.session);
        match &*session {
            Some(open) if !open.is_cancelled() => open.clone(),
            Some(_) | None => session.insert(mapped.child_token()).clone(),
        }
    }

    /// Returns the number of PGs with unflushed writes.
    pub fn unflushed_groups(&self) -> usize {
        held(&self.unflushed.owing).groups.len()
    }

    /// Records a write that the primary acknowledged from memory. Must complete before the application gets the reply.
    ///
    /// # Errors
    /// If the mark cannot be persisted.
    pub(super) async fn acknowledged(self: &Arc<Self>, pg: PgId, memory: VolatilityId) -> Result<(), IoError> {
        if held(&self.unflushed.marked).get(&pg) != Some(&memory) {
            self.mark(pg, memory).await?;
        }
        let same = held(&self.unflushed.owing).acknowledge(pg, memory);
        if !same {
            self.lost(&format!(
                "placement group {pg} may have lost its write cache (its volatility id changed to {memory})"
            ));
        }
        Ok(())
    }

    /// Makes durable all writes that were acknowledged before the call, on any connection.
    ///
    /// # Errors
    /// EIO if the deadline passes, in which case the flush can be retried, or if unflushed writes may have been lost.
    pub(super) async fn flush(self: &Arc<Self>, session: &CancellationToken) -> Result<(), IoError> {
        // Read the dirty PGs before checking the session: `lost` cancels the session first and then clears them.
        let owed = held(&self.unflushed.owing).all();
        if session.is_cancelled() {
            return Err(IoError::Failed("unflushed writes may have been lost; reconnect to the export".to_owned()));
        }
        let unknown = held(&self.unflushed.unknown).clone();
        if let Some(why) = unknown {
            self.lost(&why);
            return Err(IoError::Failed(format!(
                "cannot tell which writes were unflushed before the client restarted: {why}"
            )));
        }
        let flushes = stream::iter(owed).map(|(pg, owed)| self.flush_group(pg, owed)).buffer_unordered(PARTS_AT_ONCE);
        flushes.try_for_each(|()| future::ready(Ok(()))).await?;
        self.tidy_marks().await;
        Ok(())
    }

    /// Flushes at a graceful shutdown, and deletes the volume's marks if that succeeds.
    pub(in crate::engine) async fn settle(self: &Arc<Self>) {
        let session = self.session(&CancellationToken::new());
        match self.flush(&session).await {
            Ok(()) => self.engine.marks.remove(self.id),
            Err(error) => {
                warn!(volume = self.spec().name, %error, "final flush failed; acknowledged writes may not be durable")
            }
        }
    }

    async fn flush_group(self: &Arc<Self>, pg: PgId, owed: Owed) -> Result<(), IoError> {
        if pg.pool != self.spec().layout.pool && self.engine.routes.route(pg).is_none() {
            // The volume has moved, which made its writes durable, and its old pool was deleted.
            held(&self.unflushed.owing).flushed(pg, owed);
            return Ok(());
        }
        let part = Part { pg, chunk: ChunkId::default(), offset: 0, length: 0 };
        let allowed = self.engine.patience.io_deadline;
        match self.attempt(part, allowed, &mut Flushing(owed.memory)).await {
            Ok(Answer::Flushed(memory)) if memory == owed.memory => {
                held(&self.unflushed.owing).flushed(pg, owed);
                Ok(())
            }
            Ok(_other) => Err(IoError::Failed("unexpected reply to a flush".to_owned())),
            Err(IoError::LostMemory(why)) => {
                self.lost(&format!("placement group {pg}: {why}"));
                Err(IoError::LostMemory(why))
            }
            Err(error) => Err(error),
        }
    }

    /// Handles a possible loss of acknowledged writes (S14): closes the export's connections and resets the dirty PGs.
    fn lost(&self, why: &str) {
        let session = held(&self.unflushed.session).take();
        error!(volume = self.spec().name, why, "unflushed writes may be lost; closing the export's connections");
        if let Some(session) = session {
            session.cancel();
        }
        held(&self.unflushed.owing).groups.clear();
        *held(&self.unflushed.unknown) = None;
    }

    /// Persists the mark for a PG's volatility id, batched with those of concurrent callers.
    async fn mark(&self, pg: PgId, memory: VolatilityId) -> Result<(), IoError> {
        held(&self.unflushed.wanted).insert(pg, memory);
        let _one_at_a_time = self.unflushed.saving.lock().await;
        if held(&self.unflushed.marked).get(&pg) == Some(&memory) {
            return Ok(());
        }
        self.save_marks().await
    }

    /// Removes the outdated marks of clean PGs, which a restart would otherwise mistake for lost writes.
    async fn tidy_marks(&self) {
        let pool = self.spec().layout.pool;
        let stale = |pg: &PgId, memory: &VolatilityId| {
            let present = self.engine.routes.route(*pg).map(|route| route.volatility);
            let is_over = pg.pool != pool || present.is_some_and(|present| present > *memory);
            is_over && !held(&self.unflushed.owing).groups.contains_key(pg)
        };
        if !held(&self.unflushed.marked).iter().any(|(pg, memory)| stale(pg, memory)) {
            return;
        }
        let _one_at_a_time = self.unflushed.saving.lock().await;
        held(&self.unflushed.wanted).retain(|pg, memory| !stale(pg, memory));
        if let Err(error) = self.save_marks().await {
            warn!(volume = self.spec().name, %error, "cannot remove outdated unflushed-write marks");
        }
    }

    /// Writes the `wanted` marks to disk. The caller must hold `saving`.
    async fn save_marks(&self) -> Result<(), IoError> {
        let wanted = held(&self.unflushed.wanted).clone();
        // Treat dropped marks as gone from disk from here on, whether or not the write succeeds.
        held(&self.unflushed.marked).retain(|pg, memory| wanted.get(pg) == Some(memory));
        let (marks, volume, groups) = (self.engine.marks.clone(), self.id, wanted.clone());
        let saved = tokio::task::spawn_blocking(move || marks.save(volume, &groups)).await;
        saved
            .map_err(|_ended| IoError::ShuttingDown)?
            .map_err(|why| IoError::Failed(format!("cannot save the unflushed-write marks: {why}")))?;
        *held(&self.unflushed.marked) = wanted;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{PgIndex, PoolId};

    use super::*;

    #[test]
    fn what_is_written_during_a_flush_is_owed_after_it() {
        let pg = |index| PgId { pool: PoolId(1), index: PgIndex(index) };
        let mut owing = Owing::of_before(&Memories::from([(pg(3), VolatilityId(7))]));
        assert!(owing.acknowledge(pg(1), VolatilityId(1)) && owing.acknowledge(pg(2), VolatilityId(1)));
        let flush = owing.all();
        assert_eq!(flush.len(), 3, "what an earlier process left is owed");
        assert!(owing.acknowledge(pg(2), VolatilityId(1)));
        flush.iter().for_each(|(pg, owed)| owing.flushed(*pg, *owed));
        assert_eq!(owing.all().iter().map(|(pg, _)| *pg).collect::<Vec<_>>(), [pg(2)]);
        assert!(!owing.acknowledge(pg(2), VolatilityId(2)), "its memory is another one than the write's before");
        assert!(owing.acknowledge(pg(1), VolatilityId(2)), "nothing was owed there");
    }
}
