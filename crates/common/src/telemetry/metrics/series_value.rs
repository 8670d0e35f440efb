//! The value of a metric series.

use std::ops::AddAssign;

/// The value of a metric series at one moment.
#[derive(Clone, PartialEq, Debug)]
pub enum Data {
    /// The value of an integer counter or up-down counter.
    Integer(i64),
    /// The value of a gauge, or of a counter of seconds.
    Float(f64),
    /// The value of a histogram metric: its buckets and sum.
    Buckets {
        /// The inclusive upper bounds of all histogram buckets but the last, in the metric's unit.
        bounds: &'static [f64],
        /// The count of each histogram bucket, not cumulative. Has one more element than `bounds`.
        counts: Vec<u64>,
        /// The sum of all values recorded in the histogram metric.
        sum: f64,
    },
}

impl Data {
    /// Returns whether the value, or any bucket, is lower than in an earlier reading of the same series.
    pub(super) fn is_less(&self, before: &Self) -> bool {
        match (self, before) {
            (Self::Integer(now), Self::Integer(before)) => now < before,
            (Self::Float(now), Self::Float(before)) => now < before,
            (Self::Buckets { counts: now, .. }, Self::Buckets { counts: before, .. }) => {
                now.iter().zip(before).any(|(now, before)| now < before)
            }
            (Self::Integer(_) | Self::Float(_) | Self::Buckets { .. }, _) => false,
        }
    }

    /// Returns a histogram's sample count, or any other series' value.
    pub fn total(&self) -> f64 {
        match self {
            Self::Integer(value) => *value as f64,
            Self::Float(value) => *value,
            Self::Buckets { counts, .. } => counts.iter().sum::<u64>() as f64,
        }
    }
}

/// Merges two series of the same metric, which therefore have the same variant.
impl AddAssign for Data {
    fn add_assign(&mut self, other: Self) {
        match (self, other) {
            (Self::Integer(value), Self::Integer(more)) => *value = value.saturating_add(more),
            (Self::Float(value), Self::Float(more)) => *value += more,
            (Self::Buckets { counts, sum, .. }, Self::Buckets { counts: more, sum: further, .. }) => {
                counts.iter_mut().zip(more).for_each(|(count, more)| *count = count.saturating_add(more));
                *sum += further;
            }
            (Self::Integer(_) | Self::Float(_) | Self::Buckets { .. }, _) => {
                debug_assert!(false, "an instrument has one kind of value");
            }
        }
    }
}
