//! An open volume with its queue of completions.
//!
//! A submitted request is a task of the engine that owns its data, so it finishes whether or not the application calls
//! again, and holds up no overlapping write. Each ends in exactly one [`Completion`], and counts against the bounds
//! until that is taken.

use std::{
    collections::VecDeque,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::FutureExt as _;
use pflex_sdc::{
    block::{Export, ExportInfo, Payload},
    engine::qos_and_stats_backend::MeteredBackend,
};
use tokio::sync::Notify;

use crate::{Error, Request, client::Shared};

/// Maximum outstanding requests of one volume handle: `PFLEX_MAX_DEPTH`.
pub const MAX_DEPTH: usize = 1024;
/// Maximum data bytes outstanding on one volume handle: eight of the largest IO requests.
const MAX_BYTES: u64 = 8 * crate::MAX_LENGTH;

/// The result of an IO request that an application submitted asynchronously to a volume.
#[derive(Debug)]
pub struct Completion<T> {
    /// The application's tag, given when the completed IO request was submitted.
    pub tag: T,
    /// The IO request's result: the data of a read, an empty payload for other requests, or an error.
    pub outcome: Result<Payload, Error>,
    data_bytes: u64,
}

/// An application's handle on an open volume. Dropping it waits for its outstanding IO requests.
#[derive(Debug)]
pub struct Volume<T: Send> {
    export: Export<MeteredBackend>,
    queue: Arc<Queue<T>>,
    client: Shared,
}

impl<T: Send> Volume<T> {
    pub(crate) fn new(export: Export<MeteredBackend>, client: Shared) -> Self {
        let state = Mutex::new(QueueState { running: 0, data_bytes: 0, completed: VecDeque::new() });
        Self { export, queue: Arc::new(Queue { state, changed: Notify::new() }), client }
    }

    /// Returns the volume's size and properties as of when it was opened.
    pub const fn info(&self) -> &ExportInfo {
        &self.export.info
    }

    /// Carries out one request on this thread.
    ///
    /// # Errors
    /// Those of the blocking calls in `include/pflex.h`.
    pub fn execute(&self, request: Request) -> Result<Payload, Error> {
        self.check(&request)?;
        self.block_on(request.execute(&*self.export.backend))
    }

    /// Queues a request. It is sent by [`send`](Self::send), by the next call that waits, or by the standby thread.
    ///
    /// # Errors
    /// When the request is invalid or the queue is full. There is no completion then.
    pub fn submit(&self, request: Request, tag: T) -> Result<(), Error>
    where
        T: 'static,
    {
        self.check(&request)?;
        let data_bytes = request.data_bytes();
        self.queue.admit(data_bytes)?;
        let (backend, queue) = (Arc::clone(&self.export.backend), Arc::clone(&self.queue));
        self.client.driver.spawn(async move {
            let outcome = AssertUnwindSafe(request.execute(&*backend)).catch_unwind().await;
            queue.complete(Completion { tag, outcome: outcome.unwrap_or_else(|_| Err(Error::panicked())), data_bytes });
        });
        Ok(())
    }

    /// Sends the submitted IO requests to the servers, as far as that is possible without sleeping.
    pub fn send(&self) {
        self.client.driver.run_queued();
    }

    /// Waits until `min` submitted IO requests have completed or the timeout passes, and returns up to `max`.
    pub fn poll(&self, min: usize, max: usize, timeout: Option<Duration>) -> Vec<Completion<T>> {
        if let Some(at_hand) = self.queue.lock().take(min.max(1), max) {
            return at_hand;
        }
        let enough = self.completions(min, max);
        let taken = match timeout {
            _ if min == 0 || timeout == Some(Duration::ZERO) => {
                self.client.driver.run_ready();
                None
            }
            Some(timeout) => self.block_on(async { tokio::time::timeout(timeout, enough).await.ok() }),
            None => Some(self.block_on(enough)),
        };
        taken.or_else(|| self.queue.lock().take(0, max)).unwrap_or_default()
    }

    /// Waits until `min` submitted IO requests have completed, and returns up to `max`. Cancel-safe.
    pub async fn completions(&self, min: usize, max: usize) -> Vec<Completion<T>> {
        self.queue.wait_for(|state| state.take(min, max)).await
    }

    /// Runs the engine on this thread until `future` is done, which may use tokio's sockets and timers, and
    /// [`completions`](Self::completions), but no other method that does IO.
    pub fn block_on<R: Send>(&self, future: impl Future<Output = R> + Send) -> R {
        self.client.driver.block_on(future)
    }

    fn check(&self, request: &Request) -> Result<(), Error> {
        self.client.check_running()?;
        if self.export.ended.is_cancelled() {
            let name = &self.info().name;
            let why = format!(
                "the handle of {name} is no longer valid: the volume was unmapped, or unflushed writes were lost; \
                 open it again"
            );
            return Err(Error::new(libc::ESHUTDOWN, why));
        }
        request.check(self.info())
    }
}

impl<T: Send> Drop for Volume<T> {
    fn drop(&mut self) {
        self.block_on(self.queue.wait_for(|state| (state.running == 0).then_some(())));
    }
}

#[derive(Debug)]
struct Queue<T> {
    state: Mutex<QueueState<T>>,
    changed: Notify,
}

impl<T> Queue<T> {
    fn admit(&self, data_bytes: u64) -> Result<(), Error> {
        let mut state = self.lock();
        if state.running + state.completed.len() >= MAX_DEPTH || state.data_bytes + data_bytes > MAX_BYTES {
            return Err(Error::new(libc::EAGAIN, "the volume's request queue is full; poll for events first"));
        }
        state.running += 1;
        state.data_bytes += data_bytes;
        Ok(())
    }

    fn complete(&self, completion: Completion<T>) {
        let mut state = self.lock();
        state.running -= 1;
        state.completed.push_back(completion);
        drop(state);
        self.changed.notify_waiters();
    }

    async fn wait_for<R>(&self, found: impl Fn(&mut QueueState<T>) -> Option<R>) -> R {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = found(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct QueueState<T> {
    running: usize,
    /// Data bytes of the volume handle's IO requests that are running, or completed but not yet polled.
    data_bytes: u64,
    completed: VecDeque<Completion<T>>,
}

impl<T> QueueState<T> {
    fn take(&mut self, min: usize, max: usize) -> Option<Vec<Completion<T>>> {
        let available = self.completed.len();
        let taken: Vec<_> = (available >= min).then(|| self.completed.drain(..available.min(max)).collect())?;
        self.data_bytes -= taken.iter().map(|completion| completion.data_bytes).sum::<u64>();
        Some(taken)
    }
}
