//! Compares the answers of QEMU builds without modules with those of the distribution's build.

use super::{Board, CORTEX_M, Guest, RISCV64, Ui, X86_64, sources, steps};
use heddle_tests::{CommandOutput, only_if_full, qemu_copy, qemu_path, root, run};
use serde_json::Value;
use std::path::PathBuf;
use tempfile::TempDir;

/// Has each case in which QEMU starts an instruction twice or does not count it: an access to a device and a change of
/// the running block, both in the middle of a block, a copy that overwrites itself, and a page fault. The timer's handler races with `work`.
const IRREGULAR_GUEST: &str = r#"
volatile unsigned total, level;
void on_tick(void) { total++; acknowledge_timer(); }
void on_fault(void) {}
__attribute__((noipa)) int work(const char *name, int round) {
    *(volatile char *)0xb8000 = *name;
    level = round;
    __asm__ volatile("movb $0x90, 1f; nop; 1: nop");
    __asm__ volatile("lea 1f(%%rip), %%rsi; mov %%rsi, %%rdi; mov $4, %%ecx; 1: rep movsb" ::: "rsi", "rdi", "rcx");
    level = round + 100;
    FAULT;
    for (int step = 0; step < 5000; step++) total++;
    return round + 1;
}
void run(void) {
    start_timer();
    for (int round = 0; round < 12; round = work("name", round)) {}
    finish();
}
"#;
const QUESTIONS: [&str; 6] = [
    "query guest calls work --print str(name),round,retval --backtrace",
    "query guest writes level",
    "query guest reads total --after work --first",
    "query guest traps --after run",
    "query guest races",
    "profile guest",
];

/// A QEMU that stands in for all others, because Heddle has no cache from which it knows them.
struct Build {
    program: PathBuf,
    cache: TempDir,
}

impl Build {
    fn new(program: impl Into<PathBuf>) -> Build {
        Build { program: program.into(), cache: TempDir::new().unwrap() }
    }

    fn heddle(&self, guest: &Guest, line: &str) -> CommandOutput {
        let mut command = guest.embedded.command_with_qemu(&self.program);
        command.env("XDG_CACHE_HOME", self.cache.path()).current_dir(&guest.dir);
        run(command.args(line.split_whitespace()), b"")
    }

    /// Returns the number of instructions.
    fn record(&self, guest: &Guest, options: &str) -> Value {
        let qemu = guest.board.qemu;
        let line = format!(
            "record qemu {options} --symbols guest.elf -o json -- {qemu} -display none -nic none -no-reboot \
             -icount shift=5"
        );
        self.heddle(guest, &line).expect(0).json()["instructions"].clone()
    }

    fn ask(&self, guest: &Guest, question: &str) -> CommandOutput {
        self.heddle(guest, &format!("{question} -o json")).expect(0)
    }
}

/// Parses an answer, without the guest's time and the names of its recording.
fn comparable(output: &CommandOutput) -> Vec<Value> {
    let parsed = serde_json::Deserializer::from_str(&output.out).into_iter();
    let mut values: Vec<Value> = parsed.map(Result::unwrap).collect();
    values.iter_mut().for_each(remove_incomparable);
    values
}

fn remove_incomparable(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|key, _| !["guest_ns", "idle_ns", "recording", "id", "next"].contains(&key.as_str()));
        fields.values_mut().filter_map(Value::as_array_mut).flatten().for_each(remove_incomparable);
    }
}

fn build_guest(board: Board, source: &str) -> Option<Guest> {
    let guest = Guest::new(board)?;
    guest.write("main.c", source);
    guest.build_kernel("main.c");
    Some(guest)
}

#[test]
fn builds_of_qemu_10_without_modules_give_the_same_answers() {
    let Some(guest) = build_guest(X86_64, IRREGULAR_GUEST) else { return };
    let installed = Build::new(root().join("target/qemu10/qemu-system-x86_64"));
    let prefix = |name| guest.dir.path().join(name);
    let unstripped =
        Build::new(qemu_copy::unstripped_without_modules(&installed.program, prefix("unstripped")));
    let stripped = Build::new(qemu_copy::stripped(&installed.program, prefix("stripped")));
    installed.record(&guest, "--name guest");
    installed.heddle(&guest, "index guest --snapshots 1").expect(0);
    for question in QUESTIONS {
        let expected = installed.ask(&guest, question);
        let complete = unstripped.ask(&guest, question);
        assert_eq!(complete.out, expected.out, "{question}");
        assert!(!complete.err.contains("no symbols"), "{question}: {}", complete.err);

        let limited = stripped.ask(&guest, question);
        assert_eq!(comparable(&limited), comparable(&expected), "{question}");
        let has_loss = ["calls", "writes", "profile"].iter().any(|kind| question.contains(kind));
        assert_eq!(limited.err.matches("--enable-modules").count(), usize::from(has_loss), "{}", limited.err);
    }
}

