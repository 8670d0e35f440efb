//! YAML output. Scalars are written as JSON, which YAML 1.2 includes; a string is left unquoted only if no YAML parser,
//! old or new, can read it as another type.

use super::record::Value;

pub(super) fn render(value: &Value) -> String {
    let mut text = String::new();
    match scalar(value) {
        Some(scalar) => text = scalar + "\n",
        None => block(value, 0, &mut text),
    }
    text
}

/// Writes a non-empty list or object as a YAML block, each line indented by `depth`.
fn block(value: &Value, depth: usize, text: &mut String) {
    let indent = "  ".repeat(depth);
    match value {
        Value::List(values) => {
            for value in values {
                let start = text.len();
                match scalar(value) {
                    Some(scalar) => text.push_str(&format!("{indent}- {scalar}\n")),
                    None => {
                        block(value, depth + 1, text);
                        // Put the YAML list item's dash into the indentation of the nested block's first line.
                        text.replace_range(start..start + indent.len() + 2, &format!("{indent}- "));
                    }
                }
            }
        }
        Value::Object(fields) => {
            for (key, value) in fields {
                match scalar(value) {
                    Some(scalar) => text.push_str(&format!("{indent}{key}: {scalar}\n")),
                    None => {
                        text.push_str(&format!("{indent}{key}:\n"));
                        // In YAML a nested object is indented under its key, but a list need not be.
                        block(value, depth + usize::from(matches!(value, Value::Object(_))), text);
                    }
                }
            }
        }
        Value::Null
        | Value::Bool(_)
        | Value::Text(_)
        | Value::State { .. }
        | Value::Labelled(..)
        | Value::Count(_)
        | Value::Thousandths(_)
        | Value::Bytes(_)
        | Value::Time(_) => {}
    }
}

/// Returns the value as one line of YAML, or `None` if it takes several.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::Text(text) | Value::State { value: text, .. } if is_plain_scalar(text) => Some(text.clone()),
        Value::List(values) if values.is_empty() => Some("[]".to_owned()),
        Value::Object(fields) if fields.is_empty() => Some("{}".to_owned()),
        Value::List(_) | Value::Object(_) => None,
        Value::Labelled(value, _) => scalar(value),
        Value::Null
        | Value::Bool(_)
        | Value::Text(_)
        | Value::State { .. }
        | Value::Count(_)
        | Value::Thousandths(_)
        | Value::Bytes(_)
        | Value::Time(_) => Some(serde_json::to_string(value).expect("scalars are JSON")),
    }
}

fn is_plain_scalar(text: &str) -> bool {
    const WORDS: [&str; 10] = ["true", "false", "yes", "no", "on", "off", "null", "y", "n", "inf"];
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '/' | '.');
    text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text.chars().all(plain)
        && !WORDS.contains(&text.to_ascii_lowercase().as_str())
}
