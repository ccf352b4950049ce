//! Presents each hart to gdb as a thread. Hart 0 is thread 1.
//!
//! All harts stop and resume together, because a replay must follow the recorded schedule. Stepping one
//! thread therefore also runs the other harts for their recorded time slices. gdb may still ask to run only
//! one thread (scheduler locking), which it does to step over a breakpoint. The server must then report no
//! stops of other threads.
//!
//! ```text
//! hart 0  ....b#...........    b  is at a breakpoint    #  executes
//! hart 1  ......b##########                             .  waits for its time slice
//! ```
//!
//! In this example, the server reports a stop as soon as hart 0 has executed its one instruction. It reports
//! hart 1's breakpoint when gdb next resumes, so no breakpoint is missed.

use super::{Debuggee, ESRCH, ResumeAction};
use crate::builtin::gdb::riscv::HartRegisters;
use gdbstub::common::{Signal, Tid};
use gdbstub::target::ext::base::multithread::{
    MultiThreadBase, MultiThreadResume, MultiThreadResumeOps, MultiThreadSchedulerLocking,
    MultiThreadSchedulerLockingOps, MultiThreadSingleStep, MultiThreadSingleStepOps,
};
use gdbstub::target::ext::base::reverse_exec::{ReverseCont, ReverseContOps, ReverseStep, ReverseStepOps};
use gdbstub::target::ext::base::singlethread::SingleThreadBase;
use gdbstub::target::{TargetError, TargetResult};
use heddle_replay_engine::debugger::SessionError;
use heddle_replay_engine::debugger::{Hit, Progress, Stop};

/// Returns the thread id of a hart.
pub(crate) fn thread(hart: usize) -> Tid {
    Tid::MIN.saturating_add(hart)
}

/// Returns the hart index for a thread id. The index may be out of range, because gdb can send any id.
fn hart(thread: Tid) -> usize {
    thread.get() - 1
}

impl Debuggee {
    /// Returns the only hart whose stops may be reported, if scheduler locking is on.
    pub(super) fn locked_hart(&self) -> Option<usize> {
        match self.action {
            ResumeAction::Continue if self.is_scheduler_locked => self.continued_hart,
            ResumeAction::Step(hart) if self.is_scheduler_locked => Some(hart),
            _ => None,
        }
    }

    /// Returns the hart for which `stop` is reported to gdb.
    pub(super) fn stopped_hart(&self, stop: Stop) -> usize {
        match (stop, self.action) {
            (Stop::Reached, ResumeAction::Step(hart)) => hart,
            _ => self.locked_hart().unwrap_or(self.session.machine().current_hart()),
        }
    }

    /// Runs forward until any hart hits a breakpoint or watchpoint.
    pub(super) fn run_all(&mut self, is_interrupted: Progress) -> Result<Stop, SessionError> {
        if self.has_unreported_breakpoint() {
            return Ok(Stop::Found(Hit::Breakpoint));
        }
        self.session.run_forward(u64::MAX, is_interrupted)
    }

    /// Runs forward until `hart` hits a breakpoint or watchpoint.
    ///
    /// gdb steps over an instruction by setting a breakpoint after it. This method reports that breakpoint as
    /// soon as the hart's pc reaches it. If it waited for the hart's next time slice, the other harts would
    /// run in between and could pass their own breakpoints unreported.
    pub(super) fn run_locked(&mut self, hart: usize, is_interrupted: Progress) -> Result<Stop, SessionError> {
        let stop = self.step_hart(hart, is_interrupted)?;
        if stop != Stop::Reached {
            return Ok(stop);
        }
        if self.is_at_breakpoint(hart) {
            return Ok(Stop::Found(Hit::Breakpoint));
        }
        self.session.run_forward(u64::MAX, is_interrupted)
    }

    /// Runs forward until `hart` has executed one instruction. Other harts run first if their time slices
    /// come first.
    pub(super) fn step_hart(&mut self, hart: usize, is_interrupted: Progress) -> Result<Stop, SessionError> {
        loop {
            if self.has_unreported_breakpoint() {
                return Ok(Stop::Found(Hit::Breakpoint));
            }
            let here = self.session.icount();
            let next = self.session.machine().current_hart();
            let stop = self.session.run_forward(here + 1, is_interrupted)?;
            if next == hart || stop != Stop::Reached {
                return Ok(stop);
            }
        }
    }

