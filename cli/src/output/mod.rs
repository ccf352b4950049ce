//! Prints results: tables for people, and JSON or YAML with the same structure for programs.

pub mod divergence;
pub(crate) mod error;
pub(crate) mod file;
pub(crate) mod links;
pub(crate) mod picture;
pub mod policy;
pub mod progress;
pub mod recovery;
pub(crate) mod replacement;
pub mod source;
pub mod table;
pub(crate) mod units;
pub mod values;

pub use heddle_proto::finding::{escape_controls as plain, shell_quote as quoted};

use crate::args::Format;
use crate::exit::{OK, coded};
use anyhow::Result;
use serde::Serialize;
use std::io::Write;

/// Formats a count and a noun whose plural ends in "s": "1 recording", "2 recordings".
pub fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    plural(count, noun, &format!("{noun}s"))
}

/// Formats a count with the right form of an irregular noun or a phrase: "1 entry", "2 entries".
pub fn plural(count: impl std::fmt::Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}

/// Prints a view as YAML if `format` is YAML, and otherwise as JSON.
pub fn value(format: Format, view: &impl Serialize) -> Result<()> {
    // The conversion sorts the keys, and gives YAML the same structure as JSON.
    let value = &serde_json::to_value(view)?;
    match format {
        Format::Yaml => {
            let text = serde_norway::to_string(value)?;
            line(text.trim_end().to_string())
        }
        _ => line(serde_json::to_string_pretty(value)?),
    }
}

/// Prints a line to standard output. If the reader has closed the pipe, the command ends with exit code 0.
pub fn line(text: String) -> Result<()> {
    let mut out = std::io::stdout().lock();
    exit_on_broken_pipe(writeln!(out, "{text}").and_then(|()| out.flush()).map_err(Into::into))
}

/// Converts a broken pipe in `printed` into an error that ends the command silently with exit code 0.
pub fn exit_on_broken_pipe(printed: Result<()>) -> Result<()> {
    let is_closed = |error: &anyhow::Error| {
        error.downcast_ref::<std::io::Error>().is_some_and(|e| e.kind() == std::io::ErrorKind::BrokenPipe)
    };
    match printed {
        Err(error) if is_closed(&error) => Err(coded(OK, "")),
        done => done,
    }
}

/// Prints a line to standard error and ignores failures. Standard error may be a file on a full disk, which
/// must not stop the command.
pub fn eprint_line(text: impl std::fmt::Display) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

pub use heddle_proto::units::grouped;

/// Formats a size in B, KB or MB, in units of 1000.
pub fn bytes(number: u64) -> String {
    match number {
        0..=9_999 => format!("{number} B"),
        10_000..=9_999_999 => format!("{:.1} KB", number as f64 / 1e3),
        _ => format!("{:.1} MB", number as f64 / 1e6),
    }
}

/// Returns whether `format` is meant for programs. In that case, only the result may go to standard output.
pub fn is_machine_readable(format: Format) -> bool {
    matches!(format, Format::Json | Format::Yaml | Format::Name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_one_is_singular() {
        assert_eq!([0, 1, 2].map(|count| counted(count, "job")), ["0 jobs", "1 job", "2 jobs"]);
        assert_eq!([1, 11].map(|count| plural(count, "entry", "entries")), ["1 entry", "11 entries"]);
    }

    #[test]
    fn escapes_control_characters_and_quotes_for_the_shell() {
        assert_eq!(plain("boot é 1"), "boot é 1");
        assert_eq!(plain("a\x1b[2J\nb"), "a\\u{1b}[2J\\nb");
        assert_eq!(quoted("loom-1"), "loom-1");
        assert_eq!(quoted("a; rm 'b'"), r"'a; rm '\''b'\'''");
        assert_eq!(quoted(""), "''");
    }
}
