//! Checks debugging answers against a second way to get each of them, on every architecture and both emulators.

mod abandoned;
mod builds;
mod cached;
mod calls;
mod cpus;
mod cross_check;
mod dumps;
mod expressions;
mod idle;
mod languages;
mod races;
mod saved;
mod seeks;
mod steps;
mod suites;
mod symbols;
mod tasks;
mod turns;
mod unseen_writes;
mod values;
mod waits;

use crate::queries::number;
use heddle_symbols::Architecture;
use heddle_tests::gdb::Session;
use heddle_tests::{Child, CommandOutput, Embedded, is_installed, page, root, run, skip};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::Command;
use tempfile::TempDir;

/// A board, and the way to build and record a guest for it.
#[derive(Clone, Copy)]
struct Board {
    architecture: Architecture,
    /// The prefix of the compiler and of binutils.
    tools: &'static str,
    /// The header in `tests/guests/answers`.
    header: &'static str,
    options: &'static str,
    /// The addresses of the code and of the data.
    layout: [u64; 2],
    /// The QEMU command line, or nothing for the built-in machine.
    qemu: &'static str,
}

const BUILTIN: Board = Board {
    architecture: Architecture::Riscv64,
    tools: "riscv64-unknown-elf-",
    header: "riscv.h",
    options: "-march=rv64imac_zicsr -mabi=lp64 -mcmodel=medany",
    layout: [0x8000_0000, 0x8001_0000],
    qemu: "",
};
const RISCV64: Board =
    Board { qemu: "qemu-system-riscv64 -M virt -m 16 -bios none -kernel guest.elf", ..BUILTIN };
const RISCV32: Board = Board {
    architecture: Architecture::Riscv32,
    options: "-march=rv32imac_zicsr -mabi=ilp32 -mcmodel=medany",
    qemu: "qemu-system-riscv32 -M virt -m 16 -bios none -kernel guest.elf",
    ..BUILTIN
};
const CORTEX_M: Board = Board {
    architecture: Architecture::Arm,
    tools: "arm-linux-gnueabihf-",
    header: "cortex_m.h",
    options: "-mcpu=cortex-m3 -mfloat-abi=soft",
    layout: [0, 0x2000_0000],
    qemu: "qemu-system-arm -M mps2-an385 -semihosting -kernel guest.elf",
};
const AARCH64: Board = Board {
    architecture: Architecture::Aarch64,
    tools: "aarch64-linux-gnu-",
    header: "aarch64.h",
    options: "-mgeneral-regs-only",
    layout: [0x4010_0000, 0x4011_0000],
    qemu: "qemu-system-aarch64 -M virt -cpu cortex-a57 -m 16 -kernel guest.elf",
};
const X86_64: Board = Board {
    architecture: Architecture::X86_64,
    tools: "x86_64-linux-gnu-",
    header: "x86_64.h",
    options: "-mno-red-zone -mgeneral-regs-only",
    layout: [0x10_0000, 0x11_0000],
    qemu: "qemu-system-x86_64 -m 16 -kernel guest.boot",
};
/// The boards whose guests pass arguments in floating-point registers.
const WITH_FLOATS: [Board; 4] = [
    Board {
        options: "-mcpu=cortex-m4 -mfloat-abi=hard",
        qemu: "qemu-system-arm -M mps2-an386 -semihosting -kernel guest.elf",
        ..CORTEX_M
    },
    Board { options: "", ..X86_64 },
    Board { options: "", ..AARCH64 },
    Board { options: "-march=rv64gc -mabi=lp64d -mcmodel=medany", ..RISCV64 },
];

/// An embedded cluster, and a directory in which to build `guest.elf` and record it as `guest`.
struct Guest {
    board: Board,
    dir: TempDir,
    embedded: Embedded,
}

impl Guest {
    /// Returns `None`, and reports the test as skipped, if the board's compiler is not installed.
    fn new(board: Board) -> Option<Guest> {
        if !is_installed(&format!("{}gcc", board.tools)) {
            skip(format!("{}gcc is not installed", board.tools));
            return None;
        }
        Some(Guest { board, dir: TempDir::new().unwrap(), embedded: Embedded::default() })
    }

    /// Records `tests/guests/answers/guest.c`.
    fn with_timer(board: Board) -> Option<Guest> {
        let guest = Guest::new(board)?;
        // addr2line takes a discarded function for live code, so it gets a build without one.
        guest.build(&format!("{} -o oracle.elf", sources("guest.c")));
        guest.record(&format!("{} -DHAS_UNUSED", sources("guest.c")));
        Some(guest)
    }

    /// Records a program that defines `run`, and needs no handlers.
    fn running(board: Board, source: &str) -> Option<Guest> {
        let guest = Guest::new(board)?;
        guest.write("main.c", &format!("void on_tick(void) {{}}\nvoid on_fault(void) {{}}\n{source}"));
        guest.record("main.c");
        Some(guest)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.dir.path().join(name), text).unwrap();
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn build(&self, arguments: &str) {
        let Board { header, options, layout: [code, data], .. } = self.board;
        let script = format!(
            "ENTRY(_start) SECTIONS {{ . = {code}; .text : {{ KEEP(*(.start)) *(.text* .rodata*) }} \
             .eh_frame : {{ KEEP(*(.eh_frame)) }} . = {data}; .data : {{ *(.data* .sdata*) }} .bss : {{ *(.bss* .sbss*) }} }}"
        );
        self.write("guest.ld", &script);
        self.tool(&format!(
            "gcc -g -O2 -ffreestanding -nostdlib -static -fno-pic -no-pie -fno-stack-protector -ffunction-sections \
             -Wl,--gc-sections,--build-id=none,-n -Tguest.ld -include {} {options} {arguments}",
            sources(header)
        ));
    }

