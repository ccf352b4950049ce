//! Generates `docs/options.md` from Heddle's argument parser.

use clap::{Arg, Command, CommandFactory};
use heddle_cli::args::Args;
use std::collections::HashMap;

const INTRODUCTION: &str = "\
# Options

<!-- Generated from cli/src/args by `HEDDLE_UPDATE=1 ./test generated_pages`. -->

This page summarizes each option. `heddle COMMAND --help` and the man pages have the details and examples.
";

/// The page so far.
struct Page {
    text: String,
    /// The first command that has each table row. Later commands refer to it instead of repeating the row.
    owners: HashMap<String, String>,
}

pub fn page() -> String {
    let mut page = Page { text: INTRODUCTION.into(), owners: HashMap::new() };
    page.add_command(&Args::command(), "heddle");
    page.text
}

impl Page {
    fn add_command(&mut self, command: &Command, path: &str) {
        let mut rows = String::new();
        let mut shared: Vec<(String, Vec<String>)> = vec![];
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let Some(long) = arg.get_long() else { continue };
            let row = row(arg, long);
            let owner = self.owners.entry(row.clone()).or_insert_with(|| path.into());
            let name = format!("`--{long}`");
            if owner == path {
                rows += &row;
            } else if let Some((_, names)) = shared.iter_mut().find(|(other, _)| other == owner) {
                names.push(name);
            } else {
                shared.push((owner.clone(), vec![name]));
            }
        }
        if !rows.is_empty() || !shared.is_empty() {
            self.text += &format!("\n## {path}\n");
        }
        if !rows.is_empty() {
            self.text += &format!("\n| Option | Meaning |\n|---|---|\n{rows}");
        }
        for (owner, names) in shared {
            self.text +=
                &format!("\nAs for [{owner}](#{}): {}.\n", owner.replace(' ', "-"), names.join(", "));
        }
        // `heddle bench` is a separate program, which the release files do not contain.
        let is_listed = |subcommand: &&Command| !subcommand.is_hide_set() && subcommand.get_name() != "bench";
        let mut subcommands: Vec<&Command> = command.get_subcommands().filter(is_listed).collect();
        subcommands.sort_by_key(|subcommand| subcommand.get_name());
        for subcommand in subcommands {
            self.add_command(subcommand, &format!("{path} {}", subcommand.get_name()));
        }
    }
}

fn row(arg: &Arg, long: &str) -> String {
    let mut usage = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default() + "--" + long;
    let help = arg.get_help().unwrap_or_else(|| panic!("--{long} has no doc comment")).to_string();
    let mut meaning = escape(help.trim_end_matches('.'));
    if arg.get_action().takes_values() {
        let value = arg.get_value_names().and_then(<[_]>::first).map_or("VALUE", |name| name.as_str());
        usage += &if arg.is_require_equals_set() { format!("[={value}]") } else { format!(" {value}") };
        let values = arg.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set());
        let values: Vec<String> = values.map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            meaning += &format!(". Values: {}", values.join(", "));
        }
        if let Some(default) = arg.get_default_values().first().filter(|_| !arg.is_hide_default_value_set()) {
            meaning += &format!(". Default: `{}`", default.display());
        }
    }
    format!("| `{}` | {} |\n", usage.replace('|', "\\|"), meaning.replace('|', "\\|"))
}

/// Escapes the characters of plain text that Markdown would interpret. Code spans stay as they are.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<").replace('~', "\\~"),
        _ => part.into(),
    });
    parts.collect::<Vec<_>>().join("`")
}
