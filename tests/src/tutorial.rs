//! Runs the commands in the `console` blocks of a manual page, and compares their output with the page.

use crate::{Child, program, run};
use rustix::process::Signal;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// An instruction in a manual page.
pub enum Step<'a> {
    /// A command, and the lines of its output that the page shows.
    Run(&'a str, Vec<&'a str>),
    /// Ctrl-C for the running command that started last.
    Interrupt,
}

/// Returns the steps of a page, in order.
pub fn steps(text: &str) -> Vec<Step<'_>> {
    let mut steps = vec![];
    let mut language = None;
    for line in text.lines() {
        match (language, line.strip_prefix("```")) {
            (Some(_), Some(_)) => language = None,
            (None, Some(opened)) => language = Some(opened),
            (None, None) => steps.extend(line.contains("Ctrl-C").then_some(Step::Interrupt)),
            (Some("console"), None) if line != "..." => match (line.strip_prefix("$ "), steps.last_mut()) {
                (Some(command), _) => steps.push(Step::Run(command, vec![])),
                (None, Some(Step::Run(_, shown))) => shown.push(line),
                (None, _) => panic!("no command prints {line}"),
            },
            (Some(_), None) => {}
        }
    }
    steps
}

/// Runs a page's steps, and keeps the exported variables and the running servers between them.
pub struct Terminals {
    home: PathBuf,
    settings: String,
    running: Vec<Child>,
}

impl Terminals {
    /// Opens terminals in `home`, with `heddle` and the programs of `home/bin` first on the `PATH`.
    pub fn new(home: &Path) -> Terminals {
        let programs = program().parent().unwrap().display().to_string();
        let settings = format!("set -e; exec 2>&1; PATH='{programs}':~/bin:$PATH");
        Terminals { home: home.into(), settings, running: vec![] }
    }

    /// Returns a shell that runs `command` with the variables that the reader has exported.
    pub fn shell(&self, command: &str) -> Command {
        // `pkill -f` would find the shell itself if the command were one of its arguments.
        let mut shell = Command::new("bash");
        shell.args(["-c", r#"eval "$SCRIPT""#]).env("SCRIPT", format!("{}; {command}", self.settings));
        shell.env("HOME", &self.home).current_dir(&self.home);
        shell
    }

    /// Takes a step, checks its exit code and its output, and returns that output. A server keeps running.
    pub fn follow(&mut self, step: &Step) -> String {
        let Step::Run(command, shown) = step else {
            let mut child = self.running.pop().unwrap();
            child.signal(Signal::INT);
            assert_eq!(child.wait().code(), Some(0));
            return String::new();
        };
        let mut output = String::new();
        match Vec::from_iter(command.split(' '))[..] {
            ["export" | "unset", _] => self.settings += &format!("; {command}"),
            ["heddle", "up" | "ui", ..] => {
                let mut shell = self.shell(&format!("exec {command}"));
                let mut child = Child::spawn(shell.stdin(Stdio::null()).stdout(Stdio::piped()));
                let mut reader = BufReader::new(child.stdout());
                while !has_lines(&output, shown) {
                    assert!(reader.read_line(&mut output).unwrap() > 0, "{command}\n{output}");
                }
                drop(reader);
                self.running.push(child);
            }
            _ => {
                let code = if command.contains("--against") { 3 } else { 0 };
                output = run(&mut self.shell(command), b"").expect(code).out;
                assert!(has_lines(&output, shown), "{command} must print {shown:#?}, but printed:\n{output}");
            }
        }
        output
    }

    /// Returns the number of servers that the reader has not stopped.
    pub fn running(&self) -> usize {
        self.running.len()
    }
}

/// Returns whether `output` has the `shown` lines, in order. `...` stands for the rest of a line. A word with several
/// digits, such as an id or a time, may differ in all but its punctuation.
fn has_lines(output: &str, shown: &[&str]) -> bool {
    let punctuation = |word: &str| word.replace(|c: char| c.is_alphanumeric() || c == ',', "");
    let is_variant = |word: &str, wanted: &str| {
        wanted.matches(char::is_numeric).count() > 1 && punctuation(word) == punctuation(wanted)
    };
    let is_like = |line: &str, shown: &str| {
        let mut words = line.split_whitespace();
        let mut wanted = shown.trim_end_matches("...").split_whitespace();
        wanted.all(|wanted| words.next().is_some_and(|word| word == wanted || is_variant(word, wanted)))
            && (shown.ends_with("...") || words.next().is_none())
    };
    let mut lines = output.lines();
    shown.iter().all(|shown| lines.any(|line| is_like(line, shown)))
}
