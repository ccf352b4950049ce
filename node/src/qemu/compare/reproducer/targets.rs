//! The harness of each architecture, and the places at which it keeps the registers.

use super::excerpt::{Excerpt, State};
use super::item::Role::{Operand, Outcome, Setting, Status};
use super::item::{Item, Role};
use crate::qemu::registers::numbers;
use anyhow::{Context, Result, ensure};
use heddle_observe::hits::number;
use heddle_observe::instructions::InstructionSet;

/// An architecture for which Heddle writes reproducers.
pub(super) struct Target {
    pub(super) arch: &'static str,
    pub(super) board: &'static str,
    /// The CPU for a recording that does not name one.
    pub(super) cpu: &'static str,
    pub(super) source: &'static str,
    /// The result of assembling `source`, from `harness/build`.
    pub(super) harness: &'static [u8],
    pub(super) has_reset_vector: bool,
    /// The byte with which the harness fills each page, and the line that it prints after a trap there.
    pub(super) trap_byte: u8,
    pub(super) normal_end: &'static str,
    /// Fails for code that the harness is known not to support.
    pub(super) check: fn(&Excerpt) -> Result<()>,
    pub(super) setup: fn(&State) -> Result<Setup>,
}

/// The items that give the CPU a state.
pub(super) struct Setup {
    pub(super) items: Vec<Item>,
    /// The end of a sentence that starts with "The code runs".
    pub(super) mode: String,
}

static TARGETS: [Target; 3] = [
    Target {
        arch: "x86_64",
        board: "pc",
        cpu: "qemu64",
        source: include_str!("harness/x86_64.S"),
        harness: include_bytes!("harness/x86_64.bin"),
        has_reset_vector: true,
        trap_byte: 0xcc,
        normal_end: "trap=03",
        check: |_| Ok(()),
        setup: x86_64,
    },
    Target {
        arch: "aarch64",
        board: "virt",
        cpu: "max",
        source: include_str!("harness/aarch64.S"),
        harness: include_bytes!("harness/aarch64.bin"),
        has_reset_vector: false,
        trap_byte: 0xff,
        normal_end: "esr=0000000002000000",
        check: check_aarch64,
        setup: aarch64,
    },
    Target {
        arch: "riscv64",
        board: "virt",
        cpu: "rv64",
        source: include_str!("harness/riscv64.S"),
        harness: include_bytes!("harness/riscv64.bin"),
        has_reset_vector: false,
        trap_byte: 0xff,
        normal_end: "mcause=0000000000000002",
        check: |_| Ok(()),
        setup: riscv64,
    },
];

const NO_REGISTERS: &str = "the recording's QEMU does not show a plugin its registers";

/// The bits of CR4 for `fxsave`, SSE's exceptions, five levels of paging, `rdfsbase` and `xsave`.
const CR4_KEPT: u64 = 0x5_1600;
const CR4_PAE: u64 = 0x20;
/// The flags for single steps, nested tasks, resuming and virtual 8086 mode.
const EFLAGS_DROPPED: u64 = 0x1b_4100;
/// The bits of a segment's attributes for 64-bit and for 32-bit code.
const LONG_SEGMENT: u64 = 1 << 21;
const WIDE_SEGMENT: u64 = 1 << 22;
const X86_GENERAL: &str = "rax rbx rcx rdx rsi rdi rbp r8 r9 r10 r11 r12 r13 r14 r15";
const RISCV_GENERAL: &str =
    "ra sp gp tp t0 t1 t2 fp s1 a0 a1 a2 a3 a4 a5 a6 a7 s2 s3 s4 s5 s6 s7 s8 s9 s10 s11 t3 t4 t5 t6";
const RISCV_FLOATS: &str = "ft0 ft1 ft2 ft3 ft4 ft5 ft6 ft7 fs0 fs1 fa0 fa1 fa2 fa3 fa4 fa5 fa6 fa7 fs2 fs3 fs4 fs5 fs6 fs7 \
    fs8 fs9 fs10 fs11 ft8 ft9 ft10 ft11";

impl Target {
    pub(super) fn for_arch(arch: &str) -> Result<&'static Target> {
        let target = TARGETS.iter().find(|target| target.arch == arch);
        target.with_context(|| {
            format!("Heddle writes reproducers for x86_64, aarch64 and riscv64, but not for {arch}")
        })
    }
}

/// Collects the items of a state.
struct Items<'a> {
    state: &'a State<'a>,
    list: Vec<Item>,
}

