//! Tests queries, profiles and symbols on the built-in machine. The expected values follow from the C sources in
//! `tests/guests/queries`, or come from gdb and binutils.

mod cluster;
mod gdb;
mod profile;
mod reports;
mod search;
mod symbols;

use heddle_tests::assembler::Assembler;
use heddle_tests::{CommandOutput, Embedded, root, run};
use serde_json::Value;
use std::path::PathBuf;
use std::process::Command;

const LINKER_SCRIPT: &str = "ENTRY(_start) SECTIONS { . = 0x80000000; .text : { *(.text.init) *(.text*) } \
    .rodata : { *(.rodata* .srodata*) } . = ALIGN(4096); .data : { *(.data* .sdata* .sbss* .bss*) } }";
const RECORD: &str = "record builtin --memory 4M --sleep off";

/// A directory in which a test builds guests and runs commands, with an embedded cluster.
struct Workspace {
    assembler: Assembler,
    embedded: Embedded,
    /// The directory of a cluster to use instead of the embedded one.
    cluster: Option<PathBuf>,
}

impl Workspace {
    /// Returns `None`, and reports the test as skipped, if the cross compiler is not installed.
    fn new() -> Option<Workspace> {
        Some(Workspace { assembler: Assembler::new()?, embedded: Embedded::default(), cluster: None })
    }

    /// Creates a workspace with a short recording of `accesses.c`, named `guest`.
    fn with_accesses() -> Option<Workspace> {
        let workspace = Workspace::new()?;
        workspace.build("accesses", "guest.elf", "-DSTEPS=100");
        workspace.record("guest", "");
        Some(workspace)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.assembler.file(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.file(name)).unwrap()
    }

    /// Compiles `SOURCE.c` without optimization, so that every call and access in the source is executed.
    fn build(&self, source: &str, elf: &str, options: &str) {
        let mut gcc = Command::new("riscv64-unknown-elf-gcc");
        gcc.args(
            "-march=rv64imac_zicsr -mabi=lp64 -mcmodel=medany -nostdlib -static -ffreestanding".split(' '),
        );
        gcc.args(["-g", "-O0", "-Wl,--build-id=none"]).args(options.split_whitespace());
        gcc.arg(self.assembler.script("guest.ld", LINKER_SCRIPT));
        gcc.arg("-include").arg(sources().join("runtime.h")).arg(sources().join(format!("{source}.c")));
        run(gcc.arg("-o").arg(self.file(elf)), b"").expect(0);
    }

    /// Runs a program of the RISC-V toolchain, such as `nm`, and returns its output.
    fn binutils(&self, program: &str, arguments: &str) -> String {
        let mut command = Command::new(format!("riscv64-unknown-elf-{program}"));
        run(command.current_dir(self.file("")).args(arguments.split(' ')), b"").expect(0).out
    }

    /// Returns the address of a symbol in `guest.elf`.
    fn address(&self, symbol: &str) -> u64 {
        let table = self.binutils("nm", "guest.elf");
        let line = table.lines().find(|line| line.ends_with(&format!(" {symbol}"))).unwrap();
        u64::from_str_radix(&line[..16], 16).unwrap()
    }

    /// Returns a `heddle` command with the words of `line` as arguments.
    fn command(&self, line: &str) -> Command {
        let mut command = self.embedded.command();
        if let Some(dir) = &self.cluster {
            command.arg("--cluster").arg(dir);
        }
        command.current_dir(self.file("")).args(line.split_whitespace());
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    /// Runs a command that must succeed, and parses its output.
    fn json(&self, line: &str) -> Value {
        self.heddle(&format!("{line} -o json")).expect(0).json()
    }

    /// Records `NAME.elf` as `NAME`.
    fn record(&self, name: &str, options: &str) -> CommandOutput {
        self.heddle(&format!("{RECORD} --kernel {name}.elf --name {name} {options}")).expect(0)
    }

    /// Returns a number from the catalog row of a recording.
    fn catalog(&self, name: &str, key: &str) -> u64 {
        self.json(&format!("get recording {name}"))[key].as_u64().unwrap()
    }

    /// Runs a query that must have hits.
    fn hits(&self, query: &str) -> Vec<Value> {
        json_lines(&self.heddle(&format!("query {query} -o json")).expect(0))
    }

    /// Asserts that a command fails with `code` and an error that contains `message`.
    fn assert_fails(&self, line: &str, code: i32, message: &str) {
        let output = self.heddle(line);
        assert!(
            output.code == code && output.err.contains(message),
            "{line}: {}: {}",
            output.code,
            output.err
        );
    }
}

fn sources() -> PathBuf {
    root().join("tests/guests/queries")
}

/// Returns the number of the line in `SOURCE.c` that ends with `// @MARKER`.
fn line_of(source: &str, marker: &str) -> usize {
    let text = std::fs::read_to_string(sources().join(format!("{source}.c"))).unwrap();
    text.lines().position(|line| line.ends_with(&format!("// @{marker}"))).unwrap() + 1
}

/// Formats a marked line as reports do.
fn place(function: &str, source: &str, marker: &str) -> String {
    format!("{function} at {}/{source}.c:{}", sources().display(), line_of(source, marker))
}

/// Formats the function, file and line of a hit, a frame or a report like [`place`].
fn place_of(value: &Value) -> String {
    let text = |key: &str| value[key].as_str().unwrap_or_else(|| panic!("no {key} in {value}"));
    format!("{} at {}:{}", text("function"), text("file"), value["line"])
}

fn json_lines(output: &CommandOutput) -> Vec<Value> {
    output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn icount(hit: &Value) -> u64 {
    hit["icount"].as_u64().unwrap()
}

fn hex(value: &Value) -> u64 {
    u64::from_str_radix(value.as_str().unwrap().strip_prefix("0x").unwrap(), 16).unwrap()
}

/// Returns the values of hits on a C `int`.
fn values(hits: &[Value]) -> Vec<i32> {
    hits.iter().map(|hit| u32::try_from(hex(&hit["value"])).unwrap() as i32).collect()
}
