//! Collects the hits of the built-in machine's observers, and lets a probe inspect the machine at each.

use super::shifts::Shifts;
use heddle_inspect::probe::Probe;
use heddle_observe::call_tree::Switch;
use heddle_observe::code_pages::PAGE;
use heddle_observe::hits::{HitLog, Kind, RawHit, number};
use heddle_observe::job::Job;
use heddle_observe::probe_messages::Arrival;
use heddle_replay_engine::machine::observe::Interest;
use heddle_replay_engine::machine::{Machine, MemoryView, RAM_BASE};
use heddle_symbols::{Architecture, Guest, NoGuest, Register, ReturnPoint};
use std::sync::{Arc, mpsc};

pub(super) type HitWriter = Box<dyn FnMut(&[u8]) + Send>;

/// The receiver of an observer's hits: the probe if there is one, and otherwise the log.
pub(super) struct Hits {
    pub(super) log: HitLog<HitWriter>,
    pub(super) probe: Option<Probe>,
    job: Arc<Job>,
    /// The way to the profiler, for the switches of tasks that the probe finds.
    switches: mpsc::Sender<Switch>,
}

/// A hart, as a probe sees it.
pub(super) struct Hart<'a> {
    machine: &'a Machine,
    view: MemoryView<'a>,
    number: u8,
}

/// Returns a hit at the machine's next instruction.
pub(super) fn hit_at(machine: &Machine, kind: Kind) -> RawHit {
    RawHit::new(kind, machine.icount(), machine.current_hart() as u8, machine.hart().pc)
}

/// Returns the breakpoints for a return address: the address itself, and those at which its call can start.
pub(super) fn around(return_address: u64) -> Vec<u64> {
    [0, 2, 4].map(|bytes| return_address.wrapping_sub(bytes)).into()
}

/// Returns the length of the instruction at `pc`, if it is mapped.
pub(super) fn instruction_bytes(memory: &MemoryView, pc: u64) -> Option<u8> {
    let mut opcode = [0];
    (memory.read(pc, &mut opcode) == 1).then_some(if opcode[0] & 3 == 3 { 4 } else { 2 })
}

impl Hart<'_> {
    pub(super) fn new(machine: &Machine, number: u8) -> Option<Hart<'_>> {
        Some(Hart { machine, view: machine.hart_view(number.into())?, number })
    }
}

impl Hits {
    pub(super) fn new(
        job: Arc<Job>,
        write: HitWriter,
        probe: Option<Probe>,
        switches: mpsc::Sender<Switch>,
    ) -> Hits {
        Hits { log: HitLog::new(job.window, write), probe, job, switches }
    }

    /// Returns the breakpoints for hits at these addresses in the symbol table, and for the calls from an earlier span.
    pub(super) fn breakpoints(&self, addresses: &[u64]) -> Interest {
        let (in_programs, others): (Vec<u64>, Vec<u64>) =
            addresses.iter().partition(|address| self.job.programs.contains(**address));
        Interest {
            breakpoints: self
                .probe
                .iter()
                .flat_map(Probe::awaited)
                .flat_map(|point| around(point.pc))
                .chain(others)
                .collect(),
            page_breakpoints: in_programs.into_iter().map(|address| (address % PAGE) as u16).collect(),
            ..Interest::default()
        }
    }

    /// Adds a hit. Returns the return address [`around`] which the probe needs calls of [`Hits::arrive`], if any.
    pub(super) fn push(&mut self, machine: &Machine, hit: RawHit) -> Option<u64> {
        let hit = RawHit {
            pc_shift: Shifts::default().get(&self.job.programs, machine, hit.cpu.into(), hit.pc),
            ..hit
        };
        let Some(probe) = &mut self.probe else {
            self.log.push(hit);
            return None;
        };
        let capture = probe.capture(&hit, &mut Hart::new(machine, hit.cpu)?);
        if let Some(switch) = probe.take_switch() {
            self.switches.send(switch).expect("the profiler lives as long as the replay");
        }
        probe.add(hit, capture).map(|point| point.pc)
    }

    /// Adds a hit at an instruction that the machine has already passed.
    pub(super) fn push_past(&mut self, hit: RawHit) {
        match &mut self.probe {
            Some(probe) => {
                let capture = probe.capture(&hit, &mut NoGuest);
                probe.add(hit, capture);
            }
            None => self.log.push(hit),
        }
    }

    /// Completes the hits whose calls return to a hart's next instruction, or are replaced by it.
    pub(super) fn arrive(&mut self, machine: &Machine, number: usize, arrival: Arrival) {
        let (Some(probe), Some(hart)) = (&mut self.probe, &mut Hart::new(machine, number as u8)) else {
            return;
        };
        let pc = hart.view.hart().pc;
        let sp = hart.view.hart().x[2];
        probe.arrive(pc, arrival, hart);
        if let Some(bytes) = instruction_bytes(&hart.view, pc) {
            probe.abandon(ReturnPoint { pc: pc.wrapping_add(bytes.into()), sp }, hart);
        }
    }

    /// Writes the log, and returns the probe.
    pub(super) fn finish(&mut self) -> Option<Probe> {
        self.log.flush();
        self.probe.take()
    }
}

impl Guest for Hart<'_> {
    fn cpu(&self) -> u8 {
        self.number
    }

    fn register(&mut self, _: Architecture, register: Register) -> Option<u64> {
        let hart = self.view.hart();
        match register {
            Register::Dwarf(number) => hart.x[..32].iter().chain(&hart.f).nth(number.into()).copied(),
            Register::System("sscratch") => Some(hart.sscratch),
            Register::System("pc") => Some(hart.pc),
            Register::System("satp") => Some(hart.satp),
            Register::System("priv") => Some(hart.mode as u64),
            Register::System(_) => None,
        }
    }

    fn physical(&mut self, address: u64, bytes: u64) -> Option<u64> {
        Some(number(self.machine.ram().slice(address.wrapping_sub(RAM_BASE), bytes as usize)?, false))
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        (self.view.read(address, out) == out.len()).then_some(())
    }
}
