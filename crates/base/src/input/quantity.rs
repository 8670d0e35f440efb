//! Sizes and rates. `G`, `Gi` and `GiB` are powers of 1024, as for qemu-img and Kubernetes; `GB` is a power of 1000.

use std::str::FromStr;

use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;

use super::decimal_with_unit::Term;
use crate::display::size::format_size;

const TOO_LARGE: &str = "a size must be below 16EiB";

/// Bytes from `512MiB`, `10 GB`, `10Gi`, `1.5T` or `4096`. A fraction of a byte is rounded up.
///
/// # Errors
/// If the text is invalid; the message shows the accepted forms.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let malformed = || "a size is a number and a unit, like 512MiB, 10GB or 1.5T".to_owned();
    let (term, _) = Term::split(text).filter(|(_, rest)| rest.is_empty()).ok_or_else(malformed)?;
    let factor = factor(term.unit).filter(|factor| *factor > 1 || term.is_whole()).ok_or_else(malformed)?;
    term.times(factor).and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| TOO_LARGE.to_owned())
}

/// Bytes per second from `100MB/s`, or from a size alone.
///
/// # Errors
/// If the text is invalid. `100Mb/s` is refused: it usually means bits, and a limit would be eight times too high.
pub fn parse_rate(text: &str) -> Result<u64, String> {
    let (size, per) = text.split_once('/').unwrap_or((text, ""));
    let is_per_second = ["s", "sec", "second"].iter().any(|second| per.trim().eq_ignore_ascii_case(second));
    let is_bits = size.trim_end().ends_with('b') && size.contains(char::is_uppercase);
    let bytes = parse_size(size).ok().filter(|_| !text.contains('/') || (is_per_second && !is_bits));
    bytes.ok_or_else(|| "a rate is in bytes per second, not bits, like 100MB/s or 1.5GiB/s".to_owned())
}

fn factor(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if matches!(unit.as_str(), "" | "b" | "byte" | "bytes") {
        return Some(1);
    }
    let (power, suffix) = (1..).zip("kmgtp".chars()).find_map(|(n, prefix)| Some((n, unit.strip_prefix(prefix)?)))?;
    match suffix {
        "" | "i" | "ib" => Some(1024u64.pow(power)),
        "b" => Some(1000u64.pow(power)),
        _ => None,
    }
}

/// The size of a volume: above zero, and rounded up to whole blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VolumeSize {
    /// The volume's size, a multiple of the block size.
    pub bytes: u64,
    typed_bytes: u64,
}

impl VolumeSize {
    /// What to tell the user if the volume size that they typed was rounded up to whole blocks.
    pub fn note(self) -> Option<String> {
        let Self { bytes, typed_bytes } = self;
        (bytes != typed_bytes).then(|| {
            format!(
                "{typed_bytes} bytes is rounded up to {bytes} ({}), a multiple of the 4 KiB block size",
                format_size(bytes)
            )
        })
    }
}

impl FromStr for VolumeSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let typed_bytes = parse_size(text)?;
        let block = u64::from(BLOCK_SIZE);
        // A bare `10` most likely lacks its unit; nobody wants a volume of one block.
        if typed_bytes == 0 || (typed_bytes < block && !text.contains(char::is_alphabetic)) {
            return Err("a volume has at least 4KiB; write the size with a unit, like 10GiB".to_owned());
        }
        Ok(Self { bytes: typed_bytes.checked_next_multiple_of(block).ok_or(TOO_LARGE)?, typed_bytes })
    }
}

/// The target of a volume resize: `20G`, or `+5G` more than the volume has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NewSize {
    /// The total size that the volume has after the resize.
    Absolute(VolumeSize),
    /// The amount by which the volume grows.
    Increase(VolumeSize),
}

impl NewSize {
    /// The new size of a volume that has `current_bytes`. An overflow gives a size that the cluster refuses as too
    /// large.
    pub fn resolve(self, current_bytes: u64) -> u64 {
        match self {
            Self::Absolute(size) => size.bytes,
            Self::Increase(size) => current_bytes.checked_add(size.bytes).unwrap_or(size.bytes),
        }
    }

    /// What to tell the user if the size that they typed for a volume resize was rounded up.
    pub fn note(self) -> Option<String> {
        let (Self::Absolute(size) | Self::Increase(size)) = self;
        size.note()
    }
}

impl FromStr for NewSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim_start().strip_prefix('+') {
            Some(increase) => increase.parse().map(Self::Increase),
            None if text.trim_start().starts_with('-') => Err("to shrink a volume, give its new size".to_owned()),
            None => text.parse().map(Self::Absolute),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_release_0_3_keep_their_meaning() {
        for (power, prefix) in (1..).zip(["k", "M", "g", "T", "P"]) {
            assert_eq!(parse_size(&format!("3{prefix}")), Ok(3 << (10 * power)));
            assert_eq!(parse_size(&format!(" 3 {prefix}iB ")), Ok(3 << (10 * power)));
            assert_eq!(parse_size(&format!("3{prefix}b")), Ok(3 * 1000u64.pow(power)));
            assert_eq!(parse_rate(&format!("3{prefix}b")), Ok(3 * 1000u64.pow(power)));
        }
        assert_eq!(["4096", "007B", "0"].map(parse_size), [Ok(4096), Ok(7), Ok(0)]);
        assert_eq!(parse_size(&u64::MAX.to_string()), Ok(u64::MAX));
    }

    #[test]
    fn sizes_may_have_fractions_and_kubernetes_units() {
        assert_eq!(["10Gi", "1.5T", ".5g"].map(parse_size), [Ok(10 << 30), Ok(3 << 39), Ok(1 << 29)]);
        assert_eq!(["1.1GB", "0.1K"].map(parse_size), [Ok(1_100_000_000), Ok(103)]);
        for bad in ["", ".", "GiB", "1.5", "1,5G", "1.2.3G", "-1", "+1G", "1XiB", "99999PiB", "1 2", "0x10", "1G/s"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rates_are_bytes_per_second() {
        assert_eq!(["100MB/s", "100mb/s", "0.1 GB/sec"].map(parse_rate), [const { Ok(100_000_000) }; 3]);
        assert_eq!(parse_rate("8MiB/s"), Ok(8 << 20));
        for bad in ["100Mb/s", "1Gbit/s", "100Mbps", "1G/h", "1G/", "/s"] {
            assert!(parse_rate(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_volume_size_is_rounded_up_with_a_note() {
        let size: VolumeSize = "10GB".parse().unwrap();
        assert_eq!(size.bytes, 10_000_003_072);
        assert!(size.note().unwrap().starts_with("10000000000 bytes is rounded up to 10000003072 (9.3 GiB)"));
        assert_eq!("1.5G".parse::<VolumeSize>().unwrap().note(), None);
        for bad in ["0", "0G", "10", &u64::MAX.to_string()] {
            assert!(bad.parse::<VolumeSize>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_plus_sign_adds_to_the_current_size() {
        let resized = |text: &str| text.parse::<NewSize>().map(|size| size.resolve(1 << 30));
        assert_eq!(["+5G", "5G", "+1MB"].map(resized), [Ok(6 << 30), Ok(5 << 30), Ok((1 << 30) + 1_003_520)]);
        assert!(resized("-5G").is_err() && resized("++5G").is_err() && resized("+0").is_err());
    }
}
