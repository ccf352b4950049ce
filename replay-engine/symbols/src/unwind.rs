//! Unwinds the stack of a paused CPU.
//!
//! Each frame is unwound by the first method that works: the call frame information (CFI) of an ELF file, the ORC
//! tables of an x86-64 Linux, the link register, or the frame pointer. If none works for the first frames, the stack
//! is scanned for return addresses, and those frames are marked as guessed.
//!
//! A trap is crossed only where its frame has a fixed layout: on a Cortex-M, and in Linux. For other handlers, the
//! result says that it may be incomplete.

mod cortex_m;
mod orc;

use crate::activation::Activation;
use crate::architecture::Architecture;
use crate::table::Symbols;
pub use cortex_m::CortexM;
use cortex_m::is_exception_return;
use gimli::{CfaRule, RegisterRule};
use heddle_observe::code_pages::{PAGE, is_user_address};
use heddle_proto::query::{Frame, Hex};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

/// The maximum number of frames to unwind. A backtrace omits the outer frames of a deeper stack.
const FRAMES_MAX: usize = 64;
/// The maximum number of frames to guess by scanning the stack for return addresses.
const GUESSED_FRAMES_MAX: usize = 16;
/// The number of words above the stack pointer that such a scan reads.
const SCANNED_WORDS_MAX: u64 = 1024;
const REGISTERS: usize = 33;
/// The functions of a Linux program above which there is only startup code.
const THREAD_ROOTS: [&str; 4] = ["main", "start_thread", "__libc_start_main", "_start"];

/// The registers of a CPU, or of one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cpu {
    /// The instruction set that the CPU is executing.
    pub architecture: Architecture,
    /// The address of the next instruction.
    pub pc: u64,
    /// The known registers, by DWARF number.
    pub registers: [Option<u64>; REGISTERS],
    /// The further state of a Cortex-M.
    pub cortex_m: Option<CortexM>,
}

impl Cpu {
    /// Creates a CPU whose first registers, in the order of their DWARF numbers, have these values.
    pub fn new(architecture: Architecture, pc: u64, values: impl IntoIterator<Item = Option<u64>>) -> Cpu {
        let mut values = values.into_iter();
        Cpu { architecture, pc, registers: std::array::from_fn(|_| values.next().flatten()), cortex_m: None }
    }

    fn sp(&self) -> Option<u64> {
        self.registers[self.architecture.special_registers()[0]]
    }

    fn fp(&self) -> Option<u64> {
        self.registers[self.architecture.special_registers()[1]]
    }

    /// Returns the caller's frame, in which only these registers are known.
    fn caller(&self, pc: u64, sp: Option<u64>, fp: Option<u64>) -> Cpu {
        let [sp_number, fp_number, _] = self.architecture.special_registers();
        let mut caller = Cpu::new(self.architecture, pc, []);
        caller.registers[sp_number] = sp;
        caller.registers[fp_number] = fp;
        caller.cortex_m = self.cortex_m;
        caller
    }
}

/// The memory of a paused CPU.
pub trait Stack {
    /// Fills `out` with the bytes at a virtual address. Returns `None` if they are not all in RAM or ROM.
    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()>;

    /// Returns whether the instruction before `address` is a call.
    fn follows_call(&mut self, address: u64) -> bool;

    /// Returns whether some code has an instruction that returns from a trap handler.
    fn has_trap_return(&mut self, code: Range<u64>) -> bool;
}

/// The frames that a CPU's registers and stack show.
#[derive(Clone, Debug, Default)]
pub struct Backtrace {
    /// The frames, innermost first.
    pub frames: Vec<Frame>,
    /// The stack pointer of each frame.
    pub stack_pointers: Vec<Option<u64>>,
    /// The calls to which the frames belong, apart from those that a scan has found.
    pub activations: Vec<Activation>,
    /// The number of frames up to and including the first function that returns from a trap.
    pub handler: Option<usize>,
    /// Whether there is no reason to think that the frames belong to a handler whose trap has not been crossed.
    pub is_complete: bool,
    /// The registers of the outermost frame that a trap has interrupted.
    pub interrupted: Option<Cpu>,
    /// The place from which the last step has read its return address, if that step has used an unwind table.
    pub return_slot: Option<u64>,
}

