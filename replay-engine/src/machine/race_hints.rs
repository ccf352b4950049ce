//! Observations that tell chaos scheduling where a race is likely: code that a hart runs for the first time,
//! and instructions that may communicate with another hart or an interrupt handler.
//!
//! Only a recorder uses these hints, and the guest cannot observe them. They are not guest state.

use super::cpu::page_table::NO_PAGE;
use super::devices::bus::map;
use super::isa::decode::decode;
use super::isa::op::{AccessKind, Code};
use super::{Machine, RAM_BASE};
use std::collections::HashSet;

/// The maximum number of blocks to remember. Once it is reached, no more code counts as new.
const BLOCKS_MAX: usize = 1 << 20;
/// An access counts as a stack access if it is within this many bytes above the stack pointer.
const FRAME_BYTES: u64 = 2048;
const STACK_POINTER: usize = 2;

/// An instruction whose outcome may depend on the schedule. Addresses are virtual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Communication {
    Read(u64),
    /// A store or an atomic operation.
    Write(u64),
    /// Clearing bits of a CSR, which is how a critical section starts.
    Mask,
    /// A WFI that an interrupt can end.
    Sleep,
}

/// A basic block that a hart has entered for the first time. Its first instruction has already run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewCode {
    pub(crate) instructions: usize,
    /// The effect of the first instruction.
    pub(crate) first: Option<Communication>,
}

/// Identifies a block that a hart has entered. A block that is decoded again from the middle, after a run or a time
/// slice ended there, still has the same end.
#[derive(PartialEq, Eq, Hash)]
struct BlockEnd {
    hart: u8,
    ram_page: u32,
    offset: u16,
}

/// The basic blocks that the guest has entered. Blocks are noticed when they are decoded, which costs the
/// interpreter nothing. A hart therefore does not notice a block that another hart left in the code cache.
#[derive(Default)]
pub(super) struct SeenCode {
    ends: HashSet<BlockEnd>,
    /// The new block that ended the latest run.
    found: Option<NewCode>,
}

impl Machine {
    /// Makes every run end after the first instruction of a new block.
    pub(crate) fn stop_at_new_code(&mut self) {
        self.seen_code = Some(Box::default());
    }

    /// Returns the new block that the current hart entered in the latest run, if it did.
    pub(crate) fn take_new_code(&mut self) -> Option<NewCode> {
        self.seen_code.as_mut()?.found.take()
    }

    /// Drops the current hart's page of code from the code cache, so that other harts notice its blocks too.
    pub(crate) fn forget_current_code(&mut self) {
        let offset = self.view().translate(self.hart.pc).map(|address| address.wrapping_sub(RAM_BASE));
        if let Some(offset) = offset.filter(|offset| *offset < self.ram.len() as u64) {
            self.exec.code_cache.invalidate_pages(vec![(offset >> 12) as u32]);
            self.exec.code_vpn = NO_PAGE;
        }
    }

    /// Notes a block that has just been decoded. Returns whether the run ends after its first instruction.
    pub(super) fn note_block(&mut self, ram_page: u32, end: usize, instructions: usize) -> bool {
        let block = BlockEnd { hart: self.current_hart() as u8, ram_page, offset: end as u16 };
        let Some(seen) = &mut self.seen_code else { return false };
        if seen.ends.len() >= BLOCKS_MAX || !seen.ends.insert(block) {
            return false;
        }
        let first = self.next_communication();
        if let Some(seen) = &mut self.seen_code {
            seen.found = Some(NewCode { instructions, first });
        }
        self.request_work_exit();
        true
    }

    /// Classifies the current hart's next instruction. Accesses to the stack frame, the ROM and the UART do not
    /// count, because they are frequent and rarely part of a race.
    pub(crate) fn next_communication(&self) -> Option<Communication> {
        let op = decode(self.view().instruction_bits(self.hart.pc)?);
        let is_between = |first: Code, last: Code| (first as u8..=last as u8).contains(&(op.code as u8));
        let base = self.x(op.rs1);
        let address = base.wrapping_add(op.imm as i64 as u64);
        let is_shared = address.wrapping_sub(self.hart.x[STACK_POINTER]) >= FRAME_BYTES
            && !self.rom.contains(address)
            && !(map::UART..map::VIRTIO).contains(&address);
        match op.code {
            Code::Wfi => (self.hart.mie != 0).then_some(Communication::Sleep),
            Code::Csrrc | Code::Csrrci => Some(Communication::Mask),
            _ if is_between(Code::LrW, Code::AmomaxuD) => Some(Communication::Write(base)),
            _ if !is_shared => None,
            _ => op.memory_access().map(|(_, kind)| match kind {
                AccessKind::Read => Communication::Read(address),
                _ => Communication::Write(address),
            }),
        }
    }
}
