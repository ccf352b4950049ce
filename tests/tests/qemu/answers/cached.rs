//! Tests that the cache and the summaries of spans change no answer.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, X86_64};
use heddle_tests::{CommandOutput, count, run, seed};
use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::path::PathBuf;

const VARIABLES: [&str; 6] = ["byte0", "byte1", "half", "word", "wide", "table"];
const FUNCTIONS: usize = 6;
const FROM_CACHE: &str = "answered from the cache";
const FROM_SUMMARY: &str = "answered from the summary";

/// Returns a program whose phases call a few functions, each of which writes and reads one variable.
fn program(rng: &mut ChaCha8Rng) -> String {
    let mut source =
        "volatile char byte0, byte1; volatile short half; volatile int word, busy, unused, table[40];
        volatile long long wide;
        __attribute__((noipa)) void spin(void) { for (int i = 0; i < 50000; i++) busy++; }
        __attribute__((noipa)) void never(void) { unused = 1; }\n"
            .to_string();
    for (number, variable) in VARIABLES.iter().enumerate() {
        let place = if *variable == "table" { "table[n % 40]" } else { variable };
        source += &format!("__attribute__((noipa)) void f{number}(int n) {{ {place} += n; }}\n");
    }
    source += "void run(void) {\n";
    for _ in 0..14 {
        let times = [1, 1, 2, 9, 200].choose(rng).unwrap();
        let function = rng.random_range(0..FUNCTIONS);
        source += &format!(
            "spin(); for (int n = 0; n < {times}; n++) f{function}(n + {});\n",
            rng.random_range(0..40)
        );
    }
    source + "if (busy < 0) never(); finish(); }"
}

fn question(rng: &mut ChaCha8Rng, end: u64) -> String {
    let variable = [&VARIABLES[..], &["unused", "word+2:1", "table+4:8", "table+100:4"]].concat();
    let variable = variable.choose(rng).unwrap();
    let subject = match rng.random_range(0..10) {
        0 => return format!("state guest --at f{} --memory {variable}", rng.random_range(0..FUNCTIONS)),
        1 => format!("reads {variable}"),
        2 => format!("calls {}", ["never", "spin"].choose(rng).unwrap()),
        3 => format!("calls f{}", rng.random_range(0..FUNCTIONS)),
        4..6 => format!("calls f{} --no-values", rng.random_range(0..FUNCTIONS)),
        _ => format!("writes {variable}"),
    };
    let limit = ["", "--first", "--last", "--last", "--last --limit 2"].choose(rng).unwrap();
    let range = [String::new(), String::new(), "--after".into(), "--before".into()];
    let range = range.choose(rng).filter(|option| !option.is_empty());
    let range =
        range.map(|option| format!("{option} {}", rng.random_range(end / 4..end))).unwrap_or_default();
    format!("query guest {subject} {limit} {range}")
}

impl Guest {
    fn cache_dir(&self) -> PathBuf {
        self.dir.path().join("cache/heddle/answers")
    }

    /// Runs a command with a cache of this size, and with the log on its standard error.
    fn with_cache(&self, size: &str, line: &str) -> CommandOutput {
        let mut command = self.embedded.command();
        command.env("XDG_CACHE_HOME", self.dir.path().join("cache")).env("HEDDLE_CACHE_SIZE", size);
        command.env("RUST_LOG", "heddle_inspect::span=debug").current_dir(&self.dir);
        run(command.args(line.split_whitespace()).args(["-o", "json"]), b"")
    }

    /// Asserts that a command gives the same answer without the cache, and twice with it. Returns the first of the two.
    fn assert_same(&self, line: &str) -> CommandOutput {
        let answer = |output: &CommandOutput| {
            let messages = output.err.lines().filter(|line| line.starts_with("heddle:"));
            (output.code, output.out.clone(), messages.collect::<String>())
        };
        let expected = answer(&self.with_cache("0", line));
        let first = self.with_cache("1G", line);
        assert_eq!(answer(&first), expected, "{line}");
        assert_eq!(answer(&self.with_cache("1G", line)), expected, "{line}, repeated");
        first
    }
}

