//! Device latency metrics: a histogram per kind of operation, and the age of the oldest one in flight.
//!
//! Together they distinguish a slow disk from a hung one. Non-blocking reads from the page cache are not counted.

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Context,
    time::Duration,
};

use pflex_common::{clock::MonotonicTime, telemetry::latency_histogram::Histogram};
use slab::Slab;

use super::{
    AlignedBuffer, Completion, Device, DiskLayout, FinishedRead, Op, OpKind, ReadTag, Started,
    crawl::{self, Crawl, Moment},
};

/// A device's latency statistics. Latencies run from submission to completion.
#[derive(Debug, Default)]
pub struct LatencyMeter {
    /// Latency of the device's reads ([`Op::Read`]).
    pub reads: Histogram,
    /// Latency of the device's writes that need a later sync ([`Op::Write`]).
    pub writes: Histogram,
    /// Latency of journal writes ([`Op::WriteDurable`]).
    pub durable_writes: Histogram,
    /// Latency of the device's syncs ([`Op::Sync`]).
    pub syncs: Histogram,
    completed: AtomicU64,
    completed_writes: AtomicU64,
    /// Writes that the page cache has absorbed, and that so say nothing about the disk.
    absorbed_writes: AtomicU64,
    /// The total latency of the device's completed foreground IO operations, in microseconds.
    spent_us: AtomicU64,
    /// When each foreground operation in flight began. Background operations do not indicate a hung disk.
    in_flight: Mutex<Slab<Moment>>,
    crawl: Mutex<Option<Crawl>>,
}

impl LatencyMeter {
    /// Returns a completion that times the operation.
    fn timed(self: &Arc<Self>, kind: OpKind, done: Completion) -> Completion {
        if !kind.is_foreground() {
            return done;
        }
        let meter = Arc::clone(self);
        let timer = self.begin();
        Box::new(move |outcome| {
            meter.end(timer, kind, MonotonicTime::now());
            done(outcome);
        })
    }

    fn begin(&self) -> usize {
        self.in_flight().insert(self.moment(MonotonicTime::now()))
    }

    fn moment(&self, at: MonotonicTime) -> Moment {
        Moment { at, completed: self.completed.load(Relaxed).saturating_sub(self.absorbed_writes.load(Relaxed)) }
    }

    fn end(&self, timer: usize, kind: OpKind, now: MonotonicTime) {
        let began = self.in_flight().remove(timer);
        let took = now.since(began.at);
        if took >= crawl::SLOW {
            let mut crawl = self.crawl();
            *crawl = Some(Crawl::with(*crawl, began, self.moment(now)));
        } else if kind == OpKind::Write {
            self.absorbed_writes.fetch_add(1, Relaxed);
        }
        match kind {
            OpKind::Read => self.reads.record(took),
            OpKind::Write => self.writes.record(took),
            OpKind::WriteDurable => self.durable_writes.record(took),
            OpKind::Sync => self.syncs.record(took),
            OpKind::Allocate | OpKind::Discard => {}
        }
        self.completed.fetch_add(1, Relaxed);
        if kind != OpKind::Read {
            self.completed_writes.fetch_add(1, Relaxed);
        }
        self.spent_us.fetch_add(u64::try_from(took.as_micros()).unwrap_or(u64::MAX), Relaxed);
    }

    fn in_flight(&self) -> MutexGuard<'_, Slab<Moment>> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn crawl(&self) -> MutexGuard<'_, Option<Crawl>> {
        self.crawl.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns for how long the disk has completed only a few operations, and has always had a very slow one.
    pub fn crawling_for(&self, now: MonotonicTime) -> Duration {
        let oldest = self.in_flight().iter().map(|(_, began)| *began).min_by_key(|began| began.at);
        let mut crawl = *self.crawl();
        if let Some(began) = oldest.filter(|began| now.since(began.at) >= crawl::SLOW) {
            crawl = Some(Crawl::with(crawl, began, self.moment(now)));
        }
        crawl.map_or(Duration::ZERO, |crawl| crawl.length(self.moment(now)))
    }

    /// Returns the number of completed foreground operations, failed or not, and their total latency in microseconds.
    pub fn completed(&self) -> (u64, u64) {
        (self.completed.load(Relaxed), self.spent_us.load(Relaxed))
    }

    /// Returns how many of the completed operations were writes or syncs.
    pub fn completed_writes(&self) -> u64 {
        self.completed_writes.load(Relaxed)
    }

    /// Returns the age of the device's oldest foreground IO in flight, which reveals a hung disk.
    pub fn oldest_in_flight(&self, now: MonotonicTime) -> Option<Duration> {
        self.in_flight().iter().map(|(_, begun)| now.since(begun.at)).max()
    }
}

/// A device wrapper that records latencies in a [`LatencyMeter`].
pub struct TimedDevice {
    inner: Arc<dyn Device>,
    meter: Arc<LatencyMeter>,
}

impl TimedDevice {
    /// Wraps the block device `inner` to measure IO latency, and returns the wrapper and its meter.
    pub fn new(inner: Arc<dyn Device>) -> (Arc<Self>, Arc<LatencyMeter>) {
        let meter = Arc::<LatencyMeter>::default();
        (Arc::new(Self { inner, meter: Arc::clone(&meter) }), meter)
    }
}

impl Device for TimedDevice {
    fn capacity(&self) -> u64 {
        self.inner.capacity()
    }