    /// Builds `guest.elf`, and the file that the board boots.
    fn build_kernel(&self, arguments: &str) {
        self.build(&format!("{arguments} -o guest.elf"));
        if self.board.qemu.ends_with("guest.boot") {
            // QEMU's multiboot loader takes only 32-bit files.
            self.tool("objcopy -O elf32-i386 -S guest.elf guest.boot");
        }
    }

    /// Builds and records the files in `arguments`. The guest may lock up.
    fn record(&self, arguments: &str) {
        self.record_with("", arguments);
    }

    /// Like [`Guest::record`], with further options for `record qemu`.
    fn record_with(&self, options: &str, arguments: &str) {
        self.build_kernel(arguments);
        let qemu = self.board.qemu;
        let recorded = self.heddle(&match qemu {
            "" => "record builtin --name guest --timeout 60s --kernel guest.elf".into(),
            _ => format!(
                "record qemu {options} --name guest --timeout 60s --symbols guest.elf -- {qemu} -display none -nic none \
                 -no-reboot -icount shift=5"
            ),
        });
        assert!(recorded.code == 0 || recorded.err.contains("Lockup"), "{}", recorded.err);
    }

    /// Runs a program of the board's toolchain, and returns its output.
    fn tool(&self, line: &str) -> String {
        let mut words = line.split_whitespace();
        let mut command = Command::new(format!("{}{}", self.board.tools, words.next().unwrap()));
        run(command.args(words).current_dir(&self.dir), b"").expect(0).out
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.embedded.command().current_dir(&self.dir).args(line.split_whitespace()), b"")
    }

    /// Asks a question that has hits.
    fn hits(&self, question: &str) -> Vec<Value> {
        let output = self.heddle(&format!("query guest {question} -o json")).expect(0);
        output.out.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn state(&self, options: &str) -> Value {
        self.heddle(&format!("state guest {options} -o json")).expect(0).json()
    }

    /// Returns the bytes of `memory` at an icount, in hexadecimal.
    fn memory(&self, icount: u64, memory: &str) -> String {
        self.state(&format!("--at {icount} --memory {memory}"))["memory"]["bytes"].as_str().unwrap().into()
    }

    /// Runs gdb from an icount. Returns its output, and the icount at each `where` among the commands.
    fn gdb(&self, at: u64, commands: &[&str]) -> (String, Vec<u64>) {
        let (ask, prefix) = if self.board.qemu.is_empty() {
            ("monitor icount", "icount ")
        } else {
            ("monitor info replay", "instruction count = ")
        };
        let commands =
            Vec::from_iter(commands.iter().map(|command| if *command == "where" { ask } else { command }));
        let output = Session::start(self.embedded.command(), "guest", at, &[]).gdb_after(&[], &commands);
        let icounts =
            output.split(prefix).skip(1).map(|rest| rest.split_whitespace().next().unwrap().parse().unwrap());
        let icounts = icounts.collect();
        (output, icounts)
    }

    /// Adds snapshots, and returns their icounts.
    fn index(&self) -> Vec<u64> {
        let indexed = self.heddle("index guest --snapshots 9 -o json").expect(0).json();
        serde_json::from_value(indexed["snapshots"].clone()).unwrap()
    }
}

/// `heddle ui`, for the recording `guest`.
struct Ui {
    /// The address of the recording in the API.
    url: String,
    _process: Child,
}

impl Ui {
    fn start(guest: &Guest, mut heddle: Command) -> Ui {
        let id = guest.heddle("get recording guest -o json").expect(0).json()["id"].clone();
        let mut process = Child::spawn_undrained(heddle.args(["ui", "--no-open", "--port", "0"]));
        let mut url = String::new();
        BufReader::new(process.stdout()).read_line(&mut url).unwrap();
        Ui { url: format!("{}api/recordings/{}", url.trim(), id.as_str().unwrap()), _process: process }
    }

    fn get(&self, path: &str) -> Vec<Value> {
        let (_, body) =
            tokio::runtime::Runtime::new().unwrap().block_on(page(&format!("{}/{path}", self.url), None));
        body.lines().map(|line| serde_json::from_str(line).expect(&body)).collect()
    }

    /// Returns the result of a question that has no notes, apart from one on a substitute for its QEMU.
    fn answer(&self, path: &str) -> Value {
        let mut lines = self.get(path);
        lines.retain(|line| line["note"].as_str().is_none_or(|note| !note.ends_with("ran in its place")));
        assert!(lines.len() == 2 && lines[1]["end"] == true, "{path}: {lines:?}");
        lines[0]["item"].clone()
    }
}

fn sources(name: &str) -> String {
    root().join("tests/guests/answers").join(name).display().to_string()
}

/// Returns the number of the first line of a guest's source file that contains `text`.
fn line_of(file: &str, text: &str) -> u64 {
    let source = std::fs::read_to_string(sources(file)).unwrap();
    source.lines().position(|line| line.contains(text)).unwrap() as u64 + 1
}

/// Returns the functions of a state's backtrace that are not inlined, innermost first.
fn functions(state: &Value) -> Vec<&str> {
    let frames = state["backtrace"].as_array().unwrap().iter().filter(|frame| frame["inlined"].is_null());
    frames.map(|frame| frame["function"].as_str().unwrap_or("?")).collect()
}
