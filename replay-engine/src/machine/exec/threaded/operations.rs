//! The fast-path implementations of the most common instructions. These never trap, access a device or change
//! address translation.

use crate::machine::Machine;
use crate::machine::isa::bitmanip;
use crate::machine::isa::op::Op;

/// The result of executing an operation on the fast path.
pub(in crate::machine) enum Effect {
    /// A value to write to `rd`.
    Value(u64),
    /// The operation finished and writes no register.
    Nothing,
    /// The block ends, and execution continues at this offset from the start of the page.
    Jump(u64),
    /// The operation was not executed and needs the slow path.
    SlowPath,
}

/// The inputs of an operation.
pub(in crate::machine) struct Operands<'a> {
    pub op: &'a Op,
    /// The value of `rs1`.
    pub a: u64,
    /// The value of `rs2`.
    pub b: u64,
    pub imm: u64,
    /// The virtual address of the page that contains the instruction.
    pub page: u64,
}

/// The fast path of one instruction. Each implementing type is named after its [`crate::machine::isa::op::Code`]
/// variant.
pub(in crate::machine) trait Operation {
    fn run(machine: &mut Machine, operands: Operands) -> Effect;
}

macro_rules! operations {
    ($($name:ident: |$machine:pat_param, $operands:pat_param| $done:expr;)*) => {$(
        pub(in crate::machine) struct $name;
        impl Operation for $name {
            #[inline(always)]
            fn run($machine: &mut Machine, $operands: Operands) -> Effect {
                $done
            }
        }
    )*};
}

macro_rules! values {
    ($($name:ident: |$a:pat_param, $b:pat_param, $imm:pat_param| $value:expr;)*) => {
        operations! { $($name: |_, Operands { a, b, imm, .. }| {
            let ($a, $b, $imm) = (a, b, imm);
            Effect::Value($value)
        };)* }
    };
}

values! {
    Lui: |_, _, imm| imm;
    Addi: |a, _, imm| a.wrapping_add(imm);
    Slti: |a, _, imm| u64::from((a as i64) < imm as i64);
    Sltiu: |a, _, imm| u64::from(a < imm);
    Xori: |a, _, imm| a ^ imm;
    Ori: |a, _, imm| a | imm;
    Andi: |a, _, imm| a & imm;
    Slli: |a, _, imm| a << (imm & 63);
    Srli: |a, _, imm| a >> (imm & 63);
    Srai: |a, _, imm| (a as i64 >> (imm & 63)) as u64;
    Add: |a, b, _| a.wrapping_add(b);
    Sub: |a, b, _| a.wrapping_sub(b);
    Sll: |a, b, _| a << (b & 63);
    Slt: |a, b, _| u64::from((a as i64) < b as i64);
    Sltu: |a, b, _| u64::from(a < b);
    Xor: |a, b, _| a ^ b;
    Srl: |a, b, _| a >> (b & 63);
    Sra: |a, b, _| (a as i64 >> (b & 63)) as u64;
    Or: |a, b, _| a | b;
    And: |a, b, _| a & b;
    Addiw: |a, _, imm| a.wrapping_add(imm) as i32 as u64;
    Slliw: |a, _, imm| ((a as u32) << (imm & 31)) as i32 as u64;
    Srliw: |a, _, imm| (a as u32 >> (imm & 31)) as i32 as u64;
    Sraiw: |a, _, imm| (a as i32 >> (imm & 31)) as u64;
    Addw: |a, b, _| a.wrapping_add(b) as i32 as u64;
    Subw: |a, b, _| a.wrapping_sub(b) as i32 as u64;
    Sllw: |a, b, _| ((a as u32) << (b & 31)) as i32 as u64;
    Srlw: |a, b, _| (a as u32 >> (b & 31)) as i32 as u64;
    Sraw: |a, b, _| (a as i32 >> (b & 31)) as u64;
    Mul: |a, b, _| a.wrapping_mul(b);
    Mulh: |a, b, _| ((a as i64 as i128 * b as i64 as i128) >> 64) as u64;
    Mulhsu: |a, b, _| ((a as i64 as i128).wrapping_mul(b as i128) >> 64) as u64;
    Mulhu: |a, b, _| ((a as u128 * b as u128) >> 64) as u64;
    Div: |a, b, _| divide_signed(a as i64, b as i64) as u64;
    Divu: |a, b, _| a.checked_div(b).unwrap_or(u64::MAX);
    Rem: |a, b, _| remainder_signed(a as i64, b as i64) as u64;
    Remu: |a, b, _| a.checked_rem(b).unwrap_or(a);
    Mulw: |a, b, _| a.wrapping_mul(b) as i32 as u64;
    Divw: |a, b, _| divide_signed(a as i32 as i64, b as i32 as i64) as i32 as u64;
    Divuw: |a, b, _| (a as u32).checked_div(b as u32).unwrap_or(u32::MAX) as i32 as u64;
    Remw: |a, b, _| remainder_signed(a as i32 as i64, b as i32 as i64) as i32 as u64;
    Remuw: |a, b, _| (a as u32).checked_rem(b as u32).unwrap_or(a as u32) as i32 as u64;
}

