//! Encodes the x86-64 instructions that the compiler uses.
//!
//! Most operands are a register or a memory location, chosen at run time. Macro assemblers such as dynasm fix that
//! choice when Heddle is built, and dynasm takes several times as long to compile as this whole crate.

use crate::ir::Size;

/// A general-purpose or SSE register, depending on the instruction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reg(pub(super) u8);

/// A memory operand: `base + (index << scale) + offset`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Mem {
    pub(super) base: Reg,
    pub(super) index: Option<(Reg, u8)>,
    pub(super) offset: i32,
}

impl Reg {
    /// Returns the memory operand at `offset` from the address in this register.
    pub(super) const fn at(self, offset: i32) -> Mem {
        Mem { base: self, index: None, offset }
    }

    /// Returns the memory operand at `index << scale` from the address in this register.
    pub(super) const fn indexed(self, index: Reg, scale: u8) -> Mem {
        Mem { base: self, index: Some((index, scale)), offset: 0 }
    }
}

impl Mem {
    pub(super) const fn plus(self, bytes: i32) -> Mem {
        Mem { offset: self.offset + bytes, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operand {
    Reg(Reg),
    Mem(Mem),
    /// A constant, which is sign-extended to the size of the operation.
    Imm(i32),
}

impl From<Reg> for Operand {
    fn from(reg: Reg) -> Operand {
        Operand::Reg(reg)
    }
}

impl From<Mem> for Operand {
    fn from(mem: Mem) -> Operand {
        Operand::Mem(mem)
    }
}

impl From<i32> for Operand {
    fn from(value: i32) -> Operand {
        Operand::Imm(value)
    }
}

// The discriminants of these enums are the numbers that select the operation in its encoding.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Alu { Add = 0, Or = 1, And = 4, Sub = 5, Xor = 6, Cmp = 7 }

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Shift { Rol = 0, Ror = 1, Shl = 4, Shr = 5, Sar = 7 }

/// An instruction with one explicit operand. Multiplication and division also use rax and rdx.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Single { Not = 2, Neg = 3, Mul = 4, Imul = 5, Div = 6, Idiv = 7 }

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Bit { Test = 4, Set = 5, Reset = 6, Complement = 7 }

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Count { Popcnt = 0xb8, Tzcnt = 0xbc, Lzcnt = 0xbd }

/// A scalar floating-point instruction. `Convert` changes the precision, and its size is that of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Scalar {
    Load = 0x10, Store = 0x11, Sqrt = 0x51, Add = 0x58, Mul = 0x59, Convert = 0x5a, Sub = 0x5c, Min = 0x5d,
    Div = 0x5e, Max = 0x5f,
}

/// A conversion between a floating-point number and a signed integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Conversion { FromInteger = 0x2a, Truncate = 0x2c, Round = 0x2d }

/// An instruction on whole SSE registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Packed { UnpackHigh = 0x6d, EqualBytes = 0x74, And = 0xdb, Or = 0xeb, Xor = 0xef }

/// A condition code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cc(u8);

impl Cc {
    pub(super) const OVERFLOW: Cc = Cc(0);
    pub(super) const BELOW: Cc = Cc(2);
    pub(super) const ABOVE_EQUAL: Cc = Cc(3);
    pub(super) const EQUAL: Cc = Cc(4);
    pub(super) const NOT_EQUAL: Cc = Cc(5);
    pub(super) const BELOW_EQUAL: Cc = Cc(6);
    pub(super) const ABOVE: Cc = Cc(7);
    pub(super) const SIGN: Cc = Cc(8);
    pub(super) const PARITY: Cc = Cc(10);
    pub(super) const LESS: Cc = Cc(12);
    pub(super) const GREATER_EQUAL: Cc = Cc(13);
    pub(super) const LESS_EQUAL: Cc = Cc(14);
    pub(super) const GREATER: Cc = Cc(15);

    pub(super) fn negated(self) -> Cc {
        Cc(self.0 ^ 1)
    }

    /// Returns the same condition for a comparison whose operands are exchanged.
    pub(super) fn mirrored(self) -> Cc {
        match self {
            Cc::BELOW => Cc::ABOVE,
            Cc::ABOVE_EQUAL => Cc::BELOW_EQUAL,
            Cc::LESS => Cc::GREATER,
            Cc::GREATER_EQUAL => Cc::LESS_EQUAL,
            Cc::EQUAL | Cc::NOT_EQUAL => self,
            _ => unreachable!("the compiler does not mirror {self:?}"),
        }
    }
}

/// A position in the code buffer, which may not be known yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Label(usize);

/// Builds a piece of code that will be placed at a known offset of the code buffer.
pub(super) struct Assembler {
    code: Vec<u8>,
    origin: usize,
    /// The buffer offset of each label that has been bound.
    labels: Vec<Option<usize>>,
    /// The end of each 32-bit jump distance in `code` that `finish` must fill in, and the jump's target.
    fixups: Vec<(usize, Label)>,
}

impl Assembler {
    pub(super) fn new(origin: usize) -> Assembler {
        Assembler { code: Vec::with_capacity(32 << 10), origin, labels: vec![], fixups: vec![] }
    }

    /// Returns the buffer offset of the next instruction.
    pub(super) fn offset(&self) -> usize {
        self.origin + self.code.len()
    }

    pub(super) fn new_label(&mut self) -> Label {
        self.labels.push(None);
        Label(self.labels.len() - 1)
    }

    /// Returns a label for code that is already in the buffer.
    pub(super) fn label_at(&mut self, offset: usize) -> Label {
        self.labels.push(Some(offset));
        Label(self.labels.len() - 1)
    }

    /// Makes `label` refer to the next instruction.
    pub(super) fn bind(&mut self, label: Label) {
        self.labels[label.0] = Some(self.offset());
    }

    /// Resolves all jumps and returns the code.
    pub(super) fn finish(mut self) -> Vec<u8> {
        for (end, label) in self.fixups {
            let target = self.labels[label.0].expect("a jump has no target");
            let distance = target.wrapping_sub(self.origin + end) as i32;
            self.code[end - 4..end].copy_from_slice(&distance.to_le_bytes());
        }
        self.code
    }

    fn bytes<const N: usize>(&mut self, bytes: [u8; N]) {
        self.code.extend_from_slice(&bytes);
    }

    /// Emits an instruction with a ModRM byte. `reg` is a register or an extension of the opcode.
    fn emit<const N: usize>(&mut self, size: Size, opcode: [u8; N], reg: u8, rm: Operand) {
        if size == Size::Half {
            self.code.push(0x66);
        }
        let rex = u8::from(size == Size::Double) << 3 | extension_bits(reg, rm);
        // Without a REX prefix, the byte registers 4 to 7 would be ah, ch, dh and bh.
        if rex != 0 || size == Size::Byte {
            self.code.push(0x40 | rex);
        }
        self.bytes(opcode);
        self.modrm(reg, rm);
    }

    fn modrm(&mut self, reg: u8, rm: Operand) {
        let reg = (reg & 7) << 3;
        let Mem { base, index, offset } = match rm {
            Operand::Reg(rm) => return self.code.push(0xc0 | reg | rm.0 & 7),
            Operand::Mem(mem) => mem,
            Operand::Imm(_) => unreachable!("the instruction cannot take a constant"),
        };
        let base = base.0 & 7;
        // The encodings of rbp and r13 without an offset have another meaning, as do rsp and r12 without an index.
        let mode = match i8::try_from(offset) {
            Ok(0) if base != 5 => 0x00,
            Ok(_) => 0x40,
            Err(_) => 0x80,
        };
        match index {
            Some((index, scale)) => self.bytes([mode | reg | 4, scale << 6 | (index.0 & 7) << 3 | base]),
            None if base == 4 => self.bytes([mode | reg | 4, 0x24]),
            None => self.code.push(mode | reg | base),
        }
        match mode {
            0x40 => self.code.push(offset as u8),
            0x80 => self.bytes(offset.to_le_bytes()),
            _ => {}
        }
    }

    /// Emits an instruction whose opcode contains its register.
    fn emit_short<const N: usize>(&mut self, is_wide: bool, mut opcode: [u8; N], reg: Reg) {
        if is_wide || reg.0 >= 8 {
            self.code.push(0x40 | u8::from(is_wide) << 3 | reg.0 >> 3);
        }
        opcode[N - 1] |= reg.0 & 7;
        self.bytes(opcode);
    }

    /// Copies a value without changing the flags. At most one operand may be in memory.
    pub(super) fn mov(&mut self, size: Size, to: impl Into<Operand>, from: impl Into<Operand>) {
        let wide = u8::from(size != Size::Byte);
        match (to.into(), from.into()) {
            (to, from) if to == from && size == Size::Double => {}
            (Operand::Reg(to), Operand::Imm(value)) if value >= 0 => {
                self.emit_short(false, [0xb8], to);
                self.bytes(value.to_le_bytes());
            }
            (to, Operand::Imm(value)) => {
                self.emit(size, [0xc6 | wide], 0, to);
                self.code.extend_from_slice(&value.to_le_bytes()[..(size as usize).min(4)]);
            }
            (to, Operand::Reg(from)) => self.emit(size, [0x88 | wide], from.0, to),
            (Operand::Reg(to), from) => self.emit(size, [0x8a | wide], to.0, from),
            operands => unreachable!("cannot encode mov with {operands:?}"),
        }
    }

    pub(super) fn mov_constant(&mut self, to: Reg, value: u64) {
        self.emit_short(true, [0xb8], to);
        self.bytes(value.to_le_bytes());
    }

    /// Copies a value of `size` and extends it to 64 bits.
    pub(super) fn extend(&mut self, size: Size, is_signed: bool, to: Reg, from: impl Into<Operand>) {
        let from = from.into();
        match (size, is_signed) {
            (Size::Byte, false) => self.emit(Size::Byte, [0x0f, 0xb6], to.0, from),
            (Size::Byte, true) => self.emit(Size::Double, [0x0f, 0xbe], to.0, from),
            (Size::Half, false) => self.emit(Size::Word, [0x0f, 0xb7], to.0, from),
            (Size::Half, true) => self.emit(Size::Double, [0x0f, 0xbf], to.0, from),
            (Size::Word, true) => self.emit(Size::Double, [0x63], to.0, from),
            (Size::Word | Size::Double, _) => self.mov(size, to, from),
        }
    }

    pub(super) fn lea(&mut self, size: Size, to: Reg, address: Mem) {
        self.emit(size, [0x8d], to.0, address.into());
    }

    /// Emits `to = to OPERATION from` on 32 or 64 bits. At most one operand may be in memory.
    pub(super) fn alu(
        &mut self,
        operation: Alu,
        size: Size,
        to: impl Into<Operand>,
        from: impl Into<Operand>,
    ) {
        let code = operation as u8;
        match (to.into(), from.into()) {
            (to, Operand::Imm(value)) if i8::try_from(value).is_ok() => {
                self.emit(size, [0x83], code, to);
                self.code.push(value as u8);
            }
            (to, Operand::Imm(value)) => {
                self.emit(size, [0x81], code, to);
                self.bytes(value.to_le_bytes());
            }
            (to, Operand::Reg(from)) => self.emit(size, [code << 3 | 1], from.0, to),
            (Operand::Reg(to), from) => self.emit(size, [code << 3 | 3], to.0, from),
            operands => unreachable!("cannot encode {operation:?} with {operands:?}"),
        }
    }

    pub(super) fn compare_byte(&mut self, byte: Mem, value: i8) {
        self.emit(Size::Byte, [0x80], Alu::Cmp as u8, byte.into());
        self.code.push(value as u8);
    }

    /// Sets the flags from `a & b`, where `b` is a register or a constant.
    pub(super) fn test(&mut self, size: Size, a: impl Into<Operand>, b: impl Into<Operand>) {
        match b.into() {
            Operand::Reg(b) => self.emit(size, [0x85], b.0, a.into()),
            Operand::Imm(value) => {
                self.emit(size, [0xf7], 0, a.into());
                self.bytes(value.to_le_bytes());
            }
            Operand::Mem(_) => unreachable!("the second operand of test cannot be in memory"),
        }
    }

    /// Shifts by `count` bits, or by the value of cl.
    pub(super) fn shift(&mut self, operation: Shift, size: Size, reg: Reg, count: Option<u8>) {
        self.emit(size, [if count.is_some() { 0xc1 } else { 0xd3 }], operation as u8, reg.into());
        self.code.extend(count);
    }

    pub(super) fn single(&mut self, operation: Single, size: Size, operand: impl Into<Operand>) {
        self.emit(size, [0xf7], operation as u8, operand.into());
    }

    pub(super) fn imul(&mut self, size: Size, to: Reg, from: impl Into<Operand>) {
        self.emit(size, [0x0f, 0xaf], to.0, from.into());
    }

    /// Fills rdx with the sign of rax.
    pub(super) fn sign_into_rdx(&mut self, size: Size) {
        self.emit_short(size == Size::Double, [0x99], Reg(0));
    }

    /// Copies a bit of `reg` to the carry flag, and may then change it. `number` is a register or a constant.
    pub(super) fn bit(&mut self, operation: Bit, size: Size, reg: Reg, number: impl Into<Operand>) {
        match number.into() {
            Operand::Reg(number) => {
                self.emit(size, [0x0f, 0x83 | (operation as u8) << 3], number.0, reg.into())
            }
            Operand::Imm(number) => {
                self.emit(size, [0x0f, 0xba], operation as u8, reg.into());
                self.code.push(number as u8);
            }
            Operand::Mem(_) => unreachable!("the number of a bit cannot be in memory"),
        }
    }

    pub(super) fn count(&mut self, operation: Count, size: Size, to: Reg, from: impl Into<Operand>) {
        self.code.push(0xf3);
        self.emit(size, [0x0f, operation as u8], to.0, from.into());
    }

    pub(super) fn bswap(&mut self, reg: Reg) {
        self.emit_short(true, [0x0f, 0xc8], reg);
    }

    /// Sets the low byte of `to` to whether the condition holds.
    pub(super) fn set(&mut self, condition: Cc, to: Reg) {
        self.emit(Size::Byte, [0x0f, 0x90 | condition.0], 0, to.into());
    }

    pub(super) fn cmov(&mut self, condition: Cc, size: Size, to: Reg, from: impl Into<Operand>) {
        self.emit(size, [0x0f, 0x40 | condition.0], to.0, from.into());
    }

    pub(super) fn push(&mut self, reg: Reg) {
        self.emit_short(false, [0x50], reg);
    }

    pub(super) fn pop(&mut self, reg: Reg) {
        self.emit_short(false, [0x58], reg);
    }

    pub(super) fn ret(&mut self) {
        self.code.push(0xc3);
    }

    pub(super) fn jump(&mut self, target: Label) {
        self.emit_jump(0xeb, [0xe9], target);
    }

    pub(super) fn jump_if(&mut self, condition: Cc, target: Label) {
        self.emit_jump(0x70 | condition.0, [0x0f, 0x80 | condition.0], target);
    }

    pub(super) fn jump_indirect(&mut self, target: impl Into<Operand>) {
        self.emit(Size::Word, [0xff], 4, target.into());
    }

    fn emit_jump<const N: usize>(&mut self, short_opcode: u8, opcode: [u8; N], target: Label) {
        let distance = self.labels[target.0].map(|target| target as i64 - (self.offset() + 2) as i64);
        if let Some(distance) = distance.and_then(|distance| i8::try_from(distance).ok()) {
            return self.bytes([short_opcode, distance as u8]);
        }
        self.bytes(opcode);
        self.bytes([0; 4]);
        self.fixups.push((self.code.len(), target));
    }

    /// Emits a scalar instruction on single precision (`Size::Word`) or double precision.
    pub(super) fn scalar(&mut self, operation: Scalar, size: Size, xmm: Reg, other: impl Into<Operand>) {
        self.code.push(precision_prefix(size));
        self.emit(Size::Word, [0x0f, operation as u8], xmm.0, other.into());
    }

    pub(super) fn convert(
        &mut self,
        kind: Conversion,
        float: Size,
        integer: Size,
        to: Reg,
        from: impl Into<Operand>,
    ) {
        self.code.push(precision_prefix(float));
        self.emit(integer, [0x0f, kind as u8], to.0, from.into());
    }

    /// Compares two numbers as an unsigned comparison would. Sets the parity flag if either is a NaN.
    pub(super) fn compare_floats(&mut self, size: Size, xmm: Reg, other: impl Into<Operand>) {
        let size = if size == Size::Double { Size::Half } else { Size::Word };
        self.emit(size, [0x0f, 0x2e], xmm.0, other.into());
    }

    pub(super) fn packed(&mut self, operation: Packed, to: Reg, from: Reg) {
        self.emit(Size::Half, [0x0f, operation as u8], to.0, from.into());
    }

    /// Multiplies the low halves of two SSE registers without carries. The host must support `pclmulqdq`.
    pub(super) fn carryless_multiply(&mut self, to: Reg, from: Reg) {
        self.emit(Size::Half, [0x0f, 0x3a, 0x44], to.0, from.into());
        self.code.push(0);
    }

    /// Performs one round of AES encryption. The host must support `aesenc`.
    pub(super) fn aes_round(&mut self, state: Reg, key: Reg) {
        self.emit(Size::Half, [0x0f, 0x38, 0xdc], state.0, key.into());
    }

    /// Replaces one of the four 32-bit words of an SSE register. The host must support SSE4.1.
    pub(super) fn insert_word(&mut self, xmm: Reg, from: Reg, index: u8) {
        self.emit(Size::Half, [0x0f, 0x3a, 0x22], xmm.0, from.into());
        self.code.push(index);
    }

    pub(super) fn load_xmm(&mut self, xmm: Reg, from: Mem) {
        self.emit(Size::Word, [0x0f, 0x10], xmm.0, from.into());
    }

    pub(super) fn store_xmm(&mut self, to: Mem, xmm: Reg) {
        self.emit(Size::Word, [0x0f, 0x11], xmm.0, to.into());
    }

    /// Copies a value to the low bits of an SSE register, and clears the others.
    pub(super) fn copy_to_xmm(&mut self, size: Size, xmm: Reg, from: impl Into<Operand>) {
        self.code.push(0x66);
        self.emit(size, [0x0f, 0x6e], xmm.0, from.into());
    }

    pub(super) fn copy_from_xmm(&mut self, size: Size, to: Reg, xmm: Reg) {
        self.code.push(0x66);
        self.emit(size, [0x0f, 0x7e], xmm.0, to.into());
    }

    /// Emits `to = ±(a * b) ± to`, rounded once. The host must support FMA.
    pub(super) fn multiply_add(&mut self, size: Size, negates: [bool; 2], to: Reg, a: Reg, b: Mem) {
        let [negates_product, negates_addend] = negates.map(u8::from);
        let is_double = u8::from(size == Size::Double);
        self.bytes([0xc4, !extension_bits(to.0, b.into()) << 5 | 2, is_double << 7 | (!a.0 & 15) << 3 | 1]);
        self.code.push(0xb9 | negates_product << 2 | negates_addend << 1);
        self.modrm(to.0, b.into());
    }
}

/// Returns the fourth bit of each register number, as the bits R, X and B of a REX prefix.
fn extension_bits(reg: u8, rm: Operand) -> u8 {
    let (index, base) = match rm {
        Operand::Reg(base) => (0, base.0),
        Operand::Mem(mem) => (mem.index.map_or(0, |(index, _)| index.0), mem.base.0),
        Operand::Imm(_) => (0, 0),
    };
    (reg >> 3) << 2 | (index >> 3) << 1 | base >> 3
}

fn precision_prefix(size: Size) -> u8 {
    if size == Size::Double { 0xf2 } else { 0xf3 }
}
