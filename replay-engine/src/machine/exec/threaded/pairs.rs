//! Fuses common pairs of adjacent operations, so that one handler dispatch executes both.
//!
//! The pairs were chosen by counting adjacent instructions in a Linux boot and in an integer benchmark.

use crate::machine::exec::threaded::operations::*;
use crate::machine::exec::threaded::{Handler, run_pair};
use crate::machine::isa::op::{Code, Op, PAIR};

/// Identifies which operand of a fused pair's second operation, if any, is the result of the first operation.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) enum Link {
    /// Neither operand is known to be the first operation's result.
    Neither,
    /// The `rs1` operand is the first operation's result.
    First,
    /// The `rs2` operand is the first operation's result.
    Second,
}

/// Two adjacent operations that can be fused.
pub(in crate::machine) struct Pair {
    first: Code,
    second: Code,
    link: Link,
    /// The handler that executes both operations.
    pub handler: Handler,
}

macro_rules! pairs {
    ($($link:ident: $($first:ident+$second:ident)*;)*) => {
        &[$($(Pair {
            first: Code::$first,
            second: Code::$second,
            link: Link::$link,
            handler: run_pair::<$first, $second, { Link::$link as u8 }>,
        },)*)*]
    };
}

/// All fused pairs. The first operation of a pair must not be one that ends a basic block.
#[rustfmt::skip]
pub(in crate::machine) const PAIRS: &[Pair] = pairs! {
    Neither:
        Addi+Addi Ld+Add Addiw+Bne Andi+Addi Ld+Ld Ld+Addi Sd+Sd Add+Bgeu Addi+Add Lw+Addi Lw+Lw
        Addi+Addiw Sd+Jalr Addi+Xor Add+Lbu Lbu+Ld Srliw+Addi Addi+Mulw Addw+Bne Lbu+Srliw Add+Add
        Addi+Bgeu Add+Beq Sd+Ld Addi+Jalr Xor+Xor Add+Jal Srliw+Slliw Lbu+Addi Addi+Bne Addi+Beq
        Sd+Addi Addw+Srliw Addiw+Addi Slliw+Jalr Or+Addw Xor+Or Addw+Addw Sw+Addi Xor+Ld Ld+Xor
        Add+Addi Xor+Addw Or+Xor Or+Srliw Addw+Or Or+Or Addi+Ld Ld+Slli Slliw+Xor Addw+Slliw
        Slli+Srli Srliw+Xor Add+Bne Srli+Slli Addw+Xor Addi+Bltu Slliw+Addw Sd+Add Srliw+Addw
        Lbu+Lbu Ld+Or Addi+Lw Xor+Srliw Addi+Sw Add+Bltu Add+Auipc Addi+Slli Xor+Slliw Slliw+Slliw
        Ld+Addiw Addi+Andi Sd+Beq Srliw+Srliw Slliw+Ld Ld+Sd Ld+Auipc;
    First:
        Addiw+Andi Slli+Add Slli+Srli Add+Ld Andi+Slli Add+Lw Xor+Andi Lw+Xor Xor+Addiw Mulw+Addw
        Auipc+Addi Ld+Bne Addi+Sd Andi+Bne Sltu+Slliw Add+Lbu Lbu+Andi Auipc+Jalr Ld+Beq Addi+Ld
        Slli+Or Addw+Addw Add+Slli;
    Second:
        Srli+Add Addi+Sd Addi+Sltu Slliw+Or Add+Sd Addi+Beq Ld+Add;
};

const CODES: usize = 64;
const _: () = assert!(
    PAIR as usize + PAIRS.len() <= 256 && PAIR as usize <= CODES + 1,
    "there are too many handlers for the handler tables"
);

/// The handler index of each fused pair, or 0 if the two operations cannot be fused. Indexed by [`Link`],
/// then by the first and the second operation's code.
static PAIR_HANDLERS: [[[u8; CODES]; CODES]; 3] = {
    let mut numbers = [[[0; CODES]; CODES]; 3];
    let mut at = 0;
    while at < PAIRS.len() {
        let Pair { first, second, link, .. } = PAIRS[at];
        numbers[link as usize][first as usize][second as usize] = PAIR + at as u8;
        at += 1;
    }
    numbers
};

/// Fuses pairs in a basic block, greedily from the start. Only the handler index of a pair's first operation
/// changes.
pub(in crate::machine) fn fuse_pairs(ops: &mut [Op]) {
    let mut at = 0;
    while let [first, second, ..] = &mut ops[at..] {
        match pair(first, second) {
            Some(number) => {
                first.handler = number;
                at += 2;
            }
            None => at += 1,
        }
    }
}

