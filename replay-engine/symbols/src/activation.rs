//! Identifies one call of a function among its recursive calls and those of other threads.

use crate::table::Symbols;
use gimli::CfaRule;
use std::ops::Range;

/// A call that has not returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Activation {
    /// The index of its frame in the backtrace. The frames of inlined functions precede that.
    pub frame: usize,
    /// An address within its current instruction, in the symbol table.
    pub address: u64,
    /// The [shift](heddle_observe::code_pages) of its code.
    pub shift: u64,
    /// The value of [`Symbols::frame_address`], which stays the same throughout the call.
    pub frame_address: Option<u64>,
}

impl Activation {
    /// Returns the activation for a backtrace that has `frames` further inner frames.
    pub fn after(self, frames: usize) -> Activation {
        Activation { frame: self.frame + frames, ..self }
    }
}

impl Symbols {
    /// Returns the canonical frame address of the code at `address`, given its registers by their DWARF numbers. Returns
    /// `None` without an unwind table.
    pub fn frame_address(&self, address: u64, register: impl FnOnce(u16) -> Option<u64>) -> Option<u64> {
        let (file, address) = self.file_at(address)?;
        let row = file.unwind_row(address)?;
        let CfaRule::RegisterAndOffset { register: base, offset } = row.cfa() else { return None };
        Some(register(base.0)?.wrapping_add_signed(*offset))
    }

    /// Returns the code of the function at `address`, followed by any part that the compiler has moved out as unlikely.
    pub fn function_parts(&self, address: u64) -> Vec<Range<u64>> {
        let Some(function) = self.function_at(address) else { return vec![] };
        let parts = match function.raw_name.strip_suffix(".cold") {
            Some(main) => Vec::from_iter(self.named(main).chain([function])),
            None => Vec::from_iter(
                [function].into_iter().chain(self.named(&format!("{}.cold", function.raw_name))),
            ),
        };
        parts.into_iter().map(|part| part.address..part.end()).collect()
    }
}
