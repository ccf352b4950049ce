//! The supported instruction sets.

/// The DWARF numbers of the first registers in Linux's `struct pt_regs` on x86-64.
pub(crate) const X86_64_SAVED_REGISTERS: [usize; 15] = [15, 14, 13, 12, 6, 3, 11, 10, 9, 8, 0, 2, 1, 4, 5];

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
    /// Returns the DWARF number of the stack pointer.
    pub fn stack_pointer(self) -> u16 {
        self.special_registers()[0] as u16
    }

    /// Returns the number of general registers, whose DWARF numbers start at 0. The program counter is not among them.
    pub fn general_registers(self) -> u16 {
        match self {
            Architecture::X86 => 8,
            Architecture::X86_64 => 16,
            Architecture::Arm => 15,
            Architecture::Aarch64 | Architecture::Riscv32 | Architecture::Riscv64 => 32,
        }
    }

    /// Returns whether a function must preserve a general register, which therefore cannot pass an argument.
    pub(crate) fn is_preserved(self, register: u16) -> bool {
        match self {
            Architecture::X86 => matches!(register, 3..=7),
            Architecture::X86_64 => matches!(register, 3 | 6 | 12..=15),
            Architecture::Arm => matches!(register, 4..=11),
            Architecture::Aarch64 => matches!(register, 19..=29),
            Architecture::Riscv32 | Architecture::Riscv64 => matches!(register, 8 | 9 | 18..=27),
        }
    }

    /// Returns the size of a pointer.
    pub fn word_bytes(self) -> u64 {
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
