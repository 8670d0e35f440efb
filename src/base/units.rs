//! Value parsers for flags, built on [`pflex_common::input`], and the formatters for sizes, times and durations.
//!
//! A parser that rounds a value, or reads it in a unit that may not be the intended one, says so on stderr.

use std::time::Duration;

use pflex_common::input::{self, NewSize, Since, VolumeSize};
pub(crate) use pflex_common::{
    clock::rfc3339 as format_time,
    display::{format_duration, size::format_size},
    input::{parse_rate, parse_size},
};

/// Parses the size of a volume, rounded up to whole blocks.
pub(crate) fn parse_volume_size(text: &str) -> Result<u64, String> {
    let size: VolumeSize = text.parse()?;
    print_note(size.note());
    Ok(size.bytes)
}

/// Parses the target of a volume resize: a size, rounded up to whole blocks, or an increase such as `+5G`.
pub(crate) fn parse_new_size(text: &str) -> Result<NewSize, String> {
    text.parse().inspect(|size: &NewSize| print_note(size.note()))
}

/// Tells the user that a value on the command line, such as a volume size, was rounded.
pub(crate) fn print_note(note: Option<String>) {
    if let Some(note) = note {
        eprintln!("note: {note}");
    }
}

/// A host without a port, ready to have one appended: an IPv6 address gets its brackets.
pub(crate) fn parse_host(text: &str) -> Result<String, String> {
    let host = if text.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{text}]") } else { text.to_owned() };
    match format!("{host}:1").parse::<pflex_common::net::Endpoint>() {
        Ok(_) => Ok(host),
        Err(_) => Err("give a host name or an IP address, without a port".to_owned()),
    }
}

/// Parses a positive duration that may be days or months long. Warns that `30` means seconds and `6M` minutes.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    parse_timeout(text).inspect(|_| warn_if_ambiguous(text))
}

/// Parses an interval in whole minutes.
pub(crate) fn parse_minutes(text: &str) -> Result<u32, String> {
    let ms = parse_duration(text)?.as_millis();
    let minutes = u32::try_from(ms / 60_000).ok().filter(|_| ms.is_multiple_of(60_000));
    minutes.ok_or_else(|| "the interval must be whole minutes, like 15m, 1h or 1d".to_owned())
}

/// Like [`parse_minutes`], for a flag on which 0 has a meaning of its own.
pub(crate) fn parse_minutes_or_zero(text: &str) -> Result<u32, String> {
    if text == "0" { Ok(0) } else { parse_minutes(text) }
}

/// Parses `NAME` or `NAME=VALUE`. An empty part is an error, because it may come from an unset shell variable.
pub(crate) fn parse_name_and_value(text: &str) -> Result<(String, Option<String>), String> {
    let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
    if name.is_empty() || value == Some("") {
        return Err("a name is missing".to_owned());
    }
    Ok((name.to_owned(), value.map(ToOwned::to_owned)))
}

/// Parses a timeout above zero. There is no ambiguity warning, because seconds and minutes are the expected units.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    // Reject a timeout below 1 ms: requests carry milliseconds, and 0 often means "forever" there.
    Some(input::parse_duration(text)?)
        .filter(|duration| duration.as_millis() > 0)
        .ok_or_else(|| "the duration must be at least 1ms".to_owned())
}

/// Parses a point in time: a duration before now, or a date.
pub(crate) fn parse_since(text: &str) -> Result<Since, String> {
    text.parse().inspect(|_| warn_if_ambiguous(text))
}

fn warn_if_ambiguous(text: &str) {
    if let Some(warning) = input::duration_warning(text) {
        eprintln!("warning: {warning}");
    }
}

/// Formats a remaining lifetime for JSON values that scripts parse, so seconds are the largest unit.
pub(crate) fn format_seconds(ms: u64) -> String {
    match ms {
        0..1_000 => format!("{ms} ms"),
        _ if ms.is_multiple_of(1_000) => format!("{} s", ms / 1_000),
        _ => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        assert_eq!(parse_duration("2s"), Ok(Duration::from_secs(2)));
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("3"), Ok(Duration::from_secs(3)));
        assert_eq!(parse_duration("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert!(parse_duration("0s").is_err() && parse_duration("5us").is_err());
    }

    #[test]
    fn people_read_short_sizes() {
        for (bytes, text) in
            [(0, "0 B"), (4096, "4 KiB"), (1 << 30, "1 GiB"), (3 << 29, "1.5 GiB"), (u64::MAX, "15.9 EiB")]
        {
            assert_eq!(format_size(bytes), text);
        }
        assert_eq!(format_duration(Duration::from_millis(1_530)), "1.5 s");
    }

    #[test]
    fn times_are_rfc_3339() {
        assert_eq!(format_time(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_time(951_782_400_000), "2000-02-29T00:00:00.000Z");
        assert_eq!(format_time(1_709_251_199_999), "2024-02-29T23:59:59.999Z");
        assert_eq!(format_time(4_102_444_800_000), "2100-01-01T00:00:00.000Z");
    }
}
