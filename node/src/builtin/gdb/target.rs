//! Implements gdb's target operations on a debugger session: registers, memory, breakpoints and execution
//! control.

pub(super) mod threads;

use super::riscv::{HartRegisters, Riscv64};
use gdbstub::common::{Signal, Tid};
use gdbstub::outputln;
use gdbstub::stub::MultiThreadStopReason;
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::reverse_exec::{
    ReplayLogPosition, ReverseCont, ReverseContOps, ReverseStep, ReverseStepOps,
};
use gdbstub::target::ext::base::singlethread::{
    SingleThreadBase, SingleThreadResume, SingleThreadResumeOps, SingleThreadSingleStep,
    SingleThreadSingleStepOps,
};
use gdbstub::target::ext::breakpoints::{
    Breakpoints, BreakpointsOps, HwBreakpoint, HwBreakpointOps, HwWatchpoint, HwWatchpointOps, SwBreakpoint,
    SwBreakpointOps, WatchKind,
};
use gdbstub::target::ext::monitor_cmd::{ConsoleOutput, MonitorCmd, MonitorCmdOps};
use gdbstub::target::{Target, TargetError, TargetResult};
use heddle_proto::verdict::on_hart;
use heddle_replay_engine::debugger::SessionError;
use heddle_replay_engine::debugger::{AccessKind, Hit, Progress, Session, Stop, StopPoints, Watchpoint};
use std::collections::BTreeSet;
use threads::thread;

/// The Linux error number for a thread that does not exist. gdb uses Linux's error numbers.
const ESRCH: u8 = 3;
const EFAULT: u8 = 14;
const EROFS: u8 = 30;
/// The maximum number of watchpoints. It is limited because every instruction is checked against each
/// watchpoint.
const WATCHPOINTS_MAX: usize = 64;

/// The way in which gdb has asked to resume execution.
#[derive(Clone, Copy, Debug)]
pub(super) enum ResumeAction {
    Continue,
    /// Single-step the hart with this index.
    Step(usize),
    ReverseContinue,
    ReverseStep,
}

/// A debugger session, with the breakpoints and the resume action that gdb has set.
pub(super) struct Debuggee {
    pub(super) session: Session,
    pub(super) action: ResumeAction,
    /// The hart that gdb asked to continue, if gdb specified one.
    pub(super) continued_hart: Option<usize>,
    /// Whether scheduler locking is on. If so, only stops of the continued or stepped hart are reported.
    pub(super) is_scheduler_locked: bool,
    /// The icount of the last stop reported to gdb, or `None` if that stop was not for the current hart. It
    /// prevents a breakpoint at this icount from being reported twice.
    pub(super) reported_icount: Option<u64>,
    software: BTreeSet<u64>,
    hardware: BTreeSet<u64>,
}

impl Debuggee {
    /// Creates a debuggee at the session's current position.
    pub(super) fn new(session: Session) -> Debuggee {
        let software = BTreeSet::new();
        let hardware = BTreeSet::new();
        let action = ResumeAction::Continue;
        Debuggee {
            session,
            action,
            continued_hart: None,
            is_scheduler_locked: false,
            reported_icount: None,
            software,
            hardware,
        }
    }

    /// Removes all breakpoints and watchpoints. Called when gdb disconnects.
    pub(super) fn clear_stop_points(&mut self) {
        self.software.clear();
        self.hardware.clear();
        self.session.points = StopPoints::default();
        self.reported_icount = None;
    }

    /// Performs the requested resume action and returns the stop reason, or `None` if gdb sent data before
    /// the action completed.
    pub(super) fn run_action(
        &mut self,
        is_interrupted: Progress,
    ) -> Result<Option<MultiThreadStopReason<u64>>, SessionError> {
        let here = self.session.icount();
        self.session.points.only_hart = self.locked_hart();
        let stop = match (self.action, self.locked_hart()) {
            (ResumeAction::Continue, None) => self.run_all(is_interrupted)?,
            (ResumeAction::Continue, Some(hart)) => self.run_locked(hart, is_interrupted)?,
            (ResumeAction::Step(hart), _) => self.step_hart(hart, is_interrupted)?,
            (ResumeAction::ReverseContinue, _) => self.session.run_backward(0, is_interrupted)?,
            (ResumeAction::ReverseStep, _) => {
                self.session.run_backward(here.saturating_sub(1), is_interrupted)?
            }
        };
        let hart = self.stopped_hart(stop);
        if stop != Stop::Interrupted {
            let is_current = hart == self.session.machine().current_hart();
            self.reported_icount = is_current.then(|| self.session.icount());
        }
        let log = |pos| MultiThreadStopReason::ReplayLog { tid: self.thread_id(hart), pos };
        Ok(Some(match (stop, self.action) {
            (Stop::Interrupted, _) => return Ok(None),
            (Stop::Reached, ResumeAction::ReverseContinue) => log(ReplayLogPosition::Begin),
            (Stop::Reached, ResumeAction::ReverseStep) if here == 0 => log(ReplayLogPosition::Begin),
            (Stop::Reached, _) => self.step_done(hart),
            (Stop::End, _) => log(ReplayLogPosition::End),
            (Stop::Found(Hit::Breakpoint), _) => self.breakpoint(hart),
            (Stop::Found(Hit::Watchpoint(watchpoint)), _) => MultiThreadStopReason::Watch {
                tid: thread(hart),
                kind: gdb_kind(watchpoint.kind),
                addr: watchpoint.address,
            },
        }))
    }

