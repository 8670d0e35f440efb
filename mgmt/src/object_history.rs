//! The metric history of single objects: what is measured, how long it is kept, and how it is downsampled. Pure.

use crate::metric_downsampling::{Metric, Tier};

/// The retention tiers of each object's history, from fine to coarse: one for each range that the charts offer.
pub(crate) const OBJECT_TIERS: [Tier; 5] = [
    Tier { span_s: 10, retention_s: 900 },
    Tier { span_s: 60, retention_s: 3_600 },
    Tier { span_s: 900, retention_s: 86_400 },
    Tier { span_s: 7_200, retention_s: 7 * 86_400 },
    Tier { span_s: 21_600, retention_s: 30 * 86_400 },
];

/// Maximum number of objects stored per sampling interval: 10,000 volumes and the cluster that serves them.
pub(crate) const MAX_OBJECTS: usize = 16_384;

/// An object with a history. Objects are identified by id, so a history follows a rename and a reused name has none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Object {
    Cluster,
    Pool(u32),
    Server(u32),
    Device(u32),
    Client(u32),
    Volume(u64),
}

/// The metrics of every object, in the order of [`Values`]. The order is stored and must never change.
pub(crate) const OBJECT_METRICS: [Metric; 8] = [
    Metric::ReadsPerSecond,
    Metric::WritesPerSecond,
    Metric::ReadBytesPerSecond,
    Metric::WrittenBytesPerSecond,
    Metric::LatencyP50,
    Metric::LatencyP99,
    Metric::CapacityBytes,
    Metric::UsedBytes,
];

/// One object's value of each of [`OBJECT_METRICS`]; NaN where it is unknown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Values(pub(crate) [f32; OBJECT_METRICS.len()]);

impl Values {
    pub(crate) const UNKNOWN: Self = Self([f32::NAN; OBJECT_METRICS.len()]);

    pub(crate) fn get(&self, metric: Metric) -> Option<f64> {
        let value = self.0[OBJECT_METRICS.iter().position(|known| *known == metric)?];
        value.is_finite().then_some(f64::from(value))
    }

    #[must_use]
    pub(crate) fn with(mut self, metric: Metric, value: Option<f64>) -> Self {
        if let Some(index) = OBJECT_METRICS.iter().position(|known| *known == metric) {
            self.0[index] = value.map_or(f32::NAN, |value| value as f32);
        }
        self
    }

    /// Returns the reads and writes per second together.
    pub(crate) fn iops(&self) -> Option<f64> {
        Some(self.get(Metric::ReadsPerSecond)? + self.get(Metric::WritesPerSecond)?)
    }
}

/// The running mean of each metric, over the samples in which it is known.
#[derive(Default)]
pub(crate) struct Mean([(f64, u32); OBJECT_METRICS.len()]);

impl Mean {
    pub(crate) fn add(&mut self, values: &Values) {
        for ((sum, count), value) in self.0.iter_mut().zip(values.0) {
            if value.is_finite() {
                *sum += f64::from(value);
                *count += 1;
            }
        }
    }

    pub(crate) fn values(&self) -> Values {
        Values(self.0.map(|(sum, count)| if count == 0 { f32::NAN } else { (sum / f64::from(count)) as f32 }))
    }
}

/// One object's metrics over one sampling interval.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    /// The start of the interval, in seconds since 1970.
    pub(crate) at_s: u64,
    pub(crate) values: Values,
}

/// One object's samples, oldest first. Intervals in which the console did not measure have none.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub(crate) span_s: u64,
    pub(crate) samples: Vec<Sample>,
}

/// Downsamples to the mean of each interval of `span_s` that has samples.
pub(crate) fn average(samples: &[Sample], span_s: u64) -> Vec<Sample> {
    let mean_of = |interval: &[Sample]| {
        let mut mean = Mean::default();
        interval.iter().for_each(|sample| mean.add(&sample.values));
        Sample { at_s: interval[0].at_s / span_s * span_s, values: mean.values() }
    };
    samples.chunk_by(|a, b| a.at_s / span_s == b.at_s / span_s).map(mean_of).collect()
}

/// Keeps at most [`MAX_OBJECTS`]. Idle volumes are dropped first, then busy ones, the newest first in each case.
pub(crate) fn limit_objects(objects: &mut Vec<(Object, Values)>) {
    if objects.len() > MAX_OBJECTS {
        objects.sort_by_cached_key(|(object, values)| {
            (matches!(object, Object::Volume(_)) && values.iops().is_none_or(|iops| iops == 0.0), *object)
        });
        objects.truncate(MAX_OBJECTS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tier_can_be_computed_from_the_one_before() {
        for pair in OBJECT_TIERS.windows(2) {
            assert!(pair[1].span_s.is_multiple_of(pair[0].span_s) && pair[0].retention_s > pair[1].span_s);
        }
    }

    #[test]
    fn unknown_values_do_not_count_as_zero_in_a_mean() {
        let sample = |at_s, us| Sample { at_s, values: Values::UNKNOWN.with(Metric::LatencyP50, us) };
        let fine = [sample(60, Some(100.0)), sample(70, None), sample(80, Some(300.0)), sample(190, None)];
        let means: Vec<_> = average(&fine, 60).iter().map(|it| (it.at_s, it.values.get(Metric::LatencyP50))).collect();
        assert_eq!(means, [(60, Some(200.0)), (180, None)]);
    }

    #[test]
    fn beyond_the_limit_idle_volumes_are_dropped_first() {
        let mut objects: Vec<_> = (0..MAX_OBJECTS as u64).map(|id| (Object::Volume(id), Values([0.0; 8]))).collect();
        objects.extend([(Object::Volume(u64::MAX), Values([1.0; 8])), (Object::Client(1), Values::UNKNOWN)]);
        limit_objects(&mut objects);
        assert_eq!(objects.len(), MAX_OBJECTS);
        assert_eq!([objects[0].0, objects[1].0], [Object::Client(1), Object::Volume(u64::MAX)]);
    }
}