impl<'a> Items<'a> {
    fn traced(&self, name: &str) -> Option<&'a [u8]> {
        let (_, value) = self.state.next.registers.iter().find(|(known, _)| known == name)?;
        (!value.is_empty()).then_some(value)
    }

    fn traced_number(&self, name: &str) -> Option<u64> {
        Some(number(self.traced(name)?, false))
    }

    fn dumped(&self, name: &str) -> Option<&'a str> {
        self.state.dump.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    fn dumped_numbers(&self, name: &str) -> Vec<u64> {
        numbers(self.dumped(name).unwrap_or_default())
            .flat_map(|word| u64::from_str_radix(word, 16))
            .collect()
    }

    /// Adds the first `bytes` bytes of a register, if the trace has it.
    fn copy(&mut self, name: &str, offset: usize, bytes: usize, role: Role) {
        let value = self.traced(name).map(|value| &value[..bytes.min(value.len())]);
        self.list.extend(value.map(|value| Item::register(name, offset, value, role)));
    }

    /// Adds `count` numbered operands, which lie side by side in slots of `bytes` bytes.
    fn copy_series(&mut self, prefix: &str, count: usize, offset: usize, bytes: usize) {
        (0..count)
            .for_each(|index| self.copy(&format!("{prefix}{index}"), offset + index * bytes, bytes, Operand));
    }

    fn set(&mut self, name: &str, offset: usize, bytes: usize, value: u64, role: Role) {
        self.list.push(Item::register(name, offset, &value.to_le_bytes()[..bytes], role));
    }
}

/// Runs 16-bit and 32-bit code in compatibility mode, with segments that have the recorded bases.
fn x86_64(state: &State) -> Result<Setup> {
    let mut items = Items { state, list: vec![] };
    let cr4 = items.traced_number("cr4").context(NO_REGISTERS)?;
    items.set("cr4", 0x4b8, 4, cr4 & CR4_KEPT | CR4_PAE, Setting);
    let first = |items: &Items, name| items.dumped_numbers(name).first().copied();
    let level = first(&items, "CPL").unwrap_or(0) & 3;
    let segment = |items: &Items, name: &str| match items.dumped_numbers(&name.to_uppercase())[..] {
        [_, base, _, attributes, ..] => Ok((base, attributes)),
        _ => Err(anyhow::anyhow!("QEMU's monitor does not show the segment {name}")),
    };
    let (code_base, code_attributes) = segment(&items, "cs")?;
    // The monitor names the registers after the mode.
    let is_long = code_attributes & LONG_SEGMENT != 0 && items.dumped("RIP").is_some();
    let mut bases = vec![];
    for (index, name) in ["es", "cs", "ss", "ds", "fs", "gs"].into_iter().enumerate() {
        let (base, attributes) = segment(&items, name)?;
        bases.extend((base != 0).then(|| format!("{name}={base:#x}")));
        let kind = if name == "cs" { 0x9b00 | (u64::from(is_long) * LONG_SEGMENT) } else { 0x9300 };
        let high = 0x8f_0000 | kind | level << 13 | attributes & WIDE_SEGMENT;
        let descriptor = 0xffff | (base & 0xff_ffff) << 16 | high << 32 | (base >> 24 & 0xff) << 56;
        items.set(&format!("{name}_descriptor"), 0x520 + 8 * index, 8, descriptor, Setting);
    }
    items.set("cs", 0x490, 2, 0x28 | level, Setting);
    items.set("ss", 0x4a8, 2, 0x30 | level, Setting);
    items.copy("fs_base", 0x4c0, 8, Setting);
    items.copy("gs_base", 0x4c8, 8, Setting);
    let (word, count) = if is_long { (8, 16) } else { (4, 8) };
    for (index, name) in X86_GENERAL.split(' ').take(count - 1).enumerate() {
        items.copy(name, 0x400 + 8 * index, word, Operand);
    }
    items.copy("rsp", 0x4a0, word, Operand);
    // A trace has the flags and the upper halves of the vectors only if the build has symbols.
    let (flags, role) = match items.traced_number("eflags") {
        Some(flags) => (flags, Status),
        None => (first(&items, "RFL").or(first(&items, "EFL")).context(NO_REGISTERS)?, Outcome),
    };
    items.set("eflags", 0x498, 4, flags & !EFLAGS_DROPPED, role);
    (0..8).for_each(|index| items.copy(&format!("st{index}"), 32 + 16 * index, 10, Operand));
    items.copy("fctrl", 0, 2, Status);
    items.copy("fstat", 2, 2, Operand);
    items.set("ftag", 4, 1, first(&items, "FTW").unwrap_or(0), Outcome);
    items.copy_series("xmm", count, 160, 16);
    for index in 0..count {
        let (name, offset) = (format!("ymm{index}h"), 576 + 16 * index);
        if let [high, low, _, _] = items.dumped_numbers(&format!("YMM{index:02}"))[..] {
            let dumped = (u128::from(high) << 64 | u128::from(low)).to_le_bytes();
            let (value, role) = items.traced(&name).map_or((&dumped[..], Outcome), |value| (value, Operand));
            items.list.push(Item::register(&name, offset, value, role));
        }
    }
    items.copy("mxcsr", 24, 4, Status);
    items.set("rip", 0x488, word, state.next.pc.wrapping_sub(if is_long { 0 } else { code_base }), Status);
    items.set("trap", 0x478, 1, 0, Outcome);
    items.set("error_code", 0x480, 4, 0, Outcome);
    items.set("cr2", 0x4b0, 8, 0, Outcome);
    let bits = if is_long { 64 } else { 16 << u8::from(code_attributes & WIDE_SEGMENT != 0) };
    let bases = if bases.is_empty() {
        String::new()
    } else {
        format!(", with the segment bases {}", bases.join(" "))
    };
    Ok(Setup { items: items.list, mode: format!("as {bits}-bit code at privilege level {level}{bases}") })
}

