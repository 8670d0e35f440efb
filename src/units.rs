//! Sizes and durations as people write and read them; and times of the wall clock.
//!
//! On the command line: `512MiB`, `10GiB`, `4096`, `2s`, `500ms`. In data: bytes, milliseconds, RFC 3339. A size on the
//! command line is exact or refused, never rounded.

use std::time::Duration;

use pflex_common::size::{self, scaled};
pub(crate) use pflex_common::{clock::rfc3339 as format_time, size::format_size};
use pflex_proto::geometry::BLOCK_SIZE;

const TIME_UNITS: [(&str, u64); 6] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("", 1_000), ("d", 86_400_000)];

/// A number of bytes: `512MiB`, `10GiB`, `64K`, `4096`.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    size::parse_size(text).ok_or_else(|| "a size is a whole number and a unit, like 512MiB or 10GiB".to_owned())
}

/// The size of a volume: above zero and a multiple of a block. Checked here so that a typing error never travels.
pub(crate) fn parse_volume_size(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text)?;
    let block = u64::from(BLOCK_SIZE);
    if bytes == 0 {
        return Err("a volume has at least 4KiB".to_owned());
    }
    if !bytes.is_multiple_of(block) {
        let below = bytes / block * block;
        let near = if below == 0 { block.to_string() } else { format!("{below} or {}", below.saturating_add(block)) };
        return Err(format!("{bytes} bytes is not a multiple of 4KiB; nearest: {near}"));
    }
    Ok(bytes)
}

/// A host without a port, ready to have one appended: an IPv6 address gets its brackets.
pub(crate) fn parse_host(text: &str) -> Result<String, String> {
    let host = if text.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{text}]") } else { text.to_owned() };
    match format!("{host}:1").parse::<pflex_common::net::Endpoint>() {
        Ok(_) => Ok(host),
        Err(_) => Err("give a host name or an IP address, without a port".to_owned()),
    }
}

/// A duration above zero: `2s`, `500ms`, `1m`; a bare number is seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match scaled(text, &TIME_UNITS) {
        Some(0) | None => Err("a time is a whole number above 0 and a unit, like 500ms, 2s, 1m or 90d".to_owned()),
        Some(ms) => Ok(Duration::from_millis(ms)),
    }
}

/// A duration for a person, in its largest sensible unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    match duration.as_millis() {
        ms @ 0..1_000 => format!("{ms} ms"),
        ms if ms % 1_000 == 0 => format!("{} s", ms / 1_000),
        ms => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_exact_or_refused() {
        assert_eq!(parse_size("512MiB"), Ok(512 << 20));
        assert_eq!(parse_size("10 GiB"), Ok(10 << 30));
        assert_eq!(parse_size("64k"), Ok(65_536));
        assert_eq!(parse_size("1MB"), Ok(1_000_000));
        assert_eq!(parse_size("4096"), Ok(4_096));
        for bad in ["", "GiB", "1.5GiB", "-1", "1XiB", "99999999999PiB", "1 2", "0x10"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn volume_sizes_are_whole_blocks_above_zero() {
        assert_eq!(parse_volume_size("4KiB"), Ok(4_096));
        assert_eq!(parse_volume_size("0").unwrap_err(), "a volume has at least 4KiB");
        assert_eq!(
            parse_volume_size("1MB").unwrap_err(),
            "1000000 bytes is not a multiple of 4KiB; nearest: 999424 or 1003520"
        );
        assert!(parse_volume_size("1").unwrap_err().ends_with("nearest: 4096"));
    }

    #[test]
    fn durations_have_units() {
        assert_eq!(parse_duration("2s"), Ok(Duration::from_secs(2)));
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(parse_duration("3"), Ok(Duration::from_secs(3)));
        assert_eq!(parse_duration("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert!(parse_duration("0s").is_err() && parse_duration("fast").is_err());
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
