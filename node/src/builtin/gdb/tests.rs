//! Tests which stops are reported to gdb on a machine with several harts, with and without scheduler locking.

use super::target::threads::thread;
use super::target::{Debuggee, ResumeAction};
use gdbstub::common::Signal;
use gdbstub::stub::MultiThreadStopReason as Reason;
use gdbstub::target::ext::base::multithread::{
    MultiThreadResume, MultiThreadSchedulerLocking, MultiThreadSingleStep,
};
use gdbstub::target::ext::breakpoints::{HwBreakpoint, HwWatchpoint, SwBreakpoint, WatchKind};
use heddle_proto::manifest::{Positions, Sleep};
use heddle_proto::{Event, Hash, Position};
use heddle_replay_engine::debugger::{Origin, Session};
use heddle_replay_engine::machine::hart::Hart;
use heddle_replay_engine::machine::ram::Ram;
use heddle_replay_engine::machine::{Machine, RAM_BASE};
use heddle_replay_engine::page_tree::BlockSource;
use heddle_replay_engine::{AsyncQueue, Build, Emulator, LogEnd, Replayer, schedule};

const HARTS: usize = 3;
const PAUSE: u64 = RAM_BASE + 4;
const LOAD: u64 = RAM_BASE + 8;
const ADD: u64 = RAM_BASE + 0xc;
/// The word that all harts load.
const WORD: u64 = RAM_BASE + 0x1000;

/// A program for three harts, each of which runs four instructions per time slice. The table shows the icount
/// of each instruction:
///
/// ```text
/// hart 0  0 csrr  1 pause                   6 load  7 add  8 bne  9 pause
/// hart 1  2 csrr  3 pause                  10 load 11 add 12 bne 13 pause
/// hart 2  4 csrr  5 pause                  14 load 15 add 16 bne 17 pause  and so on
/// ```
const CODE: [u32; 8] = [
    0xf140_2573, //  0  csrr a0, mhartid
    0x0100_000f, //  4  pause
    0x0004_2383, //  8  lw t2, 0(s0)
    0x0012_8293, //  c  addi t0, t0, 1
    0xfe92_9ae3, // 10  bne t0, s1, 0x4
    0x0005_1063, // 14  bnez a0, 0x14
    0x0129_a023, // 18  sw s2, 0(s3)
    0x0000_006f, // 1c  j 0x1c
];

fn machine() -> Machine {
    let mut ram = Ram::new(1 << 20);
    let bytes: Vec<u8> = CODE.iter().flat_map(|word| word.to_le_bytes()).collect();
    ram.write(0, &bytes).unwrap();
    let hart = || {
        let mut hart = Hart::new(RAM_BASE);
        // s0 is the address to load, s1 the iteration count, s2 the power-off value, and s3 the address to
        // write it to.
        for (register, value) in [(8, WORD), (9, 50), (18, 0x5555), (19, 0x10_0000)] {
            hart.x[register] = value;
        }
        hart
    };
    let mut machine = Machine::new(ram, hart(), 3, vec![]);
    (1..HARTS).for_each(|_| machine.add_hart(hart()));
    machine
}

fn positions() -> Positions {
    Positions { check_every: 10_000, digest_every: 50_000, snapshot_every: 0, snapshots_at: vec![] }
}

/// A recording in memory, without snapshots.
struct Recorded(Vec<Event>);

impl BlockSource for Recorded {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        Err(format!("cannot read {} blocks: the test recording has none", hashes.len()))
    }
}

impl Origin for Recorded {
    fn emulator(&mut self, from: Position) -> Result<Emulator, String> {
        let events = self.0[from.event as usize..].to_vec();
        let replayer = Replayer::new(Box::new(events.into_iter()), from, LogEnd::Complete);
        Ok(Emulator::replay(machine(), replayer, positions(), Sleep::On, Build::default()))
    }

    fn snapshots(&self) -> Vec<(Position, Hash)> {
        vec![]
    }
}

/// Records the test program and returns a debuggee at icount `at`.
fn debuggee(at: u64) -> Debuggee {
    let queue = AsyncQueue::default();
    let mut emulator = Emulator::record(machine(), positions(), Sleep::On, queue.clone());
    let events = schedule::record(&mut emulator, &queue, 1, vec![], 1_000_000);
    assert!(emulator.has_ended(), "the guest did not end");
    let mut session = Session::new(Box::new(Recorded(events))).unwrap();
    session.goto(at).unwrap();
    session.settle();
    Debuggee::new(session)
}

impl Debuggee {
    fn set_breakpoint(&mut self, address: u64) {
        assert!(self.add_sw_breakpoint(address, 4).is_ok());
    }

    fn clear_breakpoint(&mut self, address: u64) {
        assert!(self.remove_sw_breakpoint(address, 4).is_ok());
    }

    /// Resumes execution and returns the icount and the reason of the next stop.
    fn next_stop(&mut self) -> (u64, Reason<u64>) {
        let reason = self.run_action(&mut |_| false).unwrap().unwrap();
        (self.session.icount(), reason)
    }

    /// Continues all threads, like the packet `vCont;c`.
    fn continue_all(&mut self) -> (u64, Reason<u64>) {
        self.clear_resume_actions().unwrap();
        self.next_stop()
    }

    /// Continues one thread with scheduler locking, like the packet `vCont;c:THREAD`.
    fn continue_locked(&mut self, hart: usize) -> (u64, Reason<u64>) {
        self.clear_resume_actions().unwrap();
        self.set_resume_action_continue(thread(hart), None).unwrap();
        self.set_resume_action_scheduler_lock().unwrap();
        self.next_stop()
    }

