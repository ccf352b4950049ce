//! Writes the files of `heddle hunt --reproducer`.

use crate::catalog::recordings::Recording;
use crate::exit::{USAGE, coded};
use crate::output::divergence::SavedReproducer;
use crate::output::{plain, quoted};
use anyhow::{Context, Result};
use heddle_proto::report::{DivergenceReport, Reproducer, Reproduction};
use rustix::fs::Access;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const SCRIPT: &str = "reproducer.sh";
const IMAGE: &str = "reproducer.bin";
/// The most differing values that the hunt's report lists.
const DIFFERENCES_MAX: usize = 8;

/// Fails if a hunt could not write a reproducer for `recording` to `dir`. This spares the user a long wait.
pub(super) fn check(recording: &Recording, dir: &Path) -> Result<()> {
    if recording.manifest.qemu().is_none() {
        return Err(coded(USAGE, "--reproducer applies only to QEMU recordings"));
    }
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    // The final dot makes this fail for a file.
    rustix::fs::access(existing.join("."), Access::WRITE_OK)
        .map_err(|error| coded(USAGE, format!("cannot write a reproducer to {}: {error}", dir.display())))
}

/// Writes the program in a node's `answer` to `dir`, if it has one.
pub(super) fn save(
    dir: &Path,
    answer: Option<Reproduction>,
    recording: &Recording,
    report: &DivergenceReport,
) -> Result<SavedReproducer> {
    let earlier = if dir.join(SCRIPT).exists() { "; the directory still has an earlier program" } else { "" };
    let refused = |reason: &str| Ok(SavedReproducer::Refused { refused: format!("{reason}{earlier}") });
    let reproducer = match answer {
        Some(Reproduction::Offered(reproducer)) => reproducer,
        Some(Reproduction::Refused(reason)) => return refused(&reason),
        None if report.hunted.finding.is_none() => return refused("the hunt has found no instruction"),
        None => return refused("the worker node's release is older than 0.8.0"),
    };
    let text = bug_report(&reproducer, [&recording.manifest.build, &report.against]);
    let script = script(&reproducer);
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for (name, contents) in [
        ("reproducer.S", reproducer.source.as_bytes()),
        (IMAGE, &reproducer.image),
        ("reproducer.txt", text.as_bytes()),
        (SCRIPT, script.as_bytes()),
    ] {
        let path = dir.join(name);
        std::fs::write(&path, contents).with_context(|| format!("cannot write {}", path.display()))?;
    }
    let path = dir.join(SCRIPT);
    // Some file systems have no permissions, and `sh` runs the script there too.
    let _unsupported = std::fs::set_permissions(&path, Permissions::from_mode(0o755));
    let differs = differences(&reproducer).into_iter().take(DIFFERENCES_MAX).collect();
    Ok(SavedReproducer::Written { script: path.display().to_string(), differs })
}

/// Returns QEMU's arguments for a shell, except the image's path.
fn arguments(reproducer: &Reproducer) -> String {
    Vec::from_iter(reproducer.arguments.iter().map(|argument| quoted(argument))).join(" ") + " -bios"
}

fn program(reproducer: &Reproducer) -> String {
    quoted(&format!("qemu-system-{}", reproducer.arch))
}

fn script(reproducer: &Reproducer) -> String {
    format!(
        r#"#!/bin/sh
# Usage: {SCRIPT} [QEMU [OPTION...]]
[ $# -gt 0 ] || set -- {}
qemu=$1
shift
exec "$qemu" {} "$(dirname "$(readlink -f "$0")")/{IMAGE}" "$@" </dev/null
"#,
        program(reproducer),
        arguments(reproducer)
    )
}

/// Returns a text for QEMU's developers. `builds` are the names of the recording's emulator and the candidate.
fn bug_report(reproducer: &Reproducer, builds: [&str; 2]) -> String {
    let recorded = format!("{} (recorded)", plain(builds[0]));
    let candidate = format!("{} (candidate)", plain(builds[1]));
    let command = format!("{} {} {IMAGE}", program(reproducer), arguments(reproducer));
    let sections = [
        ("Two builds of QEMU run this code differently".into(), &reproducer.instructions),
        ("The inputs, in hexadecimal".into(), &reproducer.inputs),
        (format!("The results of {recorded} / {candidate}"), &differences(reproducer)),
        ("This command runs the program, whose source is reproducer.S".into(), &vec![command]),
        ("Notes".into(), &reproducer.notes),
        (format!("The output of {recorded}"), &reproducer.recorded),
        (format!("The output of {candidate}"), &reproducer.candidate),
    ];
    let section = |(title, lines): &(String, &Vec<String>)| {
        format!(
            "{title}:\n\n{}",
            String::from_iter(lines.iter().map(|line| format!("    {}\n", plain(line))))
        )
    };
    Vec::from_iter(sections.iter().filter(|(_, lines)| !lines.is_empty()).map(section)).join("\n")
}

/// Lists the values that the two emulators have printed differently, and any failure of the candidate.
fn differences(reproducer: &Reproducer) -> Vec<String> {
    let number = |digits: &str| match digits.trim_start_matches('0') {
        "" => "0x0".into(),
        digits => format!("0x{digits}"),
    };
    let describe = |(index, line): (usize, &String)| {
        let recorded = reproducer.recorded.get(index);
        let values = recorded.and_then(|recorded| recorded.split_once('=')).zip(line.split_once('='));
        (recorded != Some(line)).then(|| match values {
            Some(((name, a), (_, b))) => format!("{name} {} / {}", number(a), number(b)),
            None => format!("the result / {line}"),
        })
    };
    let lines = Vec::from_iter(reproducer.candidate.iter().enumerate().filter_map(describe));
    if lines.is_empty() { vec!["the result / (the program stops early)".into()] } else { lines }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_differing_values_and_failures() {
        let lines = |text: &str| text.split_terminator(',').map(String::from).collect();
        for (candidate, expected) in [
            ("a=00,b=10", "b 0x0 / 0x10"),
            ("(QEMU hangs)", "the result / (QEMU hangs)"),
            ("", "the result / (the program stops early)"),
        ] {
            let reproducer = Reproducer {
                recorded: lines("a=00,b=00"),
                candidate: lines(candidate),
                ..Reproducer::default()
            };
            assert_eq!(differences(&reproducer), [expected]);
        }
    }

    #[test]
    fn script_keeps_a_recorded_option_as_one_word() {
        let reproducer = Reproducer {
            arguments: vec!["-cpu".into(), "max,model-id=$(a)  'b'".into()],
            ..Reproducer::default()
        };
        let arguments = ["-c", &script(&reproducer), "/r.sh", "echo", "-S"];
        let output = std::process::Command::new("sh").args(arguments).output().unwrap();
        assert_eq!(output.stdout, b"-cpu max,model-id=$(a)  'b' -bios //reproducer.bin -S\n");
    }
}
