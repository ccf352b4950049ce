//! The supported instruction sets.

/// An instruction set whose stack can be unwound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Architecture {
    X86,
    X86_64,
    Arm,
    Aarch64,
    Riscv32,
    Riscv64,
}

impl Architecture {
    pub(crate) fn word_bytes(self) -> u64 {
        if matches!(self, Architecture::X86 | Architecture::Arm | Architecture::Riscv32) { 4 } else { 8 }
    }

    /// Returns the DWARF numbers of the stack pointer, the frame pointer and the return address.
    pub(crate) fn special_registers(self) -> [usize; 3] {
        match self {
            Architecture::X86 => [4, 5, 8],
            Architecture::X86_64 => [7, 6, 16],
            Architecture::Arm => [13, 11, 14],
            Architecture::Aarch64 => [31, 29, 30],
            Architecture::Riscv32 | Architecture::Riscv64 => [2, 8, 1],
        }
    }
}