    /// Steps one thread, like the packet `vCont;s:THREAD`. Without scheduler locking, the packet also has
    /// `;c`.
    fn step_thread(&mut self, hart: usize, is_locked: bool) -> (u64, Reason<u64>) {
        self.clear_resume_actions().unwrap();
        self.set_resume_action_step(thread(hart), None).unwrap();
        if is_locked {
            self.set_resume_action_scheduler_lock().unwrap();
        }
        self.next_stop()
    }
}

/// Returns the stop reason for a software breakpoint on `hart`.
fn at_breakpoint(hart: usize) -> Reason<u64> {
    Reason::SwBreak(thread(hart))
}

/// Returns the stop reason that gdb receives when `hart` is about to load the watched word.
fn at_load(hart: usize) -> Reason<u64> {
    Reason::Watch { tid: thread(hart), kind: WatchKind::Read, addr: WORD }
}

fn step_finished(hart: usize) -> Reason<u64> {
    Reason::SignalWithThread { tid: thread(hart), signal: Signal::SIGTRAP }
}

#[test]
fn stepping_over_breakpoint_skips_no_breakpoint_of_other_harts() {
    let mut debuggee = debuggee(0);
    debuggee.set_breakpoint(PAUSE);
    // The breakpoint must be hit at every `pause` instruction, in execution order.
    for (n, icount) in [1, 3, 5, 9, 13, 17, 21].into_iter().enumerate() {
        let hart = n % HARTS;
        assert_eq!(debuggee.continue_all(), (icount, at_breakpoint(hart)));
        // Step over the breakpoint as gdb does: remove it, and set another at the next instruction.
        debuggee.clear_breakpoint(PAUSE);
        debuggee.set_breakpoint(LOAD);
        assert_eq!(debuggee.continue_locked(hart), (icount + 1, at_breakpoint(hart)));
        debuggee.clear_breakpoint(LOAD);
        debuggee.set_breakpoint(PAUSE);
    }
}

#[test]
fn pending_breakpoint_is_reported_on_next_resume() {
    let mut debuggee = debuggee(9);
    debuggee.set_breakpoint(LOAD);
    // After its `pause`, hart 0 is at the breakpoint. Hart 1 runs next and is at the breakpoint too.
    assert_eq!(debuggee.step_thread(0, true), (10, step_finished(0)));
    assert_eq!(debuggee.continue_all(), (10, at_breakpoint(1)));
    assert_eq!(debuggee.continue_all(), (14, at_breakpoint(2)));
    assert!(debuggee.remove_sw_breakpoint(LOAD, 4).is_ok());
    assert!(debuggee.add_hw_breakpoint(LOAD, 4).is_ok());
    assert_eq!(debuggee.continue_all(), (18, Reason::HwBreak(thread(0))));
}

#[test]
fn scheduler_locking_hides_stops_of_other_harts() {
    let mut debuggee = debuggee(6);
    assert!(debuggee.add_hw_watchpoint(WORD, 4, WatchKind::Read).is_ok());
    debuggee.set_breakpoint(ADD);
    // Only hart 2's load is reported. The earlier loads and breakpoints of harts 0 and 1 are not.
    assert_eq!(debuggee.continue_locked(2), (14, at_load(2)));
    assert_eq!(debuggee.step_thread(2, true), (14, at_load(2)));
    assert!(debuggee.remove_hw_watchpoint(WORD, 4, WatchKind::Read).is_ok());
    assert_eq!(debuggee.continue_locked(2), (15, at_breakpoint(2)));
    // Without scheduler locking, stops of all harts are reported again.
    assert!(debuggee.add_hw_watchpoint(WORD, 4, WatchKind::Read).is_ok());
    assert_eq!(debuggee.continue_all(), (18, at_load(0)));
    // With no breakpoints or watchpoints, the replay runs to the end of the log, which is reported for the
    // locked hart.
    debuggee.clear_stop_points();
    let (_, reason) = debuggee.continue_locked(2);
    assert!(matches!(reason, Reason::ReplayLog { tid: Some(tid), .. } if tid == thread(2)), "{reason:?}");
}

#[test]
fn unlocked_step_reports_breakpoints_of_other_harts() {
    let mut debuggee = debuggee(6);
    debuggee.set_breakpoint(ADD);
    assert_eq!(debuggee.step_thread(2, false), (7, at_breakpoint(0)));
    assert_eq!(debuggee.step_thread(2, false), (11, at_breakpoint(1)));
    assert_eq!(debuggee.step_thread(2, false), (15, step_finished(2)));
    // With scheduler locking, the other harts' breakpoints do not interrupt the step.
    let mut debuggee = self::debuggee(6);
    debuggee.set_breakpoint(ADD);
    assert_eq!(debuggee.step_thread(2, true), (15, step_finished(2)));
    // Reverse execution ignores scheduler locking.
    debuggee.action = ResumeAction::ReverseContinue;
    assert_eq!(debuggee.next_stop(), (11, at_breakpoint(1)));
}

#[test]
fn interrupt_is_reported_for_locked_hart() {
    for (is_locked, hart) in [(false, 0), (true, 2)] {
        let mut debuggee = debuggee(6);
        debuggee.clear_resume_actions().unwrap();
        if is_locked {
            debuggee.set_resume_action_continue(thread(2), None).unwrap();
            debuggee.set_resume_action_scheduler_lock().unwrap();
        }
        assert_eq!(debuggee.run_action(&mut |_| true), Ok(None));
        let interrupted = Reason::SignalWithThread { tid: thread(hart), signal: Signal::SIGINT };
        assert_eq!(debuggee.interrupted(), interrupted);
    }
}
