//! Checks the commands of the manual with Heddle's argument parser.
//!
//! A placeholder (`NAME`, `$name`, `<name>`) stands for any valid value, and `...` for omitted arguments. A command in
//! inline code may be incomplete, so that a sentence can mention `heddle replay --spans`.

use super::shell::{self, SimpleCommand};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory};
use heddle_cli::args::Args;

/// The values that are tried in place of a placeholder. Every option accepts at least one of them.
const SAMPLE_VALUES: [&str; 9] =
    ["1", "4", "2M", "1000", "1d", "127.0.0.1:7400", "reader", "0x80000000:16", "unix:socket"];
/// The renamed values: each option with the old and the new name of its value.
const OLD_VALUES: [(&str, &str, &str); 2] =
    [("--roles", "by-rule", "infer"), ("--sort", "last-proved", "last-verified")];

pub struct Checker {
    root: Command,
}

impl Checker {
    pub fn new() -> Checker {
        let mut root = Args::command();
        root.build();
        Checker { root }
    }

    /// Parses a command. If `is_partial`, required arguments and the value of the last option may be missing.
    pub fn check(&self, command: &SimpleCommand, is_partial: bool) -> Result<(), String> {
        if let Some(error) = command.error {
            return Err(error.into());
        }
        let is_ellipsis = |word: &String| word == "..." || word == "…";
        let is_partial = is_partial || command.words.iter().any(is_ellipsis);
        // An ellipsis is either the value of the preceding option or stands for further arguments.
        let mut words: Vec<String> = vec![];
        for word in &command.words {
            if !is_ellipsis(word) || words.last().is_some_and(|last| self.takes_value(&command.words, last)) {
                words.push(word.clone());
            }
        }
        self.parse(&words, is_partial).map_err(|error| {
            let message = error.to_string();
            message.split("\n\n").next().unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
        })
    }

    fn parse(&self, words: &[String], is_partial: bool) -> Result<(), clap::Error> {
        let Err(error) = self.root.clone().try_get_matches_from(words) else { return Ok(()) };
        let value = context(&error, ContextKind::InvalidValue);
        match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
            ErrorKind::MissingRequiredArgument
            | ErrorKind::MissingSubcommand
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
                if is_partial =>
            {
                Ok(())
            }
            ErrorKind::InvalidValue if is_partial && value.is_empty() => Ok(()),
            ErrorKind::InvalidSubcommand
                if is_placeholder(context(&error, ContextKind::InvalidSubcommand)) =>
            {
                Ok(())
            }
            ErrorKind::InvalidValue | ErrorKind::ValueValidation if is_placeholder(value) => {
                self.parse_with_sample(words, &error, is_partial).unwrap_or(Err(error))
            }
            _ => Err(error),
        }
    }

    /// Replaces the placeholder that caused `error` with a valid value and parses the command again. Returns `None`
    /// if no sample is valid.
    fn parse_with_sample(
        &self,
        words: &[String],
        error: &clap::Error,
        is_partial: bool,
    ) -> Option<Result<(), clap::Error>> {
        let placeholder = context(error, ContextKind::InvalidValue);
        let index = words
            .iter()
            .position(|word| word == placeholder || word.ends_with(&format!("={placeholder}")))?;
        let samples = match error.get(ContextKind::ValidValue) {
            Some(ContextValue::Strings(values)) => values.iter().map(String::as_str).collect(),
            _ => SAMPLE_VALUES.to_vec(),
        };
        samples.into_iter().find_map(|sample| {
            let mut words = words.to_vec();
            words[index] = words[index].replace(placeholder, sample);
            match self.parse(&words, is_partial) {
                Err(error) if context(&error, ContextKind::InvalidValue) == sample => None,
                result => Some(result),
            }
        })
    }

    /// Returns the innermost subcommand that `words` name.
    fn subcommand(&self, words: &[String]) -> &Command {
        let mut command = &self.root;
        let mut words = words.iter().skip(1);
        while let Some(word) = words.next() {
            if command.get_arguments().any(|arg| is_option_with_value(arg, word)) {
                words.next();
            } else if let Some(subcommand) = command.find_subcommand(word) {
                command = subcommand;
            }
        }
        command
    }

    fn takes_value(&self, words: &[String], flag: &str) -> bool {
        self.subcommand(words).get_arguments().any(|arg| is_option_with_value(arg, flag))
    }

    /// Returns an error message if a command uses a hidden alias of a subcommand, flag or value.
    pub fn old_name(&self, words: &[String]) -> Option<String> {
        let command = self.subcommand(words);
        let name = command.get_name();
        if !words.iter().any(|word| word == name)
            && command.get_aliases().any(|old| words.contains(&old.into()))
        {
            return Some(format!("the subcommand is a hidden alias: write {name}"));
        }
        old_name(words, &command.get_arguments().collect::<Vec<_>>())
    }

    /// Like [`Checker::old_name`], for inline code that omits the program, such as `archive push --keep-here` or
    /// `--room SIZE`.
    pub fn old_name_in_fragment(&self, text: &str) -> Option<String> {
        fn all_arguments(command: &Command) -> Vec<&Arg> {
            command.get_arguments().chain(command.get_subcommands().flat_map(all_arguments)).collect()
        }
        let words: Vec<String> =
            ["heddle"].into_iter().chain(text.split_whitespace()).map(String::from).collect();
        match words.get(1)? {
            first if first.starts_with("--") => old_name(&words, &all_arguments(&self.root)),
            // A single word, such as the Helm value `policies`, need not be a command.
            _ if words.len() == 2 => None,
            first => self.root.find_subcommand(first).and_then(|_| self.old_name(&words)),
        }
    }
}

