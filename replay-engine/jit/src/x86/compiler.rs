//! Compiles the blocks of one page, and the jumps between them.
//!
//! The blocks are laid out in the order of their guest addresses. Code that rarely runs follows the last block.

mod float;
mod integer;
mod memory;
mod tracking;

use super::Runtime;
use super::assembler::{Alu, Assembler, Cc, Label, Operand, Reg, Single};
use super::registers::*;
use super::runtime::LEAVE_TO_ADDRESS;
use crate::frame::{ExecutedBlock, ExitPoint, FloatMode};
use crate::groups::Group;
use crate::ir::Size::{Double, Word};
use crate::ir::{Block, Condition, Instruction, Register, Size, StatusUpdate};
use crate::tlb::Entry;
use crate::{PAGE, loops};
use float::TinyResult;
use memory::WatchedPage;
use std::mem::offset_of;

/// Compiles blocks for the offset `origin` of the code buffer. Returns the code, and the offset of each block.
pub(crate) fn compile(runtime: &Runtime, blocks: &[Block], origin: usize) -> (Vec<u8>, Vec<usize>) {
    let mut asm = Assembler::new(origin);
    let mut allocations = vec![Allocation::DEFAULT; blocks.len()];
    for found in loops::find(blocks) {
        let allocation = Allocation::for_loop(&found);
        found.blocks.iter().for_each(|block| allocations[*block] = allocation);
    }
    let mut compiler = Compiler {
        allocations,
        allocation: Allocation::DEFAULT,
        labels: blocks.iter().map(|_| asm.new_label()).collect(),
        leaves: vec![(Allocation::DEFAULT, asm.label_at(runtime.leave))],
        leave_to_address: asm.label_at(LEAVE_TO_ADDRESS),
        asm,
        runtime,
        blocks,
        block: 0,
        index: 0,
        exit: None,
        next_label: None,
        float_mode: FloatMode::Off,
        group: None,
        group_fallbacks: Some(vec![]),
        cold: vec![],
    };
    let starts = Vec::from_iter((0..blocks.len()).map(|block| compiler.emit_block(block)));
    let offsets =
        starts.into_iter().enumerate().map(|(block, start)| compiler.emit_entry(block, start)).collect();
    compiler.emit_cold_code();
    (compiler.asm.finish(), offsets)
}

/// Code that rarely runs.
enum Cold {
    Leave(ExitPoint),
    /// A jump to this offset from the start of the page, which lies in another page or has another allocation.
    Jump(i32),
    /// A copy of a block's end, in which each memory access has its own TLB lookup. It is entered at the labels,
    /// which belong to the instructions with the given indices.
    Ungrouped(usize, Vec<(usize, Label)>),
    WatchedPage(WatchedPage),
    TinyResult(TinyResult),
    SpecialDivisor {
        size: Size,
        divisor: Reg,
        done: Label,
    },
}

struct Compiler<'a> {
    asm: Assembler,
    runtime: &'a Runtime,
    blocks: &'a [Block],
    /// The label of each block.
    labels: Vec<Label>,
    /// The allocation of each block, and that of the code being emitted.
    allocations: Vec<Allocation>,
    allocation: Allocation,
    /// For each allocation that has needed one, the label of code that leads to [`Runtime::leave`].
    leaves: Vec<(Allocation, Label)>,
    leave_to_address: Label,
    /// The block being compiled, and the index of the instruction in it.
    block: usize,
    index: usize,
    /// The label of the code that leaves the current instruction to the interpreter, once it is needed.
    exit: Option<Label>,
    /// The label of the block whose code follows, to which no jump is needed.
    next_label: Option<Label>,
    /// The floating-point mode that the current block has already checked for.
    float_mode: FloatMode,
    /// The latest group of memory accesses, and the index of its first member.
    group: Option<(Group, usize)>,
    /// The labels at which the current block's groups continue if their lookup fails. `None` disables groups.
    group_fallbacks: Option<Vec<(usize, Label)>>,
    cold: Vec<(Label, Allocation, Cold)>,
}

impl<'a> Compiler<'a> {
    /// Emits a block and returns its offset.
    fn emit_block(&mut self, block: usize) -> usize {
        let offset = self.asm.offset();
        self.asm.bind(self.labels[block]);
        self.allocation = self.allocations[block];
        self.move_to(block, 0);
        self.next_label = self.labels.get(block + 1).copied();
        let instructions = self.remaining_instructions().len() as i32;
        if self.runtime.instrumentation.lists_blocks {
            self.list_block(&self.blocks[block]);
        }
        self.asm.alu(Alu::Sub, Double, BUDGET, instructions);
        self.exit_if(Cc::BELOW);
        self.emit_instructions(&[]);
        if let Some(fallbacks) = self.group_fallbacks.replace(vec![]).filter(|labels| !labels.is_empty()) {
            self.defer(Cold::Ungrouped(block, fallbacks));
        }
        offset
    }

