//! The interpreter's inner loop, written as threaded code: each operation has a handler function that ends by
//! calling the next operation's handler.
//!
//! An optimizing compiler turns these tail calls into jumps, and keeps the arguments in registers. Each
//! handler then has its own indirect jump, which the host CPU predicts better than one jump that all handlers
//! share. For the calls to become jumps, a handler must return a value that fits in a register and must not
//! contain code that can panic. An unoptimized build uses one stack frame per operation, so [`CHAIN_MAX`]
//! limits the stack depth.

mod operations;
pub(super) mod pairs;

use crate::machine::Machine;
use crate::machine::exec::page::Page;
use crate::machine::exec::threaded::operations::*;
use crate::machine::exec::threaded::pairs::{Link, PAIRS};
use crate::machine::isa::op::{BITS, Code, FENCE, Op, PAIR};

/// The number of instructions after which the inner loop returns instead of continuing to another block.
pub(in crate::machine) const CHAIN_MAX: u64 = 1024;

/// The operations of a block that the inner loop did not execute, encoded by [`Page::encode_range`]. The
/// first of these operations needs the slow path. The value 0 means that the whole block ran, and that
/// execution continues at the hart's pc.
pub(in crate::machine) type Unexecuted = u64;

/// A function that executes `ops`, which are the remaining operations of a block in `page`. It then continues
/// with further blocks in that page. `budget` is the number of instructions that may run after this block.
/// The function stores the unused budget in `Exec::remaining` before it returns.
pub(in crate::machine) type Handler =
    fn(machine: &mut Machine, ops: &[Op], page: &Page, budget: u64) -> Unexecuted;

/// The handler table, indexed by [`Op::handler`].
static HANDLERS: [Handler; 256] = {
    let mut all = [run_single::<SlowPath> as Handler; 256];
    macro_rules! dedicated {
        ($($name:ident)*) => { $(all[Code::$name as usize] = run_single::<$name>;)* };
    }
    dedicated! {
        Lui Auipc Jal Jalr Beq Bne Blt Bge Bltu Bgeu Lb Lh Lw Ld Lbu Lhu Lwu Sb Sh Sw Sd
        Addi Slti Sltiu Xori Ori Andi Slli Srli Srai Add Sub Sll Slt Sltu Xor Srl Sra Or And
        Addiw Slliw Srliw Sraiw Addw Subw Sllw Srlw Sraw
        Mul Mulh Mulhsu Mulhu Div Divu Rem Remu Mulw Divw Divuw Remw Remuw
    }
    all[BITS as usize] = run_single::<Bits>;
    all[FENCE as usize] = run_single::<Fence>;
    let mut at = 0;
    while at < PAIRS.len() {
        all[PAIR as usize + at] = PAIRS[at].handler;
        at += 1;
    }
    all
};

/// Enters the inner loop by calling the [`Handler`] of the first operation in `ops`.
#[inline(always)]
pub(in crate::machine) fn run_block(
    machine: &mut Machine,
    ops: &[Op],
    page: &Page,
    budget: u64,
) -> Unexecuted {
    match ops.first() {
        Some(first) => HANDLERS[first.handler as usize](machine, ops, page, budget),
        None => 0,
    }
}

fn run_single<O: Operation>(machine: &mut Machine, ops: &[Op], page: &Page, budget: u64) -> Unexecuted {
    let [op, rest @ ..] = ops else { return 0 };
    let a = machine.x(op.rs1);
    let b = machine.x(op.rs2);
    let imm = op.imm as i64 as u64;
    match O::run(machine, Operands { op, a, b, imm, page: page.at }) {
        Effect::Value(value) => machine.set_x(op.rd, value),
        Effect::Nothing => {}
        Effect::Jump(to) => return jump(machine, to, page, budget),
        Effect::SlowPath => return exit_to_slow_path(machine, ops, page, budget),
    }
    next(machine, op, rest, page, budget)
}

/// Executes a fused pair of operations. `LINK` is a [`Link`] cast to `u8`. If the second operation uses the
/// result of the first, that value is passed directly, because reloading a value that was just stored is
/// slower than most operations.
pub(in crate::machine) fn run_pair<First: Operation, Second: Operation, const LINK: u8>(
    machine: &mut Machine,
    ops: &[Op],
    page: &Page,
    budget: u64,
) -> Unexecuted {
    let [op, rest @ ..] = ops else { return 0 };
    let a = machine.x(op.rs1);
    let b = machine.x(op.rs2);
    let imm = op.imm as i64 as u64;
    let value = match First::run(machine, Operands { op, a, b, imm, page: page.at }) {
        Effect::Value(value) => {
            machine.set_x(op.rd, value);
            Some(value)
        }
        Effect::Nothing => None,
        Effect::Jump(to) => return jump(machine, to, page, budget),
        Effect::SlowPath => return exit_to_slow_path(machine, ops, page, budget),
    };
    let ops = rest;
    let [op, rest @ ..] = ops else { return 0 };
    let linked = |link: Link| value.filter(|_| LINK == link as u8);
    let a = linked(Link::First).unwrap_or_else(|| machine.x(op.rs1));
    let b = linked(Link::Second).unwrap_or_else(|| machine.x(op.rs2));
    match Second::run(machine, Operands { op, a, b, imm: op.imm as i64 as u64, page: page.at }) {
        Effect::Value(value) => machine.set_x(op.rd, value),
        Effect::Nothing => {}
        Effect::Jump(to) => return jump(machine, to, page, budget),
        Effect::SlowPath => return exit_to_slow_path(machine, ops, page, budget),
    }
    next(machine, op, rest, page, budget)
}

#[inline(always)]
fn next(machine: &mut Machine, last: &Op, rest: &[Op], page: &Page, budget: u64) -> Unexecuted {
    match rest.first() {
        Some(next) => HANDLERS[next.handler as usize](machine, rest, page, budget),
        None => fall_through(machine, last, page, budget),
    }
}

/// Continues at the instruction that follows a block. This is needed only in the rare case that the block
/// does not end in a jump.
#[inline(never)]
fn fall_through(machine: &mut Machine, last: &Op, page: &Page, budget: u64) -> Unexecuted {
    jump(machine, u64::from(last.next), page, budget)
}

/// Continues at offset `to` from the start of the page. Chains directly to the block there if it is already
/// decoded and the budget exceeds `Exec::chain_limit`. Otherwise returns to the outer loop.
#[inline(always)]
fn jump(machine: &mut Machine, to: u64, page: &Page, budget: u64) -> Unexecuted {
    if budget > machine.exec.chain_limit
        && let Some(ops) = page.block(to)
        && let Some(first) = ops.first()
    {
        return HANDLERS[first.handler as usize](machine, ops, page, budget.wrapping_sub(ops.len() as u64));
    }
    machine.hart.pc = page.at.wrapping_add(to);
    machine.exec.remaining = budget;
    0
}

#[cold]
#[inline(never)]
fn exit_to_slow_path(machine: &mut Machine, unexecuted: &[Op], page: &Page, budget: u64) -> Unexecuted {
    machine.exec.remaining = budget;
    page.encode_range(unexecuted)
}
