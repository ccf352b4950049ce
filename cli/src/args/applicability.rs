//! Reports options that have no effect in the mode in which a command runs.
//!
//! A *mode* is a way to run a command that its options select, such as `replay` with `--selector`. clap's `requires`
//! cannot express this: it has no warnings, and it is skipped if the required option conflicts with a given one.
//!
//! Every option of every command must appear in [`entries`]; a test checks this. Add a new option to
//! `effective` if it works in every mode. Otherwise add a [`refuse`] rule for each mode in which it cannot work. Use
//! [`warn`] only for a combination that a release accepted.

mod benchmarks;
mod table;
#[cfg(test)]
mod tests;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// The classification of some options of some commands. A command may appear in several entries.
struct Entry {
    /// Command paths separated by commas, such as `replay, archive push`. A path includes its subcommands.
    commands: &'static str,
    /// The options that take effect in every mode, or that the parser or the command itself refuses where they do not.
    /// Only the test reads this list.
    #[cfg_attr(not(test), expect(dead_code))]
    effective: &'static str,
    /// The exceptions. If several rules apply to an option, the first one in the table decides.
    rules: &'static [Rule],
}

/// Options that have no effect in one mode.
struct Rule {
    /// Patterns separated by spaces; see [`Invocation::given`].
    options: &'static str,
    mode: Mode,
    /// The end of a sentence that continues after "because".
    reason: &'static str,
    is_refused: bool,
}

/// A way to run a command.
#[derive(Clone, Copy)]
struct Mode {
    /// The words that follow "has no effect" in a message.
    phrase: &'static str,
    /// Patterns separated by spaces. Each must match the command line or, if it starts with `!`, must not.
    conditions: &'static str,
}

const fn mode(phrase: &'static str, conditions: &'static str) -> Mode {
    Mode { phrase, conditions }
}

/// Creates a rule that prints a warning and leaves the exit code unchanged.
const fn warn(options: &'static str, mode: Mode, reason: &'static str) -> Rule {
    Rule { options, mode, reason, is_refused: false }
}

/// Creates a rule that makes the command line invalid.
const fn refuse(options: &'static str, mode: Mode, reason: &'static str) -> Rule {
    Rule { options, mode, reason, is_refused: true }
}

/// Returns the entries of both tables, in the order in which their rules apply.
fn entries() -> impl Iterator<Item = &'static Entry> + Clone {
    table::TABLE.iter().chain(benchmarks::TABLE)
}

impl Entry {
    fn covers(&self, path: &str) -> bool {
        let is_parent = |rest: &str| rest.is_empty() || rest.starts_with(' ');
        self.commands.split(',').any(|listed| path.strip_prefix(listed.trim()).is_some_and(is_parent))
    }
}

/// An option on the command line that has no effect.
#[derive(Debug, PartialEq, Eq)]
pub struct Ignored {
    /// Names the option and the mode, and gives the reason.
    pub message: String,
    /// Whether the command must not run.
    pub is_refused: bool,
}

/// Returns the given options that have no effect. `root` is the command that produced `matches`.
pub fn find_ignored(root: &Command, matches: &ArgMatches) -> Vec<Ignored> {
    let invocation = Invocation::new(root, matches);
    let entries = entries().filter(|entry| entry.covers(&invocation.path));
    let mut ignored = vec![];
    let mut reported = vec![];
    for rule in entries.flat_map(|entry| entry.rules).filter(|rule| invocation.is_in(rule.mode)) {
        for pattern in rule.options.split_whitespace() {
            let Some(arg) = invocation.given(pattern) else { continue };
            if !invocation.is_deliberate(arg) || reported.contains(&arg.get_id()) {
                continue;
            }
            reported.push(arg.get_id());
            let option = pattern.replace('=', " ");
            let Rule { mode, reason, is_refused, .. } = rule;
            let verb = if *is_refused { "cannot be used" } else { "has no effect" };
            let message = format!("{option} {verb} {}, because {reason}", mode.phrase);
            ignored.push(Ignored { message, is_refused: *is_refused });
        }
    }
    ignored
}

/// The innermost subcommand of a parsed command line.
struct Invocation<'a> {
    /// The names of the subcommands, separated by spaces.
    path: String,
    command: &'a Command,
    matches: &'a ArgMatches,
}

impl<'a> Invocation<'a> {
    fn new(mut command: &'a Command, mut matches: &'a ArgMatches) -> Self {
        let mut names = vec![];
        while let Some((name, inner)) = matches.subcommand() {
            command = command.find_subcommand(name).expect("clap has matched this subcommand");
            matches = inner;
            names.push(name);
        }
        Invocation { path: names.join(" "), command, matches }
    }

    fn is_in(&self, mode: Mode) -> bool {
        mode.conditions.split_whitespace().all(|condition| match condition.strip_prefix('!') {
            Some(pattern) => self.given(pattern).is_none(),
            None => self.given(condition).is_some(),
        })
    }

    /// Returns the argument that `pattern` names, if the user or the environment set it.
    ///
    /// A pattern is a long option or the value name of a positional argument. With the suffix `=TEXT`, one of the
    /// argument's values must be TEXT. With `~TEXT`, one of them must contain TEXT.
    fn given(&self, pattern: &str) -> Option<&'a Arg> {
        let (name, test) = split_pattern(pattern);
        let arg = find_argument(self.command, name)?;
        let id = arg.get_id().as_str();
        self.matches.value_source(id).filter(|source| *source != ValueSource::DefaultValue)?;
        let mut values = self.matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy());
        let has_value = match test.split_at_checked(1) {
            Some(("=", text)) => values.any(|value| value == text),
            Some((_, text)) => values.any(|value| value.contains(text)),
            None => true,
        };
        has_value.then_some(arg)
    }

    /// Returns whether `arg` is on the command line and differs from its default. Environment variables do not count,
    /// because they are set for all commands at once.
    fn is_deliberate(&self, arg: &Arg) -> bool {
        let id = arg.get_id().as_str();
        let defaults = arg.get_default_values().iter().map(|value| &**value);
        self.matches.value_source(id) == Some(ValueSource::CommandLine)
            && !self.matches.get_raw(id).is_some_and(|values| values.eq(defaults))
    }
}

/// Splits a pattern into the argument's name and the rest.
fn split_pattern(pattern: &str) -> (&str, &str) {
    pattern.split_at(pattern.find(['=', '~']).unwrap_or(pattern.len()))
}

fn find_argument<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| match name.strip_prefix("--") {
        Some(long) => arg.get_long() == Some(long),
        None => {
            arg.is_positional() && arg.get_value_names().is_some_and(|names| names.iter().any(|n| *n == name))
        }
    })
}
