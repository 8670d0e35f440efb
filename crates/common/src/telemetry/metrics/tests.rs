use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{openmetrics::Format, *};

crate::instruments! {
    /// Metrics used only by these tests.
    table TABLE of "test";

    /// How long a request
    /// took.
    TOOK: Durations = "pflex.test.request.duration", "s", ["pflex.operation"];
    /// Requests that were "refused".
    REFUSED: Counter = "pflex.test.refused", "{request}", ["reason"];
    /// Time spent waiting.
    WAITED: TimeCounter = "pflex.test.waited", "s", [];
    /// Open connections.
    CONNECTIONS: UpDownCounter = "pflex.test.connections", "{connection}", [];
    /// How full it is.
    FULL: Gauge = "pflex.test.full", "1", [];
    /// Bytes of a batch.
    BATCH: Sizes = "pflex.test.batch.size", "By", [];
    /// Bytes read from each volume.
    READ: Counter = "pflex.test.read", "By", [VOLUME, "pflex.device.id"];
    /// Requests in flight.
    ACTIVE: UpDownCounter = "pflex.test.active", "{request}", [VOLUME];
    /// Whether a volume is whole.
    WHOLE: Gauge = "pflex.test.whole", "1", [VOLUME];
}

fn integer(snapshot: &Snapshot, name: &str, labels: &[&str]) -> Option<i64> {
    match snapshot.value(name, labels)? {
        Data::Integer(value) => Some(*value),
        other => panic!("{name} is {other:?}"),
    }
}

#[test]
fn series_with_equal_attributes_are_summed_and_never_decrease() {
    let registry = Registry::new();
    let first = registry.series(&REFUSED, [&"full"]);
    let second = registry.series(&REFUSED, [&"full"]);
    first.add(3);
    second.clone().increment();
    registry.series(&REFUSED, [&"late"]).add(5);
    let refused = |reason| integer(&registry.snapshot(), "pflex.test.refused", &[reason]);
    assert_eq!((refused("full"), refused("late")), (Some(4), None), "a dropped series is read one last time");
    drop(first);
    assert_eq!(refused("full"), Some(4), "the remaining handle inherits the counts");
    assert_eq!(second.get(), 4);
    drop(second);
    assert_eq!((refused("full"), refused("full")), (Some(4), None));
}

#[test]
fn dropped_series_are_removed_without_a_reader() {
    let registry = Registry::new();
    for number in 0..100_000_u32 {
        registry.series(&REFUSED, [&number]).increment();
    }
    let text = format!("{registry:?}");
    let left = text.split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty()).unwrap();
    assert!(left.parse::<usize>().unwrap() <= 1_024, "{text}");
}

#[test]
fn shared_series_stay_and_have_a_bound() {
    let registry = Registry::new();
    for number in 0..5_000_u32 {
        registry.shared(&REFUSED, [&number]).increment();
        registry.shared(&REFUSED, [&1]).increment();
    }
    let snapshot = registry.snapshot();
    assert_eq!(integer(&snapshot, "pflex.test.refused", &["1"]), Some(5_001));
    assert_eq!(integer(&snapshot, "pflex.test.refused", &["_OTHER"]), Some(4_000));
    assert_eq!(snapshot.families().next().unwrap().points.len(), 1_001);
}

#[test]
fn observers_run_at_each_snapshot_until_they_are_dropped() {
    let registry = Registry::new();
    let counted = Arc::new(crate::telemetry::latency_histogram::Histogram::default());
    let observed = Arc::clone(&counted);
    let id = registry.observe(Box::new(move |readings| {
        readings.put(&CONNECTIONS, [], -2);
        readings.put(&TOOK, [&"read"], observed.snapshot());
    }));
    registry.series(&CONNECTIONS, []).add(5);
    counted.record(Duration::from_micros(70));
    counted.record(Duration::from_secs(100));
    let snapshot = registry.snapshot();
    assert_eq!(integer(&snapshot, "pflex.test.connections", &[]), Some(3));
    let Some(Data::Buckets { counts, sum, .. }) = snapshot.value("pflex.test.request.duration", &["read"]) else {
        panic!("no histogram in {snapshot:?}")
    };
    assert_eq!((counts[1], counts[17], counts.iter().sum::<u64>(), *sum), (1, 1, 2, 100.000_07));
    registry.unregister(id);
    assert_eq!(registry.snapshot().families().count(), 0);
}

