//! An exact profile: the number of instructions that each call stack has executed.

use super::Hex;
use crate::v1::QueryTarget;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

/// The profile of a whole recording.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    /// The functions that have run. With [`Coverage::All`](super::Coverage::All), also those that have not.
    pub functions: Vec<Function>,
    /// The call stacks. Each follows its caller.
    pub stacks: Vec<Stack>,
    /// The source lines of each file, by path and line number.
    pub lines: BTreeMap<String, BTreeMap<u32, LineCount>>,
    /// The guest's time in nanoseconds, including `idle_ns`.
    pub guest_ns: u64,
    /// The guest's time during which all CPUs waited for an interrupt.
    ///
    /// It includes the stalls of chaos scheduling, but not polling.
    pub idle_ns: u64,
}

/// A function of the guest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Function {
    /// The address of the first instruction, or 0 for code without a symbol whose entry point was not seen.
    pub address: Hex,
    /// The demangled name, or `None` if the function has no symbol.
    pub name: Option<String>,
    /// The source file of the first instruction.
    pub file: Option<String>,
    /// The source line of the first instruction.
    pub line: Option<u32>,
    /// The icount at which the function first ran.
    pub first_icount: Option<u64>,
}

impl Function {
    /// The entry for code without a symbol whose entry point was not seen.
    pub(super) const UNKNOWN: Function =
        Function { address: Hex(0), name: None, file: None, line: None, first_icount: None };
    /// The address of the entries that stand for tasks.
    const TASK: Hex = Hex(u64::MAX);

    /// Returns the entry at the root of the stacks of all tasks with this name.
    pub(super) fn of_task(name: &str) -> Function {
        Function { address: Function::TASK, name: Some(format!("[{name}]")), ..Function::UNKNOWN }
    }

    /// Returns the name of the tasks, if this entry is the root of their stacks instead of a function.
    pub fn task(&self) -> Option<&str> {
        self.name.as_ref().filter(|_| self.address == Function::TASK)?.strip_prefix('[')?.strip_suffix(']')
    }

    /// Returns the name, or a placeholder for a function without a symbol.
    /// The placeholder has the entry address, which can differ between the runs of a Linux program.
    pub fn label(&self) -> String {
        match (&self.name, self.address) {
            (Some(name), _) => name.clone(),
            (None, Hex(0)) => "[unknown]".into(),
            (None, address) => address.to_string(),
        }
    }
}

/// A call stack, which is a node of the call tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The index of the stack without the innermost function. For a trap handler, that is the interrupted stack.
    pub caller: Option<u32>,
    /// The index of the innermost function.
    pub function: u32,
    /// The number of instructions that the innermost function has executed.
    pub instructions: u64,
    /// The number of times that the stack was entered by a call, a tail call or a trap.
    pub calls: u64,
}

/// The executions of a source line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineCount {
    /// The number of times that the line's most frequent statement has run.
    pub count: u64,
    /// The icount of the basic block in which the line first ran.
    pub first_icount: Option<u64>,
    /// The address at which the line first ran.
    pub first_address: u64,
}

/// The cost of all functions with one name in one source file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FunctionCost {
    /// The name.
    pub function: String,
    /// The source file.
    pub file: Option<String>,
    /// The source line.
    pub line: Option<u32>,
    /// The instructions of the function itself.
    pub instructions: u64,
    /// The instructions of the function, its callees and the trap handlers that interrupted them.
    pub total_instructions: u64,
    /// The number of calls.
    pub calls: u64,
}

/// The cost of all tasks with one name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct TaskCost {
    /// The name.
    pub task: String,
    /// The instructions of the tasks and of the trap handlers that interrupted them.
    pub instructions: u64,
}

/// The difference between the costs of a function in two profiles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CostChange {
    /// The name.
    pub function: String,
    /// The function's own instructions in the baseline.
    pub baseline_instructions: u64,
    /// The function's own instructions in the compared profile.
    pub instructions: u64,
    /// `instructions` minus `baseline_instructions`.
    pub change: i64,
    /// The number of calls in the baseline.
    pub baseline_calls: u64,
    /// The number of calls in the compared profile.
    pub calls: u64,
}

impl Profile {
    /// Returns the number of instructions in all stacks.
    pub fn instructions(&self) -> u64 {
        self.stacks.iter().map(|stack| stack.instructions).sum()
    }

    /// Returns whether the profile can be that of `target`, in a recording that has these icounts. Release 0.6.0 ignores
    /// the range of a target.
    pub fn fits(&self, target: &QueryTarget, recorded: Range<u64>) -> bool {
        let from = target.from_icount.max(recorded.start);
        let before = target.before_icount.unwrap_or(u64::MAX).min(recorded.end);
        (from..before) == recorded || self.instructions() <= before.saturating_sub(from)
    }

