//! A decimal number with a unit, in exact integer arithmetic: `1.1GB` is 1,100,000,000 bytes and not one more.

/// A number and the unit that follows it, such as `1.5GB`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Term<'a> {
    /// The numeric part of a size or duration, as the user typed it.
    pub(super) number: &'a str,
    /// The unit of a size or duration, as the user typed it; empty for a bare number.
    pub(super) unit: &'a str,
    /// The decimal number that the user typed is exactly `digits / scale`.
    digits: u128,
    scale: u128,
}

impl<'a> Term<'a> {
    /// Splits off the number and unit at the start of `text`, and returns them with the rest of the text.
    pub(super) fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let (number, rest) = split_while(text.trim_start(), |c| c.is_ascii_digit() || c == '.');
        let (unit, rest) = split_while(rest.trim_start(), char::is_alphabetic);
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = format!("{whole}{fraction}").parse().ok()?;
        let scale = 10u128.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        Some((Self { number, unit, digits, scale }, rest.trim_start()))
    }

    pub(super) fn is_whole(self) -> bool {
        self.digits.is_multiple_of(self.scale)
    }

    /// Multiplies the decimal number that the user typed by `factor`, rounding up.
    pub(super) fn times(self, factor: u64) -> Option<u128> {
        Some(self.digits.checked_mul(factor.into())?.div_ceil(self.scale))
    }
}

fn split_while(text: &str, belongs: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()))
}
