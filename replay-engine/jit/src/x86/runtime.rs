//! The code at the start of the code buffer, through which native code is entered and left.

use super::assembler::{Alu, Assembler, Reg};
use super::registers::*;
use crate::frame::{Frame, Instrumentation};
use crate::ir::Size::{Double, Half, Word};
use crate::register_hash::LANES;
use std::mem::offset_of;

/// The registers in which the System V calling convention passes the first two arguments.
const ARGUMENTS: [Reg; 2] = [Reg(7), Reg(6)];
/// The offset of the code that returns to the machine with a jump to the address in rax.
pub(super) const LEAVE_TO_ADDRESS: usize = 0;

/// The offsets of the shared code, and the optional instructions that the host supports.
pub(crate) struct Runtime {
    enter: usize,
    /// Returns to the machine with the encoded [`ExitPoint`](crate::frame::ExitPoint) in ecx.
    pub(super) leave: usize,
    /// Whether the host has `lzcnt`, `tzcnt` and `popcnt`.
    pub(super) counts_bits: bool,
    pub(super) has_fma: bool,
    pub(super) has_pclmulqdq: bool,
    pub(crate) instrumentation: Instrumentation,
    /// The size of RAM, if the code uses [`Addressing::Flat`](crate::Addressing::Flat).
    pub(crate) flat_bytes: Option<i32>,
}

impl Runtime {
    /// Returns the runtime, and the code that must be placed at the start of the code buffer.
    pub(crate) fn new(instrumentation: Instrumentation, flat_bytes: Option<i32>) -> (Runtime, Vec<u8>) {
        let mut asm = Assembler::new(LEAVE_TO_ADDRESS);
        let epilogue = asm.new_label();
        asm.mov(Word, RCX, 0);
        asm.jump(epilogue);
        let leave = asm.offset();
        asm.extend(Half, false, RAX, RCX);
        asm.alu(Alu::Add, Double, RAX, field!(code_address));
        asm.bind(epilogue);
        if instrumentation.hashes_registers {
            asm.mov(Double, RDX, field!(register_hash));
            (0..LANES).for_each(|lane| asm.store_xmm(RDX.at(16 * i32::from(lane)), hash_lane(lane)));
        }
        emit_epilogue(&mut asm);
        let enter = asm.offset();
        if instrumentation.hashes_registers {
            asm.mov(Double, RAX, ARGUMENTS[0].at(offset_of!(Frame, register_hash) as i32));
            (0..LANES).for_each(|lane| asm.load_xmm(hash_lane(lane), RAX.at(16 * i32::from(lane))));
        }
        emit_prologue(&mut asm);
        let [counts_bits, has_fma, has_pclmulqdq] = detect_features();
        (
            Runtime { enter, leave, counts_bits, has_fma, has_pclmulqdq, instrumentation, flat_bytes },
            asm.finish(),
        )
    }

    /// Runs native code from the offset `entry_point` until it returns.
    ///
    /// # Safety
    /// The host must be x86-64. `buffer` must point to executable memory that starts with this runtime's code, and
    /// `entry_point` must be 0 or the offset of a compiled block. All addresses in the frame must be valid.
    #[inline(always)]
    pub(crate) unsafe fn enter(&self, buffer: *const u8, entry_point: u32, frame: &mut Frame) {
        // SAFETY: The caller guarantees that both offsets are within the buffer, and that the prologue is there.
        // The prologue and the epilogue follow the calling convention.
        unsafe {
            let prologue: extern "C" fn(&mut Frame, *const u8) = std::mem::transmute(buffer.add(self.enter));
            prologue(frame, buffer.add(entry_point as usize));
        }
    }
}

/// Copies the frame to the stack, followed by its address. Then loads the host registers and jumps to the block.
fn emit_prologue(asm: &mut Assembler) {
    let [frame, entry_point] = ARGUMENTS;
    CALLEE_SAVED.into_iter().for_each(|reg| asm.push(reg));
    asm.push(frame);
    asm.alu(Alu::Sub, Double, RSP, size_of::<Frame>() as i32);
    for offset in (0..offset_of!(Frame, exit_pc) as i32).step_by(8) {
        asm.mov(Double, RAX, frame.at(offset));
        asm.mov(Double, RSP.at(offset), RAX);
    }
    asm.mov(Double, RAX, frame.at(offset_of!(Frame, exit_pc) as i32));
    asm.mov(Double, GUEST_REGISTERS, frame.at(offset_of!(Frame, x) as i32));
    asm.alu(Alu::Add, Double, GUEST_REGISTERS, GUEST_REGISTERS_BIAS);
    asm.mov(Double, MEMORY, frame.at(offset_of!(Frame, memory) as i32));
    asm.mov(Double, BUDGET, frame.at(offset_of!(Frame, budget) as i32));
    asm.mov(Double, RCX, entry_point);
    MAPPED.into_iter().for_each(|(number, reg)| asm.mov(Double, reg, in_memory(number)));
    asm.jump_indirect(RCX);
}

/// Stores the host registers and the changed fields of the frame, and returns. Expects the pc in rax and the exit
/// point in rcx.
fn emit_epilogue(asm: &mut Assembler) {
    MAPPED.into_iter().for_each(|(number, reg)| asm.mov(Double, in_memory(number), reg));
    asm.mov(Double, RDX, RSP.at(size_of::<Frame>() as i32));
    asm.mov(Double, RDX.at(offset_of!(Frame, exit_pc) as i32), RAX);
    asm.mov(Double, RDX.at(offset_of!(Frame, exit_point) as i32), RCX);
    asm.mov(Double, RDX.at(offset_of!(Frame, budget) as i32), BUDGET);
    for offset in (0..offset_of!(Frame, budget) as i32).step_by(8) {
        asm.mov(Double, RAX, RSP.at(offset));
        asm.mov(Double, RDX.at(offset), RAX);
    }
    asm.alu(Alu::Add, Double, RSP, size_of::<Frame>() as i32 + 8);
    CALLEE_SAVED.into_iter().rev().for_each(|reg| asm.pop(reg));
    asm.ret();
}

fn detect_features() -> [bool; 3] {
    #[cfg(target_arch = "x86_64")]
    return {
        use std::arch::is_x86_feature_detected as has;
        [has!("lzcnt") && has!("bmi1") && has!("popcnt"), has!("fma"), has!("pclmulqdq")]
    };
    #[cfg(not(target_arch = "x86_64"))]
    [false; 3]
}
