//! Parsers for sizes, counts and durations. Command-line options and selectors share them.
//!
//! | quantity | examples | units |
//! |---|---|---|
//! | size | `64M`, `128MiB`, `0.5G` | `K`, `M`, `G`, `T` are powers of 1024; `B` or `iB` may follow |
//! | count | `400M`, `1.5G`, `20_000`, `20,000` | `K`, `M`, `G`, `T` are powers of 1000 |
//! | duration | `90s`, `30m`, `7d`, `2y` | `s`, `m` or `min`, `h`, `d`, `w`, `y` (365 days); seconds by default |
//!
//! The units of sizes and counts are case-insensitive. The units of durations are lower case.

use std::time::Duration;

/// The unit prefixes of sizes and counts, in ascending order.
const PREFIXES: [char; 4] = ['k', 'm', 'g', 't'];
/// The maximum number of digits after the decimal point.
const FRACTION_DIGITS_MAX: usize = 18;
const DAY_SECONDS: u64 = 86_400;
/// The units of durations, with their lengths in seconds.
const DURATION_UNITS: [(&str, u64); 7] = [
    ("s", 1),
    ("m", 60),
    ("min", 60),
    ("h", 3600),
    ("d", DAY_SECONDS),
    ("w", 7 * DAY_SECONDS),
    ("y", 365 * DAY_SECONDS),
];

/// An error from parsing a size, a count or a duration. Each variant holds the rejected text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnitError {
    /// The text is not a size.
    #[error("{0:?} is not a size like 64M, 128MiB or 0.5G")]
    InvalidSize(String),
    /// The text is not a count.
    #[error("{0:?} is not a count like 20000000 or 400M")]
    InvalidCount(String),
    /// The text is not a duration.
    #[error("{0:?} is not a duration like 90s, 30m, 12h, 7d, 4w or 2y")]
    InvalidDuration(String),
    /// The text is well formed, but its value does not fit in 64 bits.
    #[error("{0:?} is too large")]
    TooLarge(String),
}

/// Parses a size such as `64M`, `128MiB` or `0.5G`, and returns it in bytes.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    let lower = text.to_ascii_lowercase();
    let number = lower.strip_suffix("ib").or_else(|| lower.strip_suffix('b')).unwrap_or(&lower);
    let number = Decimal::parse(number).ok_or_else(|| UnitError::InvalidSize(text.into()))?;
    number.value(1024).ok_or_else(|| UnitError::TooLarge(text.into()))
}

/// Parses a count such as `20000000`, `20_000_000`, `20,000,000`, `400M` or `1.5G`.
pub fn parse_count(text: &str) -> Result<u64, UnitError> {
    // A comma must separate thousands, so that a decimal comma as in 1,5G is not read as 15G.
    let is_grouped = text.split(',').skip(1).all(|group| group.len() == 3 && group.parse::<u16>().is_ok());
    let number = Decimal::parse(&text.to_ascii_lowercase().replace(',', "_")).filter(|_| is_grouped);
    let number = number.ok_or_else(|| UnitError::InvalidCount(text.into()))?;
    number.value(1000).ok_or_else(|| UnitError::TooLarge(text.into()))
}

/// Parses a duration such as `90s`, `30m` or `2y`. A number without a unit is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    let (number, unit_seconds) = DURATION_UNITS
        .iter()
        .find_map(|(unit, seconds)| Some((text.strip_suffix(unit)?, *seconds)))
        .unwrap_or((text, 1));
    let digits = number.strip_prefix('+').unwrap_or(number);
    if !is_digits(digits) {
        return Err(UnitError::InvalidDuration(text.into()));
    }
    let seconds = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(unit_seconds));
    seconds.map(Duration::from_secs).ok_or_else(|| UnitError::TooLarge(text.into()))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// A decimal number with an optional multiplier such as `k` or `m`. It keeps the digits as text to avoid
/// floating-point rounding.
struct Decimal {
    whole: String,
    fraction: String,
    /// The exponent of the multiplier: 0 without a multiplier, 1 for `k`, 2 for `m`, and so on.
    exponent: u32,
}

