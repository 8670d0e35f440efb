//! The units and the ticks of a chart's axes. Pure.

use crate::formatting;

/// The most intervals on a value axis; more labels would crowd a chart.
const MAX_INTERVALS: f64 = 4.0;
const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

#[derive(Clone, Copy, Debug)]
pub(super) enum Unit {
    RequestsPerSecond,
    BytesPerSecond,
    Microseconds,
    Bytes,
}

impl Unit {
    pub(super) fn format(self, value: f64) -> String {
        match self {
            Self::RequestsPerSecond if value > 0.0 && value < 0.1 => "< 0.1/s".to_owned(),
            Self::RequestsPerSecond if value < 10.0 => format!("{}/s", (value * 10.0).round() / 10.0),
            Self::RequestsPerSecond => format!("{value:.0}/s"),
            Self::BytesPerSecond => format!("{}/s", formatting::size(value as u64)),
            Self::Microseconds => formatting::latency(value),
            Self::Bytes => formatting::size(value as u64),
        }
    }

    /// Returns the ratio between this unit's multiples, their suffixes, and the least peak that an axis is scaled to,
    /// so that an idle object's noise does not fill its chart.
    const fn multiples(self) -> (f64, &'static [&'static str], f64) {
        match self {
            Self::RequestsPerSecond => (1_000.0, &["/s", "k/s", "M/s"], 4.0),
            Self::BytesPerSecond => (1_024.0, &[" B/s", " KiB/s", " MiB/s", " GiB/s", " TiB/s"], 4_096.0),
            Self::Microseconds => (1_000.0, &[" µs", " ms", " s"], 100.0),
            Self::Bytes => (1_024.0, &[" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"], 4_096.0),
        }
    }
}

/// A value axis from zero, in steps of 1, 2 or 5 times a power of ten, so that it does not change with each sample.
pub(super) struct ValueAxis {
    pub(super) top: f64,
    /// Each tick's value and label, from the bottom up.
    pub(super) ticks: Vec<(f64, String)>,
}

impl ValueAxis {
    pub(super) fn new(unit: Unit, peak: f64) -> Self {
        let (ratio, suffixes, least) = unit.multiples();
        let mut peak = peak.max(least);
        let mut scale = 1.0;
        let mut multiple = 0;
        while peak >= ratio && multiple + 1 < suffixes.len() {
            peak /= ratio;
            scale *= ratio;
            multiple += 1;
        }
        let power = 10_f64.powf((peak / MAX_INTERVALS).log10().floor());
        let step =
            [1.0, 2.0, 5.0].into_iter().find(|step| step * power * MAX_INTERVALS >= peak).unwrap_or(10.0) * power;
        let intervals = (peak / step).ceil();
        let tick = |index: u8| {
            let value = (f64::from(index) * step * 10.0).round() / 10.0;
            (value * scale, if index == 0 { "0".to_owned() } else { format!("{value}{}", suffixes[multiple]) })
        };
        Self { top: intervals * step * scale, ticks: (0..=intervals as u8).map(tick).collect() }
    }
}

/// Labels a tick of the time axis in UTC, with the date if ticks are days apart. `charts.js` replaces it.
pub(super) fn time_label(at_s: u64, step_s: u64) -> String {
    let time = formatting::time(at_s.saturating_mul(1_000));
    let number = |digits| time.get::<std::ops::Range<usize>>(digits).and_then(|it| it.parse().ok()).unwrap_or(1_usize);
    if step_s < 86_400 {
        format!("{:02}:{:02}", number(11..13), number(14..16))
    } else {
        format!("{} {}", MONTHS[(number(5..7) + 11) % 12], number(8..10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_in_their_own_unit() {
        let labels = |unit, peak| {
            let axis = ValueAxis::new(unit, peak);
            assert!(axis.top >= peak);
            axis.ticks.into_iter().map(|(_, label)| label).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(labels(Unit::RequestsPerSecond, 0.0), "0, 1/s, 2/s, 3/s, 4/s");
        assert_eq!(labels(Unit::RequestsPerSecond, 12_345.0), "0, 5k/s, 10k/s, 15k/s");
        assert_eq!(labels(Unit::BytesPerSecond, 1.2 * 1_048_576.0), "0, 0.5 MiB/s, 1 MiB/s, 1.5 MiB/s");
        assert_eq!(labels(Unit::Microseconds, 850.0), "0, 500 µs, 1000 µs");
        assert_eq!(labels(Unit::Bytes, 64.0 * 1_048_576.0), "0, 20 MiB, 40 MiB, 60 MiB, 80 MiB");
    }

    #[test]
    fn times_and_low_rates_are_readable() {
        assert_eq!([300, 86_400].map(|step_s| time_label(40 * 86_400 + 3_900, step_s)), ["01:05", "Feb 10"]);
        let rates = [0.0, 0.01, 2.54, 1_234.6].map(|rate| Unit::RequestsPerSecond.format(rate));
        assert_eq!(rates, ["0/s", "< 0.1/s", "2.5/s", "1235/s"]);
    }
}