fn pair(first: &Op, second: &Op) -> Option<u8> {
    let number = |link: Link| {
        let number = *PAIR_HANDLERS[link as usize].get(first.code as usize)?.get(second.code as usize)?;
        (number != 0).then_some(number)
    };
    let linked = |link: Link, register: u8| if register == first.rd { number(link) } else { None };
    linked(Link::First, second.rs1)
        .or_else(|| linked(Link::Second, second.rs2))
        .or_else(|| number(Link::Neither))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::exec::page::Page;
    use crate::machine::exec::threaded::run_block;
    use crate::machine::hart::Hart;
    use crate::machine::isa::op::{SINK, unfused_handler};
    use crate::machine::ram::Ram;
    use crate::machine::{Machine, NullHost, RAM_BASE};
    use crate::rng::SeededRng;

    /// The RAM page that holds the test data.
    const DATA_PAGE: u32 = 16;
    const DATA: u64 = RAM_BASE + DATA_PAGE as u64 * 4096;
    /// The instruction budget that remains after the pair.
    const REMAINING: u64 = 1000;

    /// Generates a random operation. It uses only five registers, so that two operations often share one.
    fn operation(code: Code, next: u16, random: &mut SeededRng) -> Op {
        let mut register = || random.below(5) as u8;
        let rd = register();
        let rs1 = register();
        let rs2 = register();
        let imm = match random.below(3) {
            0 => random.below(64) as i32 * 8,
            1 => random.below(64) as i32 - 32,
            _ => random.next_u64() as i32,
        };
        Op {
            code,
            rd: if rd == 0 { SINK } else { rd },
            rs1,
            rs2,
            imm,
            len: 4,
            next,
            handler: unfused_handler(code),
        }
    }

    fn value(random: &mut SeededRng) -> u64 {
        match random.below(4) {
            0 => random.next_u64(),
            1 => random.below(5).wrapping_sub(2),
            _ => DATA + 512 + random.below(64) * 8,
        }
    }

    /// Executes the operations and returns all their observable effects.
    fn outcome(ops: &[Op], x: &[u64; 5], machine: &mut Machine) -> impl PartialEq + std::fmt::Debug + use<> {
        machine.hart.x[..5].copy_from_slice(x);
        machine.exec.chain_limit = u64::MAX;
        let data: Vec<u8> = (0..=u8::MAX).cycle().take(4096).collect();
        assert!(machine.ram.write(DATA - RAM_BASE, &data).is_some());
        let page = Page::uncached(RAM_BASE, ops);
        let unexecuted = page.decode_range(run_block(machine, ops, &page, REMAINING)).len();
        let pc = (unexecuted == 0).then_some(machine.hart.pc);
        let registers = machine.hart.x[..32].to_vec();
        (unexecuted, machine.exec.remaining, pc, registers, machine.ram.page(DATA_PAGE).to_vec())
    }

    #[test]
    fn fused_pairs_match_unfused_execution() {
        let mut random = SeededRng::new(1);
        let mut machine = Machine::new(Ram::new(1 << 20), Hart::new(RAM_BASE), 0, vec![]);
        // Access the data page once to put it in the fast TLB.
        assert!(
            machine.store::<8>(DATA, 0, &mut NullHost).is_ok()
                && machine.load::<8>(DATA, &mut NullHost).is_ok()
        );
        let mut counts = [0; PAIRS.len()];
        for round in 0..200 * PAIRS.len() {
            let Pair { first, second, link, .. } = PAIRS[round % PAIRS.len()];
            let mut ops = [operation(first, 4, &mut random), operation(second, 8, &mut random)];
            let result = 1 + random.below(4) as u8;
            match link {
                Link::Neither => {}
                Link::First => (ops[0].rd, ops[1].rs1) = (result, result),
                Link::Second => (ops[0].rd, ops[1].rs2) = (result, result),
            }
            let x = [0, value(&mut random), value(&mut random), value(&mut random), value(&mut random)];
            let unfused = outcome(&ops, &x, &mut machine);
            fuse_pairs(&mut ops);
            let pair = usize::from(ops[0].handler - PAIR);
            counts[pair] += 1;
            assert_eq!(outcome(&ops, &x, &mut machine), unfused, "{ops:?} with {x:x?}");
        }
        assert!(counts.iter().all(|&times| times > 20), "{counts:?}");
    }
}
