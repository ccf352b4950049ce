//! Unwinds a frame of an x86-64 Linux with the ORC tables in the guest's memory.
//!
//! One table holds, for each range of code, the distance from the table's entry to that code, as an `i32`. The other
//! holds six bytes for the same range: two `i16` offsets, the two registers that they count from, and the frame's type.

use super::{Architecture, Cpu, Step, Unwinder};
use crate::architecture::X86_64_SAVED_REGISTERS;

const ENTRY_BYTES: u64 = 6;
/// The codes of the values from which an offset counts, in Linux 7.1 and later.
const SP: u8 = 3;
const BP: u8 = 4;
const PREVIOUS_SP: u8 = 8;
const SP_INDIRECT: u8 = 9;
const BP_INDIRECT: u8 = 10;
/// The codes that differ in earlier versions, each with its current one.
const OLD_CODES: [(u8, u8); 4] = [(1, PREVIOUS_SP), (3, 0), (5, SP), (8, BP_INDIRECT)];
/// The number of entries that show which codes a table uses.
const SAMPLED_ENTRIES: usize = 128;
/// The offsets in `struct pt_regs` of the frame pointer and of the frame that the CPU pushes for a trap.
const REGISTERS_BP: u64 = 4 * 8;
const REGISTERS_IP: u64 = 16 * 8;
/// The offset of the stack pointer in the frame that the CPU pushes.
const TRAP_SP: u64 = 3 * 8;

impl Unwinder<'_> {
    pub(super) fn by_orc(&mut self, cpu: &Cpu, pc: u64) -> Option<Step> {
        let is_kernel = self.symbols.function_at(pc).is_some_and(|function| function.module.is_none());
        if self.architecture != Architecture::X86_64 || !is_kernel || pc >> 56 != 0xff {
            return None;
        }
        let entry = self.find_orc_entry(pc)?;
        let [sp_offset, bp_offset] =
            [0, 2].map(|at| i64::from(i16::from_le_bytes([entry[at], entry[at + 1]])));
        // Linux 6.4 added a header, and two types before the three that describe a frame.
        let has_header = self.symbols.address_of("__start_orc_header").is_some();
        let kind = if has_header { (entry[5] & 7).wrapping_sub(2) } else { entry[5] & 3 };
        let old_codes = if self.has_current_orc_codes()? { &[][..] } else { &OLD_CODES };
        let [sp_base, bp_base] = [entry[4] & 0xf, entry[4] >> 4]
            .map(|code| old_codes.iter().find(|(old, _)| *old == code).map_or(code, |(_, current)| *current));
        let sp = match sp_base {
            SP => cpu.sp()?.wrapping_add_signed(sp_offset),
            BP => cpu.fp()?.wrapping_add_signed(sp_offset),
            SP_INDIRECT => self.word(cpu.sp()?)?.wrapping_add_signed(sp_offset),
            BP_INDIRECT => self.word(cpu.fp()?.wrapping_add_signed(sp_offset))?,
            _ => return Some(Step::End),
        };
        let bp = match bp_base {
            PREVIOUS_SP => self.word(sp.wrapping_add_signed(bp_offset)),
            BP => self.word(cpu.fp()?.wrapping_add_signed(bp_offset)),
            _ if kind == 1 => self.word(sp.wrapping_add(REGISTERS_BP)),
            _ => cpu.fp(),
        };
        let trap_frame = match kind {
            0 => {
                // The table does not describe the code that Linux 5.10 patches in, such as `push` and `popf`.
                let pc = self.word(sp.wrapping_sub(8)).filter(|pc| pc >> 56 == 0xff)?;
                return Some(Step::Caller(Box::new(cpu.caller(pc, Some(sp), bp))));
            }
            1 => sp.wrapping_add(REGISTERS_IP),
            2 => sp,
            _ => return Some(Step::End),
        };
        let pc = self.word(trap_frame)?;
        let sp = self.word(trap_frame.wrapping_add(TRAP_SP));
        let mut interrupted = cpu.caller(pc, sp, bp);
        let is_at_entry = self.symbols.function_at(cpu.pc).is_some_and(|function| function.address == cpu.pc);
        for (number, offset) in X86_64_SAVED_REGISTERS.into_iter().zip((0..).step_by(8)) {
            let saved =
                (kind == 1).then(|| self.word(trap_frame.wrapping_sub(REGISTERS_IP - offset))).flatten();
            let unchanged = cpu.registers[number].filter(|_| is_at_entry);
            interrupted.registers[number] = saved.or(unchanged).or(interrupted.registers[number]);
        }
        Some(Step::Interrupted(Box::new(interrupted)))
    }

    /// Returns whether the table uses the codes of Linux 7.1. Most frames count from the stack pointer, whose current
    /// code used to stand for a register that hardly any frame uses.
    fn has_current_orc_codes(&mut self) -> Option<bool> {
        let mut entries = [0; SAMPLED_ENTRIES * ENTRY_BYTES as usize];
        self.stack.read(self.symbols.address_of("__start_orc_unwind")?, &mut entries)?;
        let count =
            |code: u8| entries.chunks(ENTRY_BYTES as usize).filter(|entry| entry[4] & 0xf == code).count();
        Some(count(SP) > count(5))
    }

    fn find_orc_entry(&mut self, pc: u64) -> Option<[u8; ENTRY_BYTES as usize]> {
        let [starts, end, entries] = ["__start_orc_unwind_ip", "__stop_orc_unwind_ip", "__start_orc_unwind"]
            .map(|name| self.symbols.address_of(name));
        let starts = starts?;
        let mut low = 0;
        let mut high = end?.checked_sub(starts)? / 4;
        while low < high {
            let middle = low + (high - low) / 2;
            let mut distance = [0; 4];
            self.stack.read(starts + 4 * middle, &mut distance)?;
            match (starts + 4 * middle).wrapping_add_signed(i32::from_le_bytes(distance).into()) <= pc {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        let mut entry = [0; ENTRY_BYTES as usize];
        self.stack.read(entries?.wrapping_add(low.checked_sub(1)?.wrapping_mul(ENTRY_BYTES)), &mut entry)?;
        Some(entry)
    }
}
