//! Instrument definitions: the entries of the tables that components declare, from which the page of metrics is
//! generated.

use std::{fmt, marker::PhantomData};

use super::{Labels, Measure, REGISTRY};

/// The attribute that identifies a volume. Per-volume series are summed when there are too many of them.
pub const VOLUME: &str = "pflex.volume.id";

pflex_proto::spelled! {
    /// The kind of a metric instrument, as in OpenTelemetry.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum Kind {
        /// A metric whose value only increases.
        Counter = "counter",
        /// A metric whose value rises and falls, and can be summed over several series.
        UpDownCounter = "up-down counter",
        /// A metric that reports a current value, which cannot be summed over series.
        Gauge = "gauge",
        /// A metric that reports a distribution of values over buckets.
        Histogram = "histogram",
    }
}

impl Kind {
    /// Returns whether this kind of metric only increases, so that a decrease means a reset.
    pub(super) const fn is_monotonic(self) -> bool {
        match self {
            Self::Counter | Self::Histogram => true,
            Self::UpDownCounter | Self::Gauge => false,
        }
    }
}

/// The static description of a metric: name, unit, kind, help text and attributes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Definition {
    /// The name, by the OpenTelemetry semantic conventions: lower case, from the general to the specific.
    pub name: &'static str,
    /// The metric's unit: a base unit (`s`, `By`), the thing counted (`{request}`), or `1` for a ratio.
    pub unit: &'static str,
    /// Whether the metric is a counter, an up-down counter, a gauge or a histogram.
    pub kind: Kind,
    /// The metric's help text, for authors of dashboards.
    pub description: &'static str,
    /// The names of the attributes (labels) that distinguish the metric's series.
    pub attributes: &'static [&'static str],
}

impl Definition {
    /// Returns the position of the [`VOLUME`] label among the metric's attributes, if it has one.
    pub(super) fn volume(&self) -> Option<usize> {
        self.attributes.iter().position(|name| *name == VOLUME)
    }

    /// Returns a metric series' `labels` without the volume; `None` if the metric has no volume attribute.
    pub(super) fn without_volume(&self, labels: &Labels) -> Option<Labels> {
        let volume = self.volume()?;
        Some(labels.iter().enumerate().filter(|(index, _)| *index != volume).map(|(_, value)| value.clone()).collect())
    }
}

/// An instrument whose series have `N` attributes and are recorded through handles of type `T`.
#[derive(Debug)]
pub struct Instrument<T, const N: usize> {
    definition: Definition,
    recorded_by: PhantomData<fn() -> T>,
}

impl<T: Measure, const N: usize> Instrument<T, N> {
    /// Creates an instrument. Use [`instruments!`](crate::instruments), which also adds it to a table.
    pub const fn new(
        name: &'static str,
        unit: &'static str,
        description: &'static str,
        attributes: &'static [&'static str; N],
    ) -> Self {
        let definition = Definition { name, unit, kind: T::KIND, description: description.trim_ascii(), attributes };
        Self { definition, recorded_by: PhantomData }
    }

    /// Returns the metric's static description: name, unit, kind, help text and attributes.
    pub const fn definition(&self) -> &Definition {
        &self.definition
    }

    /// Returns a new handle. The series is exported for as long as the handle is kept. Handles with the same attributes
    /// are summed into one series, so each thread can have its own.
    ///
    /// This takes the registry's lock, so call it when the owner is created, not for each recording.
    pub fn series(&'static self, attributes: [&dyn fmt::Display; N]) -> T {
        REGISTRY.series(self, attributes)
    }

    /// Returns the shared handle for these attributes, which lives until the process ends. Each call does a lookup, so
    /// use it only where the attributes are not known in advance, at up to a few thousand calls a second.
    pub fn shared(&'static self, attributes: [&dyn fmt::Display; N]) -> T {
        REGISTRY.shared(self, attributes)
    }
}

/// The metrics that one component exports.
#[derive(Clone, Copy, Debug)]
pub struct Table {
    /// The component that exports these metrics, such as `mdm`, `sds`, `sdc` or `every process`.
    pub component: &'static str,
    /// The definitions of the component's metrics, in declaration order.
    pub instruments: &'static [&'static Definition],
}

/// Declares instruments, each as a static of its own, and the table of them all.
///
/// ```
/// pflex_common::instruments! {
///     /// Metrics of an example component.
///     pub table EXAMPLE of "example";
///
///     /// Request latency, from arrival to reply.
///     REQUEST_DURATION: Durations = "pflex.example.request.duration", "s", ["pflex.operation"];
///     /// Queued requests.
///     WAITING: UpDownCounter = "pflex.example.request.waiting", "{request}", [];
/// }
///
/// let reads = REQUEST_DURATION.series([&"read"]);
/// reads.record(std::time::Duration::from_micros(70));
/// assert_eq!((reads.count(), EXAMPLE.instruments.len()), (1, 2));
/// WAITING.series([]).add(1);
/// ```
#[macro_export]
macro_rules! instruments {
    (
        $(#[doc = $about:literal])+
        $visibility:vis table $table:ident of $component:literal;
        $(
            $(#[doc = $description:literal])+
            $name:ident: $handle:ident = $metric:literal, $unit:literal, [$($attribute:expr),*];
        )+
    ) => {
        $(#[doc = $about])+
        $visibility static $table: $crate::telemetry::metrics::Table = $crate::telemetry::metrics::Table {
            component: $component,
            instruments: &[$($name.definition()),+],
        };
        $(
            $(#[doc = $description])+
            pub(crate) static $name: $crate::telemetry::metrics::Instrument<
                $crate::telemetry::metrics::$handle,
                { let names: &[&str] = &[$($attribute),*]; names.len() },
            > = $crate::telemetry::metrics::Instrument::new(
                $metric,
                $unit,
                concat!($($description),+),
                &[$($attribute),*],
            );
        )+
    };
}
