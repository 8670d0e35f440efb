//! Retains the counts of volumes whose series have disappeared.
//!
//! With too many volumes, a reader gets one sum over all of them (`Snapshot::bounded`). A reader interprets a
//! decreasing sum as a process restart. So when a volume's series disappears or resets, its count from the previous
//! snapshot stays in the sum. Gauges and up-down counters are not cumulative, and disappear with their volume.

use std::collections::BTreeMap;

use super::{
    Labels,
    snapshot::{Family, Point, add},
};

/// Tracks the per-volume metric series that disappear between two readings. Holds a copy of those in the last reading.
#[derive(Debug)]
pub(super) struct RemovedVolumes {
    seen: BTreeMap<&'static str, Family>,
    /// The retained counts of removed volumes, by instrument and by the attributes other than the volume.
    sums: BTreeMap<&'static str, BTreeMap<Labels, Point>>,
}

impl RemovedVolumes {
    pub(super) const fn new() -> Self {
        Self { seen: BTreeMap::new(), sums: BTreeMap::new() }
    }

    /// Compares a new metrics snapshot with the previous one, and gives each family the retained counts of removed
    /// volumes. Snapshots must be passed in order.
    pub(super) fn update(&mut self, families: &mut BTreeMap<&'static str, Family>) {
        for (name, before) in std::mem::take(&mut self.seen) {
            let now = families.get(name);
            for (labels, point) in &before.points {
                let now = now.and_then(|now| now.points.get(labels));
                if now.is_none_or(|now| now.data.is_less(&point.data))
                    && let Some(labels) = before.definition.without_volume(labels)
                {
                    add(self.sums.entry(name).or_default(), before.definition.kind, labels, point.clone());
                }
            }
        }
        for (name, family) in families {
            if family.definition.volume().is_some() && family.definition.kind.is_monotonic() {
                self.seen.insert(name, family.clone());
                family.removed_volumes = self.sums.get(name).cloned().unwrap_or_default();
            }
        }
    }
}
