//! Turns the words and options of `heddle query` into a search.

use crate::args::{Format, Query};
use crate::exit::{USAGE, coded};
use anyhow::Result;
use heddle_proto::query::race::RaceSearch;
use heddle_proto::query::values::ValueRequest;
use heddle_proto::query::{LAST_HITS_MAX, check_code};
use heddle_proto::question::{Search, Subject};

const QUESTIONS: [&str; 8] = ["writes", "reads", "calls", "line", "syscalls", "traps", "races", "console"];
const EXPECTED: &str = "expected writes MEMORY, reads MEMORY, calls FUNCTION, line FILE:LINE, syscalls [NAMES], traps, \
     races [MEMORY] or console TEXT";

/// Returns the name of the recording, which is empty with a selector, and the search.
pub(super) fn parse(command: &Query, format: Format) -> Result<(&str, Search)> {
    let usage = |text: String| coded(USAGE, text);
    let words = Vec::from_iter(command.words.iter().map(String::as_str));
    let is_question = |word: &&str| QUESTIONS.contains(word);
    let (name, question) = match (&command.selector, &words[..]) {
        (Some(_), [first, second, ..]) if !is_question(first) && is_question(second) => {
            return Err(usage("give either a recording or --selector, not both".into()));
        }
        (None, [first, rest @ ..]) if is_question(first) && !rest.first().is_some_and(is_question) => {
            return Err(usage(format!(
                "name the recording first, as in `heddle query RECORDING {first} ...`"
            )));
        }
        (None, [name, question @ ..]) => (*name, question),
        (_, question) => ("", question),
    };
    let parse_memory =
        |memory: &str| memory.parse().map_err(|error| usage(format!("invalid memory {memory:?}: {error}")));
    let limit = command.limit.or((command.first || command.last).then_some(1));
    let subject = match question {
        [kind @ ("writes" | "reads"), memory] => Subject::Accesses {
            memory: parse_memory(memory)?,
            is_write: *kind == "writes",
            is_physical: command.physical,
            value: command.value,
        },
        [kind @ ("calls" | "line"), name] => {
            check_code(kind, name).map_err(|error| usage(error.to_string()))?;
            Subject::code(name)
        }
        ["syscalls", names @ ..] => Subject::Syscalls(names.join(",")),
        ["traps"] if command.exceptions => Subject::Exceptions,
        ["traps"] => Subject::Traps,
        ["races", memory @ ..] if memory.len() <= 1 => {
            let memory = memory.first().map(|memory| parse_memory(memory)).transpose()?;
            Subject::Races(RaceSearch { memory, is_backward: command.last, limit })
        }
        ["console", ""] => return Err(usage("the console text to search for is empty".into())),
        ["console", text] => Subject::Console(text.to_string()),
        ["console", _, _, ..] => return Err(usage("put the console text in quotes".into())),
        [] => return Err(usage(format!("the question is missing; {EXPECTED}"))),
        _ => return Err(usage(format!("invalid question {:?}; {EXPECTED}", question.join(" ")))),
    };
    if !matches!(subject, Subject::Accesses { .. }) && (command.physical || command.value.is_some()) {
        return Err(usage("--value and --physical apply only to `writes` and `reads`".into()));
    }
    if command.exceptions && question != ["traps"] {
        return Err(usage("--exceptions applies only to `traps`".into()));
    }
    if command.last && limit > Some(LAST_HITS_MAX) {
        return Err(usage(format!("with --last, --limit can be at most {LAST_HITS_MAX}")));
    }
    let values = value_request(command, question[0], format)?;
    let search = match subject {
        // Each race is counted in all spans.
        Subject::Races(_) => Search::all(subject),
        _ => Search { subject, limit, is_backward: command.last, values },
    };
    Ok((name, search))
}

/// Returns the expressions to evaluate at each hit of a question, if there are any.
fn value_request(command: &Query, question: &str, format: Format) -> Result<Option<ValueRequest>> {
    let mut request = ValueRequest::default();
    request.conditions = command.conditions.clone();
    request.process = command.process.clone();
    request.backtrace = command.backtrace;
    let is_explicit =
        request != ValueRequest::default() || !command.print.is_empty() || question == "syscalls";
    if is_explicit && matches!(question, "races" | "console") {
        return Err(coded(
            USAGE,
            format!("--print, --if, --process and --backtrace do not apply to `{question}`"),
        ));
    }
    if command.backtrace && question == "traps" {
        return Err(coded(
            USAGE,
            "--backtrace does not apply to `traps`; use `heddle state --at ICOUNT` for a hit",
        ));
    }
    let shows_defaults = command.print.is_empty() && !command.no_values && format != Format::Name;
    request.print = (!shows_defaults).then(|| command.print.clone());
    Ok((is_explicit || (shows_defaults && !matches!(question, "races" | "console"))).then_some(request))
}
