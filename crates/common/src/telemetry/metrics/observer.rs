//! Observers: callbacks that supply values which are already kept elsewhere, whenever the metrics are read.

use std::{collections::BTreeMap, fmt, time::SystemTime};

use super::{
    Instrument, Measure, REGISTRY,
    registry::ObserverId,
    snapshot::{Family, Point, insert},
};

/// The sink to which an observer callback writes its metric values.
pub struct Readings<'a> {
    pub(super) families: &'a mut BTreeMap<&'static str, Family>,
    pub(super) began: SystemTime,
}

impl Readings<'_> {
    /// Reports one metric value from an observer callback, as a series of its own alongside the recorded ones.
    pub fn put<T: Measure, const N: usize>(
        &mut self,
        instrument: &'static Instrument<T, N>,
        attributes: [&dyn fmt::Display; N],
        reading: T::Reading,
    ) {
        let labels = attributes.iter().map(|value| value.to_string().into_boxed_str()).collect();
        let point = Point { began: self.began, data: T::reading(reading) };
        insert(self.families, instrument.definition(), labels, point);
    }
}

impl fmt::Debug for Readings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Readings").finish_non_exhaustive()
    }
}

/// A guard that keeps a callback that supplies metric values registered until it is dropped.
#[derive(Debug)]
#[must_use = "dropping the guard unregisters the observer"]
pub struct Observer(pub(super) ObserverId);

/// Registers `read` to be called at each export and scrape, on the reader's thread. It must not block or take a
/// snapshot itself; it may read atomics, a `watch` channel, or data behind a briefly held lock. Its captures live as
/// long as the [`Observer`], so capture only a `Weak` of the observer's owner.
pub fn observe(read: impl Fn(&mut Readings<'_>) + Send + Sync + 'static) -> Observer {
    Observer(REGISTRY.observe(Box::new(read)))
}

impl Drop for Observer {
    fn drop(&mut self) {
        REGISTRY.unregister(self.0);
    }
}
