//! Parses and compares QEMU's version numbers.

use heddle_proto::qemu::FIRST_DEVELOPMENT_MICRO;
use std::ops::Range;

/// The major and minor number of a release.
pub(super) type Release = (u32, u32);

/// The minor number of the last release of a year.
const LAST_MINOR: u32 = 2;
/// The text before the number of the log's format, as in `11.1.50+log.e0200e`.
const LOG: &str = "+log.";

/// The version of a QEMU. A recording appends the number of its log's format if the version alone does not tell it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    release: Release,
    is_development: bool,
    log: Option<u32>,
}

impl Version {
    /// Parses a version such as `7.2.22`, and ignores a vendor's suffix. Text without a number counts as 0.0.
    pub fn parse(text: &str) -> Version {
        let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
        let mut numbers = numbers.split('.').map(|number| number.parse().unwrap_or(0));
        let mut next = || numbers.next().unwrap_or(0);
        let log = text.split_once(LOG).and_then(|(_, rest)| rest.split('+').next());
        Version {
            release: (next(), next()),
            is_development: next() >= FIRST_DEVELOPMENT_MICRO,
            log: log.and_then(|digits| u32::from_str_radix(digits, 16).ok()),
        }
    }

    /// Appends the number in a log's header to the version `text`.
    pub fn with_log(text: &str, number: u32) -> String {
        format!("{text}{LOG}{number:x}")
    }

    pub(super) fn is_development(self) -> bool {
        self.is_development
    }

    /// Returns the number that [`Version::with_log`] has appended.
    pub fn log(self) -> Option<u32> {
        self.log
    }

    /// Returns whether the version is among `releases`. A development build may behave like the release before or after it, so
    /// it counts as both.
    pub(super) fn is_in(self, releases: &Range<Release>) -> bool {
        let (major, minor) = self.release;
        let next = if minor < LAST_MINOR { (major, minor + 1) } else { (major.saturating_add(1), 0) };
        releases.contains(&self.release) || (self.is_development && releases.contains(&next))
    }
}
