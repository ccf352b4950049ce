//! Finds loads and stores that can share one TLB lookup, such as those that save registers on the stack.

use crate::Access;
use crate::ir::{Binary, Instruction, Location, Register};
use std::ops::Range;

/// The maximum number of bytes that a group spans. A wider group would cross a page boundary too often.
const SPAN_MAX: i32 = 512;

/// Consecutive accesses of a block through the same value of a base register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) base: Register,
    /// The bytes that the accesses cover, relative to `base`.
    pub(crate) bytes: Range<i32>,
    /// [`Access::Store`] if any member is a store. A page that allows stores also allows loads.
    pub(crate) access: Access,
    /// The number of instructions from the first member to the last, inclusive. Those of them that access memory
    /// through `base` are the members.
    pub(crate) length: usize,
}

impl Group {
    /// Returns the group that consists of one access.
    pub(crate) fn single(at: Location, access: Access) -> Group {
        let start = i32::from(at.offset);
        Group { base: at.base, bytes: start..start + at.size as i32, access, length: 1 }
    }

    /// Returns the longest group that starts with the first of `instructions`, if that one accesses memory.
    pub(crate) fn longest(instructions: &[Instruction]) -> Option<Group> {
        let mut group = accessed(instructions.first()?)?;
        for (index, pair) in instructions.windows(2).enumerate() {
            if ends_group(&pair[0], group.base) {
                break;
            }
            let Some(next) = accessed(&pair[1]).filter(|next| next.base == group.base) else { continue };
            let bytes = group.bytes.start.min(next.bytes.start)..group.bytes.end.max(next.bytes.end);
            if bytes.end - bytes.start > SPAN_MAX {
                break;
            }
            let access = if next.access == Access::Store { next.access } else { group.access };
            group = Group { bytes, access, length: index + 2, ..group };
        }
        Some(group)
    }
}

fn accessed(instruction: &Instruction) -> Option<Group> {
    match *instruction {
        Instruction::Load { from, .. } | Instruction::FloatLoad { from, .. } => {
            Some(Group::single(from, Access::Load))
        }
        Instruction::Store { to, .. } | Instruction::FloatStore { to, .. } => {
            Some(Group::single(to, Access::Store))
        }
        _ => None,
    }
}

/// Returns whether an instruction may change `base`, or needs the host register that holds the group's address.
fn ends_group(instruction: &Instruction, base: Register) -> bool {
    use Binary::*;
    match *instruction {
        Instruction::Nop | Instruction::Store { .. } => false,
        Instruction::FloatLoad { .. } | Instruction::FloatStore { .. } => false,
        Instruction::Binary { operation, rd, .. } => {
            rd == base
                || matches!(operation, MulHigh | MulHighUnsigned | MulHighMixed)
                || matches!(operation, Div | DivUnsigned | Rem | RemUnsigned)
        }
        Instruction::Unary { rd, .. }
        | Instruction::ShiftAdd { rd, .. }
        | Instruction::CodeAddress { rd, .. }
        | Instruction::Load { rd, .. }
        | Instruction::Float { rd, .. } => rd == base,
        _ => true,
    }
}
