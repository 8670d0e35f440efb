//! Reclaims the disk space of purged log entries.
//!
//! A purge only writes a range tombstone. Table files and write-ahead logs stay until RocksDB has a reason to rewrite
//! them, which may never come if a burst of large entries is followed by little activity. So after every `EVERY_BYTES`
//! appended, a background thread flushes both column families, which frees the write-ahead logs, and compacts the
//! purged range.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
};

use super::{Database, LOG, META};

/// Bytes appended to the Raft log between two rounds of compaction that free the space of purged entries. A round
/// rewrites at most what is left of the log, some megabytes.
const EVERY_BYTES: u64 = 16 << 20;

/// Counts bytes appended to the Raft log, and starts the compactions that free purged entries' space.
#[derive(Default)]
pub(super) struct Reclaimer {
    appended: Arc<AtomicU64>,
    rounds: Arc<Mutex<Rounds>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[derive(Default)]
struct Rounds {
    /// The Raft log's first index after the latest purge that requested a compaction round. A request made during a
    /// round, as on a slow disk, runs right after it, because the next purge may be hours away.
    wanted: Option<u64>,
    running: bool,
}

impl Reclaimer {
    /// Counts `bytes` appended to the Raft log toward the next compaction of its database.
    pub(super) fn appended(&self, bytes: usize) {
        self.appended.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Called after the entries below `end` were purged. Starts a compaction round if one is due.
    pub(super) fn purged(&self, db: &Arc<Database>, end: u64) {
        let db = Arc::clone(db);
        self.purged_with(end, move |end| {
            // A failed Raft log compaction only warns: if the disk is failing, the next append stops the process.
            if let Err(error) = reclaim(&db, end) {
                tracing::warn!("cannot reclaim the disk space of purged Raft log entries: {error}");
            }
        });
    }

    fn purged_with(&self, end: u64, reclaim: impl Fn(u64) + Send + 'static) {
        if self.appended.load(Ordering::Relaxed) < EVERY_BYTES {
            return;
        }
        let mut rounds = lock(&self.rounds);
        rounds.wanted = Some(end);
        if rounds.running {
            return;
        }
        let appended = Arc::clone(&self.appended);
        let shared = Arc::clone(&self.rounds);
        let thread = std::thread::Builder::new().name("raft-log-reclaim".into()).spawn(move || {
            while let Some(end) = next(&shared) {
                appended.store(0, Ordering::Relaxed);
                reclaim(end);
            }
        });
        let thread = thread
            .inspect_err(|error| tracing::warn!("cannot start the thread that compacts the Raft log: {error}"))
            .ok();
        rounds.running = thread.is_some();
        *lock(&self.thread) = thread;
    }
}

/// Takes the next requested compaction round. If there is none, clears `running` under the same lock, so that no
/// request is lost.
fn next(rounds: &Mutex<Rounds>) -> Option<u64> {
    let mut rounds = lock(rounds);
    let end = rounds.wanted.take();
    rounds.running = end.is_some();
    end
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Reclaimer {
    /// Waits for the running compaction, so that the Raft log's database closes together with its store.
    fn drop(&mut self) {
        lock(&self.rounds).wanted = None;
        let thread = lock(&self.thread).take();
        if let Some(thread) = thread.filter(|thread| thread.thread().id() != std::thread::current().id()) {
            drop(thread.join());
        }
    }
}

fn reclaim(db: &Database, end: u64) -> Result<(), rocksdb::Error> {
    let column = |name| db.cf_handle(name).expect("opened with this column family");
    // Flush the `log` column family first, which is mostly purged, then `meta`, which would keep the write-ahead logs
    // alive.
    for name in [LOG, META] {
        db.flush_cf(&column(name))?;
    }
    db.compact_range_cf(&column(LOG), None::<&[u8]>, Some(end.to_be_bytes()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_purge_during_a_slow_round_triggers_another_round() {
        let reclaimer = Reclaimer::default();
        let (begin, began) = mpsc::channel();
        let (finish, finished) = mpsc::channel();
        let finished = Mutex::new(finished);
        let slow = move |end| {
            begin.send(end).unwrap();
            lock(&finished).recv().unwrap();
        };
        reclaimer.appended(EVERY_BYTES as usize);
        reclaimer.purged_with(10, slow);
        assert_eq!(began.recv(), Ok(10));

        reclaimer.appended(EVERY_BYTES as usize);
        reclaimer.purged_with(20, |_| unreachable!("one round at a time"));
        reclaimer.purged_with(30, |_| unreachable!("one round at a time"));
        finish.send(()).unwrap();
        assert_eq!(began.recv(), Ok(30), "the later of the two purges");
        finish.send(()).unwrap();
        drop(reclaimer);
        assert!(began.recv().is_err(), "no further round was requested");
    }
}