impl Decimal {
    /// Parses a lower-case number such as `20_000` or `1.5g`. Underscores may separate digits. A decimal
    /// point is allowed only if a multiplier (`k`, `m`, `g` or `t`) follows the number.
    fn parse(text: &str) -> Option<Decimal> {
        let (number, exponent) = PREFIXES
            .into_iter()
            .zip(1..)
            .find_map(|(prefix, exponent)| Some((text.strip_suffix(prefix)?, exponent)))
            .unwrap_or((text, 0));
        let number = number.trim_end();
        if number.starts_with('_') || (number.contains('.') && exponent == 0) {
            return None;
        }
        let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
        let whole = whole.replace('_', "");
        let fraction = fraction.replace('_', "");
        let is_valid = is_digits(&whole) && is_digits(&fraction) && fraction.len() <= FRACTION_DIGITS_MAX;
        is_valid.then_some(Decimal { whole, fraction, exponent })
    }

    /// Returns the value, rounded down, or `None` if it overflows. `base` is the value of `k`: 1000 or 1024.
    fn value(&self, base: u128) -> Option<u64> {
        let scale = |digits: &str| digits.parse::<u128>().ok()?.checked_mul(base.pow(self.exponent));
        let fraction = scale(&self.fraction)? / 10u128.pow(self.fraction.len() as u32);
        u64::try_from(scale(&self.whole)?.checked_add(fraction)?).ok()
    }
}

/// Formats a number with thousands separators: `1234567` becomes `1,234,567`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i) % 3 == 0 {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_powers_of_1024() {
        for text in
            ["128M", "128m", "128MB", "128MiB", "128 MiB", "0.125G", "134217728", "131072k", "134_217_728"]
        {
            assert_eq!(parse_size(text), Ok(128 << 20), "{text}");
        }
        for (text, bytes) in [("0", 0), ("7B", 7), ("1T", 1 << 40), ("0.5G", 1 << 29)] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn rejects_invalid_sizes() {
        for text in ["", "M", "x", "-1", "1.5", "1e3", "1..5G", "12Q", "1.", ".5G", "1,5G", "_", "_1", "5é"]
        {
            let error = parse_size(text).unwrap_err();
            assert!(error.to_string().contains(&format!("{text:?}")), "{error}");
            assert_eq!(error, UnitError::InvalidSize(text.into()));
        }
    }

    #[test]
    fn counts_use_powers_of_1000() {
        for (text, count) in [
            ("7", 7),
            ("1M", 1_000_000),
            ("400m", 400_000_000),
            ("1.5G", 1_500_000_000),
            ("20_000", 20_000),
            ("6,896,889", 6_896_889),
            ("0.001k", 1),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_count(text), Ok(count), "{text}");
        }
        for text in ["", "400MiB", "1.5", "1,50G", "1,5", "-1"] {
            assert_eq!(parse_count(text), Err(UnitError::InvalidCount(text.into())));
        }
    }

    #[test]
    fn durations_default_to_seconds() {
        for (text, seconds) in [
            ("0s", 0),
            ("90s", 90),
            ("90", 90),
            ("+90", 90),
            ("30m", 1800),
            ("30min", 1800),
            ("1h", 3600),
            ("7d", 604_800),
            ("1w", 604_800),
            ("2y", 63_072_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "h", "1.5h", "-1s", "10M", "5ms", "1h30m"] {
            assert_eq!(parse_duration(text), Err(UnitError::InvalidDuration(text.into())));
        }
    }

    #[test]
    fn reports_overflow() {
        let too_large = |text: &str| Some(UnitError::TooLarge(text.into()));
        assert_eq!(parse_size("99999999T").err(), too_large("99999999T"));
        assert_eq!(parse_count("18446744073709551616").err(), too_large("18446744073709551616"));
        for text in ["99999999999999999999d", "999999999999y"] {
            assert_eq!(parse_duration(text).err(), too_large(text));
        }
    }
}
