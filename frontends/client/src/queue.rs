//! The requests that an application has submitted to a volume, from their submission until it takes their completions.
//!
//! One task of the engine runs all of them, each in a slot that is reused. A request owns its data, so it finishes
//! whether or not the application calls again, and holds up no overlapping write. Each ends in exactly one
//! [`Completion`], and counts against the bounds until that is taken.

use std::{
    collections::VecDeque,
    future::poll_fn,
    mem,
    panic::AssertUnwindSafe,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Poll, Waker},
};

use futures::FutureExt as _;
use pflex_sdc::block::{BlockBackend, Payload, Slots};
use tokio::sync::Notify;

use crate::{Error, Request};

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

#[derive(Debug)]
pub(crate) struct Queue<T> {
    state: Mutex<State<T>>,
    changed: Notify,
}

#[derive(Debug)]
pub(crate) struct State<T> {
    /// The requests that the task has not started yet.
    submitted: Vec<(Request, T)>,
    /// The task's waker, until a submission uses it.
    task: Option<Waker>,
    /// The requests that are submitted and not completed.
    pub(crate) running: usize,
    /// Data bytes of the requests that are running, or completed but not yet taken.
    data_bytes: u64,
    completed: VecDeque<Completion<T>>,
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        let state = State { submitted: Vec::new(), task: None, running: 0, data_bytes: 0, completed: VecDeque::new() };
        Self { state: Mutex::new(state), changed: Notify::new() }
    }

    /// Adds a request. Returns the task's waker if the caller must wake it.
    pub(crate) fn submit(&self, request: Request, tag: T) -> Result<Option<Waker>, Error> {
        let data_bytes = request.data_bytes();
        let mut state = self.lock();
        if state.running + state.completed.len() >= MAX_DEPTH || state.data_bytes + data_bytes > MAX_BYTES {
            return Err(Error::new(libc::EAGAIN, "the volume's request queue is full; poll for events first"));
        }
        state.running += 1;
        state.data_bytes += data_bytes;
        state.submitted.push((request, tag));
        Ok(state.task.take())
    }

    /// Runs the submitted requests, until it is dropped. They start in the order of their submission, which is that of
    /// overlapping writes.
    pub(crate) async fn serve(self: Arc<Self>, backend: Arc<impl BlockBackend>) {
        let backend = &*backend;
        let run = async |request: Request, tag| {
            let data_bytes = request.data_bytes();
            let outcome = AssertUnwindSafe(request.execute(backend)).catch_unwind().await;
            Completion { tag, outcome: outcome.unwrap_or_else(|_| Err(Error::panicked())), data_bytes }
        };
        let mut slots = Slots::default();
        let mut submitted = Vec::new();
        let mut completed = Vec::new();
        poll_fn(|context| {
            let mut state = self.lock();
            mem::swap(&mut state.submitted, &mut submitted);
            state.task.get_or_insert_with(|| context.waker().clone());
            drop(state);
            slots.poll_woken(context.waker(), &mut completed);
            submitted.drain(..).for_each(|(request, tag)| slots.start(|| run(request, tag), &mut completed));
            if !completed.is_empty() {
                let mut state = self.lock();
                state.running -= completed.len();
                state.completed.extend(completed.drain(..));
                drop(state);
                self.changed.notify_waiters();
            }
            Poll::Pending
        })
        .await
    }

    pub(crate) async fn wait_for<R>(&self, found: impl Fn(&mut State<T>) -> Option<R>) -> R {
        loop {
            let changed = self.changed.notified();
            if let Some(found) = found(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> State<T> {
    pub(crate) fn take(&mut self, min: usize, max: usize) -> Option<Vec<Completion<T>>> {
        let available = self.completed.len();
        let taken: Vec<_> = (available >= min).then(|| self.completed.drain(..available.min(max)).collect())?;
        self.data_bytes -= taken.iter().map(|completion| completion.data_bytes).sum::<u64>();
        Some(taken)
    }
}
