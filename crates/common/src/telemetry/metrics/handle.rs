//! Metric handles: a few atomics that their owner updates and the registry reads. Clones record into the same series.
//!
//! All accesses are relaxed: a reader may see only one of two simultaneous updates, and sees the other in its next
//! snapshot.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Data, Kind};
use crate::telemetry::latency_histogram;

/// The atomics that hold one metric series. Their layout depends on the kind of metric.
pub type Cells = Arc<[AtomicU64]>;

const NANOSECONDS: f64 = 1e9;
/// Latency histogram bucket bounds, from 50 us (an IO served from cache) to 10 s (the request timeout).
const TIMES_NS: [u64; 17] = [
    50_000,
    100_000,
    200_000,
    500_000,
    1_000_000,
    2_000_000,
    5_000_000,
    10_000_000,
    20_000_000,
    50_000_000,
    100_000_000,
    200_000_000,
    500_000_000,
    1_000_000_000,
    2_000_000_000,
    5_000_000_000,
    10_000_000_000,
];
/// The latency histogram's bucket bounds in seconds, as literals so that each prints exactly as written.
const TIMES: [f64; TIMES_NS.len()] =
    [0.00005, 0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
/// Histogram bucket bounds in powers of four, which suit both item counts and byte sizes.
const SIZES: [f64; 13] = [
    1.0,
    4.0,
    16.0,
    64.0,
    256.0,
    1_024.0,
    4_096.0,
    16_384.0,
    65_536.0,
    262_144.0,
    1_048_576.0,
    4_194_304.0,
    16_777_216.0,
];

/// The interface through which the metrics registry creates and reads one type of handle, such as a counter.
pub trait Measure: Sized {
    /// The kind of metric that this handle type records: counter, gauge or histogram.
    const KIND: Kind;
    /// The number of atomics that hold one series of this kind of metric.
    const CELLS: usize;
    /// The type of value that an [`Observer`](super::Observer) callback supplies for this kind of metric.
    type Reading;

    /// Creates a handle that records a metric series into `cells`, which has [`CELLS`](Self::CELLS) elements.
    fn on(cells: Cells) -> Self;
    /// Reads a metric series' value from its atomics.
    fn read(cells: &[AtomicU64]) -> Data;
    /// Converts what a metric's observer callback reported to the value of a series.
    fn reading(reading: Self::Reading) -> Data;
}

/// A metric that counts events and only increases.
#[derive(Clone, Debug)]
pub struct Counter(Cells);

impl Counter {
    /// Adds one to this counter metric.
    pub fn increment(&self) {
        self.add(1);
    }

    /// Adds `more` to this counter metric.
    pub fn add(&self, more: u64) {
        self.0[0].fetch_add(more, Relaxed);
    }

    /// Returns the current value of this counter metric.
    pub fn get(&self) -> u64 {
        self.0[0].load(Relaxed)
    }
}

impl Measure for Counter {
    const KIND: Kind = Kind::Counter;
    const CELLS: usize = 1;
    type Reading = u64;

    fn on(cells: Cells) -> Self {
        Self(cells)
    }

    fn read(cells: &[AtomicU64]) -> Data {
        Self::reading(cells[0].load(Relaxed))
    }

    fn reading(reading: u64) -> Data {
        Data::Integer(i64::try_from(reading).unwrap_or(i64::MAX))
    }
}

/// A monotonic total of time, such as time spent waiting. Exported in seconds.
#[derive(Clone, Debug)]
pub struct TimeCounter(Cells);

impl TimeCounter {
    /// Adds `more` to this metric's total time.
    pub fn add(&self, more: Duration) {
        self.0[0].fetch_add(nanoseconds(more), Relaxed);
    }
}

impl Measure for TimeCounter {
    const KIND: Kind = Kind::Counter;
    const CELLS: usize = 1;
    type Reading = Duration;

    fn on(cells: Cells) -> Self {
        Self(cells)
    }

    fn read(cells: &[AtomicU64]) -> Data {
        Data::Float(cells[0].load(Relaxed) as f64 / NANOSECONDS)
    }

    fn reading(reading: Duration) -> Data {
        Data::Float(reading.as_secs_f64())
    }
}

/// A count that rises and falls and can be summed over all owners, such as open connections or waiting requests.
#[derive(Clone, Debug)]
pub struct UpDownCounter(Cells);

impl UpDownCounter {
    /// Adds `change`, which may be negative, to this up-down counter metric.
    pub fn add(&self, change: i64) {
        // Two's complement: adding a negative number modulo 2^64 subtracts.
        self.0[0].fetch_add(change.cast_unsigned(), Relaxed);
    }
}

impl Measure for UpDownCounter {
    const KIND: Kind = Kind::UpDownCounter;
    const CELLS: usize = 1;
    type Reading = i64;

    fn on(cells: Cells) -> Self {
        Self(cells)
    }

    fn read(cells: &[AtomicU64]) -> Data {
        Data::Integer(cells[0].load(Relaxed).cast_signed())
    }

    fn reading(reading: i64) -> Data {
        Data::Integer(reading)
    }
}

/// A current value. Of several gauges with the same attributes, only the newest is exported.
#[derive(Clone, Debug)]
pub struct Gauge(Cells);

impl Gauge {
    /// Sets the value of this gauge metric.
    pub fn set(&self, value: f64) {
        self.0[0].store(value.to_bits(), Relaxed);
    }
}

impl Measure for Gauge {
    const KIND: Kind = Kind::Gauge;
    const CELLS: usize = 1;
    type Reading = f64;

    fn on(cells: Cells) -> Self {
        Self(cells)
    }

    fn read(cells: &[AtomicU64]) -> Data {
        Data::Float(f64::from_bits(cells[0].load(Relaxed)))
    }

    fn reading(reading: f64) -> Data {
        Data::Float(reading)
    }
}

/// A latency histogram with buckets from 50 us to 10 s.
#[derive(Clone, Debug)]
pub struct Durations(Cells);

impl Durations {
    /// Records one duration in this latency histogram metric.
    pub fn record(&self, took: Duration) {
        let took = nanoseconds(took);
        self.0[TIMES_NS.partition_point(|bound| *bound < took)].fetch_add(1, Relaxed);
        self.0[TIMES_NS.len() + 1].fetch_add(took, Relaxed);
    }

    /// Returns the number of durations recorded in this latency histogram metric.
    pub fn count(&self) -> u64 {
        self.0[..=TIMES_NS.len()].iter().map(|count| count.load(Relaxed)).sum()
    }
}

impl Measure for Durations {
    const KIND: Kind = Kind::Histogram;
    /// A latency histogram has one atomic counter for each bucket, and one for the sum.
    const CELLS: usize = TIMES_NS.len() + 2;
    type Reading = latency_histogram::Snapshot;

    fn on(cells: Cells) -> Self {
        Self(cells)
    }

    fn read(cells: &[AtomicU64]) -> Data {
        let counts = &cells[..=TIMES.len()];
        let sum = &cells[TIMES.len() + 1];
        let counts = counts.iter().map(|count| count.load(Relaxed)).collect();
        Data::Buckets { bounds: &TIMES, counts, sum: sum.load(Relaxed) as f64 / NANOSECONDS }
    }

    /// The source histogram has four buckets per power of two. A bucket that spans one of the bounds is assigned by its
    /// midpoint, so a value moves by at most an eighth.
    fn reading(reading: latency_histogram::Snapshot) -> Data {
        let mut counts = vec![0; TIMES.len() + 1];
        for (most_us, count) in reading.buckets {
            let middle_ns = most_us.saturating_mul(1_000) / 9 * 8;
            counts[TIMES_NS.partition_point(|bound| *bound < middle_ns)] += count;
        }
        Data::Buckets { bounds: &TIMES, counts, sum: reading.sum_us as f64 / 1e6 }
    }
}

/// A histogram of sizes or counts, with buckets in powers of four up to 16 Mi.
#[derive(Clone, Debug)]
pub struct Sizes(Cells);

impl Sizes {
    /// Records one size or count in this histogram metric.
    pub fn record(&self, size: u64) {
        self.0[SIZES.partition_point(|bound| *bound < size as f64)].fetch_add(1, Relaxed);
        self.0[SIZES.len() + 1].fetch_add(size, Relaxed);
    }
}

impl Measure for Sizes {
    const KIND: Kind = Kind::Histogram;
    const CELLS: usize = SIZES.len() + 2;
    /// A size histogram cannot be read from an observer callback: no other code keeps the distribution.
    type Reading = std::convert::Infallible;

    fn on(cells: Cells) -> Self {
        Self(cells)
    }

    fn read(cells: &[AtomicU64]) -> Data {
        let counts = &cells[..=SIZES.len()];
        let sum = &cells[SIZES.len() + 1];
        let counts = counts.iter().map(|count| count.load(Relaxed)).collect();
        Data::Buckets { bounds: &SIZES, counts, sum: sum.load(Relaxed) as f64 }
    }

    fn reading(reading: std::convert::Infallible) -> Data {
        match reading {}
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