fn check_random_questions(board: Board, questions: u64) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed());
    let Some(guest) = Guest::running(board, &program(&mut rng)) else { return };
    guest.heddle("index guest --snapshots 2").expect(0);
    let end =
        guest.heddle("get recording guest -o json").expect(0).json()["committed_icount"].as_u64().unwrap();
    // Either kind of search summarizes a span for the other.
    guest.with_cache(
        "1G",
        ["query guest calls run", "query guest writes busy --value 1"].choose(&mut rng).unwrap(),
    );
    assert!(guest.assert_same("query guest calls spin --last").err.contains(FROM_SUMMARY));
    assert!(guest.assert_same("query guest writes unused --last").err.contains(FROM_SUMMARY));
    for _ in 0..count(questions, 150) {
        guest.assert_same(&question(&mut rng, end));
    }
}

#[test]
fn builtin_answers_do_not_depend_on_the_cache() {
    check_random_questions(BUILTIN, 30);
}

#[test]
fn cortex_m_answers_do_not_depend_on_the_cache() {
    check_random_questions(CORTEX_M, 6);
}

#[test]
fn x86_64_answers_do_not_depend_on_the_cache() {
    check_random_questions(X86_64, 4);
}

#[test]
fn aarch64_answers_do_not_depend_on_the_cache() {
    check_random_questions(AARCH64, 4);
}

#[test]
fn answers_follow_the_symbol_files() {
    let source = "volatile int first, second;
        __attribute__((noipa)) void one(void) { first = 1; }
        __attribute__((noipa)) void two(void) { second = 2; }
        void run(void) { one(); two(); finish(); }";
    let Some(guest) = Guest::running(BUILTIN, source) else { return };
    guest.tool("strip guest.elf -o stripped.elf");
    guest.heddle("record builtin --name bare --kernel stripped.elf").expect(0);
    let swap = "--redefine-sym one=two --redefine-sym two=one --redefine-sym first=second --redefine-sym second=first";
    guest.tool(&format!("objcopy -g {swap} guest.elf swapped.elf"));
    let lines =
        ["query bare calls one", "query bare writes first --last", "state bare --at one --memory first"];
    let answers =
        |options: &str| lines.map(|line| guest.assert_same(&format!("{line} {options}")).expect(0).out);
    let mut given = vec![];
    // The file keeps its name, so only its contents tell the two apart.
    for contents in ["guest.elf", "swapped.elf"] {
        std::fs::copy(guest.dir.path().join(contents), guest.dir.path().join("symbols.elf")).unwrap();
        given.push(answers("--symbols symbols.elf"));
    }
    assert!(given[0].iter().zip(&given[1]).all(|(a, b)| a != b), "{given:?}");
    for (contents, expected) in ["guest.elf", "swapped.elf"].into_iter().zip(given) {
        std::fs::copy(guest.dir.path().join(contents), guest.dir.path().join("symbols.elf")).unwrap();
        guest.heddle("symbols bare --add symbols.elf").expect(0);
        assert_eq!(answers(""), expected, "{contents}");
    }
}

#[test]
fn repeated_question_needs_no_replay_until_the_recording_is_deleted() {
    let Some(guest) = Guest::running(BUILTIN, "void run(void) { finish(); }") else { return };
    for line in ["query guest calls run", "profile guest"] {
        guest.with_cache("1G", line).expect(0);
        assert!(guest.with_cache("1G", line).expect(0).err.contains(FROM_CACHE), "{line}");
    }
    assert!(!guest.with_cache("0", "profile guest").expect(0).err.contains(FROM_CACHE));
    let recordings = || {
        std::fs::read_dir(guest.cache_dir()).unwrap().flatten().filter(|entry| entry.path().is_dir()).count()
    };
    assert_eq!(recordings(), 1);
    guest.with_cache("1G", "delete recording guest").expect(0);
    assert_eq!(recordings(), 0);
}
