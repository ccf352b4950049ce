//! The rules by which a jump, a call, a return or a trap changes a call stack.
//!
//! A node applies them while it replays a span. If they need a caller from before the span, the node reports the
//! [`Transfer`] instead, and the coordinator applies the same rules to the whole stack.
//!
//! The QEMU plugin links this crate, so it does not use the standard library.
#![cfg_attr(not(test), no_std)]
#![forbid(unsafe_code)]

/// The maximum depth of a stack. A deeper call starts a new stack.
pub const DEPTH_MAX: u32 = 512;

/// The way in which execution leaves a basic block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Exit {
    /// A jump, or the next instruction.
    #[default]
    Jump,
    /// A call.
    Call,
    /// A return from a function.
    Return,
    /// An interrupt, an exception or a system call.
    Trap,
    /// A return from a trap handler.
    TrapReturn,
    /// An instruction that waits for an interrupt.
    Halt,
}

/// The facts about a CPU's recent past that the rules need. Each is `None` if it has not changed in this span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Whether the CPU has only jumped since a call within a function, or since a trap that may have interrupted one.
    pub may_be_in_retpoline: Option<bool>,
    /// Whether the task has started with an empty stack, and has since returned neither from a handler nor to
    /// the start of a kernel function.
    pub is_fresh: Option<bool>,
}

/// The passage from one block to the next, which is its target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// The way in which the first block has ended.
    pub exit: Exit,
    /// For a trap, the exit that it has interrupted.
    pub interrupted: Exit,
    /// Whether the target has a symbol.
    pub is_named: bool,
    /// Whether the target is the first instruction of that symbol.
    pub is_entry: bool,
    /// Whether the target has an address of Linux's kernel.
    pub is_kernel: bool,
    /// The history before the transfer.
    pub history: History,
}

/// The effect of a transfer. The numbers identify stacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The CPU continues in this stack.
    Continue(u32),
    /// The target is called from this stack.
    Call(u32),
    /// The target is a handler that interrupts this stack, after its block has ended in this way.
    Interrupt(u32, Exit),
    /// The target replaces the innermost function of this stack.
    Replace(u32),
    /// The target starts a new stack.
    Start,
    /// The CPU returns to a function that this stack does not have.
    Lost(u32),
}

/// The known stacks, as they relate to the target of one transfer.
pub trait Stacks {
    /// Returns whether each task has its own stack.
    fn follows_tasks(&self) -> bool;
    /// Returns the stack without its innermost function.
    fn caller(&self, stack: u32) -> Option<u32>;
    /// Returns the exit that the innermost function has interrupted, if it is a handler.
    fn interrupted(&self, stack: u32) -> Option<Exit>;
    /// Returns whether the innermost function has a symbol.
    fn is_named(&self, stack: u32) -> bool;
    /// Returns whether the innermost function contains the target. Code without a symbol is in any function without one.
    fn has_target(&self, stack: u32) -> bool;
}

impl Transfer {
    /// Returns the effect of the transfer on `stack`.
    #[inline(always)]
    pub fn step(self, stacks: &impl Stacks, stack: u32) -> Step {
        let Transfer { is_named, is_entry, is_kernel, .. } = self;
        match self.exit {
            Exit::Jump | Exit::Halt if stacks.has_target(stack) => Step::Continue(stack),
            Exit::Jump | Exit::Halt => Step::Replace(stack),
            // A call within a function only gets the pc, or is part of a retpoline.
            Exit::Call if !is_entry && is_named && stacks.has_target(stack) => Step::Continue(stack),
            Exit::Call => Step::Call(stack),
            // KPTI's trampoline on aarch64 has no symbol, and enters the kernel as a retpoline does.
            Exit::Return
                if self.history.may_be_in_retpoline.unwrap_or(is_entry)
                    && (is_entry || (is_kernel && is_named && !stacks.is_named(stack))) =>
            {
                Step::Replace(stack)
            }
            Exit::Return if !is_entry => return_from(stacks, stack),
            // Assembly code may have a label directly after a call. Only Linux's kernel starts its tasks in this way.
            Exit::Return if stacks.follows_tasks() && !is_kernel => Step::Replace(
                stacks.caller(stack).filter(|_| stacks.interrupted(stack).is_none()).unwrap_or(stack),
            ),
            // A scheduler starts a thread by returning to its first function.
            Exit::Return => Step::Start,
            // A trap directly after the return from a handler interrupts the code that this handler had interrupted.
            Exit::Trap
                if self.interrupted == Exit::TrapReturn
                    && let Some((earlier, exit)) = innermost_trap(stacks, stack) =>
            {
                Step::Interrupt(earlier, exit)
            }
            Exit::Trap => Step::Interrupt(stack, self.interrupted),
            Exit::TrapReturn => self.leave_handler(stacks, stack),
        }
    }