macro_rules! branches {
    ($($name:ident: |$a:ident, $b:ident| $is_taken:expr;)*) => {
        operations! { $($name: |_, Operands { op, a: $a, b: $b, imm, .. }| {
            Effect::Jump(if $is_taken { imm } else { u64::from(op.next) })
        };)* }
    };
}

branches! {
    Beq: |a, b| a == b;
    Bne: |a, b| a != b;
    Blt: |a, b| (a as i64) < b as i64;
    Bge: |a, b| a as i64 >= b as i64;
    Bltu: |a, b| a < b;
    Bgeu: |a, b| a >= b;
}

macro_rules! loads {
    ($($name:ident($bytes:literal): |$raw:ident| $value:expr;)*) => {
        operations! { $($name: |machine, Operands { a, imm, .. }| {
            match machine.load_fast::<$bytes>(a.wrapping_add(imm)) {
                Some($raw) => Effect::Value($value),
                None => Effect::SlowPath,
            }
        };)* }
    };
}

loads! {
    Lb(1): |v| v as i8 as u64;
    Lh(2): |v| v as i16 as u64;
    Lw(4): |v| v as i32 as u64;
    Ld(8): |v| v;
    Lbu(1): |v| v;
    Lhu(2): |v| v;
    Lwu(4): |v| v;
}

macro_rules! stores {
    ($($name:ident($bytes:literal);)*) => {
        operations! { $($name: |machine, Operands { a, b, imm, .. }| {
            match machine.store_fast::<$bytes>(a.wrapping_add(imm), b) {
                true => Effect::Nothing,
                false => Effect::SlowPath,
            }
        };)* }
    };
}

stores! {
    Sb(1);
    Sh(2);
    Sw(4);
    Sd(8);
}

operations! {
    Auipc: |_, Operands { page, imm, .. }| Effect::Value(page.wrapping_add(imm));
    Jal: |machine, Operands { op, page, imm, .. }| {
        machine.set_x(op.rd, page.wrapping_add(u64::from(op.next)));
        Effect::Jump(imm)
    };
    Jalr: |machine, Operands { op, a, page, imm, .. }| {
        machine.set_x(op.rd, page.wrapping_add(u64::from(op.next)));
        Effect::Jump((a.wrapping_add(imm) & !1).wrapping_sub(page))
    };
    Fence: |_, _| Effect::Nothing;
    // The code for bit-manipulation instructions is not inlined here, so that it does not slow down guests
    // that never use them.
    Bits: |_, Operands { op, a, b, imm, .. }| Effect::Value(bitmanip::execute(op.code, a, b, imm));
    SlowPath: |_, _| Effect::SlowPath;
}

fn divide_signed(a: i64, b: i64) -> i64 {
    if b == 0 { -1 } else { a.wrapping_div(b) }
}

fn remainder_signed(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { a.wrapping_rem(b) }
}
