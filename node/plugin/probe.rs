//! Holds the guest at each hit, and lets the node read its registers and memory with [messages](heddle_observe::probe_messages).

use crate::cpus::running;
use crate::global::Global;
use crate::qemu::{Qemu, is_cortex_m_device};
use crate::registers::Registers;
use crate::runtime::{self, Pipe};
use crate::segment::Segment;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ffi::CStr;
use heddle_observe::call_tree::Switch;
use heddle_observe::cursor::Cursor;
use heddle_observe::hits::{Kind, RawHit, Window, number};
use heddle_observe::instructions::Exit;
use heddle_observe::job::{Goal, NO_FUNCTION, SpanFacts};
use heddle_observe::probe_messages::{
    Arrival, COMMAND_BYTES, Command, Departure, PIECE_BYTES, Reason, Reply, Stop,
};

const FILTER_SLOTS: usize = 4096;

// SAFETY: only QEMU's callbacks use it.
pub static PROBE: Global<Probe> = unsafe { Global::new() };

pub struct Probe {
    qemu: Qemu,
    is_cortex_m: bool,
    registers: Registers,
    stops: Pipe,
    commands: Pipe,
    window: Window,
    wants_hits: bool,
    /// The number of the stack pointer, for each watched address and value of that register.
    watches: BTreeMap<(u64, u64), u64>,
    /// The number of watches by the low bits of their address. It is checked before every block.
    filter: Box<[u32; FILTER_SLOTS]>,
    /// The watched addresses whose calls a trap may have interrupted before the callee's first instruction.
    interrupted_calls: BTreeSet<u64>,
    /// Whether the CPU is in the middle of a translated block.
    is_inside_block: bool,
    /// The switch of tasks that the node has reported, until the profile takes it.
    pub switch: Option<Switch>,
}

/// The instruction that a CPU is about to run.
#[derive(Clone, Copy)]
pub struct Next {
    pub pc: u64,
    /// The distance to its address in the symbol table.
    pub shift: u64,
    pub function: u64,
    pub is_inside_block: bool,
}

/// Connects to the node, if it has created the pipes. Returns whether it has.
pub fn start(qemu: Qemu, window: Window, span: &SpanFacts) -> Result<bool, &'static CStr> {
    let Some(stops) = Pipe::open(c"observer-stops") else { return Ok(false) };
    let mut probe = Probe {
        registers: Registers::new(qemu.access, span.is_qemu_7)?,
        qemu,
        is_cortex_m: span.is_cortex_m,
        stops,
        commands: Pipe::open(c"observer-commands").ok_or(c"its pipe")?,
        window,
        wants_hits: true,
        watches: BTreeMap::new(),
        filter: Box::new([0; FILTER_SLOTS]),
        interrupted_calls: BTreeSet::new(),
        is_inside_block: false,
        switch: None,
    };
    probe.stop(Reason::Start, RawHit::new(Kind::Point, 0, 0, 0));
    // Only the node knows which of these an earlier span has seen interrupted.
    probe.interrupted_calls.extend(probe.watches.keys().map(|(pc, _)| pc));
    PROBE.set(probe);
    Ok(true)
}

/// Passes encoded hits to the node.
pub fn write_hits(bytes: &[u8]) {
    bytes.as_chunks().0.iter().filter_map(RawHit::decode).for_each(|hit| report(Reason::Hit, hit));
}

/// Passes a hit to the node, if there is a probe. The node applies the exact window, because an early hit may still move.
/// While it waits for a return, it needs every call, to notice that a frame has been reused.
pub fn report(reason: Reason, hit: RawHit) {
    PROBE.with(|probe| {
        let is_near_window =
            (probe.window.from.saturating_sub(1)..=probe.window.before).contains(&hit.icount);
        if (probe.wants_hits && is_near_window) || !probe.watches.is_empty() {
            probe.stop(reason, hit);
        }
    });
}

#[inline(always)]
fn slot(pc: u64) -> usize {
    pc as usize % FILTER_SLOTS
}

impl Probe {
    /// Notes that `next` is about to run after the segment `last`. Stops if a call has returned there, or if a new call
    /// may replace a watched one.
    #[inline(always)]
    pub fn arrive(&mut self, last: &Segment, cursor: &Cursor, next: Next, goal: &Goal) {
        let Next { pc, shift, function, is_inside_block } = next;
        self.is_inside_block = is_inside_block;
        // A span and a turn start with an empty segment.
        let is_resumed = cursor.exit == Exit::TrapReturn || last.sizes.is_empty();
        if !is_inside_block && self.filter[slot(pc)] > 0 {
            let arrival = match is_resumed {
                true => Arrival::Resumption(function),
                false => Arrival::of(cursor, function, last.branches_to(pc, self.qemu.instruction_set), goal),
            };
            self.check_return(pc, arrival);
        }
        if !matches!(goal, Goal::Calls(_)) {
            return;
        }
        if cursor.exit == Exit::Call && self.filter[slot(last.end.get())] > 0 {
            self.check_call(Reason::Call, last.end.get());
        } else if is_resumed && [NO_FUNCTION, pc.wrapping_add(shift)].contains(&function) {
            self.resume_call();
        }
    }

    /// Does the work of [`Probe::arrive`] after a jump within a function, unless `pc` may be watched.
    #[inline(always)]
    pub fn pass(&mut self, pc: u64, is_inside_block: bool) -> bool {
        let is_unwatched = self.filter[slot(pc)] == 0;
        if is_unwatched {
            self.is_inside_block = is_inside_block;
        }
        is_unwatched
    }

