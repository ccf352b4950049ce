//! What programs and scripts rely on, as text: commands, gRPC and JSON, a line for each thing that may
//! not go away.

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
pub const RELEASES: [&str; 2] = ["0.4.0", "0.5.0"];

/// Returns the lines of a release's list, or `None` if the release has no such list.
pub fn released(release: &str, list: &str) -> Option<BTreeSet<String>> {
    let text = std::fs::read_to_string(root().join("tests/released").join(release).join(list)).ok()?;
    assert!(!text.is_empty(), "{release}/{list} is empty");
    Some(text.lines().map(String::from).collect())
}

/// Writes a list of this version to the directory in `HEDDLE_LISTS`, if that is set.
pub fn write_list(list: &str, lines: &BTreeSet<String>) {
    if let Some(dir) = std::env::var_os("HEDDLE_LISTS") {
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(Path::new(&dir).join(list), text).unwrap();
    }
}

/// Asserts that `now` has every line of `list` in every release.
pub fn assert_kept(list: &str, now: &BTreeSet<String>) {
    assert_each_line(list, now, |line| now.contains(line));
}

/// Asserts that `now`, as [`keys`] returns it, has every key of `list` in every release, and with the same type. A null
/// matches every type.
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

/// Every command, its flags with their values, and what it can't be called without.
pub fn commands() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut root = Args::command();
    root.build();
    add_command(&root, "", &mut lines);
    lines
}

fn add_command(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
    let path = format!("{path}{}", command.get_name());
    lines.insert(path.clone());
    let visible = |arg: &&Arg| !arg.is_hide_set();
    for arg in command.get_arguments().filter(visible) {
        let takes = matches!(arg.get_action(), ArgAction::Set | ArgAction::Append);
        let name = match (arg.get_long(), arg.get_index()) {
            (Some(long), _) => format!("--{long}{}", if takes { " VALUE" } else { "" }),
            (None, index) => format!("argument {}", index.unwrap_or_default()),
        };
        lines.insert(format!("{path} {name}"));
        if let Some(short) = arg.get_short() {
            lines.insert(format!("{path} -{short}"));
        }
        if let Some(variable) = arg.get_env() {
            lines.insert(format!("{path} ${}", variable.to_string_lossy()));
        }
        let values = arg.get_possible_values().into_iter().filter(|_| takes);
        lines.extend(values.map(|value| format!("{path} {name} = {}", value.get_name())));
    }
    for inner in command.get_subcommands().filter(|inner| inner.get_name() != "help" && !inner.is_hide_set())
    {
        add_command(inner, &format!("{path} "), lines);
    }
}

/// What each command can't be called without: a new entry breaks every script that calls it.
pub fn required() -> BTreeSet<String> {
    fn add(command: &Command, path: &str, lines: &mut BTreeSet<String>) {
        let path = format!("{path}{}", command.get_name());
        let needed = command.get_arguments().filter(|arg| arg.is_required_set());
        lines.extend(needed.map(|arg| format!("{path} {}", arg.get_id())));
        command.get_subcommands().for_each(|inner| add(inner, &format!("{path} "), lines));
    }
    let mut lines = BTreeSet::new();
    add(&Args::command(), "", &mut lines);
    lines
}

/// Every method and every field of a message, by its number.
pub fn grpc() -> BTreeSet<String> {
    let set = FileDescriptorSet::decode(heddle_proto::DESCRIPTORS).expect("our own descriptors are whole");
    let mut lines = BTreeSet::new();
    for file in set.file.iter().filter(|file| file.package() == "heddle.v1") {
        for service in &file.service {
            lines.extend(service.method.iter().map(|method| {
                let stream = |is: bool| if is { "stream " } else { "" };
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
        let many = if field.label() == Label::Repeated { "repeated " } else { "" };
        lines.insert(format!("{} {} = {many}{kind} {}", message.name(), field.number(), field.name()));
    }
    message.nested_type.iter().for_each(|nested| add_message(nested, lines));
}

/// Every key of a value, with the kind of what it holds.
pub fn keys(of: &str, value: &Value) -> BTreeSet<String> {
    fn add(path: String, value: &Value, lines: &mut BTreeSet<String>) {
        let kind = match value {
            Value::Object(fields) => {
                return fields.iter().for_each(|(key, value)| add(format!("{path}.{key}"), value, lines));
            }
            Value::Array(list) => {
                return list.iter().for_each(|value| add(format!("{path}[]"), value, lines));
            }
            Value::Null => "null",
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::String(_) => "text",
        };
        lines.insert(format!("{path} {kind}"));
    }
    let mut lines = BTreeSet::new();
    add(of.into(), value, &mut lines);
    lines
}
