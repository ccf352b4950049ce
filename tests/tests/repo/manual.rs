//! Checks the figures, links, commands and generated pages of the manual, and the examples in `--help`.

mod devices;
mod json;
mod markdown;
mod options;
mod shell;
mod syntax;

use crate::tree::{files, files_with_extension, read};
use clap::{Command, CommandFactory};
use heddle_cli::args::Args;
use heddle_tests::root;
use std::path::PathBuf;

fn manual() -> Vec<PathBuf> {
    let mut all = files_with_extension(&root().join("docs"), "md");
    all.extend(["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(|name| root().join(name)));
    assert!(all.len() > 12, "the manual was not found");
    all
}

/// Every decimal figure in the README must come from the benchmarks page, which explains how it was measured.
#[test]
fn readme_figures_match_benchmarks() {
    let readme = read("README.md");
    let benchmarks = read("docs/benchmarks.md");
    let figures = readme.split("## Figures").nth(1).unwrap().split("[Benchmarks]").next().unwrap();
    let numbers = figures.split(|c: char| !c.is_ascii_digit() && c != '.').map(|part| part.trim_matches('.'));
    let decimals: Vec<&str> = numbers.filter(|number| number.contains('.')).collect();
    assert!(decimals.len() >= 5, "{decimals:?}");
    for number in decimals {
        assert!(benchmarks.contains(number), "{number} is in README.md but not in docs/benchmarks.md");
    }
}

/// The generated pages and the architecture pages do not count.
#[test]
fn manual_stays_short() {
    let exempt = ["options.md", "json.md", "architecture.md", "architecture"]
        .map(|name| root().join("docs").join(name));
    let mut pages = files_with_extension(&root().join("docs"), "md");
    pages.retain(|page| !exempt.iter().any(|exempt| page.starts_with(exempt)));
    let count = |page| std::fs::read_to_string(page).unwrap().split_whitespace().count();
    let words: usize = pages.iter().map(count).sum();
    assert!((10_000..=33_000).contains(&words), "the manual has {words} words; make room for what you add");
}

#[test]
fn link_targets_exist() {
    let mut errors = vec![];
    for page in manual() {
        let text = std::fs::read_to_string(&page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let to = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let has_anchor =
                || markdown::anchors(&std::fs::read_to_string(&to).unwrap()).contains(&anchor.into());
            if !to.exists() || !(anchor.is_empty() || has_anchor()) {
                errors.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(errors.is_empty(), "these links lead nowhere:\n{}", errors.join("\n"));
}

/// Alerts, units, scripts and comments name pages of the manual too.
#[test]
fn pages_that_other_files_name_exist() {
    let mut checked = 0;
    for dir in ["cli", "coordinator", "helm", "node", "proto", "replay-engine", "storage", "tests/tests"] {
        for file in files(&root().join(dir)) {
            let Ok(text) = std::fs::read_to_string(&file) else { continue };
            let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/-.".contains(c));
            let names = words.filter_map(|word| Some(word[word.find("docs/")?..].trim_end_matches('.')));
            for name in names.filter(|name| name.ends_with(".md")) {
                assert!(root().join(name).exists(), "{} names the missing page {name}", file.display());
                checked += 1;
            }
        }
    }
    assert!(checked > 50, "only {checked} names were found");
}

/// With `HEDDLE_UPDATE=1`, this test updates the pages instead of failing.
#[test]
fn generated_pages_are_current() {
    for (name, text) in [
        ("docs/options.md", options::page()),
        ("docs/json.md", json::page()),
        (devices::PAGE, devices::page()),
    ] {
        if std::env::var_os("HEDDLE_UPDATE").is_some() {
            std::fs::write(root().join(name), &text).unwrap();
        }
        assert!(read(name) == text, "{name} is out of date; run HEDDLE_UPDATE=1 ./test generated_pages");
    }
}

#[test]
fn command_reference_lists_every_command() {
    let page = read("docs/commands.md");
    for command in Args::command().get_subcommands().filter(|command| !command.is_hide_set()) {
        assert!(page.contains(&format!("`{}`", command.get_name())), "add {command} to docs/commands.md");
    }
}

/// Only the upgrade page may use the old names of flags and values, because it documents the renames.
#[test]
fn manual_commands_parse_and_use_current_names() {
    let parser = syntax::Checker::new();
    let mut errors = vec![];
    let mut checked = 0;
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