    /// Returns whether the next instruction has a breakpoint that has not been reported to gdb yet. The
    /// debugger session does not stop for such a breakpoint, because it only detects breakpoints after its
    /// current position.
    fn has_unreported_breakpoint(&self) -> bool {
        let current = self.session.machine().current_hart();
        let is_reportable = self.locked_hart().is_none_or(|locked| locked == current);
        is_reportable && self.reported_icount != Some(self.session.icount()) && self.is_at_breakpoint(current)
    }

    fn is_at_breakpoint(&self, hart: usize) -> bool {
        let hart = self.session.machine().hart_at(hart);
        hart.is_some_and(|hart| self.session.points.breakpoints.contains(&hart.pc))
    }
}

impl MultiThreadBase for Debuggee {
    fn read_registers(&mut self, registers: &mut HartRegisters, tid: Tid) -> TargetResult<(), Self> {
        *registers =
            HartRegisters::from_hart(self.session.machine(), hart(tid)).ok_or(TargetError::Errno(ESRCH))?;
        Ok(())
    }

    fn write_registers(&mut self, _: &HartRegisters, _: Tid) -> TargetResult<(), Self> {
        self.refuse("registers")
    }

    /// Reads memory through the given thread's hart, because each hart may have its own page tables.
    fn read_addrs(&mut self, address: u64, out: &mut [u8], tid: Tid) -> TargetResult<usize, Self> {
        self.read_memory(hart(tid), address, out)
    }

    fn write_addrs(&mut self, address: u64, bytes: &[u8], _: Tid) -> TargetResult<(), Self> {
        SingleThreadBase::write_addrs(self, address, bytes)
    }

    fn list_active_threads(&mut self, thread_is_active: &mut dyn FnMut(Tid)) -> Result<(), SessionError> {
        (0..self.session.machine().hart_count()).for_each(|hart| thread_is_active(thread(hart)));
        Ok(())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }
}

impl MultiThreadResume for Debuggee {
    fn resume(&mut self) -> Result<(), SessionError> {
        Ok(())
    }

    fn clear_resume_actions(&mut self) -> Result<(), SessionError> {
        self.action = ResumeAction::Continue;
        self.continued_hart = None;
        self.is_scheduler_locked = false;
        Ok(())
    }

    fn set_resume_action_continue(&mut self, tid: Tid, _: Option<Signal>) -> Result<(), SessionError> {
        self.continued_hart = Some(hart(tid));
        Ok(())
    }

    fn support_single_step(&mut self) -> Option<MultiThreadSingleStepOps<'_, Self>> {
        Some(self)
    }

    fn support_reverse_step(&mut self) -> Option<ReverseStepOps<'_, Tid, Self>> {
        Some(self)
    }

    fn support_reverse_cont(&mut self) -> Option<ReverseContOps<'_, Tid, Self>> {
        Some(self)
    }

    fn support_scheduler_locking(&mut self) -> Option<MultiThreadSchedulerLockingOps<'_, Self>> {
        Some(self)
    }
}

impl MultiThreadSingleStep for Debuggee {
    fn set_resume_action_step(&mut self, tid: Tid, _: Option<Signal>) -> Result<(), SessionError> {
        self.action = ResumeAction::Step(hart(tid));
        Ok(())
    }
}

/// gdb requests scheduler locking to step over a breakpoint, and when the user sets `scheduler-locking`.
///
/// A replay cannot hold the other harts back, so their stops are suppressed instead. gdb aborts with an
/// internal error if another thread stops while it is stepping one thread.
impl MultiThreadSchedulerLocking for Debuggee {
    fn set_resume_action_scheduler_lock(&mut self) -> Result<(), SessionError> {
        self.is_scheduler_locked = true;
        Ok(())
    }
}

/// Steps back one instruction, whichever hart executed it, because gdb's request does not specify a thread.
impl ReverseStep<Tid> for Debuggee {
    fn reverse_step(&mut self, _: Tid) -> Result<(), SessionError> {
        self.action = ResumeAction::ReverseStep;
        Ok(())
    }
}

impl ReverseCont<Tid> for Debuggee {
    fn reverse_cont(&mut self) -> Result<(), SessionError> {
        self.action = ResumeAction::ReverseContinue;
        Ok(())
    }
}
