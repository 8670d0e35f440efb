//! Formats output for people, so that the command line, the console and messages agree.

pub mod csv;
pub mod escape;
pub mod names;
pub mod safety_warnings;
pub mod size;

use std::time::Duration;

/// Formats a duration with at most two units, rounded down: `250 ms`, `1.5 s`, `9m51s`, `3h`, `2d4h`.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let two_units = |(large, large_unit), (small, small_unit)| match (seconds / large, seconds % large / small) {
        (whole, 0) => format!("{whole}{large_unit}"),
        (whole, rest) => format!("{whole}{large_unit}{rest}{small_unit}"),
    };
    match (seconds, duration.subsec_millis()) {
        (0, ms) => format!("{ms} ms"),
        (..120, ..100) => format!("{seconds} s"),
        (..120, ms) => format!("{seconds}.{} s", ms / 100),
        (..3_600, _) => two_units((60, 'm'), (1, 's')),
        (..86_400, _) => two_units((3_600, 'h'), (60, 'm')),
        _ => two_units((86_400, 'd'), (3_600, 'h')),
    }
}

/// Formats a number of milliseconds as a duration for people; see [`format_duration`].
pub fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Formats a latency given in microseconds: `850 µs`, `3.2 ms`, `1.5 s`.
pub fn format_us(us: f64) -> String {
    match us {
        us if us < 1_000.0 => format!("{us:.0} µs"),
        us if us < 1_000_000.0 => format!("{:.1} ms", us / 1_000.0),
        us => format!("{:.1} s", us / 1_000_000.0),
    }
}

/// Returns the one word that people read for the state of a server, client or device.
///
/// The API spells some states in two ways, which programs compare and which therefore stay.
pub fn state_label(api_value: &str) -> &str {
    match api_value {
        "ACTIVE" | "alive" => "active",
        "STALE" => "stale",
        "DOWN" | "lost" | "out of service" => "down",
        "NEVER-SEEN" => "never seen",
        "NVME-HOST" => "NVMe host",
        "being drained" => "draining",
        other => other,
    }
}

/// Returns a state as the rest of a sentence about its object: `is down`, `has never been seen`.
pub fn state_phrase(api_value: &str) -> String {
    match state_label(api_value) {
        "never seen" => "has never been seen".to_owned(),
        label => format!("is {label}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        let cases = [
            (0, "0 ms"),
            (250, "250 ms"),
            (1_530, "1.5 s"),
            (90_000, "90 s"),
            (591_000, "9m51s"),
            (600_000, "10m"),
            (3_600_000 + 59_000, "1h"),
            (187_200_000, "2d4h"),
        ];
        for (ms, text) in cases {
            assert_eq!(format_ms(ms), text);
        }
    }

    #[test]
    fn both_spellings_of_a_state_have_one_label() {
        assert_eq!(["ACTIVE", "alive", "DOWN", "lost"].map(state_label), ["active", "active", "down", "down"]);
        assert_eq!(state_label("being drained"), "draining");
    }

    #[test]
    fn a_state_continues_a_sentence() {
        assert_eq!(["NEVER-SEEN", "never seen"].map(state_phrase), ["has never been seen"; 2]);
        assert_eq!(state_phrase("DOWN"), "is down");
    }
}
