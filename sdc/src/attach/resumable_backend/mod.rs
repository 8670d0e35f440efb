//! A backend whose requests survive the end of their connection.
//!
//! The kernel's NBD driver resends a request only when it times out, so an attached device has a timeout of 1 s. A
//! request whose future is dropped is therefore suspended, that is, kept without being polled. An identical request
//! continues it, with its progress, its deadline and its place in the throttle's queue.
//!
//! The identical request may be a new one instead of the resent copy, so resuming must be correct for both:
//! - A suspended write, trim or zero keeps its range lock. A new overlapping one drops it first, which fences it.
//! - A read is resumed only if no overlapping modification has been acknowledged since it started.
//! - A flush is resumed only if no modification at all has been acknowledged since it started. Once it had to be
//!   restarted, new modifications wait until it has finished or is dropped; otherwise they could starve it.
//!
//! Besides its range lock, a suspended request holds at most a slot in a queue, and only until it expires. Throttle,
//! links and the record of unflushed writes are driven by tasks of their own.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use pflex_proto::ids::ByteOffset;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::lock;
use crate::block::{BlockBackend, ByteRange, Durability, IoError, Payload, ZeroOptions};

/// A suspended request is dropped after this time. A device usually resends it within a second, but an overloaded host
/// takes much longer, and dropping a write adds to the load: fencing it makes all IO to its server start again.
const EXPIRY: Duration = Duration::from_secs(30);
/// The most suspended requests of one attachment: the kernel queues 128 on each of four connections.
const MAX_SUSPENDED: usize = 1024;
/// The memory that is charged for a suspended request besides its payload.
const REQUEST_OVERHEAD: usize = 4 << 10;

/// Wraps the backend that all connections of an attachment share.
pub(super) struct ResumableBackend<B> {
    inner: Arc<B>,
    table: Mutex<Table>,
    /// Whether the table has entries. If not, a request takes no lock.
    in_use: AtomicBool,
    /// The number of finished writes, trims and zeroes.
    modifications: AtomicU64,
    /// The bytes that the suspended requests of all attachments may still take.
    memory: Arc<Semaphore>,
    suspended: Notify,
    /// Why a request last failed with [`IoError::Failed`].
    last_failure: Mutex<String>,
    failed: Notify,
}

#[derive(Default)]
struct Table {
    /// Oldest first.
    suspended: Vec<Suspended>,
    /// The reads that have been resent, whether running or suspended.
    watched: Vec<Weak<WatchedRead>>,
    /// One token for each restarted flush, whether running or suspended; cancelled when the flush ends.
    restarted_flushes: Vec<CancellationToken>,
    is_closed: bool,
}

#[derive(Clone, PartialEq, Eq)]
enum Request {
    Read(ByteRange),
    Write(ByteOffset, Bytes, Durability),
    Flush,
    Trim(ByteRange, Durability),
    Zero(ByteRange, ZeroOptions),
}

struct Operation {
    request: Request,
    future: BoxFuture<'static, Result<Payload, IoError>>,
    /// The number of finished modifications when the operation started.
    modifications: u64,
    watch: Option<Arc<WatchedRead>>,
    /// Cancels this operation's token in [`Table::restarted_flushes`].
    _restarted: Option<DropGuard>,
}

/// Tells a resent read whether its range was modified. Until it is first resent, a read must assume that every
/// modification overlapped it; tracking all reads would cost every request a lock.
struct WatchedRead {
    range: ByteRange,
    is_stale: AtomicBool,
}

struct Suspended {
    operation: Operation,
    expires: Instant,
    _memory: OwnedSemaphorePermit,
}

/// Suspends its operation when it is dropped unfinished.
struct Running<'a, B: BlockBackend> {
    backend: &'a ResumableBackend<B>,
    operation: Option<Operation>,
}

impl<B: BlockBackend> ResumableBackend<B> {
    pub(super) fn new(inner: B, memory: Arc<Semaphore>) -> Self {
        Self {
            inner: Arc::new(inner),
            table: Mutex::default(),
            in_use: AtomicBool::new(false),
            modifications: AtomicU64::new(0),
            memory,
            suspended: Notify::new(),
            last_failure: Mutex::default(),
            failed: Notify::new(),
        }
    }

