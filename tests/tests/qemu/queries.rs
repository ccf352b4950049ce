//! Tests queries, profiles, symbols and users' plugins on QEMU recordings.

mod bare_metal;
mod first_use;
mod linux;
mod plugins;
mod programs;
mod syscalls;

use heddle_tests::{CommandOutput, Embedded, run};
use serde_json::Value;
use std::process::Command;
use tempfile::TempDir;

const GUEST_SOURCE: &str = include_str!("queries/guest.c");
/// The number of rounds that the guest plays.
const ROUNDS: u64 = 40;
/// The QEMU command line that runs the guest.
const MACHINE: &str = "qemu-system-x86_64 -M pc -m 16 -no-reboot -display none -nic none -serial stdio \
                       -icount shift=5 -kernel guest.elf";

/// An embedded cluster, and a directory in which to build the guest `queries/guest.c`.
struct Workspace {
    dir: TempDir,
    embedded: Embedded,
}

impl Workspace {
    /// Builds the guest without its fault.
    fn new() -> Workspace {
        let workspace = Workspace { dir: TempDir::new().unwrap(), embedded: Embedded::default() };
        workspace.build_guest(false);
        workspace
    }

    fn build_guest(&self, is_faulty: bool) {
        self.build_source(GUEST_SOURCE, is_faulty);
    }

    fn build_source(&self, source: &str, is_faulty: bool) {
        std::fs::write(self.dir.path().join("guest.c"), source).unwrap();
        self.tool(&format!(
            "cc -m32 -g -O0 -ffreestanding -fno-pic -fno-stack-protector -fcf-protection=none \
             -fno-toplevel-reorder -DIS_FAULTY={} -c guest.c -o guest.o",
            u8::from(is_faulty)
        ));
        self.tool("ld -m elf_i386 -Ttext 0x100000 -e _start -z max-page-size=0x1000 guest.o -o guest.elf");
    }

    /// Runs a command line in the directory, and returns its output.
    fn tool(&self, line: &str) -> String {
        let mut words = line.split_whitespace();
        run(Command::new(words.next().unwrap()).args(words).current_dir(&self.dir), b"").expect(0).out
    }

    /// Returns the address of a symbol of the guest, according to `nm`.
    fn address_of(&self, name: &str) -> u64 {
        let symbols = self.tool("nm guest.elf");
        let line = symbols.lines().find(|line| line.split(' ').nth(2) == Some(name)).unwrap();
        u64::from_str_radix(line.split(' ').next().unwrap(), 16).unwrap()
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.embedded.command().current_dir(&self.dir).args(line.split_whitespace()), b"")
    }

    /// Records the guest, and returns the number of instructions.
    fn record(&self, name: &str) -> u64 {
        let recorded = self.heddle(&format!("record qemu --name {name} -o json -- {MACHINE}"));
        number(&recorded.expect(0).json()["instructions"])
    }

    /// Splits the recording `guest` into four spans, and returns the icounts of the snapshots between them.
    fn index(&self) -> [u64; 3] {
        let indexed = self.heddle("index guest --snapshots 3 -o json").expect(0).json();
        serde_json::from_value(indexed["snapshots"].clone()).unwrap()
    }

    /// Asks a question about the recording `guest`.
    fn query(&self, question: &str) -> Vec<Value> {
        hits(self.heddle(&format!("query guest {question} -o json")))
    }
}

/// Parses the output of a successful `heddle query -o json`.
fn hits(output: CommandOutput) -> Vec<Value> {
    output.expect(0).out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Parses a JSON number or a hexadecimal string.
pub fn number(value: &Value) -> u64 {
    let hexadecimal = || u64::from_str_radix(value.as_str()?.strip_prefix("0x")?, 16).ok();
    value.as_u64().or_else(hexadecimal).unwrap_or_else(|| panic!("{value} is not a number"))
}

/// Runs gdb in `dir` with the arguments that `heddle dump` has printed. Returns its output and its errors.
pub fn gdb_on_dump(dump: &Value, dir: &std::path::Path, commands: &[&str]) -> String {
    let mut gdb = Command::new("gdb-multiarch");
    gdb.current_dir(dir).args(["-nx", "-batch"]);
    gdb.args(dump["gdb_arguments"].as_array().unwrap().iter().filter_map(Value::as_str));
    let output = run(gdb.args(commands.iter().flat_map(|command| ["-ex", command])), b"");
    output.out + &output.err
}

/// Returns the functions of the backtrace that `heddle state` has printed, innermost first.
fn backtrace(state: &Value) -> Vec<&str> {
    let frames = state["backtrace"].as_array().unwrap();
    frames.iter().map(|frame| frame["function"].as_str().unwrap_or("?")).collect()
}

/// Checks that a PC's kernel has chosen a random address, by the bit `KASLR_FLAG` of `boot_params.hdr.loadflags`.
/// `state` runs `heddle state` with the given option.
fn assert_kaslr_on_pc(state: impl Fn(&str) -> CommandOutput) {
    let state = state("--memory boot_params+529:1").expect(0).json();
    let flags = hex::decode(state["memory"]["bytes"].as_str().unwrap()).unwrap();
    assert_ne!(flags[0] & 2, 0, "the kernel has booted without KASLR");
}

/// Returns the row of a function in the output of `heddle profile`.
pub fn cost<'a>(profile: &'a Value, function: &str) -> &'a Value {
    let row = profile["functions"].as_array().unwrap().iter().find(|row| row["function"] == function);
    row.unwrap_or_else(|| panic!("the profile has no function {function}"))
}

/// Asserts that a count of instructions is within 0.1% of the true one. QEMU counts a block that it leaves early in full.
#[track_caller]
fn assert_close(counted: u64, expected: u64) {
    assert!(
        counted.abs_diff(expected) <= expected / 1000,
        "counted {counted} instructions instead of {expected}"
    );
}
