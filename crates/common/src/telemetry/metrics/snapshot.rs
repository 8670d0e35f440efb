//! All series of a process at one moment, ready for export: grouped by instrument, with equal series summed, and
//! bounded in number.

use std::{
    collections::{
        BTreeMap,
        btree_map::{Entry, Values},
    },
    time::SystemTime,
};

use super::{Data, Definition, Kind, VOLUME};

/// The attribute values of a metric series, in the order of its instrument's definition.
pub type Labels = Box<[Box<str>]>;

/// Maximum number of volumes that get their own metric series, unless `every_volume` is set.
const MAX_VOLUMES: usize = 1_000;
/// Hard limit on the exported series of one metric.
const MAX_SERIES: usize = 100_000;

/// The values of all metric series at one moment.
#[derive(Clone, PartialEq, Debug)]
pub struct Snapshot {
    /// When the metrics were read.
    pub at: SystemTime,
    pub(super) families: BTreeMap<&'static str, Family>,
}

/// All series of one metric.
#[derive(Clone, PartialEq, Debug)]
pub struct Family {
    /// The metric's static description: name, unit, kind, help text and attributes.
    pub definition: &'static Definition,
    /// The metric's series, by their attribute values.
    pub points: BTreeMap<Labels, Point>,
    /// What removed volumes had counted in this metric, kept without the attribute [`VOLUME`].
    pub(super) removed_volumes: BTreeMap<Labels, Point>,
    /// Whether the metric's attribute [`VOLUME`] was dropped because there are too many volumes.
    without_volumes: bool,
}

/// The start time and current value of one metric series.
#[derive(Clone, PartialEq, Debug)]
pub struct Point {
    /// When the metric series began to accumulate its value.
    pub began: SystemTime,
    /// The current value of the metric series.
    pub data: Data,
}

impl Snapshot {
    /// Returns each metric with all its series, sorted by metric name.
    pub fn families(&self) -> Values<'_, &'static str, Family> {
        self.families.values()
    }

    /// Returns the value of the metric series with this name and these attribute values.
    pub fn value(&self, name: &str, labels: &[&str]) -> Option<&Data> {
        let labels = labels.iter().map(|label| Box::from(*label)).collect::<Labels>();
        Some(&self.families.get(name)?.points.get(&labels)?.data)
    }

    /// Limits the number of series. With more than 1,000 volumes their series are summed, unless `every_volume` is set.
    #[must_use]
    pub fn bounded(mut self, every_volume: bool) -> Self {
        for family in self.families.values_mut() {
            if !every_volume {
                family.bound_volumes(MAX_VOLUMES);
            }
            while family.points.len() > MAX_SERIES {
                family.points.pop_last();
            }
        }
        self
    }
}

impl Family {
    /// Returns a metric series' attributes as (name, value) pairs.
    pub fn attributes<'a>(&'a self, labels: &'a Labels) -> impl Iterator<Item = (&'a str, &'a str)> {
        let names = self.definition.attributes.iter().filter(|name| !(self.without_volumes && **name == VOLUME));
        names.copied().zip(labels.iter().map(AsRef::as_ref))
    }

    fn bound_volumes(&mut self, max: usize) {
        let Some(at) = self.definition.volume() else { return };
        let volumes = self.points.keys().map(|labels| &labels[at]).collect::<std::collections::BTreeSet<_>>();
        if volumes.len() <= max {
            return;
        }
        self.without_volumes = true;
        // Gauges cannot be summed over volumes, so they are dropped.
        let all = std::mem::replace(&mut self.points, std::mem::take(&mut self.removed_volumes));
        for (labels, point) in all.into_iter().filter(|_| self.definition.kind != Kind::Gauge) {
            if let Some(labels) = self.definition.without_volume(&labels) {
                add(&mut self.points, self.definition.kind, labels, point);
            }
        }
    }
}

/// Adds a series to a metrics snapshot that is being built.
pub(super) fn insert(
    families: &mut BTreeMap<&'static str, Family>,
    definition: &'static Definition,
    labels: Labels,
    point: Point,
) {
    let points = BTreeMap::new();
    let removed_volumes = BTreeMap::new();
    let new = || Family { definition, points, removed_volumes, without_volumes: false };
    add(&mut families.entry(definition.name).or_insert_with(new).points, definition.kind, labels, point);
}

/// Merges a point into the series with the same attributes. A gauge replaces the earlier value; other kinds are summed.
pub(super) fn add(points: &mut BTreeMap<Labels, Point>, kind: Kind, labels: Labels, point: Point) {
    match points.entry(labels) {
        Entry::Vacant(free) => drop(free.insert(point)),
        Entry::Occupied(mut taken) if kind == Kind::Gauge => drop(taken.insert(point)),
        Entry::Occupied(mut taken) => {
            let sum = taken.get_mut();
            sum.began = sum.began.min(point.began);
            sum.data += point.data;
        }
    }
}
