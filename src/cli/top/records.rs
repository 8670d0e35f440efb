//! Renders a report in each format of `-o`, so that successive reports form one valid stream.

use super::{
    Report,
    overview::Job,
    text,
    view::{Column, Row, View},
};
use crate::output::{self, Document, Format, Record, Value};

const FIGURES: [(&str, Column); 10] = [
    ("iops", Column::Iops),
    ("bytes_per_second", Column::Bandwidth),
    ("latency_us", Column::Latency),
    ("p99_us", Column::P99),
    ("reads_per_second", Column::Reads),
    ("writes_per_second", Column::Writes),
    ("read_bytes_per_second", Column::ReadBandwidth),
    ("written_bytes_per_second", Column::WriteBandwidth),
    ("read_latency_us", Column::ReadLatency),
    ("write_latency_us", Column::WriteLatency),
];

/// `is_first` says that nothing has been printed yet, so CSV needs its header.
pub(super) fn render(report: &Report, view: View, format: Format, is_first: bool) -> String {
    match format {
        Format::Table | Format::Wide => text::plain(report, view),
        Format::Json => {
            serde_json::to_string(&record(report, view).value()).expect("values have string keys and no floats") + "\n"
        }
        Format::Yaml => format!("---\n{}", output::render(&Document::One(record(report, view)), format)),
        Format::Csv | Format::Name => {
            let timed = |row: &Row| with_row(Record::new(&row.0).hidden("sampled_at", Value::Time(report.at_ms)), row);
            let rows = view.rows(&report.loads).iter().map(timed).collect();
            let text = output::render(&Document::List("rows", rows), format);
            text.split_inclusive('\n').skip(usize::from(format == Format::Csv && !is_first)).collect()
        }
    }
}

fn record(report: &Report, view: View) -> Record {
    let overview = &report.overview;
    let reasons = overview
        .reasons
        .iter()
        .map(|reason| texts([("object", &reason.object), ("severity", &reason.severity), ("why", &reason.why)]));
    let jobs = overview.jobs.iter().map(|Job { kind, pool, volume, state, progress }| {
        let job = Record::new(kind).hidden("kind", kind).hidden("pool", pool).hidden("volume", volume.clone());
        job.hidden("state", state).hidden("progress", progress).value()
    });
    let rows = view.rows(&report.loads);
    Record::new("top")
        .hidden("sampled_at", Value::Time(report.at_ms))
        .hidden("cluster_name", Some(&overview.cluster_name).filter(|name| !name.is_empty()))
        .hidden("health", &overview.health)
        .hidden("reasons", Value::List(reasons.collect()))
        .hidden("jobs", Value::List(jobs.collect()))
        .hidden("mdm_error", overview.error.clone())
        .hidden("unanswered", report.unanswered.clone())
        .hidden("by", view.by.as_str())
        .hidden("rows", Value::List(rows.iter().map(|row| with_row(Record::new(&row.0), row).value()).collect()))
}

fn with_row(record: Record, (name, load): &Row) -> Record {
    let add = |record: Record, (key, column): &(&'static str, Column)| record.hidden(key, column.figure(load));
    FIGURES.iter().fold(record.hidden("name", name), add).hidden("throttled", load.is_throttled)
}

fn texts<const N: usize>(fields: [(&'static str, &String); N]) -> Value {
    Value::Object(fields.into_iter().map(|(key, text)| (key, text.into())).collect())
}

#[cfg(test)]
mod tests {
    use super::{
        super::{testing::report, view::By},
        *,
    };

    const VIEW: View = View { by: By::Volume, sort: Column::Iops, reversed: false };

    #[test]
    fn json_is_one_line_with_null_for_the_latency_of_no_requests() {
        let text = render(&report(), VIEW, Format::Json, true);
        assert_eq!(text.lines().count(), 1);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(json["health"], "ok");
        let db = &json["rows"][0];
        assert_eq!(db["name"], "db");
        assert_eq!(db["written_bytes_per_second"], 400 * 4096);
        assert_eq!(db.get("read_latency_us"), Some(&serde_json::Value::Null));
    }

    #[test]
    fn csv_has_its_header_only_once() {
        let [first, later] = [true, false].map(|is_first| render(&report(), VIEW, Format::Csv, is_first));
        let (header, rows) = first.split_once('\n').unwrap();
        assert!(header.starts_with("sampled_at,name,iops,"), "{header}");
        assert_eq!((rows, later.lines().count()), (later.as_str(), 3));
    }
}
