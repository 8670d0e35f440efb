//! Converts a snapshot of the metrics to OTLP messages, with cumulative sums and histograms.

use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::{
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value},
    metrics::v1::{
        AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, ResourceMetrics,
        ScopeMetrics, Sum, metric, number_data_point,
    },
    resource::v1::Resource,
};

use super::{Data, Family, Kind, Labels, Point, Snapshot};

type Series<'a> = (&'a Labels, &'a Point);

/// Maximum data points per message. A histogram point is about 300 bytes, and collectors accept 4 MiB.
const MAX_POINTS: usize = 4_000;

/// Returns all metric series in as many OTLP messages as needed, each with its number of data points.
pub fn messages(snapshot: &Snapshot, resource: &[(String, String)]) -> Vec<(usize, ResourceMetrics)> {
    let mut messages = Vec::new();
    let mut metrics = Vec::new();
    let mut count = 0;
    for family in snapshot.families() {
        let points = family.points.iter().collect::<Vec<_>>();
        for points in points.chunks(MAX_POINTS) {
            if count + points.len() > MAX_POINTS {
                messages.push((count, message(std::mem::take(&mut metrics), resource)));
                count = 0;
            }
            count += points.len();
            metrics.push(metric(family, points, snapshot.at));
        }
    }
    if count > 0 {
        messages.push((count, message(metrics, resource)));
    }
    messages
}

fn message(metrics: Vec<Metric>, resource: &[(String, String)]) -> ResourceMetrics {
    let scope = InstrumentationScope {
        name: "pflex".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Default::default()
    };
    let attributes = resource.iter().map(|(name, value)| attribute(name, value)).collect();
    ResourceMetrics {
        resource: Some(Resource { attributes, ..Default::default() }),
        scope_metrics: vec![ScopeMetrics { scope: Some(scope), metrics, ..Default::default() }],
        ..Default::default()
    }
}

fn metric(family: &Family, points: &[Series<'_>], at: SystemTime) -> Metric {
    let definition = family.definition;
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    let data = match definition.kind {
        Kind::Gauge => metric::Data::Gauge(Gauge { data_points: numbers(family, points, at) }),
        Kind::Counter | Kind::UpDownCounter => metric::Data::Sum(Sum {
            data_points: numbers(family, points, at),
            aggregation_temporality,
            is_monotonic: definition.kind == Kind::Counter,
        }),
        Kind::Histogram => {
            metric::Data::Histogram(Histogram { data_points: histograms(family, points, at), aggregation_temporality })
        }
    };
    Metric {
        name: definition.name.to_owned(),
        description: definition.description.to_owned(),
        unit: definition.unit.to_owned(),
        data: Some(data),
        ..Default::default()
    }
}

fn numbers(family: &Family, points: &[Series<'_>], at: SystemTime) -> Vec<NumberDataPoint> {
    let points = points.iter().filter_map(|(labels, point)| {
        let value = match point.data {
            Data::Integer(value) => number_data_point::Value::AsInt(value),
            Data::Float(value) => number_data_point::Value::AsDouble(value),
            Data::Buckets { .. } => return None,
        };
        Some(NumberDataPoint {
            attributes: family.attributes(labels).map(|(name, value)| attribute(name, value)).collect(),
            start_time_unix_nano: nanoseconds(point.began),
            time_unix_nano: nanoseconds(at),
            value: Some(value),
            ..Default::default()
        })
    });
    points.collect()
}

fn histograms(family: &Family, points: &[Series<'_>], at: SystemTime) -> Vec<HistogramDataPoint> {
    let points = points.iter().filter_map(|(labels, point)| {
        let Data::Buckets { bounds, counts, sum } = &point.data else { return None };
        Some(HistogramDataPoint {
            attributes: family.attributes(labels).map(|(name, value)| attribute(name, value)).collect(),
            start_time_unix_nano: nanoseconds(point.began),
            time_unix_nano: nanoseconds(at),
            count: counts.iter().sum(),
            sum: Some(*sum),
            bucket_counts: counts.clone(),
            explicit_bounds: bounds.to_vec(),
            ..Default::default()
        })
    });
    points.collect()
}

fn attribute(name: &str, value: &str) -> KeyValue {
    let value = AnyValue { value: Some(any_value::Value::StringValue(value.to_owned())) };
    KeyValue { key: name.to_owned(), value: Some(value), ..Default::default() }
}

fn nanoseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}
