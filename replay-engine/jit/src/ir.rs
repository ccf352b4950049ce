//! The intermediate representation (IR) of guest code, which is independent of the host.
//!
//! Each [`Instruction`] stands for one guest instruction, and has the semantics that RISC-V gives it. Code
//! addresses are offsets from the start of the page, so a page can run at any virtual address.

/// The maximum number of instructions in a block.
pub const BLOCK_MAX: usize = 255;

/// A basic block, which lies within one page.
#[derive(Clone, Debug)]
pub struct Block {
    /// The offset of the first instruction.
    pub start: u16,
    /// The offset at which execution continues unless the last instruction jumps.
    pub end: u16,
    /// From 1 to [`BLOCK_MAX`] instructions. Only the last one may jump.
    pub instructions: Vec<Instruction>,
    /// The offset after each instruction.
    pub ends: Vec<u16>,
    /// The kind of the last instruction, for the list of executed blocks.
    pub exit: crate::BlockExit,
}

/// An integer or floating-point register, depending on the field that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Register(u8);

impl Register {
    /// The integer register x0, which reads as zero and ignores writes.
    pub const ZERO: Register = Register(0);

    /// Returns the register with this number, modulo 32.
    pub fn new(number: u8) -> Register {
        Register(number % 32)
    }

    pub(crate) fn number(self) -> u8 {
        self.0
    }
}

/// An operand that is either an integer register or a constant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Source {
    Register(Register),
    Immediate(i32),
}

/// The size of a memory access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Size {
    Byte = 1,
    Half = 2,
    Word = 4,
    Double = 8,
}

/// The width of an operation. An integer result of 32 bits is sign-extended, and a floating-point result of 32
/// bits is NaN-boxed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Width {
    Word,
    Double,
}

impl From<Width> for Size {
    fn from(width: Width) -> Size {
        match width {
            Width::Word => Size::Word,
            Width::Double => Size::Double,
        }
    }
}

/// The memory operand of a load or store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Location {
    pub base: Register,
    pub offset: i16,
    pub size: Size,
}

/// An integer operation with two operands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
#[allow(missing_docs)]
pub enum Binary {
    Add, Sub, And, Or, Xor, AndNot, OrNot, XorNot,
    ShiftLeft, ShiftRight, ShiftRightSigned, RotateLeft, RotateRight,
    Less, LessUnsigned, Min, Max, MinUnsigned, MaxUnsigned,
    Mul, MulHigh, MulHighUnsigned, MulHighMixed, Div, DivUnsigned, Rem, RemUnsigned,
    BitSet, BitClear, BitInvert, BitExtract, CarrylessMul, CarrylessMulHigh, CarrylessMulReversed,
}

/// An integer operation with one operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Unary {
    SignExtend(Size),
    ZeroExtend(Size),
    LeadingZeros(Width),
    TrailingZeros(Width),
    CountOnes(Width),
    SwapBytes,
    /// Sets all bits of each byte that is not zero.
    FillBytes,
}

/// The condition of a branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
#[allow(missing_docs)]
pub enum Condition { Equal, NotEqual, Less, GreaterEqual, LessUnsigned, GreaterEqualUnsigned }

/// An atomic memory operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
#[allow(missing_docs)]
pub enum Atomic { LoadReserved, StoreConditional, Swap, Add, And, Or, Xor, Min, Max, MinUnsigned, MaxUnsigned }

/// A floating-point operation. Those that round do so to nearest, unless they say otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
#[allow(missing_docs)]
pub enum Float {
    Add, Sub, Mul, Div, SquareRoot, Min, Max,
    MulAdd { c: Register, negates_product: bool, negates_addend: bool },
    CopySign, CopyOppositeSign, XorSign,
    /// Converts from the other floating-point width.
    Convert,
    // These read an integer register.
    FromBits,
    FromInteger { integer: Width, is_signed: bool },
    // These write an integer register.
    ToBits,
    ToInteger { integer: Width, is_signed: bool, truncates: bool },
    Equal, Less, LessEqual,
}

