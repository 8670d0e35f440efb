//! Keeps users' text from being executed by what displays it: a terminal or a spreadsheet. Pure.
//!
//! Control characters are written as in JSON (`\n`, `\u001b`), so an escaped JSON document has the same value as
//! before.

use std::borrow::Cow;

/// Escapes all control characters, for one line of a terminal or log: a table cell, a name, a log record.
pub fn line(text: &str) -> Cow<'_, str> {
    escape(text, is_control)
}

/// Escapes control characters like [`line`], but keeps line feeds and tabs.
pub fn lines(text: &str) -> Cow<'_, str> {
    escape(text, |c| is_control(c) && !matches!(c, '\n' | '\t'))
}

/// A CSV cell (RFC 4180). An apostrophe precedes text that a spreadsheet would evaluate as a formula.
pub fn csv_cell(text: &str) -> String {
    // "-inf" parses as a number, but a spreadsheet takes it for a formula.
    let is_number = text.parse::<f64>().is_ok_and(f64::is_finite);
    let is_formula = text.starts_with(['\t', '\r']) || text.trim_start().starts_with(['=', '+', '-', '@']);
    let text = format!("{}{}", if is_formula && !is_number { "'" } else { "" }, lines(text));
    if text.contains(['"', ',', '\n']) { format!("\"{}\"", text.replace('"', "\"\"")) } else { text }
}

/// Whether `c` must be escaped: C0 and C1 controls, and the bidirectional overrides, which reorder the text around
/// them.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(text: &str, needs_escape: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            c if !needs_escape(c) => escaped.push(c),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            c => escaped.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_visible_and_other_text_is_unchanged() {
        assert_eq!(line("/\x1b[31mred\u{9b}2J\x07\u{202e}\r\n\t"), r"/\u001b[31mred\u009b2J\u0007\u202e\r\n\t");
        assert_eq!(lines("a\tb\r\nc\x1b"), "a\tb\\r\nc\\u001b");
        assert_eq!(line("größe 磁盘 C:\\x"), "größe 磁盘 C:\\x");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = serde_json::json!({"path": "\\\u{9b}\x7f\x1b\n\u{202e}"});
        let escaped = lines(&serde_json::to_string_pretty(&value).unwrap()).into_owned();
        assert!(escaped.is_ascii() && !escaped.contains('\x7f'), "{escaped}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&escaped).unwrap(), value);
    }

    #[test]
    fn a_formula_stays_text_and_a_number_stays_a_number() {
        for (text, cell) in [
            ("=1+1", "'=1+1"),
            (" =1+1", "' =1+1"),
            ("@SUM(A1)", "'@SUM(A1)"),
            ("-inf", "'-inf"),
            ("-2+3,\"x\"", "\"'-2+3,\"\"x\"\"\""),
            ("-5", "-5"),
            ("two\nlines", "\"two\nlines\""),
            ("\x1b[31m", "\\u001b[31m"),
            ("plain", "plain"),
        ] {
            assert_eq!(csv_cell(text), cell);
        }
    }
}
