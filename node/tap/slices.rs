//! Decides when the running CPU's turn ends, while a guest with several CPUs is recorded.

/// The number of instructions in a time slice, without chaos scheduling.
pub const SLICE: i64 = 100_000;
/// A slice ends early if a timer stops the CPU within this many instructions of its end. QEMU 7.2 can corrupt an x86's flags if it
/// stops twice within a few instructions.
pub const REMAINDER_MIN: i64 = 256;
/// An x86's `pause` looks like any other end of a run, so a run with fewer instructions may be a round of a spinning loop.
const SHORT_RUN: i64 = 64;
/// The number of instructions for which a CPU spins before it gives way. Each switch empties a TLB, so shorter turns would be slow.
const SPIN: i64 = 256;

/// The time slice of the running CPU.
pub struct Slice {
    /// The icount at which it ends.
    pub end: i64,
    /// The number of instructions for which the CPU has seemed to wait for another, in a loop with `pause`, `yield` or `wfe`.
    spun: i64,
    /// Whether the latest run was a round of that loop.
    pub is_spinning: bool,
}

impl Slice {
    pub fn new(start: i64, instructions: i64) -> Slice {
        Slice { end: start + instructions, spun: 0, is_spinning: false }
    }

    /// Notes a run of the CPU, after which it is still awake.
    pub fn add_run(&mut self, instructions: i64, has_yielded: bool) {
        let is_round = instructions < SHORT_RUN || has_yielded;
        self.spun = if is_round { self.spun + instructions } else { 0 };
        self.is_spinning = is_round && instructions > 0;
    }

    pub fn is_used_up(&self, icount: i64) -> bool {
        self.end - icount < REMAINDER_MIN
    }

    /// Returns whether the CPU has waited long enough to give way to another.
    pub fn has_spun(&self) -> bool {
        self.spun >= SPIN
    }
}