#[test]
fn bucket_bounds_are_inclusive() {
    let registry = Registry::new();
    let took = registry.series(&TOOK, [&"read"]);
    let batch = registry.series(&BATCH, []);
    for us in [0, 50, 51, 10_000_000, 10_000_001] {
        took.record(Duration::from_micros(us));
    }
    [0, 1, 2, 16 << 20, u64::from(u32::MAX)].into_iter().for_each(|size| batch.record(size));
    let snapshot = registry.snapshot();
    for (name, labels, last) in [("pflex.test.request.duration", &["read"][..], 17), ("pflex.test.batch.size", &[], 13)]
    {
        let Some(Data::Buckets { bounds, counts, .. }) = snapshot.value(name, labels) else { panic!("no {name}") };
        assert_eq!((counts.len(), bounds.len()), (last + 1, last));
        assert_eq!((counts[0], counts[1], counts[last - 1], counts[last]), (2, 1, 1, 1), "{name}");
    }
}

#[test]
fn too_many_volumes_are_added_up_unless_they_are_asked_for() {
    let registry = Registry::new();
    let handles = |count: u32| {
        (0..count).map(|volume| (registry.series(&READ, [&volume, &1]), registry.series(&WHOLE, [&volume])))
    };
    let few = handles(1_000).inspect(|(read, _)| read.add(2)).collect::<Vec<_>>();
    assert_eq!(integer(&registry.snapshot().bounded(false), "pflex.test.read", &["7", "1"]), Some(2));
    let one_more = registry.series(&READ, [&"x", &1]);
    one_more.add(7);
    assert_eq!(integer(&registry.snapshot().bounded(true), "pflex.test.read", &["7", "1"]), Some(2));
    let bounded = registry.snapshot().bounded(false);
    assert_eq!(integer(&bounded, "pflex.test.read", &["1"]), Some(2_007));
    let text = openmetrics::render(&bounded, &[], Format::Text);
    assert!(text.contains("\npflex_test_read_bytes_total{pflex_device_id=\"1\"} 2007\n"), "{text}");
    drop(few);
}

#[test]
fn the_sum_over_all_volumes_never_shrinks() {
    let registry = Registry::new();
    // The bytes that each volume has read.
    let volumes =
        Arc::new(std::sync::Mutex::new((0..1_100_i64).map(|volume| (volume, 2_u64)).collect::<BTreeMap<_, _>>()));
    let observed = Arc::clone(&volumes);
    let _id = registry.observe(Box::new(move |readings| {
        for (volume, read) in &*observed.lock().unwrap() {
            readings.put(&READ, [volume, &1], *read);
            readings.put(&ACTIVE, [volume], 1);
        }
    }));
    let sums = || {
        let bounded = registry.snapshot().bounded(false);
        (integer(&bounded, "pflex.test.read", &["1"]), integer(&bounded, "pflex.test.active", &[]))
    };
    let change = |volume, read: Option<u64>| {
        let mut volumes = volumes.lock().unwrap();
        match read {
            Some(read) => volumes.insert(volume, read),
            None => volumes.remove(&volume),
        };
    };
    assert_eq!(sums(), (Some(2_200), Some(1_100)));
    change(7, None);
    assert_eq!(sums(), (Some(2_200), Some(1_099)), "unmapped");
    assert_eq!(sums(), (Some(2_200), Some(1_099)), "and counted once");
    change(7, Some(5));
    assert_eq!(sums(), (Some(2_205), Some(1_100)), "mapped again, it counts from zero");
    change(8, Some(1));
    assert_eq!(sums(), (Some(2_206), Some(1_100)), "a reset between two snapshots is detected");
    assert_eq!(
        integer(&registry.snapshot(), "pflex.test.read", &["8", "1"]),
        Some(1),
        "a per-volume series shows only its own count"
    );
    volumes.lock().unwrap().retain(|volume, _| *volume < 900);
    assert_eq!(sums(), (None, None), "a few volumes keep their own series");
    (900..1_100).for_each(|volume| change(volume, Some(0)));
    assert_eq!(sums(), (Some(2_206), Some(1_100)), "the sum continues from its last value");
}