impl Backtrace {
    /// Returns whether one of these functions has a frame.
    pub fn has_any(&self, functions: &[&str]) -> bool {
        self.frames.iter().filter_map(|frame| frame.function.as_deref()).any(|name| functions.contains(&name))
    }

    /// Returns whether Linux is handling the crash of a program.
    pub fn is_crash(&self) -> bool {
        self.has_any(&["do_coredump", "vfs_coredump", "force_sig_fault", "force_sig"])
    }

    /// Continues the frames of a trap handler with those of the code that it has interrupted.
    pub fn append_interrupted(&mut self, outer: Backtrace) {
        let certain = self.frames.iter().take_while(|frame| !frame.guessed).count();
        let kept = self.handler.unwrap_or(certain).min(certain);
        self.frames.truncate(kept);
        self.stack_pointers.truncate(kept);
        self.activations.retain(|activation| activation.frame < kept);
        self.activations.extend(outer.activations.iter().map(|activation| activation.after(kept)));
        self.frames.extend(outer.frames);
        self.stack_pointers.extend(outer.stack_pointers);
        self.handler = outer.handler.map(|frames| kept + frames);
    }

    /// Returns the range that contains a frame's stack pointer. Without unwind tables, its exact value is not known.
    pub fn stack_of_frame(&self, index: usize) -> Option<RangeInclusive<u64>> {
        let lowest = (*self.stack_pointers.get(index)?)?;
        let outer = self.stack_pointers[index..].iter().flatten().find(|sp| **sp > lowest);
        Some(lowest..=outer.copied().unwrap_or(u64::MAX))
    }

    /// Returns the stack pointer of a Linux program that has entered the kernel.
    pub fn user_sp(&self) -> Option<u64> {
        self.interrupted.as_ref().filter(|cpu| is_user_address(cpu.pc))?.sp()
    }

    /// Returns the CPU's stack pointer.
    pub fn innermost_sp(&self) -> Option<u64> {
        *self.stack_pointers.first()?
    }

    /// Returns the number of frames up to and including the outermost one with this stack pointer, if there is one.
    pub fn frames_up_to(&self, sp: Option<u64>) -> Option<usize> {
        let handled = &self.stack_pointers[..self.handler.unwrap_or(self.stack_pointers.len())];
        Some(handled.iter().rposition(|other| sp.is_some() && *other == sp)? + 1)
    }

    /// Returns the number of frames at the CPU's pc: one, and those that are inlined into it.
    pub fn innermost_frames(&self) -> usize {
        self.frames.iter().position(|frame| !frame.inlined).map_or(0, |last| last + 1)
    }
}

/// Returns whether a function only passes on an indirect call or a return, to keep the CPU from speculating.
/// Backtraces omit the frames of such functions.
pub fn is_thunk(function: &str) -> bool {
    (function.starts_with("__x86_indirect_") && function.contains("thunk"))
        || function.ends_with("_return_thunk")
}

/// Returns whether a function of Linux on aarch64 or RISC-V saves or restores the registers of a trap.
fn is_linux_stub(function: &str) -> bool {
    let is_entry = ["el1h_64_", "el0t_64_"].iter().any(|start| function.starts_with(start))
        && !function.ends_with("_handler");
    is_entry
        || [
            "vectors",
            "el1_irq",
            "el1_sync",
            "ret_to_kernel",
            "ret_to_user",
            "handle_exception",
            "ret_from_exception",
        ]
        .contains(&function)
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
    /// Whether the remaining frames are guesses.
    is_guessing: bool,
    /// Whether every frame so far has been unwound by a table.
    is_exact: bool,
    /// The [shift](heddle_observe::code_pages) of each page of a process that has been looked at.
    shifts: BTreeMap<u64, u64>,
    /// The value of [`Backtrace::return_slot`] for the current step.
    return_slot: Option<u64>,
}

