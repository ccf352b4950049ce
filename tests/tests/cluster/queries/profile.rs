//! Tests `heddle profile` on guests whose calls and instructions are known.

use super::{Workspace, line_of, sources};
use flate2::read::GzDecoder;
use prost::Message;
use serde_json::Value;
use std::io::Read;

/// The number of rounds in `calls.c`.
const ROUNDS: u64 = 70;
/// `fib(20)` makes F(21) calls that return at once, and one fewer that recurse.
const FIB_LEAVES: u64 = 10_946;
const FIB_CALLS: u64 = 2 * FIB_LEAVES - 1;

/// The fields of pprof's `profile.proto` that the test reads.
#[derive(Message)]
struct Pprof {
    #[prost(message, repeated, tag = "2")]
    samples: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    strings: Vec<String>,
}

#[derive(Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_ids: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    values: Vec<i64>,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    lines: Vec<Line>,
}

#[derive(Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
}

impl Pprof {
    fn function_name(&self, location_id: u64) -> &str {
        let location = self.locations.iter().find(|location| location.id == location_id).unwrap();
        let function = self.functions.iter().find(|function| function.id == location.lines[0].function_id);
        &self.strings[function.unwrap().name as usize]
    }
}

/// Records `calls.c` as `guest`, with enough snapshots for four spans.
fn record_calls(harts: u64) -> Option<Workspace> {
    let workspace = Workspace::new()?;
    workspace.build("calls", "guest.elf", &format!("-DHARTS={harts}"));
    workspace.record("guest", &format!("--harts {harts} --snapshot-every 10M"));
    assert!(workspace.catalog("guest", "snapshots") >= 3);
    Some(workspace)
}

fn cost(profile: &Value, function: &str, key: &str) -> u64 {
    let row = profile["functions"].as_array().unwrap().iter().find(|row| row["function"] == function);
    row.unwrap_or_else(|| panic!("no {function} in {profile}"))[key].as_u64().unwrap()
}

fn assert_exact_counts(harts: u64) {
    let Some(workspace) = record_calls(harts) else { return };
    let total = workspace.catalog("guest", "committed_icount");
    let mut folded = vec![];
    for options in ["--spans 1", "--spans 4", "--spans 4 --interpret"] {
        let profile = workspace.json(&format!("profile guest --folded stacks {options}"));
        assert_eq!(profile["instructions"], total, "{options}");
        let calls = ["main", "fib", "ping", "pong", "on_trap"].map(|name| cost(&profile, name, "calls"));
        let expected = [harts, (ROUNDS + harts - 1) * FIB_CALLS, 6 * ROUNDS, 5 * ROUNDS, ROUNDS + 1];
        assert_eq!(calls, expected, "{options}");
        let instructions = ["ping", "pong"].map(|name| cost(&profile, name, "instructions"));
        assert_eq!(instructions, [17 * ROUNDS, 5 * ROUNDS], "{options}");
        folded.push(workspace.read("stacks"));
        assert_eq!(folded.last(), folded.first(), "{options}");
    }
    let stacks = Vec::from_iter(folded[0].lines().map(|line| line.rsplit_once(' ').unwrap()));
    assert_eq!(stacks.iter().map(|(_, count)| count.parse::<u64>().unwrap()).sum::<u64>(), total);
    assert_eq!(stacks.iter().map(|(stack, _)| stack.matches("fib").count()).max(), Some(20));
    // A tail call replaces its caller, and a handler runs on top of the interrupted function.
    for end in ["main;ping", "main;pong", "fib;on_trap", "main;finish;on_trap"] {
        assert!(stacks.iter().any(|(stack, _)| stack.ends_with(end)), "{end}: {}", folded[0]);
    }
}

#[test]
fn counts_are_exact_in_one_span_and_in_four() {
    assert_exact_counts(1);
}

#[test]
fn counts_are_exact_with_two_harts() {
    assert_exact_counts(2);
}

#[test]
fn shows_idle_time_separately() {
    let Some(workspace) = record_calls(1) else { return };
    let profile = workspace.json("profile guest --spans 4");
    let [guest_ns, idle_ns, instructions] =
        ["guest_ns", "idle_ns", "instructions"].map(|key| profile[key].as_u64().unwrap());
    assert!(idle_ns.abs_diff(ROUNDS * 10_000_000) < 100_000, "{idle_ns}");
    // An instruction takes 8 ns. The one ECALL does not retire.
    assert!((guest_ns - idle_ns).abs_diff(8 * instructions) <= 8, "{profile}");
    let table = workspace.heddle("profile guest --limit 1").expect(0).out;
    assert!(table.contains("idle for 699.99") && table.contains("more functions"), "{table}");
    assert!(table.contains("1,532,370  fib"), "{table}");
}

