//! Formats times, durations, states and rates for pages and exports. Pure.
//!
//! Times leave the console as RFC 3339 in UTC; the browser shows them in its viewer's time zone.

use pflex_common::display::{format_ms, state_label};
pub(crate) use pflex_common::{
    clock::{rfc3339 as time, wall_ms as now_ms},
    display::{format_us as latency, size::format_size as size},
};

/// Formats a duration, without fractions of a second from one second on: `45 s`, `12m`, `3h`, `9d4h`.
pub(crate) fn duration(ms: u64) -> String {
    format_ms(if ms < 1_000 { ms } else { ms - ms % 1_000 })
}

/// Returns the label that console pages show for an object's state. JSON and CSV keep the API value.
pub(crate) fn state(api_value: &str) -> &str {
    match api_value {
        "maintenance" => "in maintenance",
        "out of service" => "down",
        other => state_label(other),
    }
}

/// Returns `part` as a percentage of `whole`; 0 if `whole` is 0.
pub(crate) fn percent(part: u64, whole: u64) -> u64 {
    let percent = u128::from(part) * 100 / u128::from(whole.max(1));
    u64::try_from(percent).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_with_suitable_units() {
        assert_eq!([5_000, 600_000, 7_200_000, 900_000_000].map(duration), ["5 s", "10m", "2h", "10d10h"]);
        assert_eq!([850.0, 3_210.0, 1_500_000.0].map(latency), ["850 µs", "3.2 ms", "1.5 s"]);
        assert_eq!((percent(1, 3), percent(1, 0), percent(u64::MAX, u64::MAX)), (33, 100, 100));
    }
}