impl Symbols {
    /// Returns whether an address is in a Linux program or library, but no unwind table covers it.
    fn is_bare_program(&self, address: u64) -> bool {
        self.has_running_linux()
            && self.programs.at(address).is_some()
            && self.file_at(address).is_some_and(|(file, address)| file.unwind_row(address).is_none())
    }

    /// Returns the frames of a CPU's stack.
    pub fn backtrace(&self, mut cpu: Cpu, stack: &mut dyn Stack) -> Backtrace {
        let mut unwinder = Unwinder {
            symbols: self,
            stack,
            architecture: cpu.architecture,
            is_guessing: false,
            is_exact: true,
            shifts: BTreeMap::new(),
            return_slot: None,
        };
        let is_in_program = self.programs.at(unwinder.locate(cpu.pc)).is_some();
        let crosses_traps = cpu.cortex_m.is_some() || self.is_in_linux(cpu.pc) || is_in_program;
        let mut found = Backtrace::default();
        let mut is_innermost = true;
        let mut has_unwound = false;
        let mut is_hidden = false;
        let mut programs = BTreeSet::new();
        let mut steps = 0;
        let has_root = loop {
            // A return address may already belong to the next line or the next function.
            let pc = cpu.pc.wrapping_sub(u64::from(!is_innermost));
            let address = unwinder.locate(pc);
            let function = self.function_at(address);
            let is_in_thunk = function.is_some_and(|function| is_thunk(&function.raw_name));
            if !is_hidden && (is_innermost || !is_in_thunk) {
                let guessed = unwinder.is_guessing;
                found.frames.extend(self.frames(address).into_iter().map(|frame| Frame {
                    pc: Hex(cpu.pc),
                    guessed,
                    ..frame
                }));
                found.stack_pointers.resize(found.frames.len(), cpu.sp());
                found.activations.push(Activation {
                    frame: found.frames.len() - 1,
                    address,
                    shift: address.wrapping_sub(pc),
                    frame_address: self
                        .frame_address(address, |number| *cpu.registers.get(usize::from(number))?),
                });
            }
            let code =
                function.filter(|_| !crosses_traps && found.handler.is_none()).map(|f| f.address..f.end());
            if code.is_some_and(|code| unwinder.stack.has_trap_return(code)) {
                found.handler = Some(found.frames.len());
                unwinder.is_guessing = true;
            }
            steps += 1;
            if found.frames.len().max(steps) >= FRAMES_MAX {
                return Backtrace { is_complete: true, ..found };
            }
            // The registers with which a program starts mean nothing.
            if !is_innermost
                && cpu.cortex_m.is_none()
                && function.is_some_and(|function| self.is_entry_point(function))
            {
                break true;
            }
            // The trampoline of KPTI has no symbol.
            let is_trampoline = cpu.architecture == Architecture::Aarch64 && pc >> 40 >= 0xff_fffb;
            if is_innermost
                && self.is_in_linux(pc)
                && function.map_or(is_trampoline, |function| is_linux_stub(&function.raw_name))
            {
                return Backtrace { handler: Some(found.frames.len()), ..found };
            }
            let step = unwinder.step(&cpu, pc, is_innermost);
            // After reliable frames, this is usually startup code, above which the stack holds only stale data.
            let may_be_program =
                self.programs.pages.may_contain(pc) || (is_innermost && unwinder.is_wild(pc));
            let has_program = !programs.is_empty();
            programs.extend(self.programs.at(address).map(|program| program.addresses.start));
            // On RISC-V, compilers long gave the C library no tables.
            let is_in_bare_library = cpu.architecture == Architecture::Riscv64
                && programs.len() == 1
                && self.is_bare_program(address)
                && !found.has_any(&THREAD_ROOTS);
            let lacks_tables = is_in_bare_library
                || function.map_or(may_be_program && !has_program, |function| function.module.is_some());
            if step.is_none() && (!has_unwound || lacks_tables) {
                unwinder.scan(&cpu, u64::MAX, &mut found);
            }
            // A library without frame pointers leaves that of its caller, whose record leads past the caller itself.
            if let Some(Step::Caller(caller)) = &step
                && cpu.architecture == Architecture::X86_64
                && function.is_none()
                && lacks_tables
            {
                unwinder.scan(&cpu, caller.sp().unwrap_or(0).saturating_sub(8), &mut found);
            }
            is_innermost = matches!(step, Some(Step::Interrupted(_)));
            let Some(Step::Caller(caller) | Step::Interrupted(caller)) = step else {
                break function.is_some_and(|function| self.is_entry_point(function));
            };
            found.return_slot = unwinder.return_slot.take();
            if is_innermost {
                found.interrupted = Some((*caller).clone());
            }
            // The first function of a thread returns to the start of another function, and a retpoline does too.
            let target = unwinder.locate(caller.pc);
            let is_entry = self.function_at(target).is_some_and(|function| function.address == target);
            // In glibc, `__stack_chk_fail` ends with a call of the next function.
            let returns_to_program = !is_innermost && self.programs.at(target).is_some();
            let is_own_entry =
                !returns_to_program && function.is_some_and(|function| function.address == target);
            // A return address that is partly overwritten can still lead into some function.
            unwinder.is_guessing |= returns_to_program
                && self.function_at(target).is_some()
                && unwinder.word(caller.pc.wrapping_sub(8)).is_some()
                && !unwinder.stack.follows_call(caller.pc);
            is_hidden =
                !is_innermost && is_entry && (is_own_entry || !unwinder.stack.follows_call(caller.pc));
            if !is_innermost && (caller.pc == 0 || (is_hidden && !is_in_thunk)) {
                break true;
            }
            // A function that has just been called by the preceding instruction has the same pc as its caller.
            let is_just_called = returns_to_program && is_entry && pc == cpu.pc;
            let is_stuck = (caller.pc, caller.sp()) == (cpu.pc, cpu.sp()) && !is_just_called;
            if is_stuck || (is_in_thunk && caller.sp() <= cpu.sp()) {
                break false;
            }
            is_innermost |= is_hidden;
            has_unwound |= caller.sp() != cpu.sp() || self.file_at(address).is_some();
            cpu = *caller;
        };
        // The frame record that Linux on aarch64 makes for a trap leaves out the interrupted function.
        let is_in_kernel_trap = self.function_at(cpu.pc).is_some_and(|function| {
            function.raw_name.starts_with("el1")
                || (function.raw_name.starts_with("el0") && !self.programs.pages.is_empty())
        });
        found.is_complete = match crosses_traps {
            _ if found.frames.iter().all(|frame| frame.function.is_none()) => true,
            true => !is_in_kernel_trap,
            false => has_root && unwinder.is_exact && found.handler.is_none(),
        };
        found
    }
}

