//! Decodes the instructions of the F and D extensions.
//!
//! Single and double precision share one [`Code`]. Fields that [`Op`] does not have are packed into `imm`:
//!
//! ```text
//! 12       8          3   2      0
//!  |  rs3  |  0 ... | D |   rm   |     D: double precision
//! ```
//!
//! For loads and stores, `imm` is the address offset instead. Register numbers are copied from the
//! instruction, except that x0 as an integer destination becomes [`SINK`].

use crate::machine::isa::op::{Code, Op, SINK, unfused_handler};

/// The value of the `rm` field that selects the dynamic rounding mode in `frm`.
pub(in crate::machine) const DYNAMIC: u8 = 7;
/// The values of the `rm` field that select no rounding mode.
const RESERVED: [u32; 2] = [5, 6];
const DOUBLE: i32 = 1 << 3;
const RS3: u32 = 8;

impl Op {
    /// Returns the instruction's `rm` field, or 0 if it has none.
    pub(in crate::machine) fn rounding(self) -> u8 {
        (self.imm & 7) as u8
    }

    /// Returns whether the operation uses double precision. For a conversion between formats, this describes
    /// the result.
    pub(in crate::machine) fn is_double(self) -> bool {
        self.imm & DOUBLE != 0
    }

    /// Returns the addend register of a fused multiply-add.
    pub(in crate::machine) fn rs3(self) -> u8 {
        (self.imm >> RS3 & 31) as u8
    }
}

/// Decodes the instruction `w`, which must have a floating-point opcode. Returns `None` if it is illegal.
pub(super) fn decode(w: u32, len: u8) -> Option<Op> {
    use Code::*;
    let field = |at: u32| (w >> at & 31) as u8;
    let f3 = w >> 12 & 7;
    let op = |code: Code, imm: i32| {
        let rd = if code.writes_integer() && field(7) == 0 { SINK } else { field(7) };
        Op { code, rd, rs1: field(15), rs2: field(20), imm, len, next: 0, handler: unfused_handler(code) }
    };
    let offset = (w as i32) >> 20;
    match w & 0x7f {
        0x07 if f3 == 2 => return Some(op(Flw, offset)),
        0x07 if f3 == 3 => return Some(op(Fld, offset)),
        0x27 if f3 == 2 => return Some(op(Fsw, offset & !31 | i32::from(field(7)))),
        0x27 if f3 == 3 => return Some(op(Fsd, offset & !31 | i32::from(field(7)))),
        0x07 | 0x27 => return None,
        _ => {}
    }
    let format = match w >> 25 & 3 {
        0 => 0,
        1 => DOUBLE,
        _ => return None,
    };
    let code = match w & 0x7f {
        0x43 => Fmadd,
        0x47 => Fmsub,
        0x4b => Fnmsub,
        0x4f => Fnmadd,
        _ => operation(w >> 27, field(20), f3, format == 0)?,
    };
    let mut imm = format;
    if code.rounds() {
        if RESERVED.contains(&f3) {
            return None;
        }
        imm |= f3 as i32;
    }
    if w & 0x7f != 0x53 {
        imm |= i32::from(field(27)) << RS3;
    }
    Some(op(code, imm))
}

/// Decodes an instruction with the major opcode `OP-FP`.
fn operation(f5: u32, rs2: u8, f3: u32, is_single: bool) -> Option<Code> {
    use Code::*;
    Some(match (f5, rs2, f3) {
        (0x00, ..) => Fadd,
        (0x01, ..) => Fsub,
        (0x02, ..) => Fmul,
        (0x03, ..) => Fdiv,
        (0x0b, 0, _) => Fsqrt,
        (0x04, _, 0) => Fsgnj,
        (0x04, _, 1) => Fsgnjn,
        (0x04, _, 2) => Fsgnjx,
        (0x05, _, 0) => Fmin,
        (0x05, _, 1) => Fmax,
        // `rs2` encodes the source format, which must differ from the destination format.
        (0x08, 1, _) if is_single => FcvtFormat,
        (0x08, 0, _) if !is_single => FcvtFormat,
        (0x14, _, 0) => Fle,
        (0x14, _, 1) => Flt,
        (0x14, _, 2) => Feq,
        (0x18, 0, _) => FcvtW,
        (0x18, 1, _) => FcvtWu,
        (0x18, 2, _) => FcvtL,
        (0x18, 3, _) => FcvtLu,
        (0x1a, 0, _) => FcvtFromW,
        (0x1a, 1, _) => FcvtFromWu,
        (0x1a, 2, _) => FcvtFromL,
        (0x1a, 3, _) => FcvtFromLu,
        (0x1c, 0, 0) => FmvX,
        (0x1c, 0, 1) => Fclass,
        (0x1e, 0, 0) => FmvFromX,
        _ => return None,
    })
}

impl Code {
    /// Returns whether this instruction belongs to the F or D extension.
    #[inline(always)]
    pub fn is_float(self) -> bool {
        (Code::Flw as u8..=Code::Fclass as u8).contains(&(self as u8))
    }

    /// Returns whether this is a floating-point instruction that writes an integer register.
    fn writes_integer(self) -> bool {
        (Code::FcvtW as u8..=Code::Fclass as u8).contains(&(self as u8))
    }

    /// Returns whether the instruction has an `rm` field. Such an instruction is illegal with a reserved
    /// rounding mode, even if its result never needs rounding.
    pub(in crate::machine::isa) fn rounds(self) -> bool {
        use Code::*;
        matches!(self, Fmadd | Fmsub | Fnmsub | Fnmadd | Fadd | Fsub | Fmul | Fdiv | Fsqrt | FcvtFormat)
            || matches!(
                self,
                FcvtFromW | FcvtFromWu | FcvtFromL | FcvtFromLu | FcvtW | FcvtWu | FcvtL | FcvtLu
            )
    }
}