    /// Reads memory through a hart's address translation. Returns the number of bytes read.
    pub(super) fn read_memory(&self, hart: usize, address: u64, out: &mut [u8]) -> TargetResult<usize, Self> {
        let view = self.session.machine().hart_view(hart).ok_or(TargetError::Errno(ESRCH))?;
        match view.read(address, out) {
            0 if !out.is_empty() => Err(TargetError::Errno(EFAULT)),
            bytes => Ok(bytes),
        }
    }

    /// Returns the thread id of `hart`, or `None` if the machine has only one hart.
    fn thread_id(&self, hart: usize) -> Option<Tid> {
        self.session.machine().hart_for_report().map(|_| thread(hart))
    }

    /// Returns the stop reason for a completed step. It names the thread if the machine has several harts.
    fn step_done(&self, hart: usize) -> MultiThreadStopReason<u64> {
        match self.thread_id(hart) {
            Some(tid) => MultiThreadStopReason::SignalWithThread { tid, signal: Signal::SIGTRAP },
            None => MultiThreadStopReason::DoneStep,
        }
    }

    /// Returns the stop reason for an interrupt (Ctrl-C) from gdb.
    pub(super) fn interrupted(&self) -> MultiThreadStopReason<u64> {
        match self.thread_id(self.stopped_hart(Stop::Interrupted)) {
            Some(tid) => MultiThreadStopReason::SignalWithThread { tid, signal: Signal::SIGINT },
            None => MultiThreadStopReason::Signal(Signal::SIGINT),
        }
    }

    fn breakpoint(&self, hart: usize) -> MultiThreadStopReason<u64> {
        let pc = self.session.machine().hart_at(hart).map(|hart| hart.pc);
        if pc.is_some_and(|pc| self.hardware.contains(&pc)) {
            MultiThreadStopReason::HwBreak(thread(hart))
        } else {
            MultiThreadStopReason::SwBreak(thread(hart))
        }
    }

    fn update_breakpoints(&mut self) {
        self.session.points.breakpoints = self.software.union(&self.hardware).copied().collect();
    }

    /// Rejects a write from gdb, because the write would make the replay differ from the recording.
    pub(super) fn refuse<T>(&self, object: &str) -> TargetResult<T, Debuggee> {
        tracing::warn!(icount = self.session.icount(), "gdb cannot write to {object}: a replay is read-only");
        Err(TargetError::Errno(EROFS))
    }
}

fn gdb_kind(kind: AccessKind) -> WatchKind {
    match kind {
        AccessKind::Read => WatchKind::Read,
        AccessKind::Write => WatchKind::Write,
        AccessKind::Any => WatchKind::ReadWrite,
    }
}

fn watchpoint(address: u64, bytes: u64, kind: WatchKind) -> Watchpoint {
    let kind = match kind {
        WatchKind::Read => AccessKind::Read,
        WatchKind::Write => AccessKind::Write,
        WatchKind::ReadWrite => AccessKind::Any,
    };
    Watchpoint { address, bytes, kind }
}

impl Target for Debuggee {
    type Arch = Riscv64;
    type Error = SessionError;

    fn base_ops(&mut self) -> BaseOps<'_, Riscv64, SessionError> {
        if self.session.machine().hart_count() == 1 {
            BaseOps::SingleThread(self)
        } else {
            BaseOps::MultiThread(self)
        }
    }

    fn support_breakpoints(&mut self) -> Option<BreakpointsOps<'_, Self>> {
        Some(self)
    }

    fn support_monitor_cmd(&mut self) -> Option<MonitorCmdOps<'_, Self>> {
        Some(self)
    }
}

impl SingleThreadBase for Debuggee {
    fn read_registers(&mut self, registers: &mut HartRegisters) -> TargetResult<(), Self> {
        let machine = self.session.machine();
        *registers =
            HartRegisters::from_hart(machine, machine.current_hart()).ok_or(TargetError::NonFatal)?;
        Ok(())
    }

    fn write_registers(&mut self, _: &HartRegisters) -> TargetResult<(), Self> {
        self.refuse("registers")
    }