    /// Reports the last instruction of a segment that a trap has followed at `icount`, if it may matter to a watch.
    pub fn interrupt(&mut self, last: &Segment, icount: u64, goal: &Goal) {
        if self.watches.is_empty() || last.sizes.is_empty() || !matches!(goal, Goal::Calls(_)) {
            return;
        }
        let is_watched = |pc: &u64| self.register_at(*pc).is_some();
        // The instruction before a watched address is a call, even if it is not recognized as one.
        let call = Some(last.end.get()).filter(is_watched);
        let mut departures = Vec::from_iter(call.map(Departure::Call));
        if matches!(last.exit, Exit::Jump | Exit::Return) {
            departures.extend(
                last.direct_targets(self.qemu.instruction_set).filter(is_watched).map(Departure::Branch),
            );
            departures.push(Departure::from_function(last.function, last.exit, goal));
        }
        self.interrupted_calls.extend(call);
        for departure in departures {
            self.stop(
                Reason::Interruption,
                departure.into_hit(RawHit::new(Kind::Point, icount, running(), 0)),
            );
        }
    }

    /// Notes that a trap has ended where a call may lead, and stops if that call may replace a watched one.
    #[inline(never)]
    fn resume_call(&mut self) {
        let mut calls = core::mem::take(&mut self.interrupted_calls);
        calls.retain(|pc| self.register_at(*pc).is_some());
        calls.iter().for_each(|pc| self.check_call(Reason::ResumedCall, *pc));
        self.interrupted_calls = calls;
    }

    /// Returns the number of the stack pointer, if `pc` is watched.
    fn register_at(&self, pc: u64) -> Option<u64> {
        self.watches.range((pc, 0)..=(pc, u64::MAX)).next().map(|(_, register)| *register)
    }

    #[inline(never)]
    fn check_call(&mut self, reason: Reason, pc: u64) {
        let Some(register) = self.register_at(pc) else { return };
        let sp = number(self.registers.read(register), false);
        // On x86, the call has pushed a word.
        if self.watches.range((pc, sp)..=(pc, sp.saturating_add(8))).next().is_some() {
            self.stop(reason, RawHit::new(Kind::Point, 0, running(), pc));
        }
    }

    #[inline(never)]
    fn check_return(&mut self, pc: u64, arrival: Arrival) {
        let Some(register) = self.register_at(pc) else { return };
        let sp = number(self.registers.read(register), false);
        if self.watches.remove(&(pc, sp)).is_some() {
            self.filter[slot(pc)] -= 1;
            self.stop(Reason::Return, arrival.into_hit(RawHit::new(Kind::Point, 0, running(), pc)));
        }
    }

    fn stop(&mut self, reason: Reason, hit: RawHit) {
        let mut stop = Stop { reason, hit, register_bytes: 0, registers: Vec::new() };
        // QEMU stores all registers before a memory access, because that may fault.
        let is_stale = self.is_inside_block
            && !self.registers.are_exact_inside_blocks
            && matches!(hit.kind, Kind::Call | Kind::Point);
        if !matches!(reason, Reason::Start | Reason::Interruption) && !is_stale {
            stop.register_bytes = self.registers.read(0).len() as u64;
            let count = match stop.register_bytes {
                0 => 0,
                8 => 32,
                _ => 16,
            };
            stop.registers.extend((0..count).map(|register| number(self.registers.read(register), false)));
        }
        if self.stops.write(&stop.encode()).and_then(|()| self.obey()).is_none() {
            runtime::fail(b"Heddle's plugin has lost its connection to the node\n");
        }
    }

    fn obey(&mut self) -> Option<()> {
        loop {
            let found = match Command::decode(&self.commands.read::<COMMAND_BYTES>()?)? {
                Command::Resume { wants_hits } => {
                    self.wants_hits = wants_hits;
                    return Some(());
                }
                Command::Watch { pc, sp, register } => {
                    self.filter[slot(pc)] += u32::from(self.watches.insert((pc, sp), register).is_none());
                    continue;
                }
                Command::Switch(switch) => {
                    self.switch = Some(switch);
                    continue;
                }
                Command::Register(number) => Ok(self.registers.read(number)),
                Command::NamedRegister(name) => {
                    Ok(self.registers.read_named(CStr::from_bytes_until_nul(&name).ok()?))
                }
                Command::Read { address, is_virtual } => self.piece(address, is_virtual),
            };
            let reply = match found {
                Ok([]) => Vec::from([Reply::Absent as u8]),
                Ok(bytes) => [&[Reply::Found as u8], bytes].concat(),
                Err(reply) => Vec::from([reply as u8]),
            };
            self.stops.write(&reply)?;
        }
    }

    fn piece(&self, address: u64, is_virtual: bool) -> Result<&[u8], Reply> {
        if let Some(api) = self.qemu.public_api() {
            // Reading a device can change it, but only a Cortex-M's address shows whether one is there.
            let may_read = if self.is_cortex_m { !is_cortex_m_device(address) } else { is_virtual };
            return may_read.then(|| api.read(address, PIECE_BYTES)).flatten().ok_or(Reply::Absent);
        }
        let physical =
            if is_virtual { self.qemu.translate(address).ok_or(Reply::Untranslated)? } else { address };
        let host = self.qemu.host_address(physical, PIECE_BYTES).ok_or(Reply::Absent)?;
        // SAFETY: QEMU has confirmed that this many bytes of the guest's RAM or ROM are there.
        Ok(unsafe { core::slice::from_raw_parts(host as *const u8, PIECE_BYTES) })
    }
}
