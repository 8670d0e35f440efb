//! The buffer memory budget shared by all connections.
//!
//! Each connection may use [`OWN_BYTES`] without reserving it, so that other connections never delay small requests.
//! Anything beyond comes from one shared pool, in FIFO order. A client that does not read its replies is disconnected
//! once another connection waits for the memory that it holds (see [`STALL_TIMEOUT`]).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

/// The buffer memory that each connection may use outside the shared budget: a few hundred requests of 4 KiB, or an
/// attached device's largest write, with their headers.
pub(super) const OWN_BYTES: usize = (1 << 20) + 4096;
/// How long a client may make too little progress while it holds memory that other connections wait for.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The pool of buffer memory that all NBD connections share.
#[derive(Clone, Debug)]
pub(crate) struct Budget {
    pool: Arc<Semaphore>,
    /// The number of NBD connections that wait for shared buffer memory.
    waiting: Arc<AtomicUsize>,
    bytes: usize,
    stall: Duration,
}

impl Budget {
    pub(crate) fn new(bytes: usize, stall: Duration) -> Self {
        Self { pool: Arc::new(Semaphore::new(bytes)), waiting: Arc::default(), bytes, stall }
    }

    /// Whether any NBD connection waits for shared buffer memory.
    pub(super) fn is_contended(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Whether more than half of the shared buffer memory is free, so that a connection may exceed its usual limit.
    pub(super) fn is_mostly_free(&self) -> bool {
        self.pool.available_permits() > self.bytes / 2
    }

    pub(super) const fn stall(&self) -> Duration {
        self.stall
    }

    /// Creates the record of a new NBD connection's share of the buffer memory.
    pub(super) fn account(&self) -> Account {
        Account {
            pool: PollSemaphore::new(Arc::clone(&self.pool)),
            held: None,
            wait: WaiterGuard { on: false, budget: self.clone() },
        }
    }
}

/// Counts a connection in `Budget::waiting` while it waits for buffer memory, and removes it from the count on drop.
#[derive(Debug)]
struct WaiterGuard {
    on: bool,
    budget: Budget,
}

impl WaiterGuard {
    fn set(&mut self, on: bool) {
        match (self.on, on) {
            (false, true) => drop(self.budget.waiting.fetch_add(1, Ordering::Relaxed)),
            (true, false) => drop(self.budget.waiting.fetch_sub(1, Ordering::Relaxed)),
            (false, false) | (true, true) => {}
        }
        self.on = on;
    }
}

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        self.set(false);
    }
}

/// One NBD connection's reservation of shared buffer memory.
#[derive(Debug)]
pub(super) struct Account {
    pool: PollSemaphore,
    held: Option<OwnedSemaphorePermit>,
    wait: WaiterGuard,
}

impl Account {
    /// Returns the bytes of shared buffer memory that this connection has reserved.
    pub(super) fn held(&self) -> usize {
        self.held.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Grows the reservation to cover a total usage of `bytes`. Pending until other connections release enough.
    pub(super) fn poll_reserve(&mut self, context: &mut Context<'_>, bytes: usize) -> Poll<()> {
        let missing = bytes.saturating_sub(OWN_BYTES).saturating_sub(self.held());
        if missing == 0 {
            self.wait.set(false);
            return Poll::Ready(());
        }
        // The cast to `u32` below is safe: an NBD connection's buffer memory limit is far below 4 GiB.
        self.wait.set(true);
        let permit = ready!(self.pool.poll_acquire_many(context, missing as u32));
        self.wait.set(false);
        let permit = permit.expect("the pool is never closed");
        match &mut self.held {
            Some(held) => held.merge(permit),
            None => self.held = Some(permit),
        }
        Poll::Ready(())
    }

    /// Releases the buffer memory that the NBD connection has reserved beyond what a total usage of `bytes` needs.
    pub(super) fn shrink(&mut self, bytes: usize) {
        let Some(held) = &mut self.held else { return };
        let surplus = held.num_permits().saturating_sub(bytes.saturating_sub(OWN_BYTES));
        drop(held.split(surplus));
        if held.num_permits() == 0 {
            self.held = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn small_requests_never_wait_and_large_ones_wait_for_released_memory() {
        let budget = Budget::new(10 << 20, STALL_TIMEOUT);
        let mut first = budget.account();
        let mut second = budget.account();
        poll_fn(|context| first.poll_reserve(context, OWN_BYTES + (10 << 20))).await;
        let chunk_write = (1 << 20) + crate::nbd::request::EXTENDED_HEADER_SIZE;
        assert!(poll_fn(|context| Poll::Ready(second.poll_reserve(context, chunk_write).is_ready())).await);
        poll_fn(|context| second.poll_reserve(context, OWN_BYTES)).await;
        let large = OWN_BYTES + (2 << 20);
        let waits = poll_fn(|context| Poll::Ready(second.poll_reserve(context, large).is_pending())).await;
        assert!(waits && budget.is_contended());
        first.shrink(OWN_BYTES + (8 << 20));
        poll_fn(|context| second.poll_reserve(context, large)).await;
        assert!(!budget.is_contended());
        assert_eq!((first.held(), second.held()), (8 << 20, 2 << 20));
        // A connection that closes while it waits for memory stops counting as a waiter.
        let _ = poll_fn(|context| Poll::Ready(second.poll_reserve(context, 5 << 20).is_pending())).await;
        drop(second);
        assert!(!budget.is_contended());
        first.shrink(0);
        assert_eq!((first.held(), budget.pool.available_permits()), (0, 10 << 20));
    }
}
