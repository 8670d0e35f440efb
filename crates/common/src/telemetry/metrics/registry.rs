//! The registry of a process's metric series. It holds the atomics that handles record into, and reads them on demand.
//!
//! The lock is taken to create a handle and to list the series, never to record. When a series' handles are all
//! dropped, its counts are added to another series with the same attributes, so that a sum never decreases. If there is
//! none, the series is read one last time and removed. The counts of removed volumes stay in the sum over all volumes
//! (`removed_volumes`).

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::SystemTime,
};

use super::{
    Data, Definition, Instrument, Kind, Measure, Readings,
    handle::Cells,
    removed_volume_totals::RemovedVolumes,
    snapshot::{Labels, Point, Snapshot, insert},
};

/// The registry of all metrics of this process.
pub static REGISTRY: Registry = Registry::new();

/// Maximum number of series per instrument that [`Registry::shared`] creates, because attribute values may come from
/// the network. All further ones share one overflow series.
const MAX_SHARED: usize = 1_000;
/// The value of every attribute of the overflow series, which all series beyond the limit share.
const OVERFLOW_LABEL: &str = "_OTHER";
/// Metrics may never be read, so unused series are also removed whenever the list doubles, starting at this length.
const FIRST_GC_AT: usize = 1_024;

/// A set of metric series and observers.
pub struct Registry {
    inner: Mutex<Inner>,
    /// The retained counts of removed volumes. Locked while the metrics are read, which serialises readers.
    removed_volumes: Mutex<RemovedVolumes>,
    shared: RwLock<BTreeMap<&'static str, HashMap<Labels, Cells>>>,
}

/// Identifies a registered callback that supplies metric values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ObserverId(u64);

type Read = Arc<dyn Fn(&mut Readings<'_>) + Send + Sync>;

struct Inner {
    series: Vec<Series>,
    gc_at: usize,
    observers: BTreeMap<ObserverId, (SystemTime, Read)>,
    next_observer: u64,
}

#[derive(Clone)]
struct Series {
    definition: &'static Definition,
    labels: Labels,
    began: SystemTime,
    cells: Cells,
    read: fn(&[AtomicU64]) -> Data,
}

impl Registry {
    /// Creates a registry without any metrics.
    #[expect(clippy::new_without_default, reason = "only the global registry and tests create one")]
    pub const fn new() -> Self {
        let inner = Inner { series: Vec::new(), gc_at: FIRST_GC_AT, observers: BTreeMap::new(), next_observer: 0 };
        Self {
            inner: Mutex::new(inner),
            removed_volumes: Mutex::new(RemovedVolumes::new()),
            shared: RwLock::new(BTreeMap::new()),
        }
    }

    /// Returns a new handle that records into a metric series; see [`Instrument::series`].
    pub fn series<T: Measure, const N: usize>(
        &self,
        instrument: &'static Instrument<T, N>,
        attributes: [&dyn fmt::Display; N],
    ) -> T {
        T::on(self.add::<T>(instrument.definition(), labels(attributes)))
    }

    /// Returns the process-wide handle of a metric series; see [`Instrument::shared`].
    pub fn shared<T: Measure, const N: usize>(
        &self,
        instrument: &'static Instrument<T, N>,
        attributes: [&dyn fmt::Display; N],
    ) -> T {
        let definition = instrument.definition();
        let wanted = labels(attributes);
        let known = |all: &BTreeMap<&'static str, HashMap<Labels, Cells>>| {
            all.get(definition.name).and_then(|series| series.get(&wanted)).cloned()
        };
        if let Some(cells) = known(&self.shared.read().unwrap_or_else(PoisonError::into_inner)) {
            return T::on(cells);
        }
        let mut all = self.shared.write().unwrap_or_else(PoisonError::into_inner);
        let of_instrument = all.entry(definition.name).or_default();
        let full = of_instrument.len() >= MAX_SHARED && !of_instrument.contains_key(&wanted);
        let wanted = if full { labels([&OVERFLOW_LABEL as &dyn fmt::Display; N]) } else { wanted };
        let cells = of_instrument.entry(wanted).or_insert_with_key(|wanted| self.add::<T>(definition, wanted.clone()));
        T::on(Arc::clone(cells))
    }

    /// Registers a callback that runs whenever the metrics are read.
    pub(super) fn observe(&self, read: Box<dyn Fn(&mut Readings<'_>) + Send + Sync>) -> ObserverId {
        let mut inner = self.inner();
        let id = ObserverId(inner.next_observer);
        inner.next_observer += 1;
        inner.observers.insert(id, (SystemTime::now(), read.into()));
        id
    }

    /// Unregisters a callback that supplies metric values.
    pub(super) fn unregister(&self, observer: ObserverId) {
        // Drop the callback outside the metrics registry's lock: its captures may own metric handles and observers.
        let gone = self.inner().observers.remove(&observer);
        drop(gone);
    }

    /// Reads the current values of all metric series.
    pub fn snapshot(&self) -> Snapshot {
        let mut removed = self.removed_volumes.lock().unwrap_or_else(PoisonError::into_inner);
        let (series, observers) = {
            let mut inner = self.inner();
            let last_seen = inner.gc();
            let series = inner.series.iter().cloned().chain(last_seen).collect::<Vec<_>>();
            (series, inner.observers.values().cloned().collect::<Vec<_>>())
        };
        let mut families = BTreeMap::new();
        for Series { definition, labels, began, cells, read } in series {
            insert(&mut families, definition, labels, Point { began, data: read(&cells) });
        }
        for (began, read) in observers {
            read(&mut Readings { families: &mut families, began });
        }
        removed.update(&mut families);
        Snapshot { at: SystemTime::now(), families }
    }

    fn add<T: Measure>(&self, definition: &'static Definition, labels: Labels) -> Cells {
        let cells: Cells = (0..T::CELLS).map(|_| AtomicU64::new(0)).collect();
        let series = Series { definition, labels, began: SystemTime::now(), cells: Arc::clone(&cells), read: T::read };
        let mut inner = self.inner();
        if inner.series.len() >= inner.gc_at {
            inner.gc();
            inner.gc_at = (2 * inner.series.len()).max(FIRST_GC_AT);
        }
        inner.series.push(series);
        cells
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Removes the series that have no handle, adding their counts to a series with the same attributes. Returns those
    /// without such a series, so that they can be read one last time.
    fn gc(&mut self) -> Vec<Series> {
        let mut gone = Vec::new();
        for mut series in std::mem::take(&mut self.series) {
            let has_handle = Arc::get_mut(&mut series.cells).is_none();
            if has_handle { &mut self.series } else { &mut gone }.push(series);
        }
        if gone.is_empty() {
            return gone;
        }
        let live_series: HashMap<_, _> = self.series.iter().map(|series| (series.key(), &series.cells)).collect();
        gone.retain(|gone| {
            let successor = live_series.get(&gone.key());
            if gone.definition.kind != Kind::Gauge {
                for (to, from) in successor.iter().flat_map(|successor| successor.iter().zip(gone.cells.iter())) {
                    to.fetch_add(from.load(Relaxed), Relaxed);
                }
            }
            successor.is_none()
        });
        gone
    }
}

impl Series {
    fn key(&self) -> (&'static str, &Labels) {
        (self.definition.name, &self.labels)
    }
}

fn labels<const N: usize>(attributes: [&dyn fmt::Display; N]) -> Labels {
    attributes.iter().map(|value| value.to_string().into_boxed_str()).collect()
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.inner();
        f.debug_struct("Registry")
            .field("series", &inner.series.len())
            .field("observers", &inner.observers.len())
            .finish()
    }
}
