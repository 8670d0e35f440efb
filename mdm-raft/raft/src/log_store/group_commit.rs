//! Group commit for `raft.db`: one thread takes all queued waiters, syncs once, and completes them all.
//!
//! Callers write to the write-ahead log before they queue, so a sync that starts after the queue was taken covers every
//! waiter in it. Waiters that arrive during a sync wait for the next one, so batches grow with the load.
//!
//! A failed sync is final: all current and future waiters fail, and the process stops.

use std::{
    io,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Instant,
};

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use crate::{fatal::FatalHook, openraft_types::TypeConfig, store_error::StoreError, timings::StageTimings};

/// Makes everything written to the write-ahead log so far durable.
pub trait WalSync: Send {
    /// Syncs the write-ahead log and returns once it is durable.
    ///
    /// # Errors
    /// When the data may not be durable.
    fn sync(&mut self) -> io::Result<()>;

    /// Flushes buffered writes to the operating system without syncing. A later sync covers at least the files as they
    /// are then.
    #[cfg(test)]
    fn flush_to_os(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Counters that show how well group commit batches the Raft log's writes into disk syncs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncCount {
    /// Raft log appends, votes and truncations made durable.
    pub writes: u64,
    /// Disk syncs performed for the Raft log's writes; one sync can cover many.
    pub syncs: u64,
}

/// A handle to the Raft log's write and sync counters that does not keep the log store open.
#[derive(Clone)]
pub struct SyncCounter(Arc<Counts>);

impl SyncCounter {
    /// Returns the current counts of the Raft log's writes and disk syncs.
    pub fn get(&self) -> SyncCount {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SyncCount { writes: load(&self.0.writes), syncs: load(&self.0.syncs) }
    }
}

#[derive(Default)]
struct Counts {
    writes: AtomicU64,
    syncs: AtomicU64,
}

/// A write to the Raft log that waits for a disk sync.
pub(super) enum Waiter {
    /// A Raft log append that waits for a disk sync, with the index of its last entry.
    Append(IOFlushed<TypeConfig>, u64),
    Call(oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    /// Returns the index of the last Raft log entry if the write that waits for a sync is an append.
    fn last(&self) -> Option<u64> {
        match self {
            Self::Append(_, last) => Some(*last),
            Self::Call(_) => None,
        }
    }

    fn complete(self, result: io::Result<()>) {
        match self {
            Self::Append(callback, _) => callback.io_completed(result),
            // Sending the result of a Raft log sync fails only if openraft's core task was dropped.
            Self::Call(sender) => drop(sender.send(result)),
        }
    }
}

#[derive(Default)]
struct Queue {
    // The writes that wait for a sync. Not bounded here: openraft bounds what it has in flight (`api_channel_size`,
    // `max_append_entries`).
    waiters: Vec<Waiter>,
    closed: bool,
    poison: Option<String>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    arrived: Condvar,
    counts: Arc<Counts>,
    timings: StageTimings,
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct Flusher {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Flusher {
    pub(super) fn start(sync: Box<dyn WalSync>, fatal: FatalHook) -> Result<Self, StoreError> {
        let shared = Arc::new(Shared::default());
        let theirs = shared.clone();
        let thread = std::thread::Builder::new()
            .name("raft-log-flush".into())
            .spawn(move || run(&theirs, sync, &fatal))
            .map_err(StoreError::io("start the flush thread of", "raft.db"))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Fails if an earlier sync failed. Call it before each write, so that nothing is appended after data that may be
    /// lost.
    pub(super) fn check(&self) -> Result<(), StoreError> {
        match &self.shared.queue().poison {
            Some(reason) => Err(StoreError::Poisoned(reason.clone())),
            None => Ok(()),
        }
    }

    /// Queues a waiter, which completes once everything written so far is durable or the sync has failed.
    pub(super) fn push(&self, waiter: Waiter) {
        let mut queue = self.shared.queue();
        if let Some(reason) = queue.poison.clone() {
            drop(queue);
            waiter.complete(Err(StoreError::Poisoned(reason).into()));
            return;
        }
        queue.waiters.push(waiter);
        drop(queue);
        self.shared.arrived.notify_one();
    }

    /// Makes all future waits for a sync of the Raft log fail, as after a failed sync.
    pub(super) fn poison(&self, reason: &str) {
        self.shared.queue().poison.get_or_insert_with(|| reason.to_owned());
    }

    pub(super) fn counter(&self) -> SyncCounter {
        SyncCounter(self.shared.counts.clone())
    }

    pub(super) fn timings(&self) -> &StageTimings {
        &self.shared.timings
    }
}

impl Drop for Flusher {
    /// Syncs what is still queued, so that a clean close loses nothing, and joins the thread before the database
    /// closes.
    fn drop(&mut self) {
        self.shared.queue().closed = true;
        self.shared.arrived.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != std::thread::current().id()
        {
            // Ignore a panic of the Raft log's sync thread: its waiters already saw their channels close.
            drop(thread.join());
        }
    }
}

fn run(shared: &Shared, mut sync: Box<dyn WalSync>, fatal: &FatalHook) {
    while let Some(waiters) = next_batch(shared) {
        let began = Instant::now();
        match sync.sync() {
            Ok(()) => {
                shared.counts.writes.fetch_add(waiters.len() as u64, Ordering::Relaxed);
                shared.counts.syncs.fetch_add(1, Ordering::Relaxed);
                let last = waiters.iter().filter_map(Waiter::last).max();
                shared.timings.synced(last, began);
                waiters.into_iter().for_each(|waiter| waiter.complete(Ok(())));
            }
            Err(error) => {
                fail(shared, waiters, &error, fatal);
                return;
            }
        }
    }
}

/// Waits for Raft log writes that need a sync; `None` when the log store closes and none is left.
fn next_batch(shared: &Shared) -> Option<Vec<Waiter>> {
    let mut queue = shared.queue();
    loop {
        if !queue.waiters.is_empty() {
            return Some(std::mem::take(&mut queue.waiters));
        }
        if queue.closed {
            return None;
        }
        queue = shared.arrived.wait(queue).unwrap_or_else(PoisonError::into_inner);
    }
}

fn fail(shared: &Shared, mut waiters: Vec<Waiter>, error: &io::Error, fatal: &FatalHook) {
    let reason = error.to_string();
    {
        let mut queue = shared.queue();
        queue.poison = Some(reason.clone());
        waiters.append(&mut queue.waiters);
    }
    for waiter in waiters {
        waiter.complete(Err(StoreError::Poisoned(reason.clone()).into()));
    }
    fatal.call(&format!("a sync of raft.db failed: {reason}"));
}