    /// Returns whether the transfer counts as a call of its target, if it has this effect.
    #[inline(always)]
    pub fn is_call(self, step: Step) -> bool {
        match step {
            Step::Continue(_) | Step::Lost(_) => false,
            Step::Replace(_) => self.is_entry,
            Step::Call(_) | Step::Interrupt(..) | Step::Start => true,
        }
    }

    /// Encodes the transfer.
    pub fn to_bits(self) -> u16 {
        self.exit as u16
            | (self.interrupted as u16) << 3
            | u16::from(self.is_named) << 6
            | u16::from(self.is_entry) << 7
            | u16::from(self.is_kernel) << 8
            | u16::from(self.history.to_bits()) << 9
    }

    /// Decodes the result of [`Transfer::to_bits`].
    pub fn from_bits(bits: u16) -> Transfer {
        let exits = [Exit::Jump, Exit::Call, Exit::Return, Exit::Trap, Exit::TrapReturn, Exit::Halt];
        let exit = |bits: u16| exits.get(usize::from(bits & 7)).copied().unwrap_or_default();
        Transfer {
            exit: exit(bits),
            interrupted: exit(bits >> 3),
            is_named: bits & 1 << 6 != 0,
            is_entry: bits & 1 << 7 != 0,
            is_kernel: bits & 1 << 8 != 0,
            history: History::from_bits((bits >> 9) as u8),
        }
    }

    /// Returns from a trap handler, and completes the exit that the trap has interrupted.
    #[inline(never)]
    fn leave_handler(mut self, stacks: &impl Stacks, handler: u32) -> Step {
        let Some((stack, exit)) = innermost_trap(stacks, handler) else {
            return if self.is_entry { Step::Replace(handler) } else { return_from(stacks, handler) };
        };
        let is_same = stacks.has_target(stack);
        // An RTOS starts a task by returning to its first function. The task may reuse the memory of an earlier one.
        let may_start =
            stacks.follows_tasks() && self.is_entry && !self.is_kernel && exit != Exit::Call && !is_same;
        let is_reused = || path(stacks, stack).last().is_some_and(|root| stacks.has_target(root));
        if may_start && (self.history.is_fresh == Some(true) || is_reused()) {
            return Step::Start;
        }
        if self.is_named && !self.is_entry && !is_same && !matches!(exit, Exit::Return | Exit::TrapReturn) {
            return Step::Lost(stack);
        }
        self.history.may_be_in_retpoline = Some(true);
        Transfer { exit, ..self }.step(stacks, stack)
    }
}

impl History {
    /// Fills the unknown facts from the history at the start of the span.
    pub fn or(self, start: History) -> History {
        History {
            may_be_in_retpoline: self.may_be_in_retpoline.or(start.may_be_in_retpoline),
            is_fresh: self.is_fresh.or(start.is_fresh),
        }
    }

    /// Encodes the history.
    pub fn to_bits(self) -> u8 {
        let bits = |fact: Option<bool>| fact.map_or(0, |is_true| 2 | u8::from(is_true));
        bits(self.may_be_in_retpoline) | bits(self.is_fresh) << 2
    }

    /// Decodes the result of [`History::to_bits`].
    pub fn from_bits(bits: u8) -> History {
        let fact = |bits: u8| (bits & 2 != 0).then_some(bits & 1 != 0);
        History { may_be_in_retpoline: fact(bits), is_fresh: fact(bits >> 2) }
    }
}

/// Returns to the nearest caller that contains the target.
#[inline(always)]
fn return_from(stacks: &impl Stacks, stack: u32) -> Step {
    let has_target = |stack: &u32| stacks.has_target(*stack);
    let direct = stacks.caller(stack).filter(has_target);
    direct.or_else(|| path(stacks, stack).find(has_target)).map_or(Step::Lost(stack), Step::Continue)
}

/// Returns the stack and the exit that the innermost handler has interrupted.
fn innermost_trap(stacks: &impl Stacks, stack: u32) -> Option<(u32, Exit)> {
    path(stacks, stack).find_map(|stack| stacks.caller(stack).zip(stacks.interrupted(stack)))
}

/// Returns a stack and its callers. Unlike `successors`, this asks for a caller only when it is needed.
fn path(stacks: &impl Stacks, mut stack: u32) -> impl Iterator<Item = u32> {
    core::iter::once(stack).chain(core::iter::from_fn(move || {
        stack = stacks.caller(stack)?;
        Some(stack)
    }))
}
