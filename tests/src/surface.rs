//! Lists the interfaces that scripts and programs rely on (commands, gRPC and JSON keys) as lines of text, and
//! compares them with the lists of earlier releases in `tests/released`.

use crate::root;
use clap::{Arg, ArgAction, Command, CommandFactory};
use heddle_cli::args::Args;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

/// The releases that have a directory in `tests/released`.
pub const RELEASES: [&str; 5] = ["0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0"];

/// Returns the lines of a release's list, or `None` if the release has no such list.
pub fn released(release: &str, list: &str) -> Option<BTreeSet<String>> {
    let text = std::fs::read_to_string(root().join("tests/released").join(release).join(list)).ok()?;
    assert!(!text.is_empty(), "{release}/{list} is empty");
    Some(text.lines().map(String::from).collect())
}

/// Writes one of this version's interface lists to the directory in `HEDDLE_LISTS`, if that variable is set.
pub fn write_list(list: &str, lines: &BTreeSet<String>) {
    if let Some(dir) = std::env::var_os("HEDDLE_LISTS") {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(Path::new(&dir).join(list), text).unwrap();
    }
}

/// Asserts that the current lines, `now`, include every line that any release has in the list named `list`.
pub fn assert_kept(list: &str, now: &BTreeSet<String>) {
    assert_each_line(list, now, |line| now.contains(line));
}

/// Asserts that the current JSON keys, `now`, include every key that any release has in the list named
/// `list`, with the same type. A null matches every type. [`keys`] produces `now`.
pub fn assert_keys_kept(list: &str, now: &BTreeSet<String>) {
    assert_each_line(list, now, |line| {
        let (path, kind) = line.rsplit_once(' ').unwrap();
        let mut kinds = now.iter().filter_map(|now| now.strip_prefix(path)?.strip_prefix(' '));
        kinds.any(|now| now == kind || kind == "null" || now == "null")
    });
}

fn assert_each_line(list: &str, now: &BTreeSet<String>, is_kept: impl Fn(&str) -> bool) {
    write_list(list, now);
    let lists: Vec<_> =
        RELEASES.iter().filter_map(|release| Some((release, released(release, list)?))).collect();
    assert!(!lists.is_empty(), "no release has {list}");
    for (release, lines) in lists {
        let missing: Vec<&String> = lines.iter().filter(|line| !is_kept(line)).collect();
        assert!(missing.is_empty(), "this version lacks these lines of {release}/{list}: {missing:#?}");
    }
}

/// Returns a line for every command, flag, environment variable and enumerated value that the parser accepts.
/// Aliases and hidden items are included, because scripts can use them.
pub fn commands() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut root = Args::command();
    root.build();
    add_command(&root, root.get_name(), &mut lines);
    lines
}

fn add_command(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(path.into());
    for arg in command.get_arguments() {
        lines.extend(argument_lines(arg).iter().map(|line| format!("{path} {line}")));
    }
    for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
        for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
            add_command(subcommand, &format!("{path} {name}"), lines);
        }
    }
}

/// Returns the lines that describe an argument: one for each of its names, one for each pair of a name and an
/// allowed value, and one for its environment variable.
fn argument_lines(arg: &Arg) -> Vec<String> {
    let takes_value = matches!(arg.get_action(), ArgAction::Set | ArgAction::Append);
    let suffix = if takes_value { " VALUE" } else { "" };
    let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
    let mut names: Vec<String> = longs.map(|long| format!("--{long}{suffix}")).collect();
    if takes_value && arg.get_num_args().is_some_and(|range| range.min_values() == 0) {
        names.extend(arg.get_long().map(|long| format!("--{long}")));
    }
    names.extend(arg.get_index().map(|index| format!("argument {index}")));

    let mut lines = names.clone();
    for value in arg.get_possible_values().iter().filter(|_| takes_value) {
        for value in value.get_name_and_aliases() {
            lines.extend(names.iter().map(|name| format!("{name} = {value}")));
        }
    }
    let shorts = arg.get_short().into_iter().chain(arg.get_all_short_aliases().unwrap_or_default());
    lines.extend(shorts.map(|short| format!("-{short}")));
    lines.extend(arg.get_env().map(|variable| format!("${}", variable.to_string_lossy())));
    lines
}

