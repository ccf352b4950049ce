//! Unwinds the frame that a Cortex-M pushes when it enters a handler.
//!
//! The handler's return address is then a code, EXC_RETURN, which says where the frame is:
//!
//! ```text
//! r0 r1 r2 r3 r12 lr pc xpsr | 18 words of floating-point state, or nothing | a word of padding, or nothing
//! ```

use super::{Cpu, Step, Unwinder};

const SP: usize = 13;
const LR: usize = 14;
/// The bits of EXC_RETURN.
const HANDLER_IS_SECURE: u64 = 1 << 0;
const PROCESS_STACK: u64 = 1 << 2;
const THREAD_MODE: u64 = 1 << 3;
const NO_FLOATS: u64 = 1 << 4;
const NO_CALLEE_REGISTERS: u64 = 1 << 5;
const SECURE_STACK: u64 = 1 << 6;
/// The bits of the saved xPSR.
const PADDED: u64 = 1 << 9;
const THUMB: u64 = 1 << 24;
/// The number of words that a handler without unwind tables is assumed to push at most.
const PUSHED_WORDS_MAX: u64 = 64;

/// The part of a Cortex-M's state that other CPUs lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CortexM {
    /// Whether the CPU is in handler mode.
    pub is_in_handler: bool,
    /// In handler mode, the process stack pointer.
    pub process_sp: Option<u64>,
}

pub(super) fn is_exception_return(address: u64) -> bool {
    address & !0x7d == 0xffff_ff80
}

impl Unwinder<'_> {
    /// Unwinds a handler that has no usable tables. `cpu` is its frame, or that of a function that it has called.
    pub(super) fn by_saved_exception_return(&mut self, cpu: &Cpu, is_innermost: bool) -> Option<Step> {
        cpu.cortex_m.filter(|state| state.is_in_handler)?;
        let sp = cpu.sp()?;
        let link = cpu.registers[LR].filter(|_| is_innermost);
        let mut words = (0..PUSHED_WORDS_MAX).map(|index| sp.wrapping_add(4 * index));
        let code = link.filter(|link| is_exception_return(*link));
        let code =
            code.or_else(|| words.find_map(|at| self.word(at).filter(|word| is_exception_return(*word))))?;
        let mut handler = cpu.clone();
        if code & PROCESS_STACK != 0 {
            return self.by_exception_frame(handler, code);
        }
        let frame = words.find(|frame| {
            let is_code = |pc: u64| pc & 1 == 0 && self.symbols.function_at(pc).is_some();
            self.word(frame + 24).is_some_and(is_code)
                && self.word(frame + 28).is_some_and(|xpsr| xpsr & THUMB != 0)
        })?;
        self.is_guessing |=
            self.symbols.function_at(cpu.pc).is_none_or(|function| function.address != cpu.pc);
        handler.registers[SP] = Some(frame);
        self.by_exception_frame(handler, code)
    }

    /// Returns the interrupted frame. `cpu` has the registers at the entry of a handler whose EXC_RETURN is `code`.
    pub(super) fn by_exception_frame(&mut self, mut cpu: Cpu, code: u64) -> Option<Step> {
        // The stack pointers of the other security state are not known.
        if (code & SECURE_STACK == 0) != (code & HANDLER_IS_SECURE == 0) {
            return None;
        }
        let state = cpu.cortex_m.as_mut()?;
        state.is_in_handler = code & THREAD_MODE == 0;
        let stack = if code & PROCESS_STACK == 0 { cpu.registers[SP] } else { state.process_sp }?;
        let frame = stack + if code & NO_CALLEE_REGISTERS == 0 { 40 } else { 0 };
        for (register, at) in [0, 1, 2, 3, 12, LR].into_iter().zip((frame..).step_by(4)) {
            cpu.registers[register] = self.word(at);
        }
        cpu.pc = self.word(frame + 24)?;
        let floats = if code & NO_FLOATS == 0 { 72 } else { 0 };
        let padding = if self.word(frame + 28)? & PADDED == 0 { 0 } else { 4 };
        cpu.registers[SP] = Some(frame + 32 + floats + padding);
        Some(Step::Interrupted(Box::new(cpu)))
    }
}
