//! How much of a recording a batch has compared, if its replay diverged.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

const MILLION: u32 = 1_000_000;

/// The part of a diverging recording that one batch has compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The number of instructions that were compared.
    pub compared_instructions: u64,
    /// The number of instructions in the recording.
    pub instructions: u64,
    /// The most serious reason why the others were not compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gap: Option<Gap>,
    /// Whether the recording passes if all of its findings are accepted.
    pub is_enough: bool,
}

impl Coverage {
    /// Creates the coverage of a batch that must compare the share `required` of each recording.
    pub fn new(compared_instructions: u64, instructions: u64, gap: Option<Gap>, required: Share) -> Coverage {
        let is_enough = gap.is_none_or(|gap| {
            gap.is_waivable()
                && required < Share::ALL
                && Share::of(compared_instructions, instructions) >= required
        });
        Coverage { compared_instructions, instructions, gap, is_enough }
    }
}

/// The reason why instructions were not compared, most serious first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Gap {
    /// A divergence had not been accepted when the batch ran.
    NotAccepted,
    /// The replay after an accepted difference ended without a verdict.
    NoVerdict,
    /// No hunt has located an accepted divergence.
    NotLocated,
    /// A span has more accepted differences than the batch allows restarts.
    RestartLimit,
    /// The candidate could not start from a snapshot directly after an accepted difference, or from that of a span.
    NoSnapshot,
}

impl Gap {
    /// Returns whether a user may choose to pass despite this gap. The other gaps can contain a divergence that a replay has already shown.
    pub fn is_waivable(self) -> bool {
        self > Gap::NoVerdict
    }
}

/// A share of a recording's instructions, in millionths. It is written as a percentage, such as `99.5%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Share(u32);

/// The error for a [`Share`] that is no percentage, or exceeds 100%.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a percentage from 0% to 100%, such as 90% or 99.5%")]
pub struct InvalidShare;

impl Share {
    /// 100%.
    pub const ALL: Share = Share(MILLION);

    /// Returns the share of `part` in `total`. It is rounded down, so that 100% means all.
    pub fn of(part: u64, total: u64) -> Share {
        Share((u128::from(part.min(total)) * u128::from(MILLION) / u128::from(total.max(1))) as u32)
    }

    /// Rounds the share down to a tenth of a percent.
    pub fn in_tenths(self) -> Share {
        Share(self.0 / 1000 * 1000)
    }

    /// Converts the field of a gRPC message.
    pub fn from_wire(ppm: Option<u32>) -> Result<Share, InvalidShare> {
        Some(ppm.map_or(Share::ALL, Share)).filter(|share| *share <= Share::ALL).ok_or(InvalidShare)
    }

    /// Converts the share to the field of a gRPC message.
    pub fn to_wire(self) -> Option<u32> {
        (self != Share::ALL).then_some(self.0)
    }
}

impl Default for Share {
    fn default() -> Share {
        Share::ALL
    }
}

impl FromStr for Share {
    type Err = InvalidShare;

    fn from_str(text: &str) -> Result<Share, InvalidShare> {
        let percent = text.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
        let percent = percent.filter(|percent| (0.0..=100.0).contains(percent)).ok_or(InvalidShare)?;
        Ok(Share((percent * 1e4).round() as u32))
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.0) / 1e4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_needs_a_percent_sign() {
        for text in ["0%", "90%", "99.9%", "99.9999%", "100%"] {
            assert_eq!(text.parse::<Share>().unwrap().to_string(), text);
        }
        for text in ["90", "0.9", "101%", "-1%", "NaN%", "%"] {
            assert_eq!(text.parse::<Share>(), Err(InvalidShare), "{text}");
        }
    }

    #[test]
    fn only_some_gaps_can_be_waived() {
        for (compared, gap, required, expected) in [
            (10_000_000, None, "100%", true),
            (9_999_999, Some(Gap::NoSnapshot), "100%", false),
            (9_000_000, Some(Gap::RestartLimit), "90%", true),
            (8_999_999, Some(Gap::RestartLimit), "90%", false),
            (9_999_999, Some(Gap::NoVerdict), "0%", false),
            (9_999_999, Some(Gap::NotAccepted), "0%", false),
        ] {
            let coverage = Coverage::new(compared, 10_000_000, gap, required.parse().unwrap());
            assert_eq!(coverage.is_enough, expected, "{coverage:?} {required}");
        }
    }
}
