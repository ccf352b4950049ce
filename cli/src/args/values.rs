//! Parsers for option values. They build on the size, count and duration parsers of [`heddle_proto::units`],
//! and add limits.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use heddle_node::delivery::writer::KeepLength;
use heddle_node::guest::{InvalidPattern, Masks};
use heddle_proto::manifest::Sleep;
use heddle_proto::query::{InvalidMemory, MemoryBase, MemoryRef, parse_number};
use heddle_proto::report::Reproducer;
use heddle_proto::units::{self, UnitError};
use heddle_proto::verdict::Comparison;
use heddle_replay_engine::machine::MachineVersion;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Guest RAM is a multiple of this many bytes.
const GUEST_MEMORY_STEP: u64 = 2 << 20;
const GUEST_MEMORY_MAX: u64 = 4 << 30;
/// The maximum number of bytes that `heddle state --memory` prints.
pub const MEMORY_RANGE_MAX: u64 = 1 << 20;

/// An invalid option value. clap prints the option and the value before this message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The value is not a size, a count or a duration.
    #[error(transparent)]
    Unit(#[from] UnitError),
    /// The value has the wrong form or is out of range. The string describes the expected form, for the error
    /// message.
    #[error("expected {0}")]
    Expected(&'static str),
    /// A retention period was given as a small number without a unit, which is probably not meant as seconds.
    #[error("{0} has no unit: write {0}d for days, or {0}s for seconds")]
    MissingUnit(u64),
    /// The value is not a version of the built-in machine.
    #[error("expected a machine version from 1 to {}", MachineVersion::NEWEST.number())]
    UnknownMachine,
    /// The value names no range of memory.
    #[error(transparent)]
    Memory(#[from] InvalidMemory),
    /// The length of a memory range is too large.
    #[error("LEN must be from 1 to {MEMORY_RANGE_MAX} bytes")]
    MemoryRangeLength,
}

/// Parses a duration and returns it in seconds.
pub fn seconds(text: &str) -> Result<u64, UnitError> {
    units::parse_duration(text).map(|duration| duration.as_secs())
}

/// Parses a duration that is not zero, and returns it in seconds.
pub fn nonzero_seconds(text: &str) -> Result<u32, ValueError> {
    match u32::try_from(seconds(text)?) {
        Ok(0) => Err(ValueError::Expected("at least 1 second")),
        Ok(seconds) => Ok(seconds),
        Err(_) => Err(UnitError::TooLarge(text.into()).into()),
    }
}

/// Parses a size that is not zero, and returns it in bytes.
pub fn nonzero_size(text: &str) -> Result<u64, ValueError> {
    match units::parse_size(text)? {
        0 => Err(ValueError::Expected("at least 1 byte")),
        bytes => Ok(bytes),
    }
}

/// Parses the number of instructions after each of which a hunt compares registers.
pub fn hunt_budget(text: &str) -> Result<u32, ValueError> {
    let budget = nonzero_count(text)?.try_into().ok().filter(|budget| *budget < Reproducer::REQUEST_BIT);
    budget.ok_or(ValueError::Expected("at most 2G"))
}

/// Parses a count that is not zero.
pub fn nonzero_count(text: &str) -> Result<u64, ValueError> {
    match units::parse_count(text)? {
        0 => Err(ValueError::Expected("at least 1")),
        count => Ok(count),
    }
}

/// Checks that a value is a regular expression for `rerun --ignore`.
pub fn regex(text: &str) -> Result<String, InvalidPattern> {
    Masks::new(&[text.into()]).map(|_| text.into())
}

/// Parses the size of guest RAM, with the same bounds as in a recording.
pub fn guest_memory(text: &str) -> Result<u64, ValueError> {
    let bytes = units::parse_size(text)?;
    let is_valid = bytes % GUEST_MEMORY_STEP == 0 && (GUEST_MEMORY_STEP..=GUEST_MEMORY_MAX).contains(&bytes);
    is_valid.then_some(bytes).ok_or(ValueError::Expected("a multiple of 2M, from 2M to 4G"))
}

/// Parses a retention period. Refuses a small number without a unit, because a user who writes 30 does not mean
/// seconds.
pub fn retention(text: &str) -> Result<Duration, ValueError> {
    match text.parse::<u64>() {
        Ok(number @ 1..3600) => Err(ValueError::MissingUnit(number)),
        _ => Ok(units::parse_duration(text)?),
    }
}

/// Parses a period after which data is deleted. Refuses the two ways to write seconds or minutes while meaning days or
/// months.
pub fn unambiguous_seconds(text: &str) -> Result<u64, ValueError> {
    match (text.parse::<u64>(), units::parse_duration(text)?.as_secs()) {
        (Ok(number @ 1..), _) => Err(ValueError::MissingUnit(number)),
        (_, 1..) if text.ends_with('m') => {
            Err(ValueError::Expected("another unit than m: write 30d for a month, or 1min for a minute"))
        }
        (_, seconds) => Ok(seconds),
    }
}

/// Parses the value of `--keep-last`. The unit selects the quantity: `10m` is a duration, `10MB` is a size, and
/// `10M` is a number of instructions.
pub fn keep_last(text: &str) -> Result<KeepLength, ValueError> {
    let length = match text.chars().next_back() {
        Some('s' | 'm' | 'h' | 'd' | 'w' | 'y') => units::parse_duration(text).ok().map(KeepLength::Time),
        Some('B' | 'b') => units::parse_size(text).ok().map(KeepLength::Bytes),
        Some('A'..='Z') => units::parse_count(text).ok().map(KeepLength::Instructions),
        _ => None,
    };
    match length {
        None => {
            Err(ValueError::Expected("a duration like 10m, a size like 2GB or an instruction count like 20G"))
        }
        Some(KeepLength::Time(Duration::ZERO) | KeepLength::Instructions(0) | KeepLength::Bytes(0)) => {
            Err(ValueError::Expected("a length greater than zero"))
        }
        Some(length) => Ok(length),
    }
}

/// Parses a version of the built-in machine.
pub fn machine_version(text: &str) -> Result<MachineVersion, ValueError> {
    text.parse().ok().and_then(MachineVersion::new).ok_or(ValueError::UnknownMachine)
}

/// Returns the parser of `--sleep`.
pub fn sleep() -> impl TypedValueParser<Value = Sleep> {
    PossibleValuesParser::new(["on", "off"]).map(|mode| if mode == "off" { Sleep::Off } else { Sleep::On })
}

/// Returns the parser of a name in `--waive`.
pub fn comparison() -> impl TypedValueParser<Value = Comparison> {
    PossibleValuesParser::new(Comparison::ALL.map(Comparison::name)).map(|name| {
        let named = Comparison::ALL.into_iter().find(|comparison| comparison.name() == name);
        named.expect("clap accepts only the names of comparisons")
    })
}

/// Parses the number of bytes in each line of a signature file.
pub fn signature_granularity(text: &str) -> Result<usize, ValueError> {
    text.parse().ok().filter(|bytes| [4, 8, 16].contains(bytes)).ok_or(ValueError::Expected("4, 8 or 16"))
}

/// Parses a replica id, or derives it from the name of a StatefulSet's pod: `store-0` is replica 1.
pub fn replica_id(text: &str) -> Result<u64, ValueError> {
    let id = match text.rsplit_once('-') {
        Some((_, ordinal)) => ordinal.parse().ok().and_then(|ordinal: u64| ordinal.checked_add(1)),
        None => text.parse().ok(),
    };
    id.ok_or(ValueError::Expected("a number of at least 1, or a pod name such as store-0"))
}

/// Parses the name of a recovery.
pub fn recovery_name(text: &str) -> Result<String, ValueError> {
    (1..=64).contains(&text.len()).then(|| text.into()).ok_or(ValueError::Expected("a name of 1 to 64 bytes"))
}

/// Parses the value of `get --sort`. Maps `last-verified` to the old name `last-proved`, which the command
/// still uses internally.
pub fn sort_field(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(if text == "last-verified" { "last-proved" } else { text }.into())
}

/// The long help of the options that take a [`PositionArg`].
macro_rules! position_help {
    ($summary:literal) => {
        concat!(
            $summary,
            ".\n\nPOSITION is an instruction count (400M), a distance from the end (end, end-1M), a time on the \
             guest's clock (7.5s, 20ms), the first call of a function (start_kernel), the first execution of a source \
             line (uart.c:88), or the moment when the console prints some text ('text:Run /init')."
        )
    };
}
pub(super) use position_help;

/// A position in a recording, as the user wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PositionArg {
    /// The number of instructions since power-on.
    Icount(u64),
    /// The number of instructions before the end of the recording.
    End(u64),
    /// The time since power-on, on the guest's clock.
    Clock(Duration),
    /// The moment when the console has just printed this text.
    Text(String),
    /// The first call of this function.
    Function(String),
}

/// Parses `FROM=TO`.
pub fn path_map(text: &str) -> Result<(std::path::PathBuf, std::path::PathBuf), ValueError> {
    let paths = text.split_once('=').filter(|(from, to)| !from.is_empty() && !to.is_empty());
    paths
        .map(|(from, to)| (from.into(), to.into()))
        .ok_or(ValueError::Expected("two directories, as in /build=src"))
}

impl FromStr for PositionArg {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<PositionArg, ValueError> {
        match text.strip_prefix("text:") {
            Some("") => return Err(ValueError::Expected("the text to search for after \"text:\"")),
            Some(wanted) => return Ok(PositionArg::Text(wanted.into())),
            None => {}
        }
        if text == "end" {
            return Ok(PositionArg::End(0));
        }
        if let Some(count) = text.strip_prefix("end-") {
            return Ok(PositionArg::End(units::parse_count(count)?));
        }
        if text.starts_with("end+") || text.starts_with("end ") {
            return Err(ValueError::Expected("end, or a distance from the end like end-1M"));
        }
        if text.starts_with(|c: char| c.is_alphabetic() || "_<".contains(c))
            || heddle_proto::query::split_file(text).is_some()
            || heddle_proto::query::split_line(text).is_some()
        {
            return Ok(PositionArg::Function(text.into()));
        }
        // Try "s" last, because it is a suffix of the other units.
        for (unit, nanos) in [("ms", 1_000_000), ("us", 1_000), ("s", 1_000_000_000)] {
            if let Some(Ok(number)) = text.strip_suffix(unit).map(|number| number.trim_end().parse::<f64>()) {
                return Duration::try_from_secs_f64(number * f64::from(nanos) / 1e9)
                    .map(PositionArg::Clock)
                    .map_err(|_| ValueError::Expected("a time on the guest's clock like 7.5s or 20ms"));
            }
        }
        units::parse_count(text)
            .map(PositionArg::Icount)
            .map_err(|_| ValueError::Expected("a position like 400M, end-1M, 7.5s, main or 'text:Run /init'"))
    }
}

impl fmt::Display for PositionArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PositionArg::Icount(icount) => write!(f, "{icount}"),
            PositionArg::End(0) => write!(f, "end"),
            PositionArg::End(offset) => write!(f, "end-{offset}"),
            PositionArg::Clock(clock) => write!(f, "{}s", clock.as_secs_f64()),
            PositionArg::Text(text) => write!(f, "text:{text}"),
            PositionArg::Function(name) => f.write_str(name),
        }
    }
}