/// An instruction that sets or clears bits of [`Guest::status`](crate::Guest::status).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusUpdate {
    /// The register that receives the old value.
    pub rd: Register,
    /// The bits to set or clear.
    pub mask: Source,
    /// Whether the bits are set instead of cleared.
    pub sets: bool,
    /// The lowest privilege level that may execute the instruction.
    pub privilege: u8,
    /// The bits that the instruction can read.
    pub visible: u64,
    /// The bits that do nothing but enable interrupts. Native code changes no others.
    pub enable_bits: u8,
}

/// One guest instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
#[allow(missing_docs)]
pub enum Instruction {
    Nop,
    Binary { operation: Binary, width: Width, rd: Register, a: Register, b: Source },
    Unary { operation: Unary, rd: Register, a: Register },
    /// Computes `(a << shift) + b`, where `a` is first zero-extended from `a_width`.
    ShiftAdd { rd: Register, a: Register, a_width: Width, shift: u8, b: Register },
    /// Computes the virtual address at `offset` from the start of the page.
    CodeAddress { rd: Register, offset: i32 },
    Load { rd: Register, from: Location, is_signed: bool },
    Store { value: Register, to: Location },
    FloatLoad { rd: Register, from: Location },
    FloatStore { value: Register, to: Location },
    Atomic { operation: Atomic, width: Width, rd: Register, base: Register, value: Register },
    Float { operation: Float, width: Width, rd: Register, a: Register, b: Register },
    Status(StatusUpdate),
    Branch { condition: Condition, a: Register, b: Register, target: i32 },
    Jump { link: Register, target: i32 },
    JumpRegister { link: Register, base: Register, offset: i16 },
    /// An instruction that only the interpreter can execute.
    Interpret,
}

/// A register that an instruction overwrites.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    Integer(Register),
    Float(Register),
}

impl Float {
    fn writes_integer(self) -> bool {
        matches!(
            self,
            Float::ToBits | Float::ToInteger { .. } | Float::Equal | Float::Less | Float::LessEqual
        )
    }
}

impl Instruction {
    /// Returns the register that the instruction overwrites, unless that is x0.
    pub(crate) fn destination(self) -> Option<Destination> {
        use Instruction::*;
        let rd = match self {
            Float { operation, rd, .. } if operation.writes_integer() => rd,
            Float { rd, .. } | FloatLoad { rd, .. } => return Some(Destination::Float(rd)),
            Binary { rd, .. } | Unary { rd, .. } | ShiftAdd { rd, .. } | CodeAddress { rd, .. } => rd,
            Load { rd, .. } | Atomic { rd, .. } | Status(StatusUpdate { rd, .. }) => rd,
            Jump { link, .. } | JumpRegister { link, .. } => link,
            Nop | Store { .. } | FloatStore { .. } | Branch { .. } | Interpret => return None,
        };
        (rd != Register::ZERO).then_some(Destination::Integer(rd))
    }

    /// Returns the integer registers that a common instruction reads, padded with x0.
    pub(crate) fn sources(self) -> [Register; 2] {
        use Instruction::*;
        match self {
            Binary { a, b: Source::Register(b), .. } | ShiftAdd { a, b, .. } | Branch { a, b, .. } => [a, b],
            Store { value, to: Location { base, .. } } | Atomic { base, value, .. } => [base, value],
            Binary { a, .. } | Unary { a, .. } | JumpRegister { base: a, .. } => [a, Register::ZERO],
            Load { from: at, .. } | FloatLoad { from: at, .. } | FloatStore { to: at, .. } => {
                [at.base, Register::ZERO]
            }
            Nop | CodeAddress { .. } | Float { .. } | Status(_) | Jump { .. } | Interpret => {
                [Register::ZERO; 2]
            }
        }
    }

    /// Returns whether the instruction is a jump or a branch.
    pub(crate) fn is_jump(self) -> bool {
        matches!(
            self,
            Instruction::Branch { .. } | Instruction::Jump { .. } | Instruction::JumpRegister { .. }
        )
    }
}
