//! Durations: one or more terms from the largest unit to the smallest. A month is 30 days and a year is 365.

use std::time::Duration;

use super::decimal_with_unit::Term;

const SECOND_US: u64 = 1_000_000;
const DAY_US: u64 = 86_400 * SECOND_US;

/// The units of time: the spellings of each, and its length in microseconds.
const UNITS: [(&[&str], u64); 9] = [
    (&["us", "µs", "usec"], 1),
    (&["ms", "msec"], 1_000),
    (&["s", "sec", "secs", "second", "seconds"], SECOND_US),
    (&["m", "min", "mins", "minute", "minutes"], 60 * SECOND_US),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600 * SECOND_US),
    (&["d", "day", "days"], DAY_US),
    (&["w", "wk", "week", "weeks"], 7 * DAY_US),
    (&["mo", "mon", "month", "months"], 30 * DAY_US),
    (&["y", "yr", "year", "years"], 365 * DAY_US),
];

/// A duration from `90s`, `1h30m`, `1.5h`, `30min`, `1w` or `6mo`; a bare number is seconds. Its milliseconds fit a
/// `u64`.
///
/// # Errors
/// If the text is invalid; the message shows the accepted forms.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = microseconds(text).and_then(|us| {
        Duration::from_millis((us / 1_000).try_into().ok()?).checked_add(Duration::from_micros((us % 1_000) as u64))
    });
    duration.ok_or_else(|| "a time is a number and a unit, like 500ms, 90s, 30min, 1h30m, 1.5d, 2w or 6mo".to_owned())
}

/// A warning for a valid duration that may be far shorter than its author meant: `6M` is not six months, `30` not 30
/// days.
pub fn duration_warning(text: &str) -> Option<String> {
    let terms = terms(text)?;
    let text = text.trim();
    let plural = |number: &str| if number == "1" { "" } else { "s" };
    if let [Term { number, unit: "", .. }] = terms[..] {
        let s = plural(number);
        return Some(format!(
            "{text} is read as {number} second{s}; write {number}s for seconds or {number}d for days"
        ));
    }
    let has_years = terms.iter().any(|term| factor(term.unit) == Some(365 * DAY_US));
    let Term { number, unit, .. } = terms.iter().find(|term| term.unit == "M" || (term.unit == "m" && has_years))?;
    let typed = if terms.len() > 1 { format!("{number}{unit} in {text}") } else { text.to_owned() };
    let s = plural(number);
    Some(format!("{typed} is read as {number} minute{s}; write {number}min for minutes or {number}mo for months"))
}

fn microseconds(text: &str) -> Option<u128> {
    let terms = terms(text)?;
    if let [term @ Term { unit: "", .. }] = terms[..] {
        return term.times(SECOND_US);
    }
    let mut sum = 0u128;
    let mut previous = u64::MAX;
    for term in terms {
        // Units must descend: `6m1d` more likely means months and a day than minutes and a day, so it is refused.
        previous = factor(term.unit).filter(|factor| *factor < previous)?;
        sum = sum.checked_add(term.times(previous)?)?;
    }
    Some(sum)
}

fn terms(mut text: &str) -> Option<Vec<Term<'_>>> {
    let mut terms = Vec::new();
    while terms.is_empty() || !text.is_empty() {
        let (term, rest) = Term::split(text)?;
        terms.push(term);
        text = rest;
    }
    Some(terms)
}

fn factor(unit: &str) -> Option<u64> {
    let is_named = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(unit));
    UNITS.iter().find(|(names, _)| is_named(names)).map(|(_, us)| *us)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(text: &str) -> u128 {
        parse_duration(text).unwrap().as_millis()
    }

    #[test]
    fn spellings_of_release_0_3_keep_their_meaning() {
        assert_eq!(["500ms", "500MS", "2s", "30", " 6 m ", "6M"].map(ms), [500, 500, 2_000, 30_000, 360_000, 360_000]);
        assert_eq!(["2H", "90d"].map(ms), [7_200_000, 90 * 86_400_000]);
        assert_eq!(ms(&format!("{}ms", u64::MAX)), u64::MAX.into());
    }

    #[test]
    fn terms_add_up_and_may_have_fractions() {
        let minutes = |text| ms(text) / 60_000;
        assert_eq!(["1h30m", "1.5h", "1 hour 30 min", "90min"].map(minutes), [90; 4]);
        assert_eq!(["1d12h", "1w", "6mo", "1y"].map(|text| minutes(text) / 60), [36, 168, 180 * 24, 365 * 24]);
        assert_eq!(parse_duration("250us"), Ok(Duration::from_micros(250)));
        for bad in ["", "h", "fast", "-1s", "1h30", "1 2", "6m1d", "1h1h", "1,5h", "1:30", "999999999999999999y"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn ambiguous_spellings_get_a_warning_with_both_readings() {
        let warning = |text| duration_warning(text).unwrap();
        assert_eq!(warning("6M"), "6M is read as 6 minutes; write 6min for minutes or 6mo for months");
        assert_eq!(warning("30"), "30 is read as 30 seconds; write 30s for seconds or 30d for days");
        assert_eq!(warning("1y6m"), "6m in 1y6m is read as 6 minutes; write 6min for minutes or 6mo for months");
        assert_eq!(["6m", "6min", "6MO", "30s", "1h30m", "x"].map(duration_warning), [const { None }; 6]);
    }
}
