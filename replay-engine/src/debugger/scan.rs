//! Replays at the speed of native code, to find the parts of a recording in which the debug hook may stop.

use crate::emulator::{Emulator, Step};
use crate::machine::debug_hook::HitFilter;
use crate::role;
use heddle_proto::Role;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

/// Replays to the end of `icounts` in steps that end at multiples of `step`. Returns the end of the last step within
/// `icounts` that may contain a hit. The result is meaningless once `is_cancelled` is set.
pub(super) fn last_candidate(
    mut emulator: Emulator,
    filter: HitFilter,
    icounts: Range<u64>,
    step: u64,
    is_cancelled: &AtomicBool,
) -> Option<u64> {
    emulator.machine_mut().attach(filter);
    let mut last = None;
    while emulator.machine().icount() < icounts.end
        && !emulator.has_ended()
        && !is_cancelled.load(Ordering::Relaxed)
    {
        let next = next_multiple(emulator.machine().icount(), step).min(icounts.end);
        drive(&mut emulator, next);
        let has_passed = emulator.machine_mut().update_observer(|filter: &mut HitFilter, _| filter.reset());
        if has_passed == Some(true) && next > icounts.start {
            last = Some(next);
        }
    }
    last
}

/// Returns the first multiple of `step` after `icount`.
pub(super) fn next_multiple(icount: u64, step: u64) -> u64 {
    (icount / step + 1).saturating_mul(step)
}

/// Replays until icount `to`, or until a breakpoint or watchpoint stops the vCPU, and discards the guest's output. The
/// calling thread alternates between the vCPU and iothread steps. Stopping does not affect the execution, so `to` may
/// be as little as one instruction ahead.
pub(super) fn drive(emulator: &mut Emulator, to: u64) {
    while !emulator.has_ended()
        && emulator.machine().icount() < to
        && !emulator.machine().is_stopped_by_debugger()
    {
        let run = to - emulator.machine().icount();
        let step = role::enter(Role::Vcpu, || emulator.replay_vcpu(run));
        if step == Step::Wait {
            role::enter(Role::Iothread, || emulator.replay_iothread());
        }
    }
    let machine = emulator.machine_mut();
    machine.take_console();
    machine.take_submitted();
    machine.take_frames();
}
