//! Translates decoded operations into the JIT's intermediate representation.

use crate::machine::cpu::privilege::Privilege;
use crate::machine::hart::status;
use crate::machine::isa::decode::float::DYNAMIC;
use crate::machine::isa::op::{Code, Op};
use heddle_jit::ir::Width::{Double, Word};
use heddle_jit::ir::{
    Atomic, Binary, Block, Condition, Float, Instruction, Location, Register, Size, Source, StatusUpdate,
    Unary,
};

const SSTATUS: i32 = 0x100;
const MSTATUS: i32 = 0x300;
/// The values of an instruction's `rm` field for rounding to nearest and towards zero.
const NEAREST: u8 = 0;
const TOWARD_ZERO: u8 = 1;

/// Translates the block that starts at offset `start` of its page.
pub(super) fn lower_block(start: u16, ops: &[Op]) -> Block {
    Block {
        start,
        end: ops.last().map_or(start, |op| op.next),
        instructions: ops.iter().map(lower).collect(),
        ends: ops.iter().map(|op| op.next).collect(),
        exit: ops.last().map(Op::block_exit).unwrap_or_default(),
    }
}

#[rustfmt::skip]
fn lower(op: &Op) -> Instruction {
    // The scratch register that stands for x0 as a destination is number 32, and becomes x0 again.
    let [rd, a, b] = [op.rd, op.rs1, op.rs2].map(Register::new);
    let with_register = |operation, width| Instruction::Binary { operation, width, rd, a, b: Source::Register(b) };
    let constant = Source::Immediate(op.imm);
    let with_constant = |operation, width| Instruction::Binary { operation, width, rd, a, b: constant };
    let unary = |operation| Instruction::Unary { operation, rd, a };
    let shift_add = |a_width, shift| Instruction::ShiftAdd { rd, a, a_width, shift, b };
    let branch = |condition| Instruction::Branch { condition, a, b, target: op.imm };
    let at = |size| Location { base: a, offset: op.imm as i16, size };
    let load = |size, is_signed| Instruction::Load { rd, from: at(size), is_signed };
    let store = |size| Instruction::Store { value: b, to: at(size) };
    let atomic = |operation, width| Instruction::Atomic { operation, width, rd, base: a, value: b };
    use Code::*;
    match op.code {
        Fence => Instruction::Nop,
        Lui => Instruction::Binary { operation: Binary::Add, width: Double, rd, a: Register::ZERO, b: constant },
        Auipc => Instruction::CodeAddress { rd, offset: op.imm },
        Jal => Instruction::Jump { link: rd, target: op.imm },
        Jalr => Instruction::JumpRegister { link: rd, base: a, offset: op.imm as i16 },
        Beq => branch(Condition::Equal),
        Bne => branch(Condition::NotEqual),
        Blt => branch(Condition::Less),
        Bge => branch(Condition::GreaterEqual),
        Bltu => branch(Condition::LessUnsigned),
        Bgeu => branch(Condition::GreaterEqualUnsigned),

        Lb => load(Size::Byte, true),
        Lh => load(Size::Half, true),
        Lw => load(Size::Word, true),
        Ld => load(Size::Double, true),
        Lbu => load(Size::Byte, false),
        Lhu => load(Size::Half, false),
        Lwu => load(Size::Word, false),
        Sb => store(Size::Byte),
        Sh => store(Size::Half),
        Sw => store(Size::Word),
        Sd => store(Size::Double),
        Flw => Instruction::FloatLoad { rd, from: at(Size::Word) },
        Fld => Instruction::FloatLoad { rd, from: at(Size::Double) },
        Fsw => Instruction::FloatStore { value: b, to: at(Size::Word) },
        Fsd => Instruction::FloatStore { value: b, to: at(Size::Double) },

        Addi => with_constant(Binary::Add, Double),
        Slti => with_constant(Binary::Less, Double),
        Sltiu => with_constant(Binary::LessUnsigned, Double),
        Xori => with_constant(Binary::Xor, Double),
        Ori => with_constant(Binary::Or, Double),
        Andi => with_constant(Binary::And, Double),
        Slli => with_constant(Binary::ShiftLeft, Double),
        Srli => with_constant(Binary::ShiftRight, Double),
        Srai => with_constant(Binary::ShiftRightSigned, Double),
        Rori => with_constant(Binary::RotateRight, Double),
        Bseti => with_constant(Binary::BitSet, Double),
        Bclri => with_constant(Binary::BitClear, Double),
        Binvi => with_constant(Binary::BitInvert, Double),
        Bexti => with_constant(Binary::BitExtract, Double),
        Addiw => with_constant(Binary::Add, Word),
        Slliw => with_constant(Binary::ShiftLeft, Word),
        Srliw => with_constant(Binary::ShiftRight, Word),
        Sraiw => with_constant(Binary::ShiftRightSigned, Word),
        Roriw => with_constant(Binary::RotateRight, Word),

        Add => with_register(Binary::Add, Double),
        Sub => with_register(Binary::Sub, Double),
        Sll => with_register(Binary::ShiftLeft, Double),
        Slt => with_register(Binary::Less, Double),
        Sltu => with_register(Binary::LessUnsigned, Double),
        Xor => with_register(Binary::Xor, Double),
        Srl => with_register(Binary::ShiftRight, Double),
        Sra => with_register(Binary::ShiftRightSigned, Double),
        Or => with_register(Binary::Or, Double),
        And => with_register(Binary::And, Double),
        Mul => with_register(Binary::Mul, Double),
        Mulh => with_register(Binary::MulHigh, Double),
        Mulhsu => with_register(Binary::MulHighMixed, Double),
        Mulhu => with_register(Binary::MulHighUnsigned, Double),
        Div => with_register(Binary::Div, Double),
        Divu => with_register(Binary::DivUnsigned, Double),
        Rem => with_register(Binary::Rem, Double),
        Remu => with_register(Binary::RemUnsigned, Double),
        Andn => with_register(Binary::AndNot, Double),
        Orn => with_register(Binary::OrNot, Double),
        Xnor => with_register(Binary::XorNot, Double),
        Min => with_register(Binary::Min, Double),
        Max => with_register(Binary::Max, Double),
        Minu => with_register(Binary::MinUnsigned, Double),
        Maxu => with_register(Binary::MaxUnsigned, Double),
        Rol => with_register(Binary::RotateLeft, Double),
        Ror => with_register(Binary::RotateRight, Double),
        Bset => with_register(Binary::BitSet, Double),
        Bclr => with_register(Binary::BitClear, Double),
        Binv => with_register(Binary::BitInvert, Double),
        Bext => with_register(Binary::BitExtract, Double),
        Clmul => with_register(Binary::CarrylessMul, Double),
        Clmulh => with_register(Binary::CarrylessMulHigh, Double),
        Clmulr => with_register(Binary::CarrylessMulReversed, Double),
        Addw => with_register(Binary::Add, Word),
        Subw => with_register(Binary::Sub, Word),
        Sllw => with_register(Binary::ShiftLeft, Word),
        Srlw => with_register(Binary::ShiftRight, Word),
        Sraw => with_register(Binary::ShiftRightSigned, Word),
        Mulw => with_register(Binary::Mul, Word),
        Divw => with_register(Binary::Div, Word),
        Divuw => with_register(Binary::DivUnsigned, Word),
        Remw => with_register(Binary::Rem, Word),
        Remuw => with_register(Binary::RemUnsigned, Word),
        Rolw => with_register(Binary::RotateLeft, Word),
        Rorw => with_register(Binary::RotateRight, Word),

        Sh1add => shift_add(Double, 1),
        Sh2add => shift_add(Double, 2),
        Sh3add => shift_add(Double, 3),
        AddUw => shift_add(Word, 0),
        Sh1addUw => shift_add(Word, 1),
        Sh2addUw => shift_add(Word, 2),
        Sh3addUw => shift_add(Word, 3),
        SlliUw => Instruction::ShiftAdd { rd, a, a_width: Word, shift: op.imm as u8, b: Register::ZERO },
        Clz => unary(Unary::LeadingZeros(Double)),
        Ctz => unary(Unary::TrailingZeros(Double)),
        Cpop => unary(Unary::CountOnes(Double)),
        Clzw => unary(Unary::LeadingZeros(Word)),
        Ctzw => unary(Unary::TrailingZeros(Word)),
        Cpopw => unary(Unary::CountOnes(Word)),
        SextB => unary(Unary::SignExtend(Size::Byte)),
        SextH => unary(Unary::SignExtend(Size::Half)),
        ZextH => unary(Unary::ZeroExtend(Size::Half)),
        OrcB => unary(Unary::FillBytes),
        Rev8 => unary(Unary::SwapBytes),

        LrW => atomic(Atomic::LoadReserved, Word),
        LrD => atomic(Atomic::LoadReserved, Double),
        ScW => atomic(Atomic::StoreConditional, Word),
        ScD => atomic(Atomic::StoreConditional, Double),
        AmoswapW => atomic(Atomic::Swap, Word),
        AmoaddW => atomic(Atomic::Add, Word),
        AmoxorW => atomic(Atomic::Xor, Word),
        AmoandW => atomic(Atomic::And, Word),
        AmoorW => atomic(Atomic::Or, Word),
        AmominW => atomic(Atomic::Min, Word),
        AmomaxW => atomic(Atomic::Max, Word),
        AmominuW => atomic(Atomic::MinUnsigned, Word),
        AmomaxuW => atomic(Atomic::MaxUnsigned, Word),
        AmoswapD => atomic(Atomic::Swap, Double),
        AmoaddD => atomic(Atomic::Add, Double),
        AmoxorD => atomic(Atomic::Xor, Double),
        AmoandD => atomic(Atomic::And, Double),
        AmoorD => atomic(Atomic::Or, Double),
        AmominD => atomic(Atomic::Min, Double),
        AmomaxD => atomic(Atomic::Max, Double),
        AmominuD => atomic(Atomic::MinUnsigned, Double),
        AmomaxuD => atomic(Atomic::MaxUnsigned, Double),

        Csrrs | Csrrc | Csrrsi | Csrrci => status_update(op).map_or(Instruction::Interpret, Instruction::Status),
        _ => match float(op) {
            Some(operation) => Instruction::Float { operation, width: if op.is_double() { Double } else { Word }, rd, a, b },
            None => Instruction::Interpret,
        },
    }
}

