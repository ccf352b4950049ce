//! Checks that the table classifies exactly the options that exist, and that its rules apply.

use super::entries;
use super::*;
use crate::args::Args;
use clap::CommandFactory;

/// Returns each command that has no subcommands, with its path.
fn commands() -> Vec<(String, Command)> {
    fn collect(command: &Command, path: &str, found: &mut Vec<(String, Command)>) {
        for subcommand in command.get_subcommands().filter(|subcommand| subcommand.get_name() != "help") {
            collect(subcommand, &format!("{path} {}", subcommand.get_name()), found);
        }
        if !command.has_subcommands() {
            found.push((path.trim().into(), command.clone()));
        }
    }
    let mut root = Args::command();
    let mut found = vec![];
    root.build();
    collect(&root, "", &mut found);
    found
}

/// Returns the names of the arguments that an entry classifies.
fn classified(entry: &Entry) -> impl Iterator<Item = &'static str> {
    let lists = entry.rules.iter().map(|rule| rule.options).chain([entry.effective]);
    lists.flat_map(str::split_whitespace).map(|pattern| split_pattern(pattern).0)
}

#[test]
fn every_option_of_every_command_is_classified() {
    let commands = commands();
    let mut missing = vec![];
    assert!(commands.len() > 40, "the commands were not found");
    for (path, command) in &commands {
        let known: Vec<&str> = entries().filter(|entry| entry.covers(path)).flat_map(classified).collect();
        for option in command.get_arguments().filter_map(Arg::get_long).map(|long| format!("--{long}")) {
            if option != "--help" && !known.contains(&option.as_str()) {
                missing.push(format!("heddle {path} {option}"));
            }
        }
    }
    assert!(missing.is_empty(), "add these options to cli/src/args/applicability/table.rs: {missing:#?}");
}

#[test]
fn table_names_only_existing_commands_and_options() {
    let commands = commands();
    for entry in entries() {
        for listed in entry.commands.split(',') {
            let single = Entry { commands: listed, effective: "", rules: &[] };
            assert!(commands.iter().any(|(path, _)| single.covers(path)), "unknown command {listed:?}");
        }
        let covered = || commands.iter().filter(|(path, _)| entry.covers(path));
        for name in classified(entry) {
            for (path, command) in covered() {
                assert!(find_argument(command, name).is_some(), "heddle {path} has no {name}");
            }
        }
        for condition in entry.rules.iter().flat_map(|rule| rule.mode.conditions.split_whitespace()) {
            let name = split_pattern(condition.trim_start_matches('!')).0;
            let exists = covered().any(|(_, command)| find_argument(command, name).is_some());
            assert!(exists, "none of {:?} has {name}", entry.commands);
        }
    }
}

/// Returns the start of each message for a command line, up to the reason.
fn ignored(line: &str) -> Vec<String> {
    let mut root = Args::command();
    let matches = root.try_get_matches_from_mut(["heddle"].into_iter().chain(line.split(' ')));
    let ignored = find_ignored(&root, &matches.unwrap_or_else(|error| panic!("{line}: {error}")));
    ignored.iter().map(|ignored| ignored.message.split(',').next().unwrap().into()).collect()
}

#[test]
fn reports_an_option_in_a_mode_that_ignores_it() {
    for (line, expected) in [
        ("--cluster c run a", "--cluster has no effect on this command"),
        ("run a -o json", "--output has no effect on this command"),
        ("-o json plot a -o a.svg", "--output has no effect on this command"),
        ("state a --at 1 -o name", "--output name has no effect on this command"),
        ("replay a --from 1 --to 2 --priority 3", "--priority has no effect with --from"),
        ("replay a --spans 2 --marks", "--show-icount has no effect without --console"),
        ("replay a --hunts 3", "--max-hunts has no effect without --selector"),
        ("hunt a --against qemu-9 --label a=b", "--label has no effect without --against FILE"),
        ("import f -- qemu", "QEMU_COMMAND has no effect without --qemu-log"),
        ("get recordings a --limit 2", "--limit has no effect with a name"),
        ("record builtin --keep-last 1m --jobs 2", "--jobs has no effect without --repeat"),
        ("record builtin --on-cluster --netdev unix:s", "--netdev cannot be used with --on-cluster"),
        ("--cluster c hunt a --interpret", "--interpret cannot be used with --cluster"),
        ("--interpret get nodes", "--interpret cannot be used on this command"),
        ("up --data d --nodes 0 --slots 2", "--slots has no effect with --nodes 0"),
        ("bench store --part open --part many --boots 30", "--boots has no effect with this --part"),
    ] {
        assert_eq!(ignored(line), [expected], "{line}");
    }
}

#[test]
fn first_rule_decides() {
    assert_eq!(
        ignored("record builtin --dump-dtb f --on-cluster --netdev unix:s"),
        ["--on-cluster has no effect with --dump-dtb", "--netdev has no effect with --dump-dtb"]
    );
}

#[test]
fn effective_options_and_default_values_are_not_reported() {
    for line in [
        "run a -o table",
        "replay a --console --priority 0",
        "replay -l a --interpret",
        "--cluster c replay a --from 0 --interpret",
        "replay -l a --hunts 3 --slots 2 -o json",
        "hunt a --against ./qemu --label a=b",
        "get jobs b --limit 2 -o wide",
        "--tls t --cluster c get nodes",
        "bench store --boots 30",
        "bench store --part night --boots 30",
        "certificate --ca-dir c --role reader --role part --host h d",
    ] {
        assert_eq!(ignored(line), [""; 0], "{line}");
    }
}
