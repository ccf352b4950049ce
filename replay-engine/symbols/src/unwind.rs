//! Unwinds the stack of a paused CPU.
//!
//! Each frame is unwound by the first method that works: the call frame information (CFI) of an ELF file, the ORC
//! tables of an x86-64 Linux, the link register, or the frame pointer. If none works for the first frames, the stack
//! is scanned for return addresses, and those frames are marked as guessed.

mod orc;

use crate::elf_file::Section;
use crate::table::Symbols;
use gimli::{CfaRule, RegisterRule, UnwindContext, UnwindSection};
use heddle_proto::query::{Frame, Hex};

const FRAMES_MAX: usize = 64;
const GUESSED_FRAMES_MAX: usize = 16;
const SCANNED_WORDS_MAX: u64 = 1024;
const REGISTERS: usize = 33;

/// An instruction set whose stack can be unwound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Architecture {
    X86,
    X86_64,
    Arm,
    Aarch64,
    Riscv32,
    Riscv64,
}

impl Architecture {
    fn word_bytes(self) -> u64 {
        if matches!(self, Architecture::X86 | Architecture::Arm | Architecture::Riscv32) { 4 } else { 8 }
    }

    /// Returns the DWARF numbers of the stack pointer, the frame pointer and the return address.
    fn special_registers(self) -> [usize; 3] {
        match self {
            Architecture::X86 => [4, 5, 8],
            Architecture::X86_64 => [7, 6, 16],
            Architecture::Arm => [13, 11, 14],
            Architecture::Aarch64 => [31, 29, 30],
            Architecture::Riscv32 | Architecture::Riscv64 => [2, 8, 1],
        }
    }
}

/// The registers of a CPU, or of one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cpu {
    /// The instruction set that the CPU is executing.
    pub architecture: Architecture,
    /// The address of the next instruction.
    pub pc: u64,
    /// The known registers, by DWARF number.
    pub registers: [Option<u64>; REGISTERS],
}

impl Cpu {
    /// Creates a CPU whose first registers, in the order of their DWARF numbers, have these values.
    pub fn new(architecture: Architecture, pc: u64, values: impl IntoIterator<Item = Option<u64>>) -> Cpu {
        let mut values = values.into_iter();
        Cpu { architecture, pc, registers: std::array::from_fn(|_| values.next().flatten()) }
    }

    fn sp(&self) -> Option<u64> {
        self.registers[self.architecture.special_registers()[0]]
    }

    fn fp(&self) -> Option<u64> {
        self.registers[self.architecture.special_registers()[1]]
    }

    /// Returns the caller's frame, in which only these registers are known.
    fn caller(&self, pc: u64, sp: Option<u64>, fp: Option<u64>) -> Cpu {
        let ([sp_number, fp_number, _], mut caller) =
            (self.architecture.special_registers(), Cpu::new(self.architecture, pc, []));
        (caller.registers[sp_number], caller.registers[fp_number]) = (sp, fp);
        caller
    }
}

/// The memory of a paused CPU.
pub trait Stack {
    /// Fills `out` with the bytes at a virtual address. Returns `None` if they are not all in RAM or ROM.
    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()>;

    /// Returns whether the instruction before `address` is a call.
    fn follows_call(&mut self, address: u64) -> bool;
}

/// The result of unwinding one frame with a table.
enum Step {
    Caller(Box<Cpu>),
    /// The frame is a trap handler, and the pc of the interrupted frame is not a return address.
    Interrupted(Box<Cpu>),
    /// The frame is the outermost.
    End,
}

struct Unwinder<'a> {
    symbols: &'a Symbols,
    stack: &'a mut dyn Stack,
    architecture: Architecture,
}

