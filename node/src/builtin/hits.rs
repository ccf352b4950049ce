//! Describes the hits that the built-in machine's observers collect.

use crate::observe::hits::{HitLog, Kind, RawHit};
use heddle_replay_engine::machine::Machine;

pub(super) type Hits = HitLog<Box<dyn FnMut(&[u8]) + Send>>;

/// Returns a hit at the machine's next instruction.
pub(super) fn hit_at(machine: &Machine, kind: Kind) -> RawHit {
    RawHit::new(kind, machine.icount(), machine.current_hart() as u8, machine.hart().pc)
}
