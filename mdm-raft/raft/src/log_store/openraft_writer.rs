//! The writing side, as openraft calls it from its core task: one call at a time, in order.

use std::io;

use openraft::{
    LogState,
    storage::{IOFlushed, RaftLogStorage},
};
use rocksdb::WriteBatch;
use tokio::sync::oneshot;

use super::{
    Inner, LOG, LogStore, META,
    group_commit::Waiter,
    open::{COMMITTED, PURGED, VOTE},
};
use crate::{
    openraft_types::{Entry, LogId, TypeConfig, Vote, first_hole},
    record_codec,
    store_error::StoreError,
};

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let cached = self.0.cached();
        Ok(LogState { last_purged_log_id: cached.purged, last_log_id: cached.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    /// Writes the vote and waits for its sync, because a vote must be durable before a candidate learns of it.
    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let mut batch = WriteBatch::default();
        batch.put_cf(&self.0.column(META), VOTE, record_codec::seal(VOTE, &record_codec::vote_to_pb(vote)));
        self.0.write(batch)?;
        self.0.cached().vote = Some(*vote);
        self.0.synced().await
    }

    /// Persists the Raft commit index lazily, with the next write or at close. It only saves a restarted member the
    /// wait for the leader, so a stale value is safe.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.0.flusher.check()?;
        let mut cached = self.0.cached();
        cached.committed = committed;
        cached.committed_is_unwritten = true;
        Ok(())
    }

    /// Clamps the Raft commit index to the last entry. A crash may have dropped the unsynced tail, and openraft would
    /// try to apply entries that do not exist.
    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let cached = self.0.cached();
        Ok(cached.committed.min(cached.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let first = entries.first().map_or(0, |entry| entry.log_id.index);
        let start = self.0.cached().last.map_or(first, |last| first.min(last.index + 1));
        if let Some(index) = first_hole(start, &entries) {
            return Err(io::Error::other(format!("an append would leave a hole at entry {index} of the Raft log")));
        }
        let mut batch = WriteBatch::default();
        {
            let log = self.0.column(LOG);
            for entry in &entries {
                let key = entry.log_id.index.to_be_bytes();
                batch.put_cf(&log, key, record_codec::seal(&key, &record_codec::entry_to_pb(entry)));
            }
        }
        self.0.reclaimer.appended(batch.size_in_bytes());
        self.0.write(batch)?;
        let last = entries.last().map_or(0, |entry| entry.log_id.index);
        self.0.flusher.timings().written(last);
        {
            let mut cached = self.0.cached();
            for entry in entries {
                cached.last = Some(entry.log_id);
                cached.recent.push(entry);
            }
        }
        self.0.flusher.push(Waiter::Append(callback, last));
        Ok(())
    }

    /// Truncates the log and waits for the sync. A Raft snapshot may be installed next, and a truncated entry that
    /// reappeared after a power loss would contradict it.
    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let keep_until = last.map_or(0, |id| id.index + 1);
        let mut batch = WriteBatch::default();
        batch.delete_range_cf(&self.0.column(LOG), keep_until.to_be_bytes(), u64::MAX.to_be_bytes());
        self.0.write(batch)?;
        {
            let mut cached = self.0.cached();
            cached.last = cached.last.min(last);
            cached.recent.truncate_after(last.map(|last| last.index));
        }
        self.0.synced().await
    }

    /// Needs no sync: openraft purges only entries covered by a snapshot, and building or installing one returns only
    /// once it is durable.
    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let mut batch = WriteBatch::default();
        batch.put_cf(&self.0.column(META), PURGED, record_codec::seal(PURGED, &record_codec::log_id_to_pb(&upto)));
        // Delete in the same batch as `purged`, so that the Raft log never starts later than `purged` says.
        batch.delete_range_cf(&self.0.column(LOG), 0_u64.to_be_bytes(), (upto.index + 1).to_be_bytes());
        self.0.write(batch)?;
        let mut cached = self.0.cached();
        cached.purged = Some(upto);
        cached.recent.purge(upto.index);
        if cached.last.is_none_or(|last| last.index <= upto.index) {
            cached.last = Some(upto);
        }
        drop(cached);
        self.0.reclaimer.purged(&self.0.db, upto.index + 1);
        Ok(())
    }
}

impl Inner {
    /// Waits for a disk sync that covers everything written to the Raft log so far.
    async fn synced(&self) -> io::Result<()> {
        let (sender, synced) = oneshot::channel();
        self.flusher.push(Waiter::Call(sender));
        synced.await.map_err(|_| io::Error::other("the thread that syncs the Raft log has ended"))?
    }

    /// Writes a batch without syncing. A failed write poisons the store like a failed sync, because its effect on disk
    /// is unknown.
    fn write(&self, mut batch: WriteBatch) -> Result<(), StoreError> {
        self.flusher.check()?;
        self.add_committed(&mut batch);
        self.db.write(batch).map_err(|error| {
            self.flusher.poison(error.as_ref());
            self.fatal.call(&format!("a write to raft.db failed: {error}"));
            StoreError::database("write", self.path.clone())(error)
        })
    }

    fn add_committed(&self, batch: &mut WriteBatch) {
        let mut cached = self.cached();
        if std::mem::take(&mut cached.committed_is_unwritten) {
            let meta = self.column(META);
            match &cached.committed {
                Some(id) => {
                    batch.put_cf(&meta, COMMITTED, record_codec::seal(COMMITTED, &record_codec::log_id_to_pb(id)))
                }
                None => batch.delete_cf(&meta, COMMITTED),
            }
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let mut batch = WriteBatch::default();
        self.add_committed(&mut batch);
        if !batch.is_empty() && self.flusher.check().is_ok() {
            // Ignore a failure to store the Raft commit index: it only speeds up a restart.
            drop(self.db.write(batch));
        }
    }
}
