//! Tests how `record`, `record --repeat` and `rerun` end and judge a run, with small C guests on both emulators.

mod endings;
mod passes;
mod repeats;
mod reruns;

use heddle_tests::{CommandOutput, Embedded, qemu_path, run};
use serde_json::Value;
use std::process::Command;
use tempfile::TempDir;

/// Starts every hart in `main`, exits with its result, and provides a polled UART.
const RUNTIME: &str = r#"
asm(".section .text.init\n.globl _start\n"
    "_start: csrr a0,mhartid; li sp,0x80100000; slli t0,a0,16; add sp,sp,t0; call main\n"
    "li t0,0x100000; li t1,0x5555; beqz a0,1f; slli t1,a0,16; li t2,0x3333; or t1,t1,t2\n"
    "1: sw t1,0(t0)\n2: j 2b\n.text");
#define UART ((volatile unsigned char *)0x10000000)
static void print(const char *text) { while (*text) UART[0] = *text++; }
static void number(unsigned long n) { if (n > 9) number(n / 10); UART[0] = '0' + n % 10; }
static int key(void) { while (!(UART[5] & 1)); return UART[0]; }
static void spin(long count) { for (volatile long i = 0; i < count; i++); }
"#;
const LINKER_SCRIPT: &str = "ENTRY(_start) SECTIONS { . = 0x80000000; .text : { *(.text.init) *(.text*) } \
    .rodata : { *(.*rodata*) } . = ALIGN(4096); .data : { *(.*data* .*bss*) } }";

#[derive(Clone, Copy, Debug)]
enum Emulator {
    Builtin,
    Qemu,
}

const EMULATORS: [Emulator; 2] = [Emulator::Builtin, Emulator::Qemu];

/// An embedded cluster and a directory of guests.
struct Bench {
    embedded: Embedded,
    dir: TempDir,
}

impl Bench {
    fn new() -> Bench {
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("guest.ld"), LINKER_SCRIPT).unwrap();
        // Heddle probes every QEMU on the path, so offer only one.
        std::os::unix::fs::symlink(qemu_path("riscv64"), dir.path().join("qemu-system-riscv64")).unwrap();
        Bench { embedded: Embedded::default(), dir }
    }

    /// Compiles a guest whose function `main` has this body.
    fn guest(&self, file: &str, body: &str) {
        let mut gcc = Command::new("riscv64-unknown-elf-gcc");
        gcc.args("-O1 -ffreestanding -mcmodel=medany -nostdlib -Tguest.ld -xc - -o".split(' ')).arg(file);
        let source = format!("{RUNTIME}\nint main(int hart) {{ {body}; return 0; }}");
        run(gcc.current_dir(self.dir.path()), source.as_bytes()).expect(0);
    }

    /// Runs `heddle` with the space-separated arguments in `line`.
    fn heddle_with_input(&self, line: &str, input: &[u8]) -> CommandOutput {
        let mut command = self.embedded.command();
        run(
            command.env("PATH", self.dir.path()).current_dir(self.dir.path()).args(line.split_whitespace()),
            input,
        )
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        self.heddle_with_input(line, b"")
    }

    fn record_with_input(
        &self,
        emulator: Emulator,
        file: &str,
        options: &str,
        input: &[u8],
    ) -> CommandOutput {
        let line = match emulator {
            Emulator::Builtin => format!("record builtin --memory 4M --kernel {file} {options}"),
            Emulator::Qemu => format!(
                "record qemu {options} -- qemu-system-riscv64 -M virt -m 16 -bios none -nographic -nic none \
                 -icount shift=9 -kernel {file}"
            ),
        };
        self.heddle_with_input(&line, input)
    }

    fn record(&self, emulator: Emulator, file: &str, options: &str) -> CommandOutput {
        self.record_with_input(emulator, file, options, b"")
    }
}

/// Parses the JSON values that a command prints.
fn json_lines(output: &CommandOutput) -> Vec<Value> {
    serde_json::Deserializer::from_str(&output.out).into_iter().map(Result::unwrap).collect()
}