#[test]
fn stripped_build_keeps_the_calls_of_threads_apart() {
    let Some(guest) = Guest::new(RISCV64) else { return };
    guest.build_kernel(&format!("{} -DTHREADS -DSHORT_TURNS=15", sources("calls.c")));
    let installed = Build::new(root().join("target/qemu10/qemu-system-riscv64"));
    let stripped = Build::new(qemu_copy::stripped(&installed.program, guest.dir.path().join("stripped")));
    installed.record(&guest, "--name guest");
    let hits = comparable(&stripped.ask(&guest, "query guest calls count_down --print number --spans 1"));
    let mut numbers = Vec::from_iter(hits.iter().map(|hit| hit["values"]["number"].as_u64().unwrap()));
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..6000));
}

#[test]
fn abandoned_call_has_no_result_in_short_spans() {
    only_if_full!();
    let Some(guest) = Guest::new(CORTEX_M) else { return };
    guest.build_kernel(&format!("{} -DCALLS=1000 -DDELAY=30", sources("abandoned.c")));
    let installed = Build::new(root().join("target/qemu10/qemu-system-arm"));
    let stripped = Build::new(qemu_copy::stripped(&installed.program, guest.dir.path().join("stripped")));
    installed.record(&guest, "--name guest");
    let indexed = installed.heddle(&guest, "index guest --snapshots 150 -o json").expect(0).json();
    assert!(indexed["snapshots"].as_array().unwrap().len() > 100, "{indexed}");
    for build in [installed, stripped] {
        let hits = comparable(&build.ask(&guest, "query guest calls job --limit 2000"));
        let results = Vec::from_iter(hits.iter().map(|hit| hit["values"]["retval"].as_u64()));
        let wrong = (0..)
            .zip(&results)
            .find(|(n, result)| result.is_some_and(|result| n % 2 == 1 || result != 100 + n));
        assert_eq!((results.len(), wrong), (1000, None));
        // Without symbols, a call at the very end of a span has no values.
        assert!(results.iter().flatten().count() > 480, "{results:?}");
    }
}

#[test]
fn qemu_7_without_modules_needs_its_symbol_table() {
    let source = std::fs::read_to_string(sources("races.c")).unwrap();
    let Some(guest) = build_guest(CORTEX_M, &source) else { return };
    let installed = Build::new(qemu_path("arm"));
    let prefix = |name| guest.dir.path().join(name);
    let unstripped =
        Build::new(qemu_copy::unstripped_without_modules(&installed.program, prefix("unstripped")));
    let stripped = Build::new(qemu_copy::stripped(&installed.program, prefix("stripped")));

    // The plugin decides where chaos aims its interrupts, and so how many instructions the guest needs.
    let instructions = installed.record(&guest, "--name installed --chaos=3");
    assert_eq!(unstripped.record(&guest, "--name unstripped --chaos=3"), instructions);
    for question in ["races", "calls work --last --print rounds --backtrace"] {
        let hits = |build: &Build, name| comparable(&build.ask(&guest, &format!("query {name} {question}")));
        assert_eq!(hits(&unstripped, "unstripped"), hits(&installed, "installed"), "{question}");
    }

    assert_ne!(stripped.record(&guest, "--name stripped"), instructions);
    let refused = stripped.heddle(&guest, "query stripped races");
    assert!(refused.code != 0 && refused.err.contains("--enable-modules"), "{}", refused.err);
}

#[test]
fn a_stripped_build_lists_the_same_tasks() {
    let Some(guest) = Guest::new(CORTEX_M) else { return };
    guest.build_kernel(&sources("waits.c"));
    let installed = Build::new(root().join("target/qemu10/qemu-system-arm"));
    let stripped = Build::new(qemu_copy::stripped(&installed.program, guest.dir.path().join("stripped")));
    installed.record(&guest, "--name guest");
    let [expected, limited] =
        [installed, stripped].map(|build| build.ask(&guest, "state guest --tasks").json());
    assert_eq!(expected["cycles"][0][1]["name"], "right");
    assert_eq!(limited["tasks"], expected["tasks"]);
}

#[test]
fn a_stripped_build_takes_the_same_steps() {
    let Some(guest) = Guest::new(CORTEX_M) else { return };
    guest.build_kernel(&format!("{} -O0", sources("steps.c")));
    let installed = Build::new(root().join("target/qemu10/qemu-system-arm"));
    let stripped = Build::new(qemu_copy::stripped(&installed.program, guest.dir.path().join("stripped")));
    installed.record(&guest, "--name guest");
    let hits = |question: &str| comparable(&installed.ask(&guest, &format!("query guest {question}")));
    let mut heddle = guest.embedded.command_with_qemu(&stripped.program);
    heddle.env("XDG_CACHE_HOME", stripped.cache.path());
    steps::check_walk(hits, || Ui::start(&guest, heddle));
}