    /// Drops the suspended requests, suspends no more, and fails those that are still throttled.
    pub(super) fn close(&self) {
        self.with_table(|table| {
            table.is_closed = true;
            table.suspended.clear();
        });
        self.inner.hang_up();
    }

    /// Drops suspended requests as they expire. Never returns; cancel-safe.
    pub(super) async fn expire(&self) {
        loop {
            let now = Instant::now();
            let next = self.with_table(|table| {
                table.suspended.retain(|suspended| suspended.expires > now);
                table.suspended.first().map(|oldest| oldest.expires)
            });
            match next {
                Some(next) => tokio::time::sleep_until(next).await,
                None => self.suspended.notified().await,
            }
        }
    }

    /// Waits until a request fails, as at its deadline, and returns why. Cancel-safe.
    pub(super) async fn next_failure(&self) -> String {
        self.failed.notified().await;
        lock(&self.last_failure).clone()
    }

    async fn run(&self, request: Request) -> Result<Payload, IoError> {
        let modified = request.modified_range();
        let operation = if self.in_use.load(SeqCst) { self.admit(request).await } else { self.start(request) };
        let mut running = Running { backend: self, operation: None };
        let outcome = running.operation.insert(operation).future.as_mut().await;
        running.operation = None;
        if let Some(range) = modified {
            self.record_modification(range);
        }
        if let Err(IoError::Failed(why)) = &outcome {
            lock(&self.last_failure).clone_from(why);
            self.failed.notify_one();
        }
        outcome
    }

    /// Resumes or starts a request. A new modification first waits for the restarted flushes. Cancel-safe.
    async fn admit(&self, request: Request) -> Operation {
        loop {
            let admitted = self.with_table(|table| match table.flush_ahead_of(&request) {
                Some(flush) => Err(flush),
                None => Ok(self.resume_or_start(table, request.clone())),
            });
            match admitted {
                Ok(operation) => return operation,
                Err(flush) => flush.cancelled().await,
            }
        }
    }

    fn start(&self, request: Request) -> Operation {
        let inner = Arc::clone(&self.inner);
        let done = |()| Payload::default();
        let future: BoxFuture<'static, _> = match request.clone() {
            Request::Read(range) => Box::pin(async move { inner.read(range).await }),
            Request::Write(at, data, how) => Box::pin(async move { inner.write(at, data, how).await.map(done) }),
            Request::Flush => Box::pin(async move { inner.flush().await.map(done) }),
            Request::Trim(range, how) => Box::pin(async move { inner.trim(range, how).await.map(done) }),
            Request::Zero(range, how) => Box::pin(async move { inner.write_zeroes(range, how).await.map(done) }),
        };
        Operation { request, future, modifications: self.modifications.load(SeqCst), watch: None, _restarted: None }
    }

    fn resume_or_start(&self, table: &mut Table, request: Request) -> Operation {
        let Some(nth) = table.suspended.iter().position(|suspended| suspended.operation.request == request) else {
            if let Some(range) = request.modified_range() {
                let is_in_the_way = |other: &Request| other.modified_range().is_some_and(|other| other.overlaps(range));
                table.suspended.retain(|suspended| !is_in_the_way(&suspended.operation.request));
            }
            return self.start(request);
        };
        let operation = table.suspended.remove(nth).operation;
        let is_unmodified = operation.modifications == self.modifications.load(SeqCst);
        match request {
            Request::Read(range) => {
                let is_valid = operation.watch.as_ref().map_or(is_unmodified, |watch| !watch.is_stale.load(SeqCst));
                let mut operation = if is_valid { operation } else { self.start(request) };
                operation.watch.get_or_insert_with(|| {
                    let watch = Arc::new(WatchedRead { range, is_stale: AtomicBool::new(false) });
                    table.watched.push(Arc::downgrade(&watch));
                    watch
                });
                operation
            }
            Request::Flush if !is_unmodified => {
                let ended = CancellationToken::new();
                table.restarted_flushes.push(ended.clone());
                Operation { _restarted: Some(ended.drop_guard()), ..self.start(request) }
            }
            // Overlapping suspended writes stay: the range lock has ordered them already, and two resent writes that
            // dropped each other would never finish.
            Request::Flush | Request::Write(..) | Request::Trim(..) | Request::Zero(..) => operation,
        }
    }

    fn record_modification(&self, range: ByteRange) {
        self.modifications.fetch_add(1, SeqCst);
        if self.in_use.load(SeqCst) {
            self.with_table(|table| {
                let overlapping =
                    table.watched.iter().filter_map(Weak::upgrade).filter(|read| read.range.overlaps(range));
                overlapping.for_each(|read| read.is_stale.store(true, SeqCst));
            });
        }
    }

    /// Keeps an operation if the bounds allow it. Otherwise it is dropped, and its resent copy starts anew.
    fn suspend(&self, operation: Operation) {
        // A payload has at most 32 MiB.
        let bytes = u32::try_from(operation.request.payload_bytes() + REQUEST_OVERHEAD).unwrap_or(u32::MAX);
        let Ok(memory) = Arc::clone(&self.memory).try_acquire_many_owned(bytes) else { return };
        self.with_table(|table| {
            if !table.is_closed && table.suspended.len() < MAX_SUSPENDED {
                table.suspended.push(Suspended { operation, expires: Instant::now() + EXPIRY, _memory: memory });
            }
        });
        self.suspended.notify_one();
    }

    fn with_table<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = lock(&self.table);
        let result = change(&mut table);
        table.watched.retain(|read| read.strong_count() > 0);
        table.restarted_flushes.retain(|flush| !flush.is_cancelled());
        let is_empty = table.suspended.is_empty() && table.watched.is_empty() && table.restarted_flushes.is_empty();
        self.in_use.store(!is_empty, SeqCst);
        result
    }
}

