//! Runs two replays of one log in lockstep, to find the first icount at which their states differ and to
//! report the differences.

mod effect;

pub use effect::first_effect;

use crate::emulator::{Emulator, Step};
use crate::machine::debug_hook::{DebugHook, Search};
use crate::machine::hart::Hart;
use crate::machine::isa::disasm::{float_register_name, register_name};
use crate::machine::observe::RegisterTrace;
use crate::replayer::ReplayEnd;
use crate::role;
use crate::schedule::advance;
use heddle_proto::Role;
use heddle_proto::verdict::{Finding, Masked};

/// The number of instructions between two comparisons in each pass of the search, from coarse to fine. Each
/// pass restarts both replays, and begins comparing at the last icount at which the previous pass found them
/// equal.
const STRIDES: [u64; 3] = [1 << 20, 1 << 12, 1];
/// The number of instructions between two comparisons in each pass, if the registers are also checksummed
/// before every instruction.
const TRACED_STRIDES: [u64; 2] = [1 << 16, 1];
/// Controls how often two differing states are compared, to find where they become equal again. For the first
/// 1024 instructions after the difference appears, they are compared after every instruction. After that,
/// they are compared only when the icount is a multiple of 1024. The reported end of a temporary difference
/// may therefore be later than its true end.
const MASK_COMPARE_INTERVAL: u64 = 1024;

/// Two replays of the same log, on different emulator builds or with different files.
pub struct Pair {
    /// The replay on the emulator version that made the recording.
    pub a: Emulator,
    /// The replay on the candidate, the emulator version under test.
    pub b: Emulator,
}

impl Pair {
    fn icount(&self) -> u64 {
        self.a.machine().icount()
    }

    /// Runs both replays to icount `until`. Returns false if either one has ended.
    fn advance(&mut self, until: u64) -> bool {
        let a = advance(&mut self.a, until);
        let b = advance(&mut self.b, until);
        a && b
    }

    /// Returns the pc and disassembly of the instruction that `a` executes next. First lets `a` handle the
    /// log's events, switch harts and take a pending interrupt, as a debugger does when it stops here.
    fn next_instruction(&mut self) -> (u64, String) {
        let a = &mut self.a;
        let icount = a.machine.icount();
        a.machine.attach(DebugHook::new(Search::Immediate, vec![], vec![], None));
        while !a.has_ended() && a.machine.icount() == icount && !a.machine.is_stopped_by_debugger() {
            if role::enter(Role::Vcpu, || a.replay_vcpu(1)) == Step::Wait {
                role::enter(Role::Iothread, || a.replay_iothread());
            }
        }
        a.machine.detach::<DebugHook>();
        let pc = a.machine.hart().pc;
        (pc, a.machine.instruction_at(pc))
    }

    /// Makes both machines checksum their registers before every instruction from now on.
    fn trace(&mut self) {
        self.a.machine_mut().attach(RegisterTrace::default());
        self.b.machine_mut().attach(RegisterTrace::default());
    }

    fn is_traced(&self) -> bool {
        self.a.machine().observer::<RegisterTrace>().is_some()
    }

    fn registers_equal(&self) -> bool {
        let a = self.a.machine();
        let b = self.b.machine();
        let traces_equal = a.observer::<RegisterTrace>() == b.observer::<RegisterTrace>();
        let same_hart = a.current_hart() == b.current_hart();
        let a = a.hart();
        let b = b.hart();
        let floats_equal = a.f == b.f && a.fcsr == b.fcsr;
        traces_equal
            && same_hart
            && floats_equal
            && a.x[..32] == b.x[..32]
            && a.pc == b.pc
            && a.mode == b.mode
    }

    fn is_equal(&mut self) -> bool {
        self.a.has_ended() == self.b.has_ended()
            && self.registers_equal()
            && self.a.digest() == self.b.digest()
    }

    /// Lists the current differences: first registers with both values, then memory pages and devices.
    fn differences(&mut self) -> Vec<String> {
        let harts = [self.a.machine().current_hart(), self.b.machine().current_hart()];
        let mut out = match harts {
            [a, b] if a != b => vec![format!("whose turn it is (hart {a} / hart {b})")],
            _ => register_differences(self.a.machine().hart(), self.b.machine().hart()),
        };
        self.a.digest();
        self.b.digest();
        let machines = [self.a.machine(), self.b.machine()];
        let controls = [&self.a.control, &self.b.control];
        out.extend(self.a.state_tree().differences(self.b.state_tree(), machines, controls));
        out
    }
}

/// Lists the registers that differ, each with both values.
fn register_differences(a: &Hart, b: &Hart) -> Vec<String> {
    let mut out: Vec<String> = (1..32)
        .filter(|n| a.x[*n] != b.x[*n])
        .map(|n| format!("{} ({:#x} / {:#x})", register_name(n), a.x[n], b.x[n]))
        .collect();
    let floats = (0..32).filter(|n| a.f[*n] != b.f[*n]);
    out.extend(floats.map(|n| format!("{} ({:#x} / {:#x})", float_register_name(n), a.f[n], b.f[n])));
    if a.pc != b.pc {
        out.push(format!("pc ({:#x} / {:#x})", a.pc, b.pc));
    }
    out
}

