//! Times, durations and rates as pages and files show them. Pure.
//!
//! Times leave the console as RFC 3339 in UTC; the browser shows them in its viewer's time zone.

pub(crate) use pflex_common::{
    clock::{rfc3339 as time, wall_ms as now_ms},
    escape::csv_cell,
    size::format_size as size,
};

/// In its largest sensible unit: `45 s`, `12 min`, `3 h`, `9 days`.
pub(crate) fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// A part of a whole in percent; 0 of nothing.
pub(crate) fn percent(part: u64, whole: u64) -> u64 {
    let percent = u128::from(part) * 100 / u128::from(whole.max(1));
    u64::try_from(percent).unwrap_or(u64::MAX)
}

/// A latency: `850 µs`, `3.2 ms`, `1.5 s`.
pub(crate) fn latency(us: f64) -> String {
    match us {
        us if us < 1_000.0 => format!("{us:.0} µs"),
        us if us < 1_000_000.0 => format!("{:.1} ms", us / 1_000.0),
        us => format!("{:.1} s", us / 1_000_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_fit_their_numbers() {
        assert_eq!([5_000, 600_000, 7_200_000, 900_000_000].map(duration), ["5 s", "10 min", "2 h", "10 days"]);
        assert_eq!([850.0, 3_210.0, 1_500_000.0].map(latency), ["850 µs", "3.2 ms", "1.5 s"]);
        assert_eq!((percent(1, 3), percent(1, 0), percent(u64::MAX, u64::MAX)), (33, 100, 100));
    }
}
