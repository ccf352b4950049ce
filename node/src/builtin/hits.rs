//! Collects the hits of the built-in machine's observers, and lets a probe inspect the machine at each.

use crate::observe::hits::{HitLog, Kind, RawHit, Window};
use crate::probe::Probe;
use heddle_replay_engine::machine::{Machine, MemoryView};
use heddle_symbols::{Architecture, Guest, NoGuest, Register};
use std::collections::BTreeSet;

pub(super) type HitWriter = Box<dyn FnMut(&[u8]) + Send>;

/// The receiver of an observer's hits: the probe if there is one, and otherwise the log.
pub(super) struct Hits {
    pub(super) log: HitLog<HitWriter>,
    pub(super) probe: Option<Probe>,
}

/// A hart, as a probe sees it.
struct Hart<'a> {
    view: MemoryView<'a>,
    number: u8,
}

/// Returns a hit at the machine's next instruction.
pub(super) fn hit_at(machine: &Machine, kind: Kind) -> RawHit {
    RawHit::new(kind, machine.icount(), machine.current_hart() as u8, machine.hart().pc)
}

impl Hits {
    pub(super) fn new(window: Window, write: HitWriter, probe: Option<Probe>) -> Hits {
        Hits { log: HitLog::new(window, write), probe }
    }

    /// Returns the addresses of the hits, together with those at which calls from an earlier span will return.
    pub(super) fn breakpoints(&self, addresses: &[u64]) -> BTreeSet<u64> {
        self.probe
            .iter()
            .flat_map(Probe::awaited)
            .map(|point| point.pc)
            .chain(addresses.iter().copied())
            .collect()
    }

    /// Adds a hit. Returns the address at which the probe needs a call of [`Hits::arrive`], if there is one.
    pub(super) fn push(&mut self, machine: &Machine, hit: RawHit) -> Option<u64> {
        let Some(probe) = &mut self.probe else {
            self.log.push(hit);
            return None;
        };
        let capture =
            probe.capture(&hit, &mut Hart { view: machine.hart_view(hit.cpu.into())?, number: hit.cpu });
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

    /// Completes the hits whose calls return to the machine's next instruction.
    pub(super) fn arrive(&mut self, machine: &Machine) {
        if let Some(probe) = &mut self.probe {
            probe.arrive(
                machine.hart().pc,
                &mut Hart { view: machine.view(), number: machine.current_hart() as u8 },
            );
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
            Register::System("satp") => Some(hart.satp),
            Register::System("priv") => Some(hart.mode as u64),
            Register::System(_) => None,
        }
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        (self.view.read(address, out) == out.len()).then_some(())
    }
}