/// Finds the first difference between icounts `from` and `to`. Returns the difference, if any, and the number
/// of instructions replayed.
///
/// With `every_instruction`, the registers are compared after each instruction, which also finds a difference
/// that disappears again before `to`. The search switches to that mode by itself if a replay diverged from
/// the log although the states were equal at every comparison.
pub fn first_difference(
    mut make: impl FnMut() -> Result<Pair, String>,
    from: u64,
    to: u64,
    every_instruction: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(Option<Finding>, u64), String> {
    let mut replayed = 0;
    let mut equal_at = from;
    let strides = if every_instruction { &TRACED_STRIDES[..] } else { &STRIDES[..] };
    for stride in strides {
        let mut pair = make()?;
        let start = pair.icount();
        pair.advance(equal_at);
        if every_instruction && *stride > 1 {
            pair.trace();
        }
        let found = scan(&mut pair, to, *stride, &mut equal_at, is_cancelled)?;
        replayed += 2 * (pair.icount() - start);
        match found {
            None => return Ok((None, replayed)),
            Some((pc, instruction)) if *stride == 1 => {
                let differs = pair.differences();
                let mut finding = describe(&mut pair, pc, instruction, differs);
                if !every_instruction && finding.differs.is_empty() {
                    let (found, more) = first_difference(make, from, to, true, is_cancelled)?;
                    replayed += more;
                    let finding = found.unwrap_or(finding);
                    return Ok((Some(Finding { replayed_instructions: replayed, ..finding }), replayed));
                }
                if every_instruction {
                    let before = pair.icount();
                    finding.masked = follow_mask(&mut pair, to, finding.icount, is_cancelled)?;
                    replayed += 2 * (pair.icount() - before);
                }
                finding.replayed_instructions = replayed;
                return Ok((Some(finding), replayed));
            }
            Some(_) => {}
        }
    }
    Ok((None, replayed))
}

/// Compares the replays every `stride` instructions, and advances `equal_at` while they are equal. At the
/// first difference, returns the pc and disassembly of the preceding instruction, which are known only if
/// `stride` is 1.
fn scan(
    pair: &mut Pair,
    to: u64,
    stride: u64,
    equal_at: &mut u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Option<(u64, String)>, String> {
    let mut steps = 0u64;
    while pair.icount() < to {
        steps += 1;
        if (stride > 1 || steps % 4096 == 0) && is_cancelled() {
            return Err("cancelled".into());
        }
        let executed = if stride == 1 { pair.next_instruction() } else { Default::default() };
        let next = (*equal_at + stride).min(to);
        let both_ran = pair.advance(next);
        let registers_suffice = (stride == 1 || pair.is_traced()) && both_ran;
        let is_equal = if registers_suffice { pair.registers_equal() } else { pair.is_equal() };
        if !is_equal {
            return Ok(Some(executed));
        }
        *equal_at = next;
        if !both_ran {
            break;
        }
    }
    // Comparing only registers misses a difference in memory, so compare the whole state at the end.
    Ok((stride == 1 && !pair.is_equal()).then(|| (pair.a.machine().hart().pc, String::new())))
}

fn describe(pair: &mut Pair, pc: u64, instruction: String, differs: Vec<String>) -> Finding {
    let diverged = pair.b.replayer().and_then(|replayer| match replayer.outcome() {
        Some(ReplayEnd::Diverged(divergence)) => Some(divergence.kind.to_string()),
        _ => None,
    });
    let position = pair.b.position();
    Finding {
        icount: position.icount.min(pair.icount()),
        event: pair.a.position().event,
        pc,
        hart: pair.a.machine().hart_for_report(),
        instruction,
        differs,
        kind: diverged.unwrap_or_else(|| "state".into()),
        inputs: vec![],
        masked: None,
        replayed_instructions: 0,
    }
}

/// Continues both replays until their states are equal again, and returns the icount range in which they
/// differed.
fn follow_mask(
    pair: &mut Pair,
    to: u64,
    from: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Option<Masked>, String> {
    while pair.icount() < to {
        let next = pair.icount() + 1;
        if next % 4096 == 0 && is_cancelled() {
            return Err("cancelled".into());
        }
        let both_ran = pair.advance(next);
        let should_compare =
            next - from < MASK_COMPARE_INTERVAL || next % MASK_COMPARE_INTERVAL == 0 || next == to;
        if should_compare && pair.is_equal() {
            return Ok(Some(Masked { from, to: pair.icount() }));
        }
        if !both_ran {
            return Ok(None);
        }
    }
    Ok(None)
}
