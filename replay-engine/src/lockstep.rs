//! Runs two replays of one log in lockstep, to find the first icount at which their states differ and to
//! report the differences.
//!
//! The coarse passes of a search may run native code. The last pass, which names the instruction, always runs in the
//! interpreter.

mod effect;

pub use effect::first_effect;

use crate::emulator::{Emulator, Step};
use crate::machine::Execution;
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
/// The number of instructions between two comparisons in each pass, if the history of the registers is
/// compared too.
const TRACED_STRIDES: [u64; 2] = [1 << 16, 1];
/// Controls how often two differing states are compared, to find where they become equal again. For the first
/// 1024 instructions after the difference appears, they are compared after every instruction. After that,
/// they are compared only when the icount is a multiple of 1024, or of a larger power of two once the difference
/// has lasted long. The reported end of a temporary difference may therefore be later than its true end.
const MASK_COMPARE_INTERVAL: u64 = 1024;
/// The number of comparisons after which their interval doubles.
const MASK_COMPARISONS_PER_INTERVAL: u64 = 64;

/// A way to keep the history of the registers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trace {
    /// The hash of the overwritten values, which native code computes too. It also differs if only one replay
    /// overwrites a register with the value that it already has.
    Hash,
    /// A checksum of all registers before every instruction, which needs the interpreter.
    Checksums,
}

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

    /// Makes both machines keep the history of their registers from now on, so that a comparison also notices a
    /// difference that has disappeared again.
    fn trace(&mut self, trace: Trace) {
        for machine in [&mut self.a.machine, &mut self.b.machine] {
            if trace == Trace::Checksums || !machine.hash_registers() {
                machine.attach(RegisterTrace::default());
            }
        }
    }

    fn is_traced(&self) -> bool {
        self.a.machine.register_hash().is_some() || self.a.machine.observer::<RegisterTrace>().is_some()
    }

    fn use_interpreter(&mut self) {
        self.a.machine.set_execution(Execution::Interpreter);
        self.b.machine.set_execution(Execution::Interpreter);
    }

    fn registers_equal(&self) -> bool {
        let a = self.a.machine();
        let b = self.b.machine();
        let are_equal = |(a, b): (&Hart, &Hart)| {
            a.x[..32] == b.x[..32] && a.f == b.f && a.fcsr == b.fcsr && a.pc == b.pc && a.mode == b.mode
        };
        a.register_hash() == b.register_hash()
            && a.observer::<RegisterTrace>() == b.observer::<RegisterTrace>()
            && a.current_hart() == b.current_hart()
            && a.all_harts().zip(b.all_harts()).all(are_equal)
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
/// With `every_instruction`, the history of the registers is compared too, which also finds a difference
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
        if *stride == 1 {
            pair.use_interpreter();
        } else if every_instruction {
            pair.trace(Trace::Hash);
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
        contents: Some(pair.b.digest()),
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
        if is_cancelled() {
            return Err("cancelled".into());
        }
        let next = pair.icount() + 1;
        let interval = match next - from {
            ..MASK_COMPARE_INTERVAL => 1,
            lasted => MASK_COMPARE_INTERVAL.max((lasted / MASK_COMPARISONS_PER_INTERVAL).next_power_of_two()),
        };
        let both_ran = pair.advance(next.next_multiple_of(interval).min(to));
        if pair.is_equal() {
            return Ok(Some(Masked { from, to: pair.icount() }));
        }
        if !both_ran {
            return Ok(None);
        }
    }
    Ok(None)
}
