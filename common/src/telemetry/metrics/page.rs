//! Generates `docs/METRICS.md` from the tables of instruments.

use std::fmt::{self, Write as _};

use super::{Definition, Kind, Table, openmetrics};

const HEAD: &str = "\
# Metrics

All that pflex measures. This page is made of the source: `make metrics-page` writes it anew, and a test fails when it is not
the source's. [telemetry.md](telemetry.md) says how to get at the values.

Each instrument has its name in OpenTelemetry, and below it the one that Prometheus knows. Histograms of times have their bounds
at 1, 2 and 5 times each power of ten from 50 µs to 10 s; those of sizes at each power of four up to 16 Mi.
";

/// Renders the page as Markdown.
pub fn render(tables: &[Table]) -> String {
    let mut text = HEAD.to_owned();
    let written = tables.iter().try_for_each(|table| write_table(&mut text, table));
    written.expect("a String takes all that is written");
    text
}

fn write_table(text: &mut String, table: &Table) -> fmt::Result {
    writeln!(text, "\n## {}\n", table.component)?;
    writeln!(text, "| name | kind | unit | attributes | what it says |\n|---|---|---|---|---|")?;
    for Definition { name, unit, kind, description, attributes } in table.instruments {
        let total = if *kind == Kind::Counter { "_total" } else { "" };
        let series = openmetrics::name(name, unit, *kind);
        let attributes = attributes.iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
        let description = description.replace('|', "\\|");
        writeln!(text, "| `{name}`<br>`{series}{total}` | {kind} | `{unit}` | {attributes} | {description} |")?;
    }
    Ok(())
}