    /// Returns the offset at which code with the default allocation enters a block that has the offset `start`.
    fn emit_entry(&mut self, block: usize, start: usize) -> usize {
        if self.allocations[block] == Allocation::DEFAULT {
            return start;
        }
        let offset = self.asm.offset();
        Allocation::DEFAULT.change_to(self.allocations[block], &mut self.asm);
        self.asm.jump(self.labels[block]);
        offset
    }

    /// Makes the instruction at `index` in `block` the current one.
    fn move_to(&mut self, block: usize, index: usize) {
        self.block = block;
        self.index = index;
        self.exit = None;
    }

    fn list_block(&mut self, &Block { start, end, ref instructions, exit, .. }: &Block) {
        let listed = ExecutedBlock {
            pc: 0,
            bytes: end.wrapping_sub(start),
            instructions: instructions.len() as u8,
            exit,
        };
        self.asm.mov(Double, RAX, field!(next_block));
        self.add_constant(RCX, field!(code_address).into(), start.into());
        self.asm.mov(Double, RAX.at(offset_of!(ExecutedBlock, pc) as i32), RCX);
        self.asm.mov(Word, RAX.at(offset_of!(ExecutedBlock, bytes) as i32), listed.shape() as i32);
        self.asm.alu(Alu::Add, Double, field!(next_block), size_of::<ExecutedBlock>() as i32);
    }

