//! Saves a guest's registers and memory with gdb on plain QEMU, so that tests can inspect them in process.

use super::Guest;
use heddle_symbols::{Architecture, Cpu, ElfFile, Register, Symbols};
use heddle_tests::run;
use std::collections::BTreeMap;

/// A paused guest, as gdb has read it.
pub struct Saved {
    architecture: Architecture,
    pub pc: u64,
    /// The output of the commands that gdb has run here.
    pub output: String,
    /// The registers that the CPU has, by DWARF number.
    registers: BTreeMap<u16, u64>,
    memory: Vec<(u64, Vec<u8>)>,
}

impl Guest {
    /// Builds the files in `arguments`, and returns the symbols.
    pub fn symbols(&self, arguments: &str) -> Symbols {
        self.build_kernel(arguments);
        let file = ElfFile::parse(&std::fs::read(self.dir.path().join("guest.elf")).unwrap(), None);
        Symbols::new(vec![file.unwrap()], None)
    }

    /// Runs the guest that was built last. Each stop has the gdb commands that lead to it, and those to run there.
    pub fn save(&self, stops: impl IntoIterator<Item = (String, String)>) -> Vec<Saved> {
        let [code, data] = self.board.layout;
        let architecture = self.board.architecture;
        // The page tables of x86-64 precede its variables.
        let data_bytes = if architecture == Architecture::X86_64 { 0x5000 } else { 0x800 };
        let print = String::from_iter(
            registers(architecture).map(|(_, name)| format!("output/x ${name}\necho \\n\n")),
        );
        let mut script = format!(
            "set language c
            set trust-readonly-sections on
            target remote | exec {} -display none -nic none -serial none -icount shift=5 -S -gdb stdio\n",
            self.board.qemu
        );
        for (index, (to_stop, commands)) in stops.into_iter().enumerate() {
            // Every stack is less than a page deep, and starts at the end of a page.
            script += &format!(
                "{to_stop}
                printf \"@stop %lu %lu\\n\", $pc, $sp
                {print}
                echo @output\\n
                {commands}
                echo @end\\n
                dump binary memory {index}.data {data} {data}+{data_bytes}
                dump binary memory {index}.stack $sp ((unsigned long)$sp|0xfff)+1\n"
            );
        }
        self.write("script", &format!("{script}dump binary memory code {code} {code}+0x4000\necho @done\n"));
        let mut gdb = heddle_tests::gdb::command();
        // `kill` may fail, because QEMU exits without an answer.
        gdb.args(["guest.elf", "-x", "script", "-ex", "kill"]).current_dir(&self.dir);
        let output = run(&mut gdb, b"");
        assert!(output.out.contains("@done"), "{}\n{}", output.out, output.err);
        let instructions = std::fs::read(self.dir.path().join("code")).unwrap();
        let value = |((number, _), text): ((u16, String), &str)| {
            Some((number, u64::from_str_radix(text.strip_prefix("0x")?, 16).ok()?))
        };
        let parse = |(index, stop): (usize, &str)| {
            let (table, output) = stop.split_once("@output\n").unwrap();
            let [pc, sp] = [0, 1].map(|word| table.split_whitespace().nth(word).unwrap().parse().unwrap());
            let read = |name| std::fs::read(self.dir.path().join(format!("{index}.{name}"))).unwrap();
            Saved {
                architecture,
                pc,
                output: output.split_once("@end").unwrap().0.into(),
                registers: registers(architecture).zip(table.lines().skip(1)).filter_map(value).collect(),
                memory: vec![(code, instructions.clone()), (data, read("data")), (sp, read("stack"))],
            }
        };
        output.out.split("@stop ").skip(1).enumerate().map(parse).collect()
    }
}

/// Returns the DWARF number and gdb's name of each general register, and of the floating-point ones for arguments.
fn registers(architecture: Architecture) -> impl Iterator<Item = (u16, String)> {
    use Architecture::{Aarch64, Arm, Riscv32, Riscv64, X86_64};
    (0..264).filter_map(move |number: u16| {
        let name = match (architecture, number) {
            (X86_64, 0..8) => {
                ["rax", "rdx", "rcx", "rbx", "rsi", "rdi", "rbp", "rsp"][usize::from(number)].into()
            }
            (X86_64, 8..=15) | (Arm, 0..15) => format!("r{number}"),
            (X86_64, 17..25) => format!("xmm{}.v2_int64[0]", number - 17),
            (Arm, 64..80) => format!("s{}", number - 64),
            (Arm, 256..) => format!("d{}", number - 256),
            (Aarch64, 31) => "sp".into(),
            (Aarch64 | Riscv32 | Riscv64, 0..32) => format!("x{number}"),
            (Aarch64, 64..72) => format!("d{}.u", number - 64),
            (Riscv32 | Riscv64, 42..50) => format!("f{}.double", number - 32),
            _ => return None,
        };
        Some((number, name))
    })
}

impl Saved {
    /// Returns the state from which to unwind the stack.
    pub fn cpu(&self) -> Cpu {
        let general =
            (0..self.architecture.general_registers()).map(|number| self.registers.get(&number).copied());
        Cpu::new(self.architecture, self.pc, general)
    }
}

impl heddle_symbols::Guest for &Saved {
    fn cpu(&self) -> u8 {
        0
    }

    fn register(&mut self, _: Architecture, register: Register) -> Option<u64> {
        let Register::Dwarf(number) = register else { return None };
        self.registers.get(&number).copied()
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        let within = |(start, bytes): &(u64, Vec<u8>)| {
            out.copy_from_slice(bytes.get(address.checked_sub(*start)? as usize..)?.get(..out.len())?);
            Some(())
        };
        self.memory.iter().find_map(within)
    }
}
