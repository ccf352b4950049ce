//! Formats durations, sizes and times in units that people read.

use heddle_link::clock::unix_ms;

/// The units of durations, longest first, with their lengths in seconds.
const TIME_UNITS: [(&str, u64); 5] = [("y", 365 * 86_400), ("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)];
const SIZE_UNITS: [(&str, u64); 5] =
    [("T", 1 << 40), ("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10), ("", 1)];

/// Formats a number exactly, in the largest of `units` that divides it.
fn in_units(number: u64, units: &[(&str, u64)]) -> String {
    let (unit, size) = units.iter().find(|(_, size)| number % size == 0).unwrap_or(&("", 1));
    format!("{}{unit}", number / size)
}

/// Formats a size exactly, as the command line accepts it.
pub(super) fn size(bytes: u64) -> String {
    in_units(bytes, &SIZE_UNITS)
}

/// Formats a duration exactly, as the command line accepts it.
pub fn duration(seconds: u64) -> String {
    if seconds == 0 { "0s".into() } else { in_units(seconds, &TIME_UNITS) }
}

/// Formats a duration in the largest unit of which it has at least two, rounded to the nearest.
pub(super) fn roughly(ms: u64) -> String {
    let (unit, size) = TIME_UNITS.into_iter().find(|(_, size)| ms / 1000 >= 2 * size).unwrap_or(("s", 1));
    format!("{}{unit}", (ms / 500 + size) / (2 * size))
}

pub(super) fn ago(at_unix_ms: u64) -> String {
    format!("{} ago", roughly(unix_ms().saturating_sub(at_unix_ms)))
}

pub(super) fn time_until(at_unix_ms: u64) -> String {
    match at_unix_ms.saturating_sub(unix_ms()) {
        0..500 => "now".into(),
        ms => format!("in {}", roughly(ms)),
    }
}