impl Symbols {
    /// Returns the frames of a CPU's stack, innermost first.
    pub fn backtrace(&self, mut cpu: Cpu, stack: &mut dyn Stack) -> Vec<Frame> {
        let mut unwinder = Unwinder { symbols: self, stack, architecture: cpu.architecture };
        let (mut frames, mut is_innermost, mut has_unwound) = (vec![], true, false);
        while frames.len() < FRAMES_MAX {
            // A return address may already belong to the next line or the next function.
            let pc = cpu.pc.wrapping_sub(u64::from(!is_innermost));
            frames.extend(self.frames(pc).into_iter().map(|frame| Frame { pc: Hex(cpu.pc), ..frame }));
            let step = unwinder.by_linux_trap_frame(&cpu, pc, is_innermost);
            let step = step
                .or_else(|| unwinder.by_cfi(&cpu, pc, is_innermost))
                .or_else(|| unwinder.by_orc(&cpu, pc));
            let step =
                step.or_else(|| unwinder.by_convention(&cpu, is_innermost).map(Box::new).map(Step::Caller));
            let Some(step) = step else {
                // After reliable frames, this is usually startup code, above which the stack holds only stale data.
                if !has_unwound || self.function_at(pc).is_some_and(|function| function.module.is_some()) {
                    frames.extend(unwinder.scan(&cpu));
                }
                break;
            };
            is_innermost = matches!(step, Step::Interrupted(_));
            let (Step::Caller(caller) | Step::Interrupted(caller)) = step else { break };
            if caller.pc == 0 || (caller.pc, caller.sp()) == (cpu.pc, cpu.sp()) {
                break;
            }
            has_unwound |= caller.sp() != cpu.sp() || self.file_at(pc).is_some();
            cpu = *caller;
        }
        frames
    }
}

