//! CSV by RFC 4180: a header of keys, then the raw values. Lists are joined by blanks, absent values are empty.

use pflex_common::display::csv::{self, LineEnding};

use super::record::{Record, Value};
use crate::base::units::format_time;

pub(super) fn render(records: &[Record]) -> String {
    let Some(first) = records.first() else { return String::new() };
    let rows = records.iter().map(|record| record.fields.iter().map(|field| raw(&field.value)));
    csv::render(first.fields.iter().map(|field| field.key), rows, LineEnding::Lf)
}

fn raw(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Labelled(value, _) => raw(value),
        Value::Bool(value) => value.to_string(),
        Value::Text(text) | Value::State { value: text, .. } => text.clone(),
        Value::Count(number) | Value::Bytes(number) => number.to_string(),
        Value::Thousandths(count) => (*count as f64 / 1e3).to_string(),
        Value::Time(ms) => format_time(*ms),
        Value::List(values) => values.iter().map(raw).collect::<Vec<_>>().join(" "),
        Value::Object(fields) => fields.iter().map(|(_, value)| raw(value)).collect::<Vec<_>>().join(":"),
    }
}
