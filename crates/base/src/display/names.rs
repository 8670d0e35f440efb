//! How names are ordered and written for people. Data formats and the API keep their own order and spelling.

use std::{borrow::Borrow, cmp::Ordering};

/// The kinds of component whose default names begin with the kind, as `sds1` does.
const COMPONENT_KINDS: [&str; 4] = ["mdm", "sds", "sdc", "mgmt"];
/// A message names at most this many objects.
const MAX_NAMES: usize = 12;

/// Lists names in a message, and counts those that would make it too long.
pub fn format_names(all: &[impl Borrow<str>]) -> String {
    match all.split_at(all.len().min(MAX_NAMES)) {
        (shown, []) => shown.join(", "),
        (shown, rest) => format!("{} and {} more", shown.join(", "), rest.len()),
    }
}

/// Compares names with each run of digits as a number, so that `sds2` precedes `sds10`. Only equal names are equal.
pub fn natural_order(a: &str, b: &str) -> Ordering {
    runs(a).cmp(runs(b)).then_with(|| a.cmp(b))
}

/// Splits a name into sort keys. A number is ordered by its length and then its digits, so it cannot overflow.
fn runs(name: &str) -> impl Iterator<Item = (u8, usize, &[u8])> {
    name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit()).map(|run| {
        if run[0].is_ascii_digit() {
            let digits = &run[run.iter().take_while(|digit| **digit == b'0').count()..];
            (b'0', digits.len(), digits)
        } else {
            (run[0], 0, run)
        }
    })
}

/// Returns the kind that a component's name repeats: `sds` for `sds1` or `sds-0`, none for `rack1`.
pub fn kind_in_name(name: &str) -> Option<&'static str> {
    let is_number = |rest: &str| rest.strip_prefix('-').unwrap_or(rest).starts_with(|c: char| c.is_ascii_digit());
    COMPONENT_KINDS.into_iter().find(|kind| name.strip_prefix(kind).is_some_and(is_number))
}

/// Drops a component's kind where its name repeats it: `device 3 of sds sds1` becomes `device 3 of sds1`.
///
/// Stored events and programs identify an object by kind and name, so this is done only for display. Commands in
/// backticks stay as they must be typed.
pub fn without_repeated_kind(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut is_command = false;
    let mut words = text.split_inclusive(' ').peekable();
    while let Some(word) = words.next() {
        let repeated = words.peek().and_then(|name| kind_in_name(name)).filter(|_| !is_command);
        let before = repeated.and_then(|kind| word.strip_suffix(' ')?.strip_suffix(kind));
        kept.push_str(before.filter(|before| matches!(*before, "" | "(")).unwrap_or(word));
        is_command ^= word.matches('`').count() % 2 == 1;
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_sort_by_value() {
        let huge = format!("v{}", "9".repeat(40));
        let sorted = ["", "db", "db-2", "db2", "sds02", "sds2", "sds2.9", "sds2.10", "sds10", "sdsa", "v0", &huge, "é"];
        for (i, a) in sorted.iter().enumerate() {
            for (j, b) in sorted.iter().enumerate() {
                assert_eq!(natural_order(a, b), i.cmp(&j), "{a} and {b}");
            }
        }
    }

    #[test]
    fn a_kind_is_dropped_only_where_the_name_repeats_it() {
        for (text, shown) in [
            ("mdm mdm1", "mdm1"),
            ("device 3 of sds sds-0: down (sdc sdc12 waits)", "device 3 of sds-0: down (sdc12 waits)"),
            ("run `pflex label list sds sds1` on mgmt mgmt1", "run `pflex label list sds sds1` on mgmt1"),
        ] {
            assert_eq!(without_repeated_kind(text), shown);
        }
        for text in ["sds rack1", "sds sdsa", "sdc sds1", "volume volume1", "--sds sds1", "mdm 2", "sds ", ""] {
            assert_eq!(without_repeated_kind(text), text);
        }
    }
}
