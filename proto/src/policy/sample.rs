//! The size of an audit's sample.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The size of an audit's sample. It is written as `20` or `1%`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Sample {
    /// A number of recordings.
    Count(usize),
    /// A percentage of the selected recordings.
    Percent(f64),
}

/// The error for text that is not a [`Sample`].
#[derive(Debug, thiserror::Error)]
#[error("expected a number like 20 or a percentage like 1%, greater than zero")]
pub struct InvalidSample;

impl Sample {
    /// Returns the sample size for `total` recordings. The size is at least 1.
    pub fn size(self, total: usize) -> usize {
        let count = match self {
            Sample::Count(count) => count,
            Sample::Percent(percent) => (total as f64 * percent / 100.0).ceil() as usize,
        };
        count.clamp(1, total.max(1))
    }
}

impl FromStr for Sample {
    type Err = InvalidSample;

    fn from_str(text: &str) -> Result<Sample, InvalidSample> {
        let number = text.strip_suffix('%').unwrap_or(text).parse::<f64>().ok();
        match number.filter(|number| *number > 0.0 && number.is_finite()) {
            Some(percent) if text.ends_with('%') => Ok(Sample::Percent(percent)),
            Some(count) if count.fract() == 0.0 => Ok(Sample::Count(count as usize)),
            _ => Err(InvalidSample),
        }
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Sample::Count(count) => write!(f, "{count}"),
            Sample::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

impl TryFrom<String> for Sample {
    type Error = InvalidSample;

    fn try_from(text: String) -> Result<Sample, InvalidSample> {
        text.parse()
    }
}

impl From<Sample> for String {
    fn from(sample: Sample) -> String {
        sample.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_size_is_between_one_and_the_total() {
        for (sample, all, expected) in
            [("1%", 1000, 10), ("1%", 20, 1), ("150%", 7, 7), ("5", 3, 3), ("5", 30, 5)]
        {
            assert_eq!(
                sample.parse::<Sample>().map(|sample| sample.size(all)).ok(),
                Some(expected),
                "{sample} of {all}"
            );
        }
        assert!(["", "%", "-1%", "0", "x"].iter().all(|bad| bad.parse::<Sample>().is_err()));
    }
}
