//! Generates `docs/reference/metrics.md` from the tables of instruments.

use std::fmt::{self, Write as _};

use super::{Definition, Kind, Table, openmetrics};

const HEAD: &str = "\
# Metrics

All metrics that pflex exports. This page is generated from the source by `make reference`, and a test fails if it
is out of date. [telemetry.md](telemetry.md) explains how to collect the values.

Each instrument is listed with its OpenTelemetry name, and its Prometheus name below that. Duration histograms have
bucket bounds at 1, 2 and 5 times each power of ten from 50 µs to 10 s; size histograms at each power of four up
to 16 Mi.
";

/// Renders the reference page of all metrics, `docs/reference/metrics.md`, as Markdown.
pub fn render(tables: &[Table]) -> String {
    let mut text = HEAD.to_owned();
    let written = tables.iter().try_for_each(|table| write_table(&mut text, table));
    written.expect("writing to a string does not fail");
    text
}

fn write_table(text: &mut String, table: &Table) -> fmt::Result {
    writeln!(text, "\n## {}\n", table.component)?;
    writeln!(text, "| name | kind | unit | attributes | description |\n|---|---|---|---|---|")?;
    for Definition { name, unit, kind, description, attributes } in table.instruments {
        let total = if *kind == Kind::Counter { "_total" } else { "" };
        let series = openmetrics::name(name, unit, *kind);
        let attributes = attributes.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        let description = description.replace('|', "\\|");
        writeln!(text, "| `{name}`<br>`{series}{total}` | {kind} | `{unit}` | {attributes} | {description} |")?;
    }
    Ok(())
}