    fn data_file_offset(&self) -> Option<u64> {
        self.inner.data_file_offset()
    }

    fn is_thin(&self) -> bool {
        self.inner.is_thin()
    }

    fn disk_layout(&self) -> Option<DiskLayout> {
        self.inner.disk_layout()
    }

    fn submit(&self, op: Op, done: Completion) {
        let done = self.meter.timed(op.kind(), done);
        self.inner.submit(op, done);
    }

    fn start_read(&self, offset: u64, length: usize, tag: ReadTag) -> Started {
        let timer = self.meter.begin();
        let started = self.inner.start_read(offset, length, ReadTag { timer: timer as u32, ..tag });
        if !matches!(started, Started::Queued) {
            self.meter.in_flight().remove(timer);
        }
        started
    }

    fn write_journal(&self, offset: u64, data: AlignedBuffer, done: Completion) {
        self.inner.write_journal(offset, data, self.meter.timed(OpKind::WriteDurable, done));
    }

    fn try_read(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.inner.try_read(offset, buffer)
    }

    fn evict_after_sync(&self, offset: u64, length: u64) {
        self.inner.evict_after_sync(offset, length);
    }

    fn poll_ring(&self, context: &mut Context<'_>, finished: &mut Vec<FinishedRead>) {
        let earlier = finished.len();
        self.inner.poll_ring(context, finished);
        let mut now = None;
        for (tag, _) in &finished[earlier..] {
            self.meter.end(tag.timer as usize, OpKind::Read, *now.get_or_insert_with(MonotonicTime::now));
        }
    }

    fn with_uring(self: Arc<Self>) -> io::Result<Arc<dyn Device>> {
        Ok(Arc::new(Self { inner: Arc::clone(&self.inner).with_uring()?, meter: Arc::clone(&self.meter) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{Fault, FaultEffect, FaultyDevice, MemoryDevice, run};

    #[test]
    fn each_kind_is_counted_and_a_hung_operation_is_visible_until_it_completes() {
        let faulty = FaultyDevice::new(MemoryDevice::new(1 << 20));
        let (device, meter) = TimedDevice::new(Arc::clone(&faulty) as _);
        let read = || Op::Read { offset: 0, length: 4096 };
        run(device.as_ref(), read()).unwrap();
        run(device.as_ref(), Op::Sync).unwrap();
        run(device.as_ref(), Op::Discard { offset: 0, length: 4096 }).unwrap();
        run(device.as_ref(), Op::Read { offset: 1 << 20, length: 1 }).unwrap_err();
        let counts = [&meter.reads, &meter.writes, &meter.syncs].map(|kind| kind.snapshot().count());
        assert_eq!((counts, meter.completed().0), ([2, 0, 1], 3), "a discard is not tracked");
        let now = MonotonicTime::now();
        assert_eq!(meter.oldest_in_flight(now), None);
        faulty.inject(Fault { kind: OpKind::Read, after: 0, within: None, effect: FaultEffect::Delay });
        device.submit(read(), Box::new(drop));
        run(device.as_ref(), Op::Sync).unwrap();
        let later = MonotonicTime::from_start(now.since_boot() + Duration::from_secs(3600));
        assert!(
            meter.oldest_in_flight(later).is_some_and(|age| age > Duration::from_secs(3500)),
            "later operations have completed"
        );
        faulty.release();
        assert_eq!((meter.oldest_in_flight(later), meter.reads.snapshot().count()), (None, 3));
    }
}