/// Looks for a word that is an old name (an alias) of one of `arguments`, and is not the current name of any
/// of them.
fn old_name(words: &[String], arguments: &[&Arg]) -> Option<String> {
    let own = words.iter().take_while(|word| *word != "--");
    let words: Vec<&str> = own.flat_map(|word| word.splitn(2, '=')).collect();
    for (flag, old, new) in OLD_VALUES {
        if words.windows(2).any(|pair| pair == [flag, old]) {
            return Some(format!("{flag} {old} is a hidden alias: write {flag} {new}"));
        }
    }
    words.iter().filter_map(|word| word.strip_prefix("--")).find_map(|name| {
        let mut named = arguments.iter().filter(|arg| arg.get_long() == Some(name)).peekable();
        if named.peek().is_some() && named.all(|arg| arg.is_hide_set()) {
            return Some(format!("--{name} is a hidden option"));
        }
        let renamed =
            arguments.iter().find(|arg| arg.get_aliases().is_some_and(|aliases| aliases.contains(&name)))?;
        let is_current = arguments.iter().any(|arg| arg.get_long() == Some(name));
        (!is_current).then(|| format!("--{name} is a hidden alias: write --{}", renamed.get_long().unwrap()))
    })
}

fn is_option_with_value(arg: &Arg, word: &str) -> bool {
    let is_long = arg.get_long().is_some_and(|long| word == format!("--{long}"));
    let is_short = arg.get_short().is_some_and(|short| word == format!("-{short}"));
    (is_long || is_short) && arg.get_action().takes_values()
}

/// Returns whether a value contains a variable, an ellipsis, or an upper-case word such as `N` in `end-N`. The unit
/// in `10M` is not a word of its own.
fn is_placeholder(value: &str) -> bool {
    let is_upper_case = |word: &str| {
        word.starts_with(|first: char| first.is_ascii_uppercase()) && !word.contains(char::is_lowercase)
    };
    value.contains(['$', '…'])
        || value.contains("...")
        || value.split(|c: char| !c.is_alphanumeric()).any(is_upper_case)
}

fn context(error: &clap::Error, kind: ContextKind) -> &str {
    match error.get(kind) {
        Some(ContextValue::String(text)) => text,
        _ => "",
    }
}

#[test]
fn accepts_placeholders_and_rejects_mistakes() {
    let checker = Checker::new();
    // Each command, and whether it is valid in a code block and in inline code.
    for (line, in_block, inline) in [
        ("heddle replay NAME --spans N --timeout $LIMIT -o FORMAT", true, true),
        ("heddle state <name> --at end-N --memory ADDR:LEN", true, true),
        ("heddle serve node --listen HOST:PORT --replica ...", true, true),
        ("heddle record qemu --until-fail ... -- qemu ...", true, true),
        ("heddle COMMAND --help", true, true),
        ("heddle dump boot", false, true),
        ("heddle archive", false, true),
        ("heddle replay --spans", false, true),
        ("heddle replay boot --spans N --fast", false, false),
        ("heddle replay boot --spans 4X", false, false),
        ("heddle replay boot --spans N --console", false, false),
        ("heddle index boot --junit report.xml", false, false),
        ("heddle get recordings -l age<7d", false, false),
        ("heddle get recordings -l 'age<7d", false, false),
        ("heddle rewind ...", false, false),
    ] {
        let command = &shell::heddle_commands(line)[0];
        let results = [false, true].map(|is_partial| checker.check(command, is_partial));
        assert_eq!(results.clone().map(|result| result.is_ok()), [in_block, inline], "{line}: {results:?}");
    }
}

#[test]
fn reports_hidden_aliases() {
    let checker = Checker::new();
    for (fragment, is_old) in [
        ("--room SIZE", true),
        ("--roles by-rule", true),
        ("archive set URL --limit=20M", true),
        ("archive restore URL", true),
        ("restore URL", false),
        ("policies", false),
        ("archive apply --keep 1y", true),
        ("exec --keep fail", false),
        ("get recording --limit 20", false),
        ("--limit 20", false),
        ("record qemu -- qemu --roles by-rule", false),
        ("rclone --only", false),
    ] {
        assert_eq!(checker.old_name_in_fragment(fragment).is_some(), is_old, "{fragment}");
    }
}
