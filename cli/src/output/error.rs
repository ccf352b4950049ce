//! Prints errors on standard error: as text, and with `-o json` also as a line of JSON.

use super::eprint_line;
use crate::exit::{ErrorKind, error_kind, exit_code};
use serde::Serialize;
use std::sync::atomic::{AtomicBool, Ordering};

static WANTS_JSON: AtomicBool = AtomicBool::new(false);

/// The JSON form of an error.
#[derive(Serialize)]
struct ErrorView<'a> {
    /// `no-hits` for a query that found nothing, `no-match` for a selector, `no-position` for a position that the guest never
    /// reaches, and `not-found` for a name. The others are `usage`, `diverged`, `corrupt`, `incompatible`, `unavailable`,
    /// `timeout`, `denied`, `interrupted` and `other`.
    kind: ErrorKind,
    /// The text of the error, which may change between releases.
    message: &'a str,
    /// The exit code that the error causes.
    exit_code: u8,
}

/// Makes this process print each error as JSON too.
pub fn enable_json() {
    WANTS_JSON.store(true, Ordering::Relaxed);
}

/// Prints an error that fails the command, or a part of its work.
pub fn print(error: &anyhow::Error) {
    eprint_line(format_args!("heddle: {error:#}"));
    print_json(error);
}

/// Prints only the JSON form of an error, if that is enabled.
pub fn print_json(error: &anyhow::Error) {
    if WANTS_JSON.load(Ordering::Relaxed) {
        let message = &format!("{error:#}");
        let view = ErrorView { kind: error_kind(error), message, exit_code: exit_code(error) };
        eprint_line(serde_json::json!({ "error": view }));
    }
}

/// Returns whether a command line that cannot be parsed asks for JSON.
pub fn asks_for_json(words: &[String]) -> bool {
    let own = words.split(|word| word == "--").next().unwrap_or_default();
    own.iter().any(|word| matches!(word.as_str(), "-ojson" | "-o=json" | "--output=json"))
        || own
            .array_windows()
            .any(|[option, value]| matches!(option.as_str(), "-o" | "--output") && value == "json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_option_of_heddle_asks_for_json() {
        for (line, expected) in [
            ("query --bogus -o json", true),
            ("--output=json query", true),
            ("query json -o name", false),
            ("exec --bogus -- tool -o json", false),
        ] {
            assert_eq!(asks_for_json(&Vec::from_iter(line.split(' ').map(String::from))), expected, "{line}");
        }
    }
}