fn check_aarch64(excerpt: &Excerpt) -> Result<()> {
    let items = Items { state: &excerpt.before, list: vec![] };
    ensure!(
        items.dumped("R00").is_none(),
        "the instruction is 32-bit code, and reproducers for Arm need 64-bit code"
    );
    ensure!(
        items.dumped_numbers("SVCR").first().is_none_or(|modes| *modes == 0),
        "reproducers cannot load the state of SME"
    );
    for (step, _) in &excerpt.steps {
        ensure!(
            !InstructionSet::Arm.writes_directly(&step.bytes),
            "QEMU hides the stores of `dc zva` and of MOPS"
        );
        let mut addresses = step.accesses.iter().map(|access| access.address).chain([step.pc]);
        ensure!(
            addresses.all(|address| matches!(address >> 48 & 0xff, 0 | 0xff)),
            "reproducers for Arm cannot map addresses of more than 48 bits"
        );
    }
    Ok(())
}

fn aarch64(state: &State) -> Result<Setup> {
    let mut items = Items { state, list: vec![] };
    let status = items.traced_number("cpsr").context(NO_REGISTERS)?;
    let level = status >> 2 & 3;
    items.set("level", 0x110, 1, level.min(1), Setting);
    items.copy_series("x", 31, 0, 8);
    items.copy("sp", 0xf8, 8, Operand);
    items.set("nzcv", 0x108, 4, status & 0xf000_0000, Status);
    items.copy("TPIDR_EL0", 0x138, 8, Setting);
    // The monitor shows a predicate only if SVE is on. It has one bit for each byte of a vector.
    let sve_bytes =
        items.dumped("P00").map_or(0, |digits| 4 * digits.matches(|c: char| c.is_ascii_hexdigit()).count());
    if sve_bytes > 0 {
        items.set("sve_bytes", 0x140, 2, sve_bytes as u64, Setting);
        items.copy_series("z", 32, 0x500, sve_bytes);
        items.copy("ffr", 0x200, sve_bytes / 8, Operand);
        items.copy_series("p", 16, 0x200 + sve_bytes / 8, sve_bytes / 8);
    } else {
        items.copy_series(if items.traced("v0").is_some() { "v" } else { "z" }, 32, 0x500, 16);
    }
    items.copy("fpsr", 0x128, 4, Status);
    items.copy("fpcr", 0x130, 4, Status);
    items.set("pc", 0x100, 8, state.next.pc, Status);
    items.set("esr", 0x118, 8, 0, Outcome);
    items.set("far", 0x120, 8, 0, Outcome);
    let mode = match level {
        0 | 1 => format!("at EL{level}"),
        _ => format!("at EL1, although the guest ran it at EL{level}"),
    };
    Ok(Setup { items: items.list, mode })
}

fn riscv64(state: &State) -> Result<Setup> {
    let mut items = Items { state, list: vec![] };
    items.traced("ra").context(NO_REGISTERS)?;
    let level = items.traced_number("priv");
    items.set("mode", 0x100, 1, u64::from(level != Some(0)), Setting);
    items.set("float_bytes", 0x158, 1, items.traced("ft0").map_or(0, <[u8]>::len) as u64, Setting);
    items.set("has_fflags", 0x160, 1, items.traced("fflags").is_some().into(), Setting);
    for (index, name) in RISCV_GENERAL.split(' ').enumerate() {
        items.copy(name, 8 + 8 * index, 8, Operand);
    }
    for (index, name) in RISCV_FLOATS.split(' ').enumerate() {
        items.copy(name, 0x200 + 8 * index, 8, Operand);
    }
    items.copy("fflags", 0x118, 1, Status);
    items.copy("frm", 0x120, 1, Status);
    if let Some(vector) = items.traced("v0") {
        items.set("has_vectors", 0x168, 1, 1, Setting);
        items.copy_series("v", 32, 0x400, vector.len());
        for (index, name) in ["vl", "vtype", "vstart", "vxrm", "vxsat"].into_iter().enumerate() {
            items.copy(name, 0x128 + 8 * index, 8, Status);
        }
    }
    items.set("pc", 0, 8, state.next.pc, Status);
    items.set("mcause", 0x108, 8, 0, Outcome);
    items.set("mtval", 0x110, 8, 0, Outcome);
    let mode = match level {
        Some(0) => "in user mode",
        Some(3) => "in supervisor mode, although the guest ran it in machine mode",
        _ => "in supervisor mode",
    };
    Ok(Setup { items: items.list, mode: mode.into() })
}
