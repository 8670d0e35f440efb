//! Sets of packs, kept as ranges so that a full backup's takes a few bytes.

use std::{collections::BTreeMap, ops::RangeInclusive};

use super::{names::PackId, records::PackSeries};
use crate::{Error, Result};

/// The packs of a volume, by series.
#[derive(Debug, Default)]
pub(crate) struct PackSet(BTreeMap<u64, PackSeries>);

impl PackSeries {
    pub(crate) fn numbers(&self) -> impl Iterator<Item = RangeInclusive<u32>> {
        self.ranges.as_chunks().0.iter().map(|&[first, last]| first..=last).filter(|range| !range.is_empty())
    }
}

impl PackSet {
    pub(crate) fn new(series: &[PackSeries]) -> Self {
        Self(series.iter().map(|series| (series.series, series.clone())).collect())
    }

    /// Adds a pack whose number is higher than those of its series so far.
    pub(crate) fn push(&mut self, backup: &str, pack: PackId) {
        let new = || PackSeries { backup: backup.to_owned(), series: pack.series, ranges: Vec::new() };
        let ranges = &mut self.0.entry(pack.series).or_insert_with(new).ranges;
        match ranges.last_mut() {
            Some(last) if *last + 1 == pack.number => *last = pack.number,
            _ => ranges.extend([pack.number; 2]),
        }
    }

    /// The backup that wrote `pack`. A pack outside the set is not safe from garbage collection, so it is damage.
    pub(crate) fn backup_of(&self, pack: PackId) -> Result<&str> {
        let listed = self.0.get(&pack.series).filter(|series| {
            let ranges = series.ranges.as_chunks::<2>().0;
            let candidate = ranges.get(ranges.partition_point(|&[_, last]| last < pack.number));
            candidate.is_some_and(|&[first, _]| first <= pack.number)
                && super::names::is_valid_backup_id(&series.backup)
        });
        let unlisted = || Error::damaged("the index refers to a pack that the manifest does not list");
        listed.map(|series| series.backup.as_str()).ok_or_else(unlisted)
    }

    pub(crate) fn key(&self, pack: PackId) -> Result<String> {
        Ok(pack.key(self.backup_of(pack)?))
    }

    pub(crate) fn into_series(self) -> Vec<PackSeries> {
        self.0.into_values().collect()
    }
}
