//! Finds the loops of a page that contain no calls, and estimates how much each uses every register.

use crate::ir::{Block, Destination, Instruction, Register};

/// The factor by which a block is assumed to run more often for each further loop around it.
const ITERATIONS: u32 = 4;
/// The number of nested loops beyond which a block gains no weight.
const DEPTH_MAX: usize = 4;

/// A largest set of blocks that all reach each other through direct jumps. It includes its inner loops.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Loop {
    /// The indices of the blocks.
    pub(crate) blocks: Vec<usize>,
    /// For each integer register, the estimated cost of keeping it in memory. A read costs 1 and a write 2.
    pub(crate) costs: [u32; 32],
    /// A bit for each integer register that the loop may write.
    pub(crate) written: u32,
}

/// Returns the loops among `blocks`, which are in ascending order.
pub(crate) fn find(blocks: &[Block]) -> Vec<Loop> {
    let successors = Vec::from_iter(blocks.iter().map(|block| successors(blocks, block)));
    let mut search = Search {
        successors: &successors,
        order: vec![UNVISITED; blocks.len()],
        stack: vec![],
        cycles: vec![],
    };
    for (index, targets) in successors.iter().enumerate() {
        // Every loop has a backward jump.
        if search.order[index] == UNVISITED && targets.iter().flatten().any(|target| *target <= index) {
            search.visit(index);
        }
    }
    search.cycles.into_iter().map(|members| weigh(blocks, &successors, members)).collect()
}

/// The indices of the blocks to which a block continues without a call, and without leaving native code.
type Successors = [Option<usize>; 2];

fn successors(blocks: &[Block], block: &Block) -> Successors {
    let next = Some(i32::from(block.end));
    let targets = match block.instructions.last() {
        _ if block.instructions.contains(&Instruction::Interpret) => [None, None],
        Some(Instruction::Branch { target, .. }) => [Some(*target), next],
        Some(Instruction::Jump { link: Register::ZERO, target }) => [Some(*target), None],
        Some(last) if last.is_jump() => [None, None],
        _ => [next, None],
    };
    targets.map(|target| blocks.binary_search_by_key(&target?, |block| block.start.into()).ok())
}

fn weigh(blocks: &[Block], successors: &[Successors], mut members: Vec<usize>) -> Loop {
    members.sort_unstable();
    // An inner loop is approximated by the blocks between the target of backward jumps and the last of these jumps.
    let mut ends = vec![None; members.len()];
    for (at, index) in members.iter().enumerate() {
        for target in successors[*index].iter().flatten() {
            if let Ok(start) = members[..=at].binary_search(target) {
                ends[start] = Some(at);
            }
        }
    }
    let mut costs = [0; 32];
    let mut written = 0;
    let mut open = vec![];
    for (at, index) in members.iter().enumerate() {
        open.retain(|end| *end >= at);
        open.extend(ends[at]);
        let weight = ITERATIONS.pow(open.len().clamp(1, DEPTH_MAX) as u32 - 1);
        for instruction in &blocks[*index].instructions {
            for source in instruction.sources() {
                costs[usize::from(source.number())] += weight;
            }
            if let Some(Destination::Integer(rd)) = instruction.destination() {
                costs[usize::from(rd.number())] += 2 * weight;
                written |= 1 << rd.number();
            }
        }
    }
    Loop { blocks: members, costs, written }
}

const UNVISITED: usize = usize::MAX;
const FINISHED: usize = usize::MAX - 1;

/// Tarjan's search for strongly connected components.
struct Search<'a> {
    successors: &'a [Successors],
    /// For each block, its position in `stack`, [`UNVISITED`] or [`FINISHED`].
    order: Vec<usize>,
    stack: Vec<usize>,
    cycles: Vec<Vec<usize>>,
}

impl Search<'_> {
    /// Returns the lowest position in the stack that the block reaches. It recurses at most once for each block.
    fn visit(&mut self, index: usize) -> usize {
        if self.order[index] != UNVISITED {
            return self.order[index];
        }
        let position = self.stack.len();
        self.order[index] = position;
        self.stack.push(index);
        let mut lowest = FINISHED;
        for target in self.successors[index].into_iter().flatten() {
            lowest = lowest.min(self.visit(target));
        }
        if lowest < position {
            return lowest;
        }
        self.stack[position..].iter().for_each(|member| self.order[*member] = FINISHED);
        if lowest == position {
            self.cycles.push(self.stack[position..].to_vec());
        }
        self.stack.truncate(position);
        FINISHED
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BlockExit;
    use crate::ir::Condition;

    /// Returns blocks of one instruction each, at the offsets 0, 2, 4 and so on.
    fn blocks(instructions: impl IntoIterator<Item = Instruction>) -> Vec<Block> {
        let block = |(start, instruction)| Block {
            start,
            end: start + 2,
            instructions: vec![instruction],
            ends: vec![start + 2],
            exit: BlockExit::Other,
        };
        (0..).step_by(2).zip(instructions).map(block).collect()
    }

    fn branch(register: u8, target: i32) -> Instruction {
        Instruction::Branch {
            condition: Condition::Equal,
            a: Register::new(register),
            b: Register::ZERO,
            target,
        }
    }

    #[test]
    fn inner_loops_weigh_more() {
        let write = Instruction::CodeAddress { rd: Register::new(7), offset: 0 };
        let found = find(&blocks([Instruction::Nop, write, branch(5, 4), branch(6, 2), branch(8, 8)]));
        assert_eq!(Vec::from_iter(found.iter().map(|found| &found.blocks[..])), [&[4][..], &[1, 2, 3]]);
        assert_eq!(found[1].costs[5..9], [4, 1, 2, 0]);
        assert_eq!(found[1].written, 1 << 7);
    }

    #[test]
    fn calls_and_backward_jumps_alone_make_no_loop() {
        let jump = |link, target| Instruction::Jump { link: Register::new(link), target };
        assert_eq!(find(&blocks([jump(1, 2), branch(5, 0)])), []);
        assert_eq!(find(&blocks([branch(5, 4), Instruction::Interpret, jump(0, 2)])), []);
    }

    #[test]
    fn finds_a_loop_through_the_most_blocks_of_a_page() {
        let found = find(&blocks((0..2048).map(|_| branch(5, 0))));
        assert_eq!(found[0].blocks.len(), 2048);
    }
}
