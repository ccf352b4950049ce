//! Describes the hits that the built-in machine's observers collect.

use crate::observe::hits::{HitLog, Kind, RawHit};
use heddle_replay_engine::machine::Machine;

pub(super) type HitWriter = Box<dyn FnMut(&[u8]) + Send>;
pub(super) type Hits = HitLog<HitWriter>;

/// Returns a hit at the machine's next instruction.
pub(super) fn hit_at(machine: &Machine, kind: Kind) -> RawHit {
    RawHit::new(kind, machine.icount(), machine.current_hart() as u8, machine.hart().pc)
}
