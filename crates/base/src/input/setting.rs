//! Values of cluster settings and configuration keys. The suffix of a key names its unit, and a bare number is in that
//! unit.

use super::{parse_duration, parse_rate, parse_size};

/// A setting's value, in the unit that the suffix of its key names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SettingValue {
    /// The setting's parsed value. Never rounded down, because 0 often means "off" or "unlimited".
    pub value: u64,
    /// What to tell the user if the value that they typed for the setting was rounded.
    pub note: Option<String>,
}

/// Parses the value of `key`: `10m` for `rebuild.delay_ms` is 600,000.
///
/// # Errors
/// If the text is invalid; the message shows the accepted forms.
pub fn parse_setting(key: &str, text: &str) -> Result<SettingValue, String> {
    let text = text.trim();
    let bare = if key.ends_with("_percent") { text.trim_end_matches('%').trim_end() } else { text };
    if let Ok(value) = bare.parse() {
        return Ok(SettingValue { value, note: None });
    }
    let not_whole = || format!("{text:?} is not a whole number");
    // `parse_duration` would take 1.5 for seconds, whatever the unit of the key.
    let unit = Unit::for_key(key).filter(|_| text.contains(char::is_alphabetic)).ok_or_else(not_whole)?;
    let amount = (unit.parse)(text)?;
    let value = u64::try_from(amount.div_ceil(unit.factor)).map_err(|_| format!("{text} is too large"))?;
    let is_exact = amount.is_multiple_of(unit.factor);
    let note = (!is_exact).then(|| format!("{key}: {text} is rounded up to {value} {}", unit.name));
    Ok(SettingValue { value, note })
}

/// The number that a string in a configuration file stands for. None if the key has no unit, or the string is not a
/// whole number of that unit; the caller then reports a value of the wrong type.
pub fn config_value(key: &str, text: &str) -> Option<i64> {
    Unit::for_key(key)?;
    // A quoted "60" is refused for a time, as for any other number. Sizes have always been allowed in quotes.
    if !key.ends_with("_bytes") && !text.contains(char::is_alphabetic) {
        return None;
    }
    parse_setting(key, text).ok().filter(|parsed| parsed.note.is_none())?.value.try_into().ok()
}

struct Unit {
    name: &'static str,
    /// Parses a setting's size or duration into bytes or microseconds.
    parse: fn(&str) -> Result<u128, String>,
    factor: u128,
}

impl Unit {
    fn for_key(key: &str) -> Option<Self> {
        let time = |name, factor| Self { name, parse: |text| Ok(parse_duration(text)?.as_micros()), factor };
        let units = [
            ("_bytes", Self { name: "bytes", parse: |text| parse_size(text).map(u128::from), factor: 1 }),
            ("_mib_s", Self { name: "MiB/s", parse: |text| parse_rate(text).map(u128::from), factor: 1 << 20 }),
            ("_us", time("µs", 1)),
            ("_ms", time("ms", 1_000)),
            ("_s", time("s", 1_000_000)),
            ("_minutes", time("min", 60_000_000)),
        ];
        units.into_iter().find(|(suffix, _)| key.ends_with(suffix)).map(|(_, unit)| unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_converted_to_the_unit_of_its_key() {
        for (key, text, value) in [
            ("rebuild.delay_ms", "10m", 600_000),
            ("rebuild.delay_ms", "5000", 5_000),
            ("rebuild.delay_ms", "0s", 0),
            ("scrub.interval_s", "1w", 604_800),
            ("scrub.rate_mib_s", "1GiB/s", 1_024),
            ("pool.filling_percent", "85%", 85),
            ("busy_poll_us", "1ms", 1_000),
            ("idle_minutes", "2h", 120),
        ] {
            assert_eq!(parse_setting(key, text), Ok(SettingValue { value, note: None }), "{key}={text}");
        }
        for (key, text) in [("a_ms", "1.5"), ("a_ms", "1GB"), ("a_mib_s", "1h"), ("a", "1s"), ("a_ms", "5%")] {
            assert!(parse_setting(key, text).is_err(), "{key}={text}");
        }
    }

    #[test]
    fn a_setting_is_rounded_up_with_a_note() {
        let parsed = parse_setting("scrub.rate_mib_s", "100MB/s").unwrap();
        assert_eq!(parsed.value, 96);
        assert_eq!(parsed.note.unwrap(), "scrub.rate_mib_s: 100MB/s is rounded up to 96 MiB/s");
    }

    #[test]
    fn a_configuration_value_is_exact_or_left_alone() {
        assert_eq!(config_value("io_deadline_s", "2min"), Some(120));
        assert_eq!(config_value("size_bytes", "4096"), Some(4_096));
        for (key, text) in [("io_deadline_s", "60"), ("io_deadline_s", "500ms"), ("name", "1d"), ("name", "7")] {
            assert_eq!(config_value(key, text), None, "{key}={text}");
        }
    }
}