impl Unwinder<'_> {
    /// Unwinds one frame by the first method that works.
    fn step(&mut self, cpu: &Cpu, pc: u64, is_innermost: bool) -> Option<Step> {
        let step = self
            .by_linux_trap_frame(cpu, pc, is_innermost)
            .or_else(|| self.by_aarch64_user_frame(cpu, pc, is_innermost));
        let step = step.or_else(|| self.by_cfi(cpu, pc, is_innermost)).or_else(|| self.by_orc(cpu, pc));
        let step = step.or_else(|| self.by_wild_call(cpu, is_innermost));
        if matches!(step, Some(Step::Caller(_) | Step::Interrupted(_))) {
            return step;
        }
        let step = step.or_else(|| {
            let caller = self.by_convention(cpu, is_innermost)?;
            self.is_exact = false;
            // Assembly code follows no convention once it has started, and may be switching threads.
            let address = self.locate(pc);
            let function =
                self.symbols.function_at(address).filter(|_| self.symbols.file_at(address).is_some());
            self.is_guessing |= function.is_some_and(|function| {
                function.is_size_estimated && (function.address != address || !is_innermost)
            });
            Some(Step::Caller(Box::new(caller)))
        });
        match step {
            Some(Step::End) | None => self.by_saved_exception_return(cpu, is_innermost).or(step),
            step => step,
        }
    }

    /// Returns the address that the code at `pc` has in the symbol table.
    fn locate(&mut self, pc: u64) -> u64 {
        let pages = &self.symbols.programs.pages;
        if !pages.may_contain(pc) {
            return pc;
        }
        let shift = self.shifts.get(&(pc / PAGE)).copied().unwrap_or_else(|| {
            let contents = &mut [0; PAGE as usize];
            if self.stack.read(pc / PAGE * PAGE, contents).is_some() {
                return pages.shift(pc, Some(contents));
            }
            // After a fork, the code of the outer frames is not mapped yet.
            let known =
                self.shifts.iter().filter(|(page, shift)| pages.contains(shift.wrapping_add(**page * PAGE)));
            known
                .map(|(_, shift)| *shift)
                .find(|shift| pages.contains(pc.wrapping_add(*shift)))
                .unwrap_or(pages.shift(pc, None))
        });
        self.shifts.insert(pc / PAGE, shift);
        pc.wrapping_add(shift)
    }

    fn word(&mut self, address: u64) -> Option<u64> {
        let mut bytes = [0; 8];
        let size = self.architecture.word_bytes() as usize;
        self.stack.read(address, &mut bytes[..size])?;
        if self.symbols.is_big_endian() {
            bytes[..size].reverse();
        }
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
        (self.symbols.function_at(self.locate(address.wrapping_sub(1))).is_some()
            && self.stack.follows_call(address))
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

    /// Unwinds the entry from a program into Linux 5.14 or later on aarch64. Its frame record lies 296 or 304 bytes after
    /// the saved x0 to x30, sp, pc and pstate, which are aligned to 16 bytes.
    fn by_aarch64_user_frame(&mut self, cpu: &Cpu, pc: u64, is_innermost: bool) -> Option<Step> {
        let name = &self.symbols.function_at(pc).filter(|_| !is_innermost)?.raw_name;
        (name.starts_with("el0t_64_") && is_linux_stub(name)).then_some(())?;
        let start = cpu.fp()?.wrapping_sub(296) & !15;
        let saved = Vec::from_iter((0..34).map(|index| self.word(start.wrapping_add(8 * index))));
        (saved[33]? & 0x1f == 0).then_some(())?;
        Some(Step::Interrupted(Box::new(Cpu::new(self.architecture, saved[32]?, saved.into_iter().take(32)))))
    }

    /// Returns whether there is no code at `pc`, as after a jump through a damaged pointer.
    fn is_wild(&mut self, pc: u64) -> bool {
        self.symbols.function_at(self.locate(pc)).is_none() && self.stack.read(pc, &mut [0]).is_none()
    }

    /// Unwinds a call to such an address on x86, which has changed nothing but the top of the stack.
    fn by_wild_call(&mut self, cpu: &Cpu, is_innermost: bool) -> Option<Step> {
        let is_x86 = matches!(self.architecture, Architecture::X86 | Architecture::X86_64);
        let sp = cpu.sp().filter(|_| is_x86 && is_innermost && self.is_wild(cpu.pc))?;
        let mut caller = Cpu { pc: self.word(sp).and_then(|word| self.return_address(word))?, ..cpu.clone() };
        caller.registers[self.architecture.special_registers()[0]] =
            sp.checked_add(self.architecture.word_bytes());
        self.is_exact = false;
        // A direct call uses no pointer, so its return address may be stale.
        self.is_guessing |= self.word(caller.pc.wrapping_sub(5)).is_none_or(|code| code as u8 == 0xe8);
        Some(Step::Caller(Box::new(caller)))
    }

    fn by_cfi(&mut self, cpu: &Cpu, pc: u64, is_innermost: bool) -> Option<Step> {
        let (file, address) = self.symbols.file_at(self.locate(pc))?;
        let row = file.unwind_row(address)?;
        let CfaRule::RegisterAndOffset { register, offset } = row.cfa() else { return None };
        let value = |register: &gimli::Register| *cpu.registers.get(usize::from(register.0))?;
        let frame = value(register)?.wrapping_add_signed(*offset);
        let [sp, _, ra] = self.architecture.special_registers();
        let mut caller = cpu.clone();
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
        self.return_slot = row.registers().find_map(|(register, rule)| match rule {
            RegisterRule::Offset(offset) if usize::from(register.0) == ra => {
                Some(frame.wrapping_add_signed(*offset))
            }
            _ => None,
        });
        let Some(return_address) = caller.registers[ra] else { return Some(Step::End) };
        caller.pc = self.code_address(return_address);
        if let Some(CortexM { is_in_handler, .. }) = cpu.cortex_m {
            if is_in_handler && is_exception_return(return_address) {
                return self.by_exception_frame(caller, return_address).or(Some(Step::End));
            }
            // The tables of a naked function do not say that it has saved the link register and made a call.
            let has_called =
                self.symbols.function_at(pc).is_some_and(|f| (f.address + 1..=pc).contains(&caller.pc));
            // The link register has all bits set after a reset.
            if return_address >> 8 == 0xff_ffff || (is_in_handler && has_called && caller.sp() == cpu.sp()) {
                return Some(Step::End);
            }
        }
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
        let link = link.map(|link| self.code_address(link));
        let mut function =
            |pc: u64| self.symbols.function_at(self.locate(pc)).map(|function| function.address);
        // Once a function has made a call, the link register points into that function.
        let link = link.filter(|link| function(link.wrapping_sub(1)) != function(cpu.pc));
        match link.and_then(|link| self.return_address(link)) {
            Some(pc) if by_record.as_ref().is_none_or(|caller| caller.pc != pc) => {
                // A RISC-V leaf function saves only the frame pointer, in the place of the return address.
                let is_leaf = is_riscv && by_record.is_none() && saved > cpu.fp();
                Some(cpu.caller(pc, cpu.sp(), if is_leaf { saved } else { cpu.fp() }))
            }
            _ => by_record,
        }
    }

    /// Adds a guessed frame for each return address on the stack below `end`.
    fn scan(&mut self, cpu: &Cpu, end: u64, found: &mut Backtrace) {
        let Some(sp) = cpu.sp() else { return };
        let word_bytes = self.architecture.word_bytes();
        let limit = found.frames.len() + GUESSED_FRAMES_MAX;
        for at in (0..SCANNED_WORDS_MAX).map(|index| sp.wrapping_add(index * word_bytes)) {
            let Some(word) = self.word(at).filter(|_| at < end && found.frames.len() < limit) else { break };
            if let Some(pc) = self.return_address(word).filter(|pc| *pc != cpu.pc) {
                let address = self.locate(pc - 1);
                let frames = self.symbols.frames(address);
                found.frames.extend(frames.into_iter().map(|frame| Frame {
                    pc: Hex(pc),
                    guessed: true,
                    ..frame
                }));
                found.stack_pointers.resize(found.frames.len(), Some(at.wrapping_add(word_bytes)));
                if self
                    .symbols
                    .function_at(address)
                    .is_some_and(|function| self.symbols.is_entry_point(function))
                {
                    break;
                }
            }
        }
    }
}
