//! The manual tells the truth where a test can tell: figures, links, commands.

use heddle_tests::{root, surface};
use std::collections::BTreeSet;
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
    all.extend([root().join("README.md"), root().join("CONTRIBUTING.md")]);
    assert!(all.len() > 12, "the manual was not found");
    all
}

/// Current figures stand once; the README repeats some of them.
#[test]
fn the_readmes_figures_are_the_benchmarks() {
    let (readme, benchmarks) = (read("README.md"), read("docs/benchmarks.md"));
    let figures = readme.split("## Figures").nth(1).unwrap().split("[Benchmarks]").next().unwrap();
    let numbers = figures.split(|c: char| !c.is_ascii_digit() && c != '.').map(|part| part.trim_matches('.'));
    let decimals: Vec<&str> = numbers.filter(|number| number.contains('.')).collect();
    assert!(decimals.len() >= 5, "{decimals:?}");
    for number in decimals {
        assert!(benchmarks.contains(number), "README.md has {number}, docs/benchmarks.md has not");
    }
}

#[test]
fn links_lead_somewhere() {
    for page in manual() {
        let text = std::fs::read_to_string(&page).unwrap();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()) {
            if !link.is_empty() && !link.contains("://") {
                let to = page.parent().unwrap().join(link);
                assert!(to.exists(), "{} links to {link}", page.display());
            }
        }
    }
}

/// `heddle COMMAND ...` and `--flag` as the pages have them are there.
#[test]
fn the_manuals_commands_are_there() {
    let known = surface::commands();
    let commands: BTreeSet<&str> = known.iter().filter_map(|line| line.split(' ').nth(1)).collect();
    let mut seen = 0;
    for page in manual() {
        let text = std::fs::read_to_string(&page).unwrap();
        for line in text.lines().filter(|line| line.starts_with("heddle ")) {
            let command = line.split(' ').skip(1).find(|word| commands.contains(word));
            assert!(command.is_some(), "{}: {line}", page.display());
            let own = line.split(" -- ").next().unwrap();
            let flags = own.split([' ', '`']).filter(|word| word.starts_with("--") && word.len() > 2);
            for flag in flags {
                let is_known = known.iter().any(|line| line.split(' ').any(|word| word == flag));
                assert!(is_known, "{}: {flag} in {line}", page.display());
                seen += 1;
            }
        }
    }
    assert!(seen > 20, "only {seen} flags were found");
}