/// Returns a line for each required argument. A new required argument would break every script that runs the command.
pub fn required() -> BTreeSet<String> {
    fn add(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
        let path = format!("{path}{}", command.get_name());
        let needed = command.get_arguments().filter(|arg| arg.is_required_set());
        lines.extend(needed.map(|arg| format!("{path} {}", arg.get_id())));
        command.get_subcommands().for_each(|inner| add(inner, &format!("{path} "), lines));
    }
    let mut lines = BTreeSet::new();
    add(&Args::command(), "", &mut lines);
    // Releases up to 0.6.0 list this command under its old name.
    let renamed = lines.clone().into_iter().map(|line| line.replace("archive take-over", "archive restore"));
    lines.extend(renamed);
    lines
}

/// Returns a line for every gRPC method, and for every message field with its number and type.
pub fn grpc() -> BTreeSet<String> {
    let set = FileDescriptorSet::decode(heddle_proto::DESCRIPTORS)
        .expect("the embedded gRPC descriptors are valid");
    let mut lines = BTreeSet::new();
    for file in set.file.iter().filter(|file| file.package() == "heddle.v1") {
        for service in &file.service {
            lines.extend(service.method.iter().map(|method| {
                let stream = |is_stream: bool| if is_stream { "stream " } else { "" };
                format!(
                    "{}/{} {}{} -> {}{}",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type(),
                    stream(method.server_streaming()),
                    method.output_type()
                )
            }));
        }
        file.message_type.iter().for_each(|message| add_message(message, &mut lines));
    }
    lines
}

fn add_message(message: &DescriptorProto, lines: &mut BTreeSet<String>) {
    for field in &message.field {
        let kind = match field.r#type() {
            Type::Message | Type::Enum => field.type_name().to_string(),
            kind => kind.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
        };
        let label = if field.label() == Label::Repeated { "repeated " } else { "" };
        lines.insert(format!("{} {} = {label}{kind} {}", message.name(), field.number(), field.name()));
    }
    message.nested_type.iter().for_each(|nested| add_message(nested, lines));
}

/// Returns a line for every key in a JSON value, with its path from `name` and the type of its value.
pub fn keys(name: &str, value: &Value) -> BTreeSet<String> {
    fn add(path: String, value: &Value, lines: &mut BTreeSet<String>) {
        let kind = match value {
            Value::Object(fields) => {
                return fields.iter().for_each(|(key, value)| add(format!("{path}.{key}"), value, lines));
            }
            Value::Array(list) => {
                list.iter().for_each(|value| add(format!("{path}[]"), value, lines));
                "list"
            }
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "text",
        };
        lines.insert(format!("{path} {kind}"));
    }
    let mut lines = BTreeSet::new();
    add(name.into(), value, &mut lines);
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::builder::PossibleValue;

    #[test]
    fn lists_the_key_of_an_empty_array() {
        let lines = keys("run", &serde_json::json!({ "notes": ["text"], "problems": [] }));
        assert_eq!(Vec::from_iter(lines), ["run.notes list", "run.notes[] text", "run.problems list"]);
    }

    #[test]
    fn lists_aliases_and_hidden_items() {
        let values = [PossibleValue::new("new").alias("old"), PossibleValue::new("secret").hide(true)];
        let mode = Arg::new("mode").long("mode").alias("way").short('m').short_alias('w').hide(true);
        let hidden = Command::new("hidden").alias("former").hide(true).arg(mode.value_parser(values));
        let mut root = Command::new("tool").subcommand(hidden);
        root.build();
        let mut lines = BTreeSet::new();
        add_command(&root, "tool", &mut lines);
        for line in [
            "tool hidden --mode VALUE = new",
            "tool hidden --mode VALUE = secret",
            "tool hidden -w",
            "tool former --way VALUE = old",
        ] {
            assert!(lines.contains(line), "{line} is missing from {lines:#?}");
        }
    }
}
