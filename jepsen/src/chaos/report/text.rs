//! Formats numbers, times and untrusted text for the report.

/// Formats a count with thousands separators.
pub(super) fn count(number: u64) -> String {
    match number {
        0..1_000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1_000), number % 1_000),
    }
}

/// Formats a count with a noun whose plural ends in `s`.
pub(super) fn counted(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", count(number as u64), if number == 1 { "" } else { "s" })
}

/// Formats a duration with two or three significant digits.
pub(super) fn duration(us: u64) -> String {
    let ms = us as f64 / 1e3;
    let s = us as f64 / 1e6;
    match us {
        0..9_950 => format!("{ms:.1} ms"),
        9_950..999_500 => format!("{ms:.0} ms"),
        999_500..99_950_000 => format!("{s:.1} s"),
        _ => format!("{s:.0} s"),
    }
}

/// Formats a time since the start of the run as `m:ss`.
pub(super) fn clock(us: u64) -> String {
    let seconds = us / 1_000_000;
    format!("{}:{:02}", seconds / 60, seconds % 60)
}

/// Formats a time since the start of the run as `m:ss.mmm`.
pub(super) fn precise_clock(us: u64) -> String {
    format!("{}.{:03}", clock(us), us / 1_000 % 1_000)
}

/// Escapes text for HTML and XML, as content or as an attribute's value.
pub(super) fn escape(text: &str) -> String {
    printable(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Replaces the control characters other than newlines, which XML forbids and terminals interpret, with spaces.
pub(super) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', " ")
}

/// Truncates text to `max_chars` and an ellipsis.
pub(super) fn truncate(text: &str, max_chars: usize) -> String {
    text.char_indices().nth(max_chars).map_or_else(|| text.to_owned(), |(at, _)| format!("{}…", &text[..at]))
}