impl Table {
    /// Returns a restarted flush that `request` must wait for. A resent modification does not wait, because it may
    /// hold a range lock; it restarts the flush at most once.
    fn flush_ahead_of(&self, request: &Request) -> Option<CancellationToken> {
        let flush = self.restarted_flushes.iter().find(|flush| !flush.is_cancelled())?;
        let is_resent = || self.suspended.iter().any(|suspended| suspended.operation.request == *request);
        (request.modified_range().is_some() && !is_resent()).then(|| flush.clone())
    }
}

impl<B: BlockBackend> Drop for Running<'_, B> {
    fn drop(&mut self) {
        // A future that has panicked cannot be polled again.
        if let Some(operation) = self.operation.take().filter(|_| !std::thread::panicking()) {
            self.backend.suspend(operation);
        }
    }
}

impl Request {
    fn modified_range(&self) -> Option<ByteRange> {
        match self {
            Self::Write(offset, data, _) => Some(ByteRange::new(offset.0, data.len() as u64)),
            Self::Trim(range, _) | Self::Zero(range, _) => Some(*range),
            Self::Read(_) | Self::Flush => None,
        }
    }

    fn payload_bytes(&self) -> usize {
        match self {
            Self::Read(range) => range.length.0 as usize,
            Self::Write(_, data, _) => data.len(),
            Self::Flush | Self::Trim(..) | Self::Zero(..) => 0,
        }
    }
}

/// `hang_up` is not passed on, because the backend outlives each connection.
impl<B: BlockBackend> BlockBackend for ResumableBackend<B> {
    fn max_bytes_in_flight(&self) -> usize {
        self.inner.max_bytes_in_flight()
    }

    fn waiting_for_space(&self) -> usize {
        self.inner.waiting_for_space()
    }

    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        self.run(Request::Read(range)).await
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, durability: Durability) -> Result<(), IoError> {
        self.run(Request::Write(offset, data, durability)).await.map(drop)
    }

    async fn flush(&self) -> Result<(), IoError> {
        self.run(Request::Flush).await.map(drop)
    }

    async fn trim(&self, range: ByteRange, durability: Durability) -> Result<(), IoError> {
        self.run(Request::Trim(range, durability)).await.map(drop)
    }

    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        self.run(Request::Zero(range, options)).await.map(drop)
    }
}

#[cfg(test)]
mod tests;
