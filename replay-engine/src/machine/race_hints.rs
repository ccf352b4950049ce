//! Observations that tell chaos scheduling where a race is likely: code that runs for the first time, and
//! instructions that may communicate with another hart or an interrupt handler.
//!
//! Only a recorder uses these hints, and the guest cannot observe them. They are not guest state.

use super::Machine;
use super::decode::decode;
use super::devices::bus::map;
use super::op::Code;
use std::collections::HashSet;

/// The maximum number of blocks to remember. Once it is reached, no more code counts as new.
const BLOCKS_MAX: usize = 1 << 20;
/// An access counts as a stack access if it is within this many bytes above the stack pointer.
const FRAME_BYTES: u64 = 2048;
const STACK_POINTER: usize = 2;

/// The basic blocks that the guest has entered.
#[derive(Default)]
pub(super) struct SeenCode {
    /// The RAM page and the end offset of each block. A block that is decoded again from the middle, after a
    /// run or a time slice ended there, still has the same end.
    ends: HashSet<(u32, usize)>,
    /// The number of instructions in the new block that ended the latest run.
    found: Option<usize>,
}

impl Machine {
    /// Makes every run end after the first instruction of a block that has never run before.
    pub(crate) fn stop_at_new_code(&mut self) {
        self.seen_code = Some(Box::default());
    }

    /// Returns the length of the new block that the current hart entered in the latest run, if it did.
    pub(crate) fn take_new_code(&mut self) -> Option<usize> {
        self.seen_code.as_mut()?.found.take()
    }

    /// Notes a block that has just been decoded. Returns whether the run ends after its first instruction.
    pub(super) fn note_block(&mut self, ram_page: u32, end: usize, instructions: usize) -> bool {
        let Some(seen) = &mut self.seen_code else { return false };
        let is_new = seen.ends.len() < BLOCKS_MAX && seen.ends.insert((ram_page, end));
        if is_new {
            seen.found = Some(instructions);
            self.request_work_exit();
        }
        is_new
    }

    /// Returns whether the current hart's next instruction waits for an interrupt, or accesses anything but
    /// its stack frame and the UART. The outcome of other instructions rarely depends on the schedule.
    pub(crate) fn is_about_to_communicate(&self) -> bool {
        let Some(op) = self.view().instruction_bits(self.hart.pc).map(decode) else { return false };
        let is_between = |first: Code, last: Code| (first as u8..=last as u8).contains(&(op.code as u8));
        if is_between(Code::Lb, Code::Sd) || is_between(Code::Flw, Code::Fsd) {
            let address = self.x(op.rs1).wrapping_add(op.imm as i64 as u64);
            let is_local = address.wrapping_sub(self.hart.x[STACK_POINTER]) < FRAME_BYTES;
            return !is_local && !(map::UART..map::VIRTIO).contains(&address);
        }
        // Clearing bits of a CSR is how a critical section starts.
        is_between(Code::LrW, Code::AmomaxuD) || matches!(op.code, Code::Wfi | Code::Csrrc | Code::Csrrci)
    }
}
