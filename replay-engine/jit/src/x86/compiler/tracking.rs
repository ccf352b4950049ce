//! Compiles the optional code that hashes registers and marks the written words of RAM.

use super::Compiler;
use crate::WORD;
use crate::ir::Size::Double;
use crate::ir::{Destination, Instruction, Register, Size};
use crate::register_hash::tag;
use crate::x86::assembler::{Alu, Cc, Mem, Shift};
use crate::x86::registers::*;

impl Compiler<'_> {
    /// Emits an instruction, and adds the old value of its destination to the hash. A jump or branch also adds the
    /// address that follows it.
    pub(super) fn emit_hashed(&mut self, instruction: Instruction) {
        let destination = instruction.destination();
        let register = destination.map(|destination| self.load_old_value(destination));
        if instruction.is_jump() {
            register.into_iter().for_each(|register| self.hash_loaded_value(register));
            self.add_constant(RCX, field!(code_address).into(), self.blocks[self.block].end.into());
            self.asm.copy_to_xmm(Double, HASHED_VALUE, RCX);
            self.hash_loaded_value(Register::ZERO);
            self.emit_instruction(instruction);
        } else {
            // The instruction may be left to the interpreter, which then hashes the value itself.
            self.emit_instruction(instruction);
            register.into_iter().for_each(|register| self.hash_loaded_value(register));
        }
    }

    fn load_old_value(&mut self, destination: Destination) -> Register {
        let (register, value) = match destination {
            Destination::Integer(register) => (register, self.allocation.place(register)),
            Destination::Float(register) => {
                self.asm.mov(Double, RCX, field!(f));
                (register, RCX.at(8 * i32::from(register.number())).into())
            }
        };
        self.asm.copy_to_xmm(Double, HASHED_VALUE, value);
        register
    }

    /// Overwrites rcx.
    fn hash_loaded_value(&mut self, register: Register) {
        self.asm.mov(
            Size::Word,
            RCX,
            tag(register.number(), self.blocks[self.block].ends[self.index]) as i32,
        );
        self.asm.insert_word(HASHED_VALUE, RCX, 2);
        self.asm.aes_round(hash_lane(register.number()), HASHED_VALUE);
    }

    /// Marks the words that a store of `size` at a host address overlaps. Leaves the store to the interpreter if one of
    /// them has a positive mark. Overwrites rcx.
    pub(super) fn mark_written(&mut self, address: Mem, size: Size) {
        // A misaligned store reaches into a further word.
        let offsets: &[i32] = match size {
            _ if !self.runtime.instrumentation.marks_stores => &[],
            Size::Byte => &[0],
            Size::Half => &[0, 1],
            Size::Word => &[0, 3],
            Size::Double => &[0, 4, 7],
        };
        for offset in offsets {
            self.asm.lea(Double, RCX, address.plus(*offset));
            self.asm.shift(Shift::Shr, Double, RCX, Some(WORD.ilog2() as u8));
            self.asm.alu(Alu::Add, Double, RCX, field!(written_words));
            self.asm.compare_byte(RCX.at(0), 0);
            self.exit_if(Cc::GREATER);
            self.asm.mov(Size::Byte, RCX.at(0), -1);
        }
    }
}
