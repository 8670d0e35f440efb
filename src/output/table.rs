//! Tables for people: columns two blanks apart, and a page of `key: value` lines for one object.

use pflex_common::display::{escape, names::natural_order};

use super::{
    prose,
    record::{Field, Record},
};

/// The keys of the fields in which the cluster names objects by kind and name.
const PROSE: [&str; 7] = ["object", "what", "who", "why", "text", "leader", "members"];

/// Formats a table with a header and one line per object. All objects have the same fields.
pub(super) fn rows(records: &[Record], wide: bool) -> String {
    let Some(first) = records.first() else { return String::new() };
    let header: Vec<String> = first.shown(wide).map(|field| field.title.to_owned()).collect();
    let mut records: Vec<&Record> = records.iter().collect();
    records.sort_by(|a, b| natural_order(&a.sort_key, &b.sort_key));
    let lines = records.iter().map(|record| record.shown(wide).map(cell).collect());
    align(std::iter::once(header).chain(lines).collect(), "  ")
}

/// Formats a single object as one `key: value` line per field.
pub(super) fn page(record: &Record, wide: bool) -> String {
    let line = |title: &str, cell: String| vec![format!("{}:", title.to_lowercase()), cell];
    align(record.page(wide).map(|field| line(field.title, cell(field))).collect(), "  ")
}

/// Returns a table cell with control characters escaped, so that widths are right and a line feed cannot forge a row.
fn cell(field: &Field) -> String {
    let text = field.value.cell();
    let text = if PROSE.contains(&field.key) { prose(&text) } else { text };
    escape::line(&text).into_owned()
}

/// Pads cells into aligned columns. Widths are counted in characters: names are ASCII, so no glyph is wider.
fn align(lines: Vec<Vec<String>>, gap: &str) -> String {
    let columns = lines.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        lines.iter().filter_map(|line| line.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut text = String::new();
    for line in &lines {
        let cells: Vec<String> = line.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        text.push_str(cells.join(gap).trim_end());
        text.push('\n');
    }
    text
}
