//! Rewrites clap's errors for invalid numbers, which only repeat the standard library's "invalid digit found in
//! string" or a Rust range such as `1..=4294967295`.

use clap::error::{ContextKind, Error, ErrorKind};
use std::error::Error as _;
use std::num::{IntErrorKind, ParseFloatError, ParseIntError};

/// Additional advice for the options whose usage text contains the first string.
const HINTS: [(&str, &str); 5] = [
    ("--priority", ", such as 10 or -5; higher priorities run first"),
    ("<MIB>", " of MiB, without a unit"),
    ("<MS>", " of milliseconds, without a unit"),
    ("<DAYS>", " of days, without a unit"),
    ("<COUNT>", ", without a sign or a unit"),
];

/// Returns an error that says which numbers the option accepts. Returns any other error unchanged.
pub fn explain(error: Error) -> Error {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let message = || {
        let option = context(ContextKind::InvalidArg)?;
        let value = context(ContextKind::InvalidValue)?;
        let problem = describe(error.source()?, &option)?;
        Some(format!(
            "invalid value '{value}' for '{option}': {problem}\n\nFor more information, try '--help'.\n"
        ))
    };
    match message() {
        Some(message) => Error::raw(ErrorKind::ValueValidation, message),
        None => error,
    }
}

fn describe(cause: &(dyn std::error::Error + 'static), option: &str) -> Option<String> {
    if let Some(error) = cause.downcast_ref::<ParseIntError>() {
        let hint = HINTS.iter().find(|(part, _)| option.contains(part)).map_or("", |(_, hint)| hint);
        return Some(match error.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "the number is out of range".into(),
            _ => format!("expected a whole number{hint}"),
        });
    }
    if cause.is::<ParseFloatError>() {
        return Some("expected a number, such as 8 or 0.5".into());
    }
    let text = cause.to_string();
    let (value, range) = text.split_once(" is not in ")?;
    let (min, max) = range.split_once("..")?;
    let value: i128 = value.parse().ok()?;
    let min: i128 = min.parse().ok()?;
    let max: i128 = max.trim_start_matches('=').parse().ok()?;
    // A maximum this large is the limit of the type, which is not worth mentioning for a value that is too small.
    Some(match value < min && max >= i128::from(i32::MAX) {
        true => format!("expected a number of at least {min}"),
        false => format!("expected a number from {min} to {max}"),
    })
}

#[cfg(test)]
mod tests {
    use crate::args::Args;

    #[test]
    fn says_which_numbers_an_option_accepts() {
        for (line, expected) in [
            ("replay a --priority high", "'--priority <N>': expected a whole number, such as 10 or -5"),
            ("up --data d --lease-ms 5s", "expected a whole number of milliseconds"),
            ("run a --harts 9", "expected a number from 1 to 8"),
            ("get jobs --limit 0", "expected a number of at least 1"),
            ("bench store --seconds long", "expected a number, such as"),
            ("run a --memory 3M", "expected a multiple of 2M"),
        ] {
            let error = Args::parse_checked(["heddle"].into_iter().chain(line.split(' '))).unwrap_err();
            assert!(error.to_string().contains(expected), "{line}: {error}");
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
