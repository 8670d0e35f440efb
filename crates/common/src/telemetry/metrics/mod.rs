//! The metrics of a process: tables of instruments and one registry, read by the OTLP exporter and by `/metrics`.
//!
//! Reading order: [`Instrument`] (declared by [`instruments!`](crate::instruments)), the handles that record
//! ([`Counter`] and its siblings), the [`Registry`] of all handles, the [`Snapshot`] that a reader takes, and the
//! output formats: [`openmetrics`], [`otlp`], and the documentation [`docs_page`].
//!
//! A handle is a few atomics. Recording is one or two relaxed additions, without a lock or a lookup, so even the data
//! threads can record; the reader does the work. The OpenTelemetry SDK's instruments are not used because they look up
//! the attributes under a lock for each recording, and their histograms cannot be filled from outside.

pub mod docs_page;
mod handle;
mod instrument;
mod observer;
pub mod openmetrics;
pub mod otlp;
mod registry;
mod removed_volume_totals;
mod series_value;
mod snapshot;
#[cfg(test)]
mod tests;

pub use handle::{Cells, Counter, Durations, Gauge, Measure, Sizes, TimeCounter, UpDownCounter};
pub use instrument::{Definition, Instrument, Kind, Table, VOLUME};
pub use observer::{Observer, Readings, observe};
pub use registry::{REGISTRY, Registry};
pub use series_value::Data;
pub use snapshot::{Family, Labels, Point, Snapshot};