/// Parses the value of `state --memory`.
pub fn memory_to_print(text: &str) -> Result<MemoryRef, ValueError> {
    match text.parse()? {
        MemoryRef { base: MemoryBase::Address(_), bytes: None, .. } => {
            Err(ValueError::Expected("ADDR:LEN, such as 0x80000000:256"))
        }
        MemoryRef { bytes: Some(bytes), .. } if bytes > MEMORY_RANGE_MAX => {
            Err(ValueError::MemoryRangeLength)
        }
        memory => Ok(memory),
    }
}

/// Parses a 64-bit number that may be negative or hexadecimal.
pub fn signed_number(text: &str) -> Result<i128, ValueError> {
    let (sign, digits) = text.strip_prefix('-').map_or((1, text), |digits| (-1, digits));
    let number = parse_number(digits)
        .map(|number| sign * i128::from(number))
        .filter(|number| *number >= i64::MIN.into());
    number.ok_or(ValueError::Expected("a 64-bit number, such as 42, -1 or 0xdead"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_last_distinguishes_durations_sizes_and_counts() {
        for (text, expected) in [
            ("10m", KeepLength::Time(Duration::from_secs(600))),
            ("2y", KeepLength::Time(Duration::from_secs(63_072_000))),
            ("10MB", KeepLength::Bytes(10 << 20)),
            ("2GB", KeepLength::Bytes(2 << 30)),
            ("10M", KeepLength::Instructions(10_000_000)),
            ("2G", KeepLength::Instructions(2_000_000_000)),
        ] {
            assert_eq!(keep_last(text), Ok(expected), "{text}");
        }
        for text in ["", "10", "0s", "0M", "1.5h", "m", "10min", "5k"] {
            assert!(keep_last(text).is_err(), "{text}");
        }
    }

    #[test]
    fn short_retention_periods_need_a_unit() {
        assert!(retention("30").is_err_and(|error| error.to_string().contains("30d")));
        assert_eq!(
            ["30s", "86400", "2y"].map(retention),
            [30, 86_400, 63_072_000].map(|seconds| Ok(Duration::from_secs(seconds)))
        );
    }

    #[test]
    fn guest_timeouts_are_positive_and_fit_in_32_bits() {
        assert_eq!(["90", "2m", "4294967295"].map(nonzero_seconds), [90, 120, u32::MAX].map(Ok));
        assert!(["0", "0m", "4294967296", "200y"].iter().all(|text| nonzero_seconds(text).is_err()));
    }

    #[test]
    fn parses_every_form_of_position() {
        let positions = [
            ("123", PositionArg::Icount(123)),
            ("1.5M", PositionArg::Icount(1_500_000)),
            ("end", PositionArg::End(0)),
            ("end-1M", PositionArg::End(1_000_000)),
            ("7.5s", PositionArg::Clock(Duration::from_millis(7500))),
            ("20ms", PositionArg::Clock(Duration::from_millis(20))),
            ("text:Run /init", PositionArg::Text("Run /init".into())),
            ("start_kernel", PositionArg::Function("start_kernel".into())),
            ("8250.c:88", PositionArg::Function("8250.c:88".into())),
            ("ending", PositionArg::Function("ending".into())),
        ];
        for (text, expected) in positions {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for text in ["", "end-soon", "end+1", "text:", "-1s", "1soon", "1e40s"] {
            assert!(text.parse::<PositionArg>().is_err(), "{text}");
        }
    }
}
