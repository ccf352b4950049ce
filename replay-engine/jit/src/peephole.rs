//! Replaces common pairs of instructions with a cheaper equivalent.
//!
//! The number of instructions stays the same, and native code never returns between the two of a pair. The
//! replacement is therefore not observable.

use crate::ir::{Binary, Instruction, Register, Size, Source, Unary, Width};

/// Simplifies the instructions of a block in place.
pub(crate) fn simplify(instructions: &mut [Instruction]) {
    for at in 1..instructions.len() {
        if let Some(pair) = simplify_pair(instructions[at - 1], instructions[at]) {
            instructions[at - 1..=at].copy_from_slice(&pair);
        }
    }
}

fn simplify_pair(first: Instruction, second: Instruction) -> Option<[Instruction; 2]> {
    match (first, second) {
        (Instruction::CodeAddress { rd, offset }, Instruction::JumpRegister { link, base, offset: more })
            if rd == base && rd != Register::ZERO =>
        {
            let jump = Instruction::Jump { link, target: offset.checked_add(more.into())? };
            Some([if link == rd { Instruction::Nop } else { first }, jump])
        }
        (_, Instruction::Binary { operation, width, rd, a, b: Source::Immediate(constant) }) if a == rd => {
            Some([Instruction::Nop, merge(first, operation, width, rd, constant)?])
        }
        _ => None,
    }
}

/// Returns one instruction with the effect of `first` followed by `rd = rd OPERATION constant`.
fn merge(
    first: Instruction,
    operation: Binary,
    width: Width,
    rd: Register,
    constant: i32,
) -> Option<Instruction> {
    let (first_operation, a, first_constant) = match first {
        Instruction::CodeAddress { rd: written, offset }
            if (written, operation, width) == (rd, Binary::Add, Width::Double) =>
        {
            return Some(Instruction::CodeAddress { rd, offset: offset.checked_add(constant)? });
        }
        Instruction::Binary {
            operation,
            width: first_width,
            rd: written,
            a,
            b: Source::Immediate(constant),
        } if written == rd && (first_width == width || a == Register::ZERO && operation == Binary::Add) => {
            (operation, a, constant)
        }
        _ => return None,
    };
    let kept = match (width, first_constant) {
        (Width::Double, 32) => Some(Size::Word),
        (Width::Double, 48) | (Width::Word, 16) => Some(Size::Half),
        (Width::Double, 56) | (Width::Word, 24) => Some(Size::Byte),
        _ => None,
    };
    match (first_operation, operation) {
        (Binary::Add, Binary::Add) if a == Register::ZERO => {
            let b = Source::Immediate(first_constant.checked_add(constant)?);
            Some(Instruction::Binary { operation, width, rd, a, b })
        }
        (Binary::ShiftLeft, Binary::ShiftRight) if constant == first_constant => {
            Some(Instruction::Unary { operation: Unary::ZeroExtend(kept?), rd, a })
        }
        (Binary::ShiftLeft, Binary::ShiftRightSigned) if constant == first_constant => {
            Some(Instruction::Unary { operation: Unary::SignExtend(kept?), rd, a })
        }
        // Compilers scale an unsigned 32-bit index with this pair.
        (Binary::ShiftLeft, Binary::ShiftRight)
            if kept == Some(Size::Word) && (0..32).contains(&constant) =>
        {
            let shift = 32 - constant as u8;
            Some(Instruction::ShiftAdd { rd, a, a_width: Width::Word, shift, b: Register::ZERO })
        }
        _ => None,
    }
}
