//! Dates and times of day. Without a zone they are in UTC, like every time that the product prints.

use std::{str::FromStr, time::Duration};

use time::{Date, Month};

use super::parse_duration;

const DAY_MS: i64 = 86_400_000;

/// The start of a period that ends now, as a user gives it: a duration, a date or a day.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Since {
    /// The period that the user asked for starts this long before now.
    Ago(Duration),
    /// The period that the user asked for starts at this time, in milliseconds since 1970.
    Date(u64),
    /// The period that the user asked for starts at midnight UTC, this many days before today.
    Midnight(u64),
}

impl Since {
    /// Returns the start of the period that the user asked for, in milliseconds since 1970.
    pub fn resolve(self, now_ms: u64) -> u64 {
        match self {
            Self::Ago(duration) => now_ms.saturating_sub(duration.as_millis().try_into().unwrap_or(u64::MAX)),
            Self::Date(ms) => ms,
            Self::Midnight(days) => (now_ms / DAY_MS as u64).saturating_sub(days) * DAY_MS as u64,
        }
    }
}

impl FromStr for Since {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.trim().to_ascii_lowercase().as_str() {
            "today" => Ok(Self::Midnight(0)),
            "yesterday" => Ok(Self::Midnight(1)),
            text if text.contains('-') => parse_date(text).map(Self::Date),
            text => parse_duration(text.strip_suffix(" ago").unwrap_or(text)).map(Self::Ago).map_err(|_| {
                "write a time like 2h or 1d12h, a date like 2026-03-01 or 2026-03-01T14:30, or `yesterday`".to_owned()
            }),
        }
    }
}

/// Milliseconds since 1970 from `2026-03-01`, `2026-03-01 14:30` or RFC 3339.
///
/// # Errors
/// If the text is invalid; the message shows the accepted forms.
pub fn parse_date(text: &str) -> Result<u64, String> {
    milliseconds(&text.trim().to_ascii_uppercase()).ok_or_else(|| {
        "a date must be a valid day from 1970 on, like 2026-03-01, 2026-03-01T14:30 or 2026-03-01T14:30:00+01:00"
            .to_owned()
    })
}

fn milliseconds(text: &str) -> Option<u64> {
    let text = text.strip_suffix("UTC").or(text.strip_suffix('Z')).unwrap_or(text).trim_end();
    let (date, time) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let (time, offset) = time.split_at(time.find(['+', '-']).unwrap_or(time.len()));
    u64::try_from(midnight_ms(date)? + time_of_day_ms(time.trim())? - offset_ms(offset)?).ok()
}

fn midnight_ms(date: &str) -> Option<i64> {
    let [year, month, day] = date.split('-').collect::<Vec<_>>()[..] else { return None };
    let year = field(year, 9_999)?;
    let month = field(month, 12)?;
    let day = field(day, 31)?;
    let month = Month::try_from(u8::try_from(month).ok()?).ok()?;
    let date = Date::from_calendar_date(i32::try_from(year).ok()?, month, u8::try_from(day).ok()?).ok()?;
    (year >= 1970).then(|| date.midnight().assume_utc().unix_timestamp() * 1_000)
}

fn time_of_day_ms(time: &str) -> Option<i64> {
    let (hour, rest) = time.split_once(':')?;
    let (minute, second) = rest.split_once(':').unwrap_or((rest, "0"));
    let (second, fraction) = second.split_once('.').unwrap_or((second, "0"));
    field(fraction, i64::MAX)?;
    let ms = field(&format!("{fraction:0<3.3}"), 999)?;
    Some(((field(hour, 23)? * 60 + field(minute, 59)?) * 60 + field(second, 60)?) * 1_000 + ms)
}

/// Parses a time zone offset: `+01:00`, `-0530`, `+01`, or nothing.
fn offset_ms(offset: &str) -> Option<i64> {
    let Some((sign, digits)) = offset.split_at_checked(1) else { return Some(0) };
    let (hours, minutes) = digits.split_once(':').or(digits.split_at_checked(2))?;
    let minutes = field(hours, 23)? * 60 + if minutes.is_empty() { 0 } else { field(minutes, 59)? };
    Some(minutes * if sign == "-" { -60_000 } else { 60_000 })
}

fn field(digits: &str, max: i64) -> Option<i64> {
    digits.parse().ok().filter(|value| *value <= max && digits.bytes().all(|digit| digit.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::rfc3339;

    #[test]
    fn every_printed_time_parses_back() {
        for ms in (0..5_000_000_000_000).step_by(86_399_977 * 5) {
            assert_eq!(parse_date(&rfc3339(ms)), Ok(ms));
        }
    }

    #[test]
    fn time_and_zone_are_optional() {
        for (text, time) in [
            ("2024-02-29", "2024-02-29T00:00:00.000Z"),
            ("2026-3-1 9:05", "2026-03-01T09:05:00.000Z"),
            ("2026-03-01 14:30:07.5 UTC", "2026-03-01T14:30:07.500Z"),
            ("2026-03-01t00:30:00.123456789+01:00", "2026-02-28T23:30:00.123Z"),
            ("2026-03-01 14:30 -0530", "2026-03-01T20:00:00.000Z"),
        ] {
            assert_eq!(rfc3339(parse_date(text).unwrap()), time);
        }
        for bad in ["2026-02-29", "2026-13-01", "2026-00-10", "01-03-2026", "26-03-01", "2026-03", "2026-03-01T24:00"] {
            assert!(parse_date(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn since_is_a_duration_or_a_date() {
        let now = parse_date("2026-03-02T10:00").unwrap();
        let since = |text: &str| text.parse::<Since>().unwrap().resolve(now);
        let expected = parse_date("2026-03-01").unwrap();
        assert_eq!(["1d10h", "34 hours ago", "122400", "2026-03-01", "Yesterday"].map(since), [expected; 5]);
        assert!("soon".parse::<Since>().is_err());
    }
}
