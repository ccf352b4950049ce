//! Checks that the joined profiles of spans equal the profile of one span, wherever an execution is cut.

use super::*;
use heddle_observe::call_tree::{CallTree, Switch};
use heddle_observe::cursor::Cursor;
use heddle_observe::instructions::Exit;
use heddle_observe::job::NO_FUNCTION;
use heddle_proto::query::tasks::{FIRST_TASK, Task, TaskSwitch};
use rand::prelude::*;

const TASKS: u32 = 3;

/// A block of one instruction.
#[derive(Clone, Copy, Debug)]
struct Block {
    /// The exit of the previous block, and whether a trap has interrupted it.
    exit: Exit,
    is_handler: bool,
    pc: u64,
    function: u64,
    /// The task that runs after this block, if it changes, and whether that task is fresh.
    switch: Option<(u32, bool)>,
}

/// Returns blocks that follow no calling convention, so that they reach every rule.
fn random_blocks(rng: &mut StdRng) -> Vec<Block> {
    let exits =
        [Exit::Jump, Exit::Call, Exit::Call, Exit::Call, Exit::Return, Exit::Return, Exit::TrapReturn];
    let block = |index: u32| {
        let start = *[0x100, 0x200, 0x300, 0xff << 56].choose(rng).unwrap();
        let is_named = rng.random_bool(0.6);
        Block {
            exit: *exits.choose(rng).unwrap(),
            is_handler: index > 0 && rng.random_bool(0.15),
            pc: start + if is_named && rng.random_bool(0.4) { 0 } else { 8 },
            function: if is_named { start } else { NO_FUNCTION },
            switch: (is_named && rng.random_bool(0.1))
                .then(|| (rng.random_range(0..TASKS), rng.random_bool(0.2))),
        }
    };
    (0..200).map(block).collect()
}

/// Profiles a span. The last block is the first of the next span, and is only entered.
fn profile_span(blocks: &[Block], is_first: bool) -> (SpanProfile, SpanDetails) {
    let mut tree = CallTree::new(Window::ALL, true);
    let mut cursor = Cursor::new(0, is_first);
    let mut tasks = SpanTasks::default();
    for number in 1..=TASKS {
        let mut task = Task::default();
        task.address = Hex(number.into());
        task.name = number.to_string();
        tasks.tasks.push((task, true));
    }
    tree.enter(&mut cursor, blocks[0].pc, blocks[0].function, 0);
    for ([block, next], icount) in blocks.array_windows().zip(1..) {
        if let Some((task, is_fresh)) = block.switch {
            tree.push_switch(Switch { icount, task: FIRST_TASK + task, group: FIRST_TASK + task, is_fresh });
            tasks.switches.push(TaskSwitch { icount, cpu: 0, task });
        }
        tree.add(&mut cursor, icount - 1, icount);
        cursor.exit = next.exit;
        if next.is_handler {
            tree.trap(&mut cursor, Default::default());
        }
        cursor.call_site(block.pc + 8);
        tree.enter(&mut cursor, next.pc, next.function, icount);
    }
    let counts = SpanCounts::decode(&tree.finish([&cursor].into_iter()).encode()).unwrap();
    let symbols = Symbols::default();
    let mut builder = Builder::new(&symbols);
    builder.add_counts(&counts);
    for (id, index) in &builder.functions {
        builder.profile.functions[*index as usize].name = id.is_named.then(|| format!("f{:x}", id.address));
    }
    (builder.profile, details(&counts, Some(tasks)))
}

/// Returns the instructions and the calls of each stack, if the spans have this length.
fn stacks(blocks: &[Block], length: usize) -> BTreeMap<Vec<String>, (u64, u64)> {
    let mut stitcher = Stitcher::default();
    for start in (0..blocks.len() - 1).step_by(length) {
        let (profile, details) =
            profile_span(&blocks[start..blocks.len().min(start + length + 1)], start == 0);
        stitcher.add_with_details(profile, &details).unwrap();
    }
    let profile = stitcher.finish();
    let path =
        |index| profile.path(index).map(|stack| profile.functions[stack.function as usize].label()).collect();
    let used = profile.stacks.iter().enumerate().filter(|(_, stack)| stack.instructions + stack.calls > 0);
    used.map(|(index, stack)| (path(index), (stack.instructions, stack.calls))).collect()
}

#[test]
fn stacks_do_not_depend_on_the_spans() {
    for seed in 0..100 {
        let blocks = random_blocks(&mut StdRng::seed_from_u64(seed));
        let whole = stacks(&blocks, blocks.len());
        assert_eq!(whole.values().map(|(instructions, _)| instructions).sum::<u64>(), 199);
        for length in [1, 3, 25, 70] {
            assert_eq!(stacks(&blocks, length), whole, "seed {seed}, spans of {length}");
        }
    }
}