    fn read_addrs(&mut self, address: u64, out: &mut [u8]) -> TargetResult<usize, Self> {
        self.read_memory(self.session.machine().current_hart(), address, out)
    }

    fn write_addrs(&mut self, _: u64, bytes: &[u8]) -> TargetResult<(), Self> {
        // gdb sends an empty write to probe for binary write support.
        if bytes.is_empty() { Ok(()) } else { self.refuse("memory") }
    }

    fn support_resume(&mut self) -> Option<SingleThreadResumeOps<'_, Self>> {
        Some(self)
    }
}

/// Signals from gdb are ignored, because the log determines everything that happens in a replay.
impl SingleThreadResume for Debuggee {
    fn resume(&mut self, _: Option<Signal>) -> Result<(), SessionError> {
        self.action = ResumeAction::Continue;
        Ok(())
    }

    fn support_single_step(&mut self) -> Option<SingleThreadSingleStepOps<'_, Self>> {
        Some(self)
    }

    fn support_reverse_step(&mut self) -> Option<ReverseStepOps<'_, (), Self>> {
        Some(self)
    }

    fn support_reverse_cont(&mut self) -> Option<ReverseContOps<'_, (), Self>> {
        Some(self)
    }
}

impl SingleThreadSingleStep for Debuggee {
    fn step(&mut self, _: Option<Signal>) -> Result<(), SessionError> {
        self.action = ResumeAction::Step(0);
        Ok(())
    }
}

impl ReverseStep<()> for Debuggee {
    fn reverse_step(&mut self, _: ()) -> Result<(), SessionError> {
        self.action = ResumeAction::ReverseStep;
        Ok(())
    }
}

impl ReverseCont<()> for Debuggee {
    fn reverse_cont(&mut self) -> Result<(), SessionError> {
        self.action = ResumeAction::ReverseContinue;
        Ok(())
    }
}

impl Breakpoints for Debuggee {
    fn support_sw_breakpoint(&mut self) -> Option<SwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_breakpoint(&mut self) -> Option<HwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_watchpoint(&mut self) -> Option<HwWatchpointOps<'_, Self>> {
        Some(self)
    }
}

/// Software breakpoints do not patch guest memory. The session compares the pc with the breakpoint addresses
/// instead.
impl SwBreakpoint for Debuggee {
    fn add_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        self.software.insert(address);
        self.update_breakpoints();
        Ok(true)
    }

    fn remove_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        let was_there = self.software.remove(&address);
        self.update_breakpoints();
        Ok(was_there)
    }
}

impl HwBreakpoint for Debuggee {
    fn add_hw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        self.hardware.insert(address);
        self.update_breakpoints();
        Ok(true)
    }

    fn remove_hw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        let was_there = self.hardware.remove(&address);
        self.update_breakpoints();
        Ok(was_there)
    }
}

/// On RISC-V, gdb expects a watchpoint to stop before the access. gdb then removes the watchpoint, steps once
/// in the current direction, and reads the memory.
impl HwWatchpoint for Debuggee {
    fn add_hw_watchpoint(&mut self, address: u64, bytes: u64, kind: WatchKind) -> TargetResult<bool, Self> {
        let watchpoints = &mut self.session.points.watchpoints;
        if watchpoints.len() >= WATCHPOINTS_MAX || bytes == 0 {
            return Ok(false);
        }
        watchpoints.push(watchpoint(address, bytes, kind));
        Ok(true)
    }

    fn remove_hw_watchpoint(
        &mut self,
        address: u64,
        bytes: u64,
        kind: WatchKind,
    ) -> TargetResult<bool, Self> {
        let watchpoints = &mut self.session.points.watchpoints;
        let removed = watchpoint(address, bytes, kind);
        let at = watchpoints.iter().position(|watchpoint| *watchpoint == removed);
        Ok(at.map(|at| watchpoints.swap_remove(at)).is_some())
    }
}

impl MonitorCmd for Debuggee {
    fn handle_monitor_cmd(&mut self, command: &[u8], mut out: ConsoleOutput<'_>) -> Result<(), SessionError> {
        let position = self.session.position();
        match command {
            b"icount" => outputln!(out, "icount {}", position.icount),
            b"where" => {
                let machine = self.session.machine();
                let pc = machine.hart().pc;
                let instruction = machine.instruction_at(pc);
                outputln!(
                    out,
                    "icount {}, event {}: pc {pc:#x}{}  {instruction}",
                    position.icount,
                    position.event,
                    on_hart(machine.hart_for_report())
                );
                if let Some(ending) = self.session.ending() {
                    outputln!(out, "{ending}");
                }
            }
            _ => outputln!(
                out,
                "monitor icount: print the instruction count; monitor where: also print the event number and the current instruction"
            ),
        }
        Ok(())
    }
}
