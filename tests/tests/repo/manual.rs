//! Checks the figures, links and commands in the manual, and the examples in `--help`.

mod markdown;
mod shell;
mod syntax;

use clap::{Command, CommandFactory};
use heddle_cli::args::Args;
use heddle_tests::root;
use std::path::{Path, PathBuf};

fn read(name: &str) -> String {
    std::fs::read_to_string(root().join(name)).unwrap()
}

fn pages(dir: &Path) -> Vec<PathBuf> {
    let mut found = vec![];
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

fn manual() -> Vec<PathBuf> {
    let mut all = pages(&root().join("docs"));
    all.extend(["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(|name| root().join(name)));
    assert!(all.len() > 12, "the manual was not found");
    all
}

/// Every decimal figure in the README must come from the benchmarks page, which explains how it was measured.
#[test]
fn readme_figures_match_benchmarks() {
    let (readme, benchmarks) = (read("README.md"), read("docs/benchmarks.md"));
    let figures = readme.split("## Figures").nth(1).unwrap().split("[Benchmarks]").next().unwrap();
    let numbers = figures.split(|c: char| !c.is_ascii_digit() && c != '.').map(|part| part.trim_matches('.'));
    let decimals: Vec<&str> = numbers.filter(|number| number.contains('.')).collect();
    assert!(decimals.len() >= 5, "{decimals:?}");
    for number in decimals {
        assert!(benchmarks.contains(number), "{number} is in README.md but not in docs/benchmarks.md");
    }
}

#[test]
fn link_targets_exist() {
    for page in manual() {
        let text = std::fs::read_to_string(&page).unwrap();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()) {
            if !link.is_empty() && !link.contains("://") {
                let to = page.parent().unwrap().join(link);
                assert!(to.exists(), "{} links to the missing file {link}", page.display());
            }
        }
    }
}

/// Only the upgrade page may use the old names of flags and values, because it documents the renames.
#[test]
fn manual_commands_parse_and_use_current_names() {
    let parser = syntax::Checker::new();
    let (mut errors, mut checked) = (vec![], 0);
    for page in manual() {
        let name = page.strip_prefix(root()).unwrap().display().to_string();
        for snippet in markdown::snippets(&std::fs::read_to_string(&page).unwrap()) {
            let mut report =
                |error| errors.push(format!("{name}:{}: {}\n    {error}", snippet.line, snippet.text));
            let mut old_name =
                snippet.is_inline.then(|| parser.old_name_in_fragment(&snippet.text)).flatten();
            for command in shell::heddle_commands(&snippet.text) {
                checked += 1;
                if let Err(error) = parser.check(&command, snippet.is_inline) {
                    report(error);
                }
                old_name = old_name.or_else(|| parser.old_name(&command.words));
            }
            if let Some(old_name) = old_name.filter(|_| name != "docs/upgrade.md") {
                report(old_name);
            }
        }
    }
    assert!(errors.is_empty(), "the manual has invalid commands:\n{}", errors.join("\n"));
    assert!(checked > 100, "only {checked} commands were found");
}

#[test]
fn every_command_has_a_valid_example() {
    fn check(parser: &syntax::Checker, command: &Command, path: &[&str]) {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let examples = help.split("Exit codes:").next().unwrap().replace("\\\n", " ");
        let mut has_example = false;
        for example in examples.lines().flat_map(shell::heddle_commands) {
            let words = &example.words;
            let matches = Args::command().try_get_matches_from(words);
            let matches = matches.unwrap_or_else(|error| panic!("invalid example {words:?}: {error}"));
            assert_eq!(parser.old_name(words), None, "{words:?}");
            has_example |=
                path.iter().try_fold(&matches, |parent, name| parent.subcommand_matches(name)).is_some();
        }
        assert!(has_example, "add an example of `heddle {}` to cli/src/args/examples.txt", path.join(" "));
        for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
            check(parser, subcommand, &[path, &[subcommand.get_name()]].concat());
        }
    }
    check(&syntax::Checker::new(), &Args::command(), &[]);
}
