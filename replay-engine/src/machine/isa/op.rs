//! The decoded form of an instruction, which the interpreter executes.

/// The operation that an instruction performs. The disassembler derives mnemonics from the variant names.
///
/// The order matters, because range checks classify the variants:
/// - `Jal` to `Bgeu` are jumps and branches.
/// - `Illegal` to `Csrrci` are system instructions, which end a basic block.
/// - `Sh1add` to `Clmulh` are bit-manipulation instructions.
/// - `Flw` to `Fclass` are floating-point instructions. From `FcvtW` on, they write an integer register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
#[rustfmt::skip]
#[allow(missing_docs)]
pub enum Code {
    Lui, Auipc, Jal, Jalr,
    Beq, Bne, Blt, Bge, Bltu, Bgeu,
    Lb, Lh, Lw, Ld, Lbu, Lhu, Lwu, Sb, Sh, Sw, Sd,
    Addi, Slti, Sltiu, Xori, Ori, Andi, Slli, Srli, Srai,
    Add, Sub, Sll, Slt, Sltu, Xor, Srl, Sra, Or, And,
    Addiw, Slliw, Srliw, Sraiw, Addw, Subw, Sllw, Srlw, Sraw,
    Mul, Mulh, Mulhsu, Mulhu, Div, Divu, Rem, Remu,
    Mulw, Divw, Divuw, Remw, Remuw,
    LrW, LrD, ScW, ScD,
    AmoswapW, AmoaddW, AmoxorW, AmoandW, AmoorW, AmominW, AmomaxW, AmominuW, AmomaxuW,
    AmoswapD, AmoaddD, AmoxorD, AmoandD, AmoorD, AmominD, AmomaxD, AmominuD, AmomaxuD,
    Illegal, Pause, FenceI, Ecall, Ebreak, Mret, Sret, Wfi, SfenceVma,
    Csrrw, Csrrs, Csrrc, Csrrwi, Csrrsi, Csrrci,
    Sh1add, Sh2add, Sh3add, AddUw, Sh1addUw, Sh2addUw, Sh3addUw, SlliUw,
    Andn, Orn, Xnor, Clz, Ctz, Cpop, Clzw, Ctzw, Cpopw, Min, Max, Minu, Maxu,
    SextB, SextH, ZextH, Rol, Ror, Rori, Rolw, Rorw, Roriw, OrcB, Rev8,
    Bset, Bclr, Binv, Bext, Bseti, Bclri, Binvi, Bexti, Clmul, Clmulr, Clmulh,
    Flw, Fld, Fsw, Fsd, Fmadd, Fmsub, Fnmsub, Fnmadd,
    Fadd, Fsub, Fmul, Fdiv, Fsqrt, Fsgnj, Fsgnjn, Fsgnjx, Fmin, Fmax,
    FcvtFormat, FcvtFromW, FcvtFromWu, FcvtFromL, FcvtFromLu, FmvFromX,
    FcvtW, FcvtWu, FcvtL, FcvtLu, FmvX, Feq, Flt, Fle, Fclass,
    Fence,
}

/// The index of a scratch register that replaces x0 as a destination, so that writes to x0 are discarded.
pub const SINK: u8 = 32;

/// A decoded instruction.
///
/// - `rd` is [`SINK`] if the destination is x0, so that handlers need no special case.
/// - `imm` is the sign-extended immediate. For `Csr*` it is the CSR number, and for `Illegal` it is the raw
///   encoding. Floating-point instructions use the layout in `decode/float.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Op {
    pub code: Code,
    pub rd: u8,
    pub rs1: u8,
    pub rs2: u8,
    pub imm: i32,
    /// The length of the instruction in bytes, 2 or 4.
    pub len: u8,
    /// The offset of the next instruction from the start of the page. It is set when the operation is added
    /// to a block. At the same time, the `imm` of a pc-relative instruction is converted to an offset from
    /// the start of the page.
    pub next: u16,
    /// The index of the handler that executes this operation, either alone or fused with the next one.
    pub handler: u8,
}

/// The number of [`Code`] variants that have their own handler. The index of such a handler is the variant's
/// discriminant. In the handler table, these handlers are followed by the handlers that several variants
/// share, and then by the handlers for fused pairs.
const DEDICATED_HANDLERS: u8 = Code::Remuw as u8 + 1;
const SLOW_PATH: u8 = DEDICATED_HANDLERS;
pub(in crate::machine) const BITS: u8 = DEDICATED_HANDLERS + 1;
pub(in crate::machine) const FENCE: u8 = DEDICATED_HANDLERS + 2;
/// The handler index of the first fused pair.
pub(in crate::machine) const PAIR: u8 = DEDICATED_HANDLERS + 3;

/// Returns the index of the handler that executes `code` without fusion.
pub(in crate::machine) fn unfused_handler(code: Code) -> u8 {
    match code {
        Code::Fence => FENCE,
        _ if code.is_bit_operation() => BITS,
        _ if (code as u8) < DEDICATED_HANDLERS => code as u8,
        _ => SLOW_PATH,
    }
}

impl Op {
    /// Returns the instruction's effect on the call stack. The calling convention has two link registers, ra and t0.
    pub(in crate::machine) fn block_exit(&self) -> heddle_jit::BlockExit {
        use heddle_jit::BlockExit;
        match self.code {
            // An entry of a PLT ends with `jalr t1, t3`, which never returns there.
            Code::Jalr if (self.rd, self.rs1) == (6, 28) => BlockExit::Other,
            Code::Jal | Code::Jalr if self.rd != SINK => BlockExit::Call,
            Code::Jalr if matches!(self.rs1, 1 | 5) && self.imm == 0 => BlockExit::Return,
            Code::Mret | Code::Sret => BlockExit::TrapReturn,
            _ => BlockExit::Other,
        }
    }

    /// Returns the size in bytes and the kind of the instruction's memory access, if it makes one. The address is
    /// the value of `rs1` plus `imm`.
    pub(in crate::machine) fn memory_access(&self) -> Option<(u64, AccessKind)> {
        use Code::*;
        let is_between = |first: Code, last: Code| (first as u8..=last as u8).contains(&(self.code as u8));
        Some(match self.code {
            Lb | Lbu => (1, AccessKind::Read),
            Lh | Lhu => (2, AccessKind::Read),
            Lw | Lwu | Flw | LrW => (4, AccessKind::Read),
            Ld | Fld | LrD => (8, AccessKind::Read),
            Sb => (1, AccessKind::Write),
            Sh => (2, AccessKind::Write),
            Sw | Fsw | ScW => (4, AccessKind::Write),
            Sd | Fsd | ScD => (8, AccessKind::Write),
            _ if is_between(AmoswapW, AmomaxuW) => (4, AccessKind::Any),
            _ if is_between(AmoswapD, AmomaxuD) => (8, AccessKind::Any),
            _ => return None,
        })
    }
}

/// The direction of a memory access, or of the accesses that trigger a watchpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKind {
    /// Loads only.
    Read,
    /// Stores only.
    Write,
    /// Both loads and stores.
    Any,
}

impl AccessKind {
    /// Returns whether the two kinds have a direction in common.
    pub(in crate::machine) fn overlaps(self, other: AccessKind) -> bool {
        self == other || self == AccessKind::Any || other == AccessKind::Any
    }
}