#[test]
fn lcov_has_the_count_of_each_line() {
    let Some(workspace) = record_calls(1) else { return };
    workspace.heddle("profile guest --spans 4 --lcov coverage").expect(0);
    let report = workspace.read("coverage");
    let file = format!("SF:{}/calls.c\n", sources().display());
    let record = report.split("end_of_record\n").find(|record| record.starts_with(&file)).unwrap();
    let lines = [
        ("leaf", ROUNDS * FIB_LEAVES),
        ("recurse", ROUNDS * (FIB_LEAVES - 1)),
        ("tick", ROUNDS),
        ("ping", ROUNDS),
        ("ecall", 1),
        ("never", 0),
    ];
    let lines = lines.map(|(marker, count)| format!("DA:{},{count}", line_of("calls", marker)));
    let functions = [format!("FNDA:{},fib", ROUNDS * FIB_CALLS), "FNDA:0,never_called".into()];
    for expected in lines.iter().chain(&functions) {
        assert!(record.lines().any(|line| line == expected), "{expected}: {record}");
    }
}

#[test]
fn against_shows_only_the_function_that_changed() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    workspace.build("accesses", "slow.elf", "-DSTEPS=600");
    workspace.record("slow", "");
    // Each of the 10 calls executes 500 more steps of two instructions.
    for (recordings, expected) in [("slow --against guest", 10_000), ("guest --against slow", -10_000)] {
        let profile = workspace.json(&format!("profile {recordings}"));
        let [change] = &profile["changes"].as_array().unwrap()[..] else { panic!("{profile}") };
        assert!(change["function"] == "work" && change["change"] == expected, "{change}");
        assert!(change["calls"] == 10 && change["baseline_calls"] == 10, "{change}");
    }
    let table = workspace.heddle("profile slow --against guest").expect(0).out;
    assert!(table.lines().any(|line| line.contains("+10,000") && line.ends_with("work")), "{table}");
    let table = workspace.heddle("profile guest --against guest").expect(0).out;
    assert!(table.contains("every function has the same instructions and calls"), "{table}");
}

#[test]
fn flame_graph_escapes_function_names() {
    let Some(workspace) = Workspace::new() else { return };
    workspace.build("accesses", "guest.elf", "-DSTEPS=100");
    workspace.binutils("objcopy", "--strip-debug --redefine-sym work=work<a&b;c> guest.elf");
    workspace.record("guest", "");
    workspace.heddle("profile guest --flamegraph graph.svg --folded stacks").expect(0);
    let svg = workspace.read("graph.svg");
    let stacks = workspace.read("stacks");
    assert!(svg.contains("work&lt;a&amp;b,c&gt;") && !svg.contains("work<"), "{svg}");
    assert!(stacks.contains(";main;work<a&b,c> "), "{stacks}");
    workspace.assert_fails("profile guest --lcov coverage", 2, "--lcov needs source lines");
    workspace.assert_fails("profile guest --flamegraph absent/graph.svg", 2, "is not a directory");
}

#[test]
fn pprof_file_decodes_to_the_profile() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    workspace.heddle("profile guest --pprof profile.gz").expect(0);
    let mut bytes = vec![];
    GzDecoder::new(std::fs::File::open(workspace.file("profile.gz")).unwrap())
        .read_to_end(&mut bytes)
        .unwrap();
    let pprof = Pprof::decode(&bytes[..]).unwrap();
    assert_eq!(pprof.strings[0], "");
    let total: i64 = pprof.samples.iter().map(|sample| sample.values[1]).sum();
    assert_eq!(total as u64, workspace.catalog("guest", "committed_icount"));
    let calls = |stack: &[&str]| {
        let matches = |sample: &&Sample| {
            Vec::from_iter(sample.location_ids.iter().map(|id| pprof.function_name(*id))).starts_with(stack)
        };
        pprof.samples.iter().filter(matches).map(|sample| sample.values[0]).sum::<i64>()
    };
    assert_eq!([calls(&["say", "main"]), calls(&["say", "halfway", "main"])], [10, 1]);
}