impl Unwinder<'_> {
    fn word(&mut self, address: u64) -> Option<u64> {
        let mut bytes = [0; 8];
        self.stack.read(address, &mut bytes[..self.architecture.word_bytes() as usize])?;
        Some(u64::from_le_bytes(bytes))
    }

    /// Removes the Thumb bit or the authentication code from a return address.
    fn code_address(&self, address: u64) -> u64 {
        match self.architecture {
            Architecture::Arm => address & !1,
            Architecture::Aarch64 if address >> 55 & 1 == 1 => address | 0xffff << 48,
            Architecture::Aarch64 => address & !(0xffff << 48),
            _ => address,
        }
    }

    /// Returns the code address in `word` if it follows a call in a known function.
    fn return_address(&mut self, word: u64) -> Option<u64> {
        let address = self.code_address(word);
        (self.symbols.function_at(address.wrapping_sub(1)).is_some() && self.stack.follows_call(address))
            .then_some(address)
    }

    /// Unwinds the trap entry of Linux on RISC-V. It has no frame record, but saves the pc and x1 to x31 on the stack.
    fn by_linux_trap_frame(&mut self, cpu: &Cpu, pc: u64, is_innermost: bool) -> Option<Step> {
        let is_kernel = self.architecture == Architecture::Riscv64 && pc >> 56 == 0xff && !is_innermost;
        let function = self.symbols.function_at(pc).filter(|_| is_kernel)?;
        if !matches!(&*function.raw_name, "handle_exception" | "ret_from_exception") {
            return None;
        }
        let saved = Vec::from_iter((0..32).map(|index| self.word(cpu.sp()?.wrapping_add(8 * index))));
        // The entry code leaves the interrupted stack pointer in s0, which confirms the position of the registers.
        Some(match saved[0].filter(|_| saved[2].is_some() && saved[2] == cpu.fp()) {
            Some(pc) => Step::Interrupted(Box::new(Cpu::new(self.architecture, pc, saved))),
            None => Step::End,
        })
    }

    fn by_cfi(&mut self, cpu: &Cpu, pc: u64, is_innermost: bool) -> Option<Step> {
        fn row<S: UnwindSection<Section>>(
            section: &S,
            bases: &gimli::BaseAddresses,
            address: u64,
        ) -> Option<gimli::UnwindTableRow<usize>> {
            let mut context = Box::new(UnwindContext::new());
            section.unwind_info_for_address(bases, &mut context, address, S::cie_from_offset).ok().cloned()
        }
        let (file, address) = self.symbols.file_at(pc)?;
        let row = row(&file.debug_frame, &file.bases, address)
            .or_else(|| row(&file.eh_frame, &file.bases, address))?;
        let CfaRule::RegisterAndOffset { register, offset } = row.cfa() else { return None };
        let value = |register: &gimli::Register| *cpu.registers.get(usize::from(register.0))?;
        let frame = value(register)?.wrapping_add_signed(*offset);
        let ([sp, _, ra], mut caller) = (self.architecture.special_registers(), cpu.clone());
        if !is_innermost {
            caller.registers[ra] = None;
        }
        for (register, rule) in row.registers().filter(|(register, _)| usize::from(register.0) < REGISTERS) {
            caller.registers[usize::from(register.0)] = match rule {
                RegisterRule::Offset(offset) => self.word(frame.wrapping_add_signed(*offset)),
                RegisterRule::ValOffset(offset) => Some(frame.wrapping_add_signed(*offset)),
                RegisterRule::Register(other) => value(other),
                RegisterRule::SameValue => value(register),
                _ => None,
            };
        }
        caller.registers[sp] = Some(frame);
        let Some(return_address) = caller.registers[ra] else { return Some(Step::End) };
        caller.pc = self.code_address(return_address);
        Some(Step::Caller(Box::new(caller)))
    }

    /// Unwinds by the link register or the frame pointer.
    fn by_convention(&mut self, cpu: &Cpu, is_innermost: bool) -> Option<Cpu> {
        let is_riscv = matches!(self.architecture, Architecture::Riscv32 | Architecture::Riscv64);
        let word = self.architecture.word_bytes();
        // A frame record holds the caller's frame pointer and the return address.
        let record = cpu.fp().map(|fp| fp.wrapping_sub(if is_riscv { 2 * word } else { 0 }));
        let record = record.filter(|record| cpu.sp().is_some_and(|sp| record.wrapping_add(word) >= sp));
        let saved = record.and_then(|record| self.word(record.wrapping_add(word)));
        let by_record = saved.and_then(|saved| self.return_address(saved)).zip(record);
        let by_record = by_record
            .map(|(pc, record)| cpu.caller(pc, Some(record.wrapping_add(2 * word)), self.word(record)));
        let link = cpu.registers[self.architecture.special_registers()[2]].filter(|_| is_innermost);
        let function = |pc: u64| self.symbols.function_at(pc).map(|function| function.address);
        // Once a function has made a call, the link register points into that function.
        let link = link.filter(|link| function(self.code_address(*link).wrapping_sub(1)) != function(cpu.pc));
        match link.and_then(|link| self.return_address(link)) {
            Some(pc) if by_record.as_ref().is_none_or(|caller| caller.pc != pc) => {
                // A RISC-V leaf function saves only the frame pointer, in the place of the return address.
                let is_leaf = is_riscv && by_record.is_none() && saved > cpu.fp();
                Some(cpu.caller(pc, cpu.sp(), if is_leaf { saved } else { cpu.fp() }))
            }
            _ => by_record,
        }
    }

    fn scan(&mut self, cpu: &Cpu) -> Vec<Frame> {
        let (mut frames, Some(sp)) = (vec![], cpu.sp()) else { return vec![] };
        for index in 0..SCANNED_WORDS_MAX {
            let word = self.word(sp.wrapping_add(index * self.architecture.word_bytes()));
            let Some(word) = word.filter(|_| frames.len() < GUESSED_FRAMES_MAX) else { break };
            if let Some(pc) = self.return_address(word).filter(|pc| *pc != cpu.pc) {
                frames.push(Frame { pc: Hex(pc), guessed: true, ..self.symbols.frame(pc - 1) });
            }
        }
        frames
    }
}