    /// Returns the stack with this index and its callers, innermost first.
    pub fn path(&self, index: usize) -> impl Iterator<Item = &Stack> {
        std::iter::successors(self.stacks.get(index), |stack| self.stacks.get(stack.caller? as usize))
    }

    /// Returns the instructions of each stack together with those of its callees.
    pub fn totals(&self) -> Vec<u64> {
        let mut totals = Vec::from_iter(self.stacks.iter().map(|stack| stack.instructions));
        for (index, stack) in self.stacks.iter().enumerate().rev() {
            if let Some(caller) = stack.caller {
                totals[caller as usize] += totals[index];
            }
        }
        totals
    }

    /// Returns the cost of each function that has run, the most expensive first.
    pub fn costs(&self) -> Vec<FunctionCost> {
        let mut costs = vec![];
        let mut by_name = HashMap::new();
        let mut row_of = |function: &Function| {
            *by_name.entry((function.label(), function.file.clone())).or_insert_with_key(
                |(name, _): &(String, _)| {
                    let file = function.file.clone();
                    let line = function.line;
                    costs.push(FunctionCost {
                        function: name.clone(),
                        file,
                        line,
                        ..FunctionCost::default()
                    });
                    costs.len() - 1
                },
            )
        };
        let rows: Vec<usize> = self.functions.iter().map(&mut row_of).collect();
        let totals = self.totals();
        for (index, stack) in self.stacks.iter().enumerate() {
            if self.functions[stack.function as usize].task().is_some() {
                continue;
            }
            let row = rows[stack.function as usize];
            costs[row].instructions += stack.instructions;
            costs[row].calls += stack.calls;
            // The outermost call of a recursive function already includes the inner ones.
            if !self.path(index).skip(1).any(|caller| rows[caller.function as usize] == row) {
                costs[row].total_instructions += totals[index];
            }
        }
        costs.retain(|cost| cost.total_instructions > 0 || cost.calls > 0);
        costs.sort_by(|a, b| b.instructions.cmp(&a.instructions).then_with(|| a.function.cmp(&b.function)));
        costs
    }

    /// Returns the cost of each task that has run, the most expensive first.
    pub fn task_costs(&self) -> Vec<TaskCost> {
        let cost = |(stack, instructions): (&Stack, u64)| {
            let task = self.functions[stack.function as usize].task().filter(|_| instructions > 0)?;
            Some(TaskCost { task: task.into(), instructions })
        };
        let mut costs = Vec::from_iter(self.stacks.iter().zip(self.totals()).filter_map(cost));
        costs.sort_by(|a, b| b.instructions.cmp(&a.instructions).then_with(|| a.task.cmp(&b.task)));
        costs
    }

    /// Returns the functions whose instructions or calls differ from those in `baseline`, the largest change first.
    pub fn changes(&self, baseline: &Profile) -> Vec<CostChange> {
        #[derive(Default, PartialEq)]
        struct Counts {
            instructions: u64,
            calls: u64,
        }
        let mut pairs: BTreeMap<String, [Counts; 2]> = BTreeMap::new();
        for (side, profile) in [baseline, self].into_iter().enumerate() {
            for cost in profile.costs() {
                // Two builds may have their sources in different directories.
                let counts = &mut pairs.entry(cost.function).or_default()[side];
                counts.instructions += cost.instructions;
                counts.calls += cost.calls;
            }
        }
        let change = |(function, [old, new]): (String, [Counts; 2])| CostChange {
            function,
            baseline_instructions: old.instructions,
            instructions: new.instructions,
            change: new.instructions.wrapping_sub(old.instructions) as i64,
            baseline_calls: old.calls,
            calls: new.calls,
        };
        let mut changes: Vec<_> =
            pairs.into_iter().filter(|(_, [old, new])| old != new).map(change).collect();
        changes.sort_by_key(|change| std::cmp::Reverse(change.change.unsigned_abs()));
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_profile_does_not_pass_for_that_of_a_range() {
        let stacks = vec![Stack { caller: None, function: 0, instructions: 100, calls: 0 }];
        let fits = |from_icount, before_icount| {
            let target = QueryTarget { from_icount, before_icount, ..QueryTarget::default() };
            Profile { stacks: stacks.clone(), ..Profile::default() }.fits(&target, 900..1000)
        };
        assert!(fits(0, None) && fits(900, Some(2000)));
        assert!(!fits(0, Some(950)) && !fits(901, None));
    }
}