#[test]
fn both_exposition_formats_follow_their_specifications() {
    let registry = Registry::new();
    let refused = registry.series(&REFUSED, [&"a \"b\"\\\n"]);
    let waited = registry.series(&WAITED, []);
    let full = registry.series(&FULL, []);
    let took = registry.series(&TOOK, [&"w"]);
    refused.add(2);
    waited.add(Duration::from_millis(1_500));
    full.set(0.25);
    took.record(Duration::from_millis(1));
    let resource = [
        ("service.name", "pflex-test"),
        ("app.kubernetes.io/name", "a"),
        ("app.kubernetes.io-name", "b"),
        ("1st", "c"),
    ];
    let resource = resource.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let text = |format| openmetrics::render(&registry.snapshot(), &resource, format);
    let open = text(Format::OpenMetrics);
    for part in [
        "# TYPE target info\n# HELP target Identity of this process.\ntarget_info{service_name=\"pflex-test\",app_kubernetes_io_name=\"a\",_1st=\"c\"} 1\n",
        "# TYPE pflex_test_full_ratio gauge\n# UNIT pflex_test_full_ratio ratio\n# HELP pflex_test_full_ratio How full it is.\npflex_test_full_ratio 0.25\n",
        "# TYPE pflex_test_refused counter\n# HELP pflex_test_refused Requests that were \\\"refused\\\".\npflex_test_refused_total{reason=\"a \\\"b\\\"\\\\\\n\"} 2\n",
        "# HELP pflex_test_request_duration_seconds How long a request took.\n",
        "pflex_test_request_duration_seconds_bucket{pflex_operation=\"w\",le=\"0.0005\"} 0\npflex_test_request_duration_seconds_bucket{pflex_operation=\"w\",le=\"0.001\"} 1\n",
        "le=\"1.0\"} 1\n",
        "le=\"+Inf\"} 1\npflex_test_request_duration_seconds_sum{pflex_operation=\"w\"} 0.001\npflex_test_request_duration_seconds_count{pflex_operation=\"w\"} 1\n",
        "pflex_test_waited_seconds_total 1.5\n",
    ] {
        assert!(open.contains(part), "no {part:?} in\n{open}");
    }
    assert!(open.ends_with("\n# EOF\n") && !open.contains("\n\n"));
    let older = text(Format::Text);
    for part in ["# TYPE target_info gauge\n", "# TYPE pflex_test_refused_total counter\n", "le=\"1\"} 1\n"] {
        assert!(older.contains(part), "no {part:?} in\n{older}");
    }
    assert!(!older.contains("# EOF") && !older.contains("# UNIT"));
}

#[test]
fn a_collector_gets_all_kinds() {
    use opentelemetry_proto::tonic::metrics::v1::{metric::Data, number_data_point::Value};
    let registry = Registry::new();
    let refused = registry.series(&REFUSED, [&"full"]);
    let took = registry.series(&TOOK, [&"w"]);
    let full = registry.series(&FULL, []);
    refused.add(2);
    took.record(Duration::from_millis(1));
    full.set(0.5);
    let resource = [("service.name".to_owned(), "pflex-test".to_owned())];
    let Some((3, message)) = otlp::messages(&registry.snapshot(), &resource).pop() else { panic!("three series") };
    assert_eq!(message.resource.unwrap().attributes[0].key, "service.name");
    let metrics = &message.scope_metrics[0].metrics;
    let data = |name: &str| metrics.iter().find(|metric| metric.name == name).unwrap().data.clone().unwrap();
    let Data::Sum(refused) = data("pflex.test.refused") else { panic!("a counter is a sum") };
    assert_eq!((refused.is_monotonic, refused.aggregation_temporality), (true, 2));
    let point = &refused.data_points[0];
    assert_eq!((point.value, point.attributes[0].key.as_str()), (Some(Value::AsInt(2)), "reason"));
    assert!(point.start_time_unix_nano > 0 && point.start_time_unix_nano <= point.time_unix_nano);
    let Data::Histogram(took) = data("pflex.test.request.duration") else { panic!("no histogram") };
    let point = &took.data_points[0];
    assert_eq!((point.count, point.sum, point.bucket_counts.len()), (1, Some(0.001), point.explicit_bounds.len() + 1));
    let Data::Gauge(full) = data("pflex.test.full") else { panic!("no gauge") };
    assert_eq!(full.data_points[0].value, Some(Value::AsDouble(0.5)));
}

#[test]
fn no_message_is_larger_than_a_collector_takes() {
    let registry = Registry::new();
    let series: Vec<_> = (0..9_000_u32).map(|number| registry.series(&TOOK, [&number])).collect();
    let others = (registry.series(&FULL, []), registry.series(&WAITED, []));
    let messages = otlp::messages(&registry.snapshot(), &[]);
    let counts = messages.iter().map(|(count, _)| *count).collect::<Vec<_>>();
    assert_eq!(counts.iter().sum::<usize>(), 9_002);
    assert!(counts.iter().all(|count| *count <= 4_000), "{counts:?}");
    drop((series, others));
}

#[test]
fn the_page_has_each_instrument_with_both_of_its_names() {
    let page = docs_page::render(&[TABLE]);
    let row = "| `pflex.test.request.duration`<br>`pflex_test_request_duration_seconds` | histogram | `s` | `pflex.operation` | How long a request took. |\n";
    assert!(page.contains(row), "{page}");
    assert!(page.contains("`pflex_test_refused_total` | counter |"));
    assert_eq!(page.matches("\n| `pflex.test.").count(), TABLE.instruments.len());
}