    /// Returns the current instruction and the rest of its block.
    fn remaining_instructions(&self) -> &'a [Instruction] {
        &self.blocks[self.block].instructions[self.index..]
    }

    /// Emits the rest of the current block, and binds each label to the instruction with its index.
    fn emit_instructions(&mut self, labels: &[(usize, Label)]) {
        self.group = None;
        self.float_mode = FloatMode::Off;
        for instruction in self.remaining_instructions() {
            if let Some((_, label)) = labels.iter().find(|(index, _)| *index == self.index) {
                self.asm.bind(*label);
            }
            match self.runtime.instrumentation.hashes_registers {
                true => self.emit_hashed(*instruction),
                false => self.emit_instruction(*instruction),
            }
            self.move_to(self.block, self.index + 1);
        }
        let block = &self.blocks[self.block];
        if !block.instructions.last().is_some_and(|last| last.is_jump() || *last == Instruction::Interpret) {
            self.jump(block.end.into());
        }
    }

    fn emit_instruction(&mut self, instruction: Instruction) {
        match instruction {
            Instruction::Nop => {}
            Instruction::Binary { operation, width, rd, a, b } => {
                self.binary(operation, width, rd, self.allocation.place(a), self.allocation.source(b));
            }
            Instruction::Unary { operation, rd, a } => self.unary(operation, rd, self.allocation.place(a)),
            Instruction::ShiftAdd { rd, a, a_width, shift, b } => {
                self.shift_add(rd, self.allocation.place(a), a_width, shift, self.allocation.place(b));
            }
            Instruction::CodeAddress { rd, offset } => self.set_code_address(rd, offset),
            Instruction::Load { rd, from, is_signed } => self.load(rd, from, is_signed),
            Instruction::Store { value, to } => self.store(self.allocation.place(value), to),
            Instruction::FloatLoad { rd, from } => self.float_load(rd, from),
            Instruction::FloatStore { value, to } => self.float_store(value, to),
            Instruction::Atomic { operation, width, rd, base, value } => {
                self.atomic(operation, width, rd, base, self.allocation.place(value));
            }
            Instruction::Float { operation, width, rd, a, b } => self.float(operation, width, rd, [a, b]),
            Instruction::Status(update) => self.update_status(update),
            Instruction::Branch { condition, a, b, target } => {
                self.branch(condition, self.allocation.place(a), self.allocation.place(b), target)
            }
            Instruction::Jump { link, target } => {
                self.set_link(link);
                self.jump(target);
            }
            Instruction::JumpRegister { link, base, offset } => {
                self.add_constant(RAX, self.allocation.place(base), offset.into());
                self.asm.alu(Alu::And, Double, RAX, !1);
                self.set_link(link);
                self.jump_to_rax();
            }
            Instruction::Interpret => self.exit_always(),
        }
    }

    fn emit_cold_code(&mut self) {
        self.next_label = None;
        self.group_fallbacks = None;
        while let Some((label, allocation, cold)) = self.cold.pop() {
            self.allocation = allocation;
            self.asm.bind(label);
            match cold {
                Cold::Leave(point) => {
                    self.asm.mov(Word, RCX, point.encode() as i32);
                    self.leave();
                }
                Cold::Jump(target) => self.jump(target),
                Cold::Ungrouped(block, labels) => {
                    let (first_index, _) = labels[0];
                    self.move_to(block, first_index);
                    self.emit_instructions(&labels);
                }
                Cold::SpecialDivisor { size, divisor, done } => self.divide_by_special(size, divisor, done),
                Cold::WatchedPage(check) => self.check_watched_page(check),
                Cold::TinyResult(check) => self.check_tiny_result(check),
            }
        }
    }

    /// Returns to the machine with the exit point in ecx.
    fn leave(&mut self) {
        if let Some((_, label)) = self.leaves.iter().rfind(|(allocation, _)| *allocation == self.allocation) {
            return self.asm.jump(*label);
        }
        let label = self.asm.new_label();
        self.asm.bind(label);
        self.leaves.push((self.allocation, label));
        self.allocation.change_to(Allocation::DEFAULT, &mut self.asm);
        self.asm.jump(self.leaves[0].1);
    }

    /// Returns the label of code that will be emitted after the last block.
    fn defer(&mut self, cold: Cold) -> Label {
        let label = self.asm.new_label();
        self.cold.push((label, self.allocation, cold));
        label
    }

    /// Returns the label of code that leaves the current instruction to the interpreter. The instruction must not
    /// have had any effect when it jumps there.
    fn exit_label(&mut self) -> Label {
        let executed = self.index as u8;
        let unexecuted = self.remaining_instructions().len() as u8;
        let point = ExitPoint { start: self.blocks[self.block].start, executed, unexecuted };
        let label = self.exit.unwrap_or_else(|| self.defer(Cold::Leave(point)));
        *self.exit.insert(label)
    }

    fn exit_if(&mut self, condition: Cc) {
        let label = self.exit_label();
        self.asm.jump_if(condition, label);
    }

    fn exit_always(&mut self) {
        let label = self.exit_label();
        self.asm.jump(label);
    }

    /// Writes a value to `rd`. Overwrites rax if both are in memory.
    fn set(&mut self, rd: Register, value: impl Into<Operand>) {
        match (self.allocation.place(rd), value.into()) {
            (Operand::Imm(_), _) => {}
            (to @ Operand::Mem(_), from @ Operand::Mem(_)) => {
                self.asm.mov(Double, RAX, from);
                self.asm.mov(Double, to, RAX);
            }
            (to, from) => self.asm.mov(Double, to, from),
        }
    }

    /// Returns a register that holds `value`, and loads `scratch` with it if necessary.
    fn in_register(&mut self, value: Operand, scratch: Reg) -> Reg {
        if let Operand::Reg(reg) = value {
            return reg;
        }
        self.asm.mov(Double, scratch, value);
        scratch
    }

    /// Emits `to = value + constant`.
    fn add_constant(&mut self, to: Reg, value: Operand, constant: i32) {
        match self.in_register(value, to) {
            reg if constant == 0 => self.asm.mov(Double, to, reg),
            reg => self.asm.lea(Double, to, reg.at(constant)),
        }
    }

    /// Sets `rd` to the address at `offset` from the start of the page. Preserves rax.
    fn set_code_address(&mut self, rd: Register, offset: i32) {
        let reg = match self.allocation.place(rd) {
            Operand::Imm(_) => return,
            Operand::Reg(reg) => reg,
            Operand::Mem(_) => RCX,
        };
        self.add_constant(reg, field!(code_address).into(), offset);
        self.set(rd, reg);
    }

    fn set_link(&mut self, link: Register) {
        self.set_code_address(link, self.blocks[self.block].end.into());
    }

    fn update_status(&mut self, update: StatusUpdate) {
        self.asm.alu(Alu::Cmp, Word, field!(privilege), i32::from(update.privilege));
        self.exit_if(Cc::BELOW);
        self.asm.mov(Double, RAX, field!(status));
        self.asm.mov(Double, RCX, RAX);
        if update.sets {
            self.asm.alu(Alu::Cmp, Word, field!(has_pending_interrupt), 0);
            self.exit_if(Cc::NOT_EQUAL);
            self.asm.single(Single::Not, Double, RCX);
        }
        // rcx gets the bits that change.
        self.asm.alu(Alu::And, Double, RCX, self.allocation.source(update.mask));
        self.asm.test(Double, RCX, !i32::from(update.enable_bits));
        self.exit_if(Cc::NOT_EQUAL);
        self.asm.alu(Alu::Xor, Double, field!(status), RCX);
        if update.rd != Register::ZERO {
            self.asm.mov_constant(RCX, update.visible);
            self.asm.alu(Alu::And, Double, RAX, RCX);
            self.set(update.rd, RAX);
        }
    }

    /// Compares two values, and returns the condition code that corresponds to `condition` for them.
    fn compare(&mut self, condition: Cc, a: Operand, b: Operand) -> Cc {
        match (a, b) {
            (Operand::Imm(_), Operand::Reg(_) | Operand::Mem(_)) => {
                return self.compare(condition.mirrored(), b, a);
            }
            (Operand::Reg(a), Operand::Imm(0)) => self.asm.test(Double, a, a),
            (Operand::Mem(_), Operand::Mem(_)) | (Operand::Imm(_), _) => {
                self.asm.mov(Double, RCX, a);
                self.asm.alu(Alu::Cmp, Double, RCX, b);
            }
            _ => self.asm.alu(Alu::Cmp, Double, a, b),
        }
        condition
    }

    fn branch(&mut self, condition: Condition, a: Operand, b: Operand, target: i32) {
        let condition = match condition {
            Condition::Equal => Cc::EQUAL,
            Condition::NotEqual => Cc::NOT_EQUAL,
            Condition::Less => Cc::LESS,
            Condition::GreaterEqual => Cc::GREATER_EQUAL,
            Condition::LessUnsigned => Cc::BELOW,
            Condition::GreaterEqualUnsigned => Cc::ABOVE_EQUAL,
        };
        let condition = self.compare(condition, a, b);
        let taken = self.label_of(target);
        let next = i32::from(self.blocks[self.block].end);
        if Some(taken) == self.next_label {
            let not_taken = self.label_of(next);
            self.asm.jump_if(condition.negated(), not_taken);
        } else {
            self.asm.jump_if(condition, taken);
            self.jump(next);
        }
    }

    /// Returns the label of code that continues at offset `target` from the start of the page.
    fn label_of(&mut self, target: i32) -> Label {
        let Some(start) = offset_in_page(target) else { return self.defer(Cold::Jump(target)) };
        match self.block_at(start) {
            Some(block) if self.allocations[block] == self.allocation => self.labels[block],
            Some(_) => self.defer(Cold::Jump(target)),
            None => self.defer(Cold::Leave(ExitPoint { start, ..ExitPoint::default() })),
        }
    }

    fn block_at(&self, start: u16) -> Option<usize> {
        self.blocks.binary_search_by_key(&start, |block| block.start).ok()
    }

    fn jump(&mut self, target: i32) {
        let Some(start) = offset_in_page(target) else { return self.far_jump(target) };
        let label = match self.block_at(start) {
            Some(block) => {
                self.allocation.change_to(self.allocations[block], &mut self.asm);
                self.labels[block]
            }
            None => self.label_of(target),
        };
        if Some(label) != self.next_label {
            self.asm.jump(label);
        }
    }

    fn far_jump(&mut self, target: i32) {
        self.add_constant(RAX, field!(code_address).into(), target & !1);
        self.jump_to_rax();
    }

    /// Continues at the even virtual address in rax. Finds its page in the TLB, and then its block in the table of
    /// entry points. Every jump has its own copy of this code, so that the host predicts each one separately.
    fn jump_to_rax(&mut self) {
        self.allocation.change_to(Allocation::DEFAULT, &mut self.asm);
        self.asm.mov(Word, RCX, RAX);
        self.tlb_slot();
        self.asm.alu(Alu::Add, Double, RCX, field!(fetch_tlb));
        self.asm.mov(Double, RDX, RAX);
        self.asm.alu(Alu::And, Double, RDX, -(PAGE as i32));
        self.asm.alu(Alu::Cmp, Double, RDX, RCX.at(offset_of!(Entry, tag) as i32));
        self.asm.jump_if(Cc::NOT_EQUAL, self.leave_to_address);
        self.asm.mov(Double, RCX, RCX.at(offset_of!(Entry, addend) as i32));
        self.asm.mov(Double, field!(code_address), RDX);
        self.asm.mov(Double, field!(code_addend), RCX);
        self.asm.alu(Alu::Add, Double, RCX, RAX);
        self.asm.mov(Double, RDX, field!(entry_points));
        self.asm.mov(Word, RCX, RDX.indexed(RCX, 1));
        self.asm.alu(Alu::Add, Double, RCX, field!(code_buffer));
        self.asm.jump_indirect(RCX);
    }
}

/// Returns a jump target as an offset in the current page, or `None` if it lies in another page.
fn offset_in_page(target: i32) -> Option<u16> {
    u16::try_from(target & !1).ok().filter(|offset| usize::from(*offset) < PAGE)
}