/// Translates an instruction that sets or clears bits of a CSR, if that CSR is a status register. Kernels use these
/// instructions around every critical section.
fn status_update(op: &Op) -> Option<StatusUpdate> {
    let (mode, visible, enable_bits) = match op.imm {
        SSTATUS => (Privilege::Supervisor, status::SSTATUS | status::SD, status::SIE),
        MSTATUS => (Privilege::Machine, u64::MAX, status::SIE | status::MIE),
        _ => return None,
    };
    let mask = match op.code {
        Code::Csrrsi | Code::Csrrci => Source::Immediate(op.rs1.into()),
        _ => Source::Register(Register::new(op.rs1)),
    };
    let sets = matches!(op.code, Code::Csrrs | Code::Csrrsi) && op.rs1 != 0;
    let rd = Register::new(op.rd);
    let privilege = mode as u8;
    let enable_bits = enable_bits as u8;
    Some(StatusUpdate { rd, mask, sets, privilege, visible, enable_bits })
}

/// Returns the operation of a floating-point instruction that native code can execute.
fn float(op: &Op) -> Option<Float> {
    use Code::*;
    let truncates = op.rounding() == TOWARD_ZERO && matches!(op.code, FcvtW | FcvtWu | FcvtL | FcvtLu);
    if !truncates && ![NEAREST, DYNAMIC].contains(&op.rounding()) {
        return None;
    }
    let fused = |negates_product, negates_addend| Float::MulAdd {
        c: Register::new(op.rs3()),
        negates_product,
        negates_addend,
    };
    Some(match op.code {
        Fadd => Float::Add,
        Fsub => Float::Sub,
        Fmul => Float::Mul,
        Fdiv => Float::Div,
        Fsqrt => Float::SquareRoot,
        Fmin => Float::Min,
        Fmax => Float::Max,
        Fmadd => fused(false, false),
        Fmsub => fused(false, true),
        Fnmsub => fused(true, false),
        Fnmadd => fused(true, true),
        Fsgnj => Float::CopySign,
        Fsgnjn => Float::CopyOppositeSign,
        Fsgnjx => Float::XorSign,
        FcvtFormat => Float::Convert,
        FmvFromX => Float::FromBits,
        FcvtFromW => Float::FromInteger { integer: Word, is_signed: true },
        FcvtFromWu => Float::FromInteger { integer: Word, is_signed: false },
        FcvtFromL => Float::FromInteger { integer: Double, is_signed: true },
        FcvtFromLu => Float::FromInteger { integer: Double, is_signed: false },
        FmvX => Float::ToBits,
        FcvtW => Float::ToInteger { integer: Word, is_signed: true, truncates },
        FcvtWu => Float::ToInteger { integer: Word, is_signed: false, truncates },
        FcvtL => Float::ToInteger { integer: Double, is_signed: true, truncates },
        FcvtLu => Float::ToInteger { integer: Double, is_signed: false, truncates },
        Feq => Float::Equal,
        Flt => Float::Less,
        Fle => Float::LessEqual,
        _ => return None,
    })
}
