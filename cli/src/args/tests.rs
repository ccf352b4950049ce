//! Tests of the rules between options, of renamed flags and of timeouts.

use super::*;

/// Parses a command line, and returns the arguments in their debug format or the error message.
fn parse(line: &str) -> Result<String, String> {
    Args::try_parse_from(line.split(' ')).map(|args| format!("{args:?}")).map_err(|error| error.to_string())
}

#[test]
fn rejects_options_that_would_have_no_effect() {
    let cases = [
        ("heddle replay a --console --spans 2", "--spans"),
        ("heddle replay a --qemu q", "--console"),
        ("heddle replay a --qemu q --spans 2", "--spans"),
        ("heddle replay a --qemu q --from 1", "--from"),
        ("heddle replay a --console --to 1", "--to"),
        ("heddle replay a --waive disks", "--against"),
        ("heddle replay a --waive disks --plugin p", "--plugin"),
        ("heddle hunt a --waive disks", "--against"),
        ("heddle run a --signature-granularity 4", "--signature <FILE>"),
        ("heddle state a --at 1 --virtual", "--memory"),
        ("heddle archive apply -l a", "--after"),
        ("heddle certificate --ca-dir c --scope a=b d", "--role"),
    ];
    for (line, option) in cases {
        let error = parse(line).unwrap_err();
        assert!(error.contains(option), "{line}: {error}");
    }
}

#[test]
fn candidate_must_not_be_empty() {
    for command in ["replay", "hunt", "rerun"] {
        let error = parse(&format!("heddle {command} a --against ")).unwrap_err();
        assert!(error.contains("a value is required for '--against"), "{error}");
    }
}

#[test]
fn waivers_are_lists_of_known_names() {
    let parsed = parse("heddle replay --waive disks,timers --waive output a --against q").unwrap();
    assert!(parsed.contains("waive: [Disks, Timers, Output]"), "{parsed}");
    let error = parse("heddle hunt a --against q --waive disks,all").unwrap_err();
    assert!(error.contains("'all'") && error.contains("output, packets, disks, folders, timers"), "{error}");
}

#[test]
fn default_values_cause_no_conflicts() {
    for line in [
        "heddle replay a --console --qemu q --timeout 3",
        "heddle replay a --spans 2 --timeout 3",
        "heddle replay a --from 1 --to 2",
        "heddle run a",
        "heddle run a --signature f --signature-granularity 4",
        "heddle record builtin",
    ] {
        assert_eq!(parse(line).err(), None, "{line}");
    }
}

#[test]
fn released_names_mean_the_same_as_their_replacements() {
    for (line, old, new) in [
        ("heddle up --data d ?", "--offer-planted", "--allow-fault-injection"),
        ("heddle archive apply -l a ? 1G", "--room", "--max-local-size"),
        ("heddle archive ? file:/a --take-back", "restore", "take-over"),
        ("heddle archive compact ? 1M", "--limit", "--rate-limit"),
        ("heddle certificate ? c d", "--authority", "--ca-dir"),
        ("heddle record qemu --roles ? -- qemu", "by-rule", "infer"),
        ("heddle get recordings --sort ?", "last-proved", "last-verified"),
    ] {
        let [old, new] = [old, new].map(|name| parse(&line.replace('?', name)).unwrap());
        assert_eq!(old, new, "{line}");
    }
}

#[test]
fn only_the_released_name_of_delete_after_accepts_ambiguous_ages() {
    for (options, expected) in [
        ("--delete-after 2d --grace 1d", Some(172_800)),
        ("--keep 2d --grace 1d --max-delete 50%", Some(172_800)),
        ("--delete-after 6min", Some(360)),
        ("--delete-after 6m", None),
        ("--keep 6m", Some(360)),
        ("--delete-after 3600", None),
        ("--keep 3600", Some(3600)),
        ("--keep 1d --delete-after 2d", None),
        ("--after 1d --grace 1d", None),
    ] {
        let line = format!("heddle archive apply -l a {options}");
        let seconds = Args::try_parse_from(line.split(' ')).ok().map(|args| match args.command {
            Command::Archive(Archive::Apply(apply)) => apply.delete_after().map_or(0, |age| age.as_secs()),
            other => panic!("{other:?}"),
        });
        assert_eq!(seconds, expected, "{line}");
    }
}

#[test]
fn every_timeout_accepts_seconds_or_a_duration() {
    for command in [
        "replay a --timeout",
        "hunt a --timeout",
        "index a --timeout",
        "wait a --timeout",
        "rerun a --timeout",
        "rerun a --stall",
        "record builtin --repeat 2 --stall",
        "replica add 4=url --timeout",
        "replica drain 1 --timeout",
        "replica remove 1 --timeout",
    ] {
        let [seconds, years] =
            ["63072000", "2y"].map(|value| parse(&format!("heddle {command} {value}")).unwrap());
        assert!(seconds.contains("63072000"), "{seconds}");
        assert_eq!(seconds, years, "{command}");
    }
}

#[test]
fn no_command_defines_a_flag_twice() {
    // Checks that no command defines a flag twice. Clap checks this too, but only in builds with debug
    // assertions.
    fn check(command: &clap::Command) {
        let mut flags = std::collections::HashSet::new();
        for arg in command.get_arguments() {
            let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
            for flag in
                longs.map(|long| format!("--{long}")).chain(arg.get_short().map(|short| format!("-{short}")))
            {
                assert!(flags.insert(flag.clone()), "{} defines {flag} twice", command.get_name());
            }
        }
        command.get_subcommands().for_each(check);
    }
    let mut root = <Args as clap::CommandFactory>::command();
    root.clone().debug_assert();
    root.build();
    check(&root);
}

#[test]
fn short_o_names_the_image_only_after_plot() {
    for line in ["heddle -o json plot a -o a.svg", "heddle plot a --output json -o a.svg"] {
        let args = Args::try_parse_from(line.split(' ')).unwrap();
        assert_eq!(args.output, Format::Json, "{line}");
        assert!(matches!(args.command, Command::Plot(plot) if plot.out.as_os_str() == "a.svg"), "{line}");
    }
}
