//! Passes the accesses and traps of the built-in machine to the race detector.

use super::hits::{HitWriter, Hits, hit_at};
use heddle_observe::hits::Kind;
use heddle_observe::operands::{self, Operand};
use heddle_observe::races::{Access, Continuation, RaceDetector};
use heddle_replay_engine::machine::hart::{Trap, status};
use heddle_replay_engine::machine::observe::{
    AccessKind, BlockExit, ExecutedBlock, Interest, MemoryAccess, Observer, Watch,
};
use heddle_replay_engine::machine::{Machine, RAM_BASE};

const MRET: u32 = 0x3020_0073;
const WFI: [u8; 4] = 0x1050_0073_u32.to_le_bytes();

/// An observer that lists races and interruptions.
pub(super) struct RaceFinder {
    detector: RaceDetector<HitWriter>,
    /// The icount at the end of the last reported block, which is where another hart may have started to run.
    icount: u64,
    /// Each hart's interrupt mask at its last access since a trap or a return. An observer cannot see the change itself.
    masks: Vec<Option<(u64, u64)>>,
}

impl RaceFinder {
    pub(super) fn new(machine: &Machine, hits: Hits) -> RaceFinder {
        let masks = vec![None; machine.all_harts().count()];
        RaceFinder { detector: RaceDetector::new(hits.log), icount: machine.icount(), masks }
    }

    pub(super) fn finish(&mut self) {
        self.detector.finish();
    }

    /// Tells the detector about a switch of harts, and about a change of the interrupt mask.
    fn follow(&mut self, machine: &Machine) {
        self.detector.run_on(machine.current_hart() as u8, self.icount);
        let mask = interrupt_mask(machine);
        if self.masks[machine.current_hart()].replace(mask).is_some_and(|earlier| earlier != mask) {
            self.detector.synchronize(machine.icount());
        }
    }
}

impl Observer for RaceFinder {
    fn interest(&self) -> Interest {
        let all = Watch { address: 0, bytes: u64::MAX, is_physical: false, kind: AccessKind::Any };
        Interest { blocks: true, watches: vec![all], ..Interest::default() }
    }

    fn blocks(&mut self, machine: &Machine, icount: u64, blocks: &[ExecutedBlock]) {
        self.detector.run_on(machine.current_hart() as u8, icount);
        self.icount = icount + blocks.iter().map(|block| u64::from(block.instructions)).sum::<u64>();
        // The interpreter reports a return from a handler while the pc is still at that instruction.
        if blocks.last().is_some_and(|block| block.exit == BlockExit::TrapReturn) {
            let hart = machine.hart();
            let to = if machine.current_instruction() == Some(MRET) { hart.mepc } else { hart.sepc };
            self.detector.leave_handler(to, false, self.icount);
            self.masks[machine.current_hart()] = Some(interrupt_mask(machine));
        }
    }

    fn access(&mut self, machine: &Machine, access: &MemoryAccess) {
        self.follow(machine);
        let operand = machine.current_instruction().map_or(Operand::Unknown, operands::riscv);
        if operand == Operand::Synchronizes {
            self.detector.synchronize(machine.icount());
        } else if self.detector.admit(operand, access.virtual_address) {
            self.detector.access(Access {
                icount: machine.icount(),
                pc: machine.hart().pc,
                address: access.virtual_address,
                location: access.physical_address,
                value: Some(access.value),
                bytes: access.bytes as u8,
                is_write: access.is_store,
                is_device: access.physical_address < RAM_BASE,
            });
        }
    }

    fn trap(&mut self, machine: &Machine, trap: Trap) {
        self.follow(machine);
        let hit = hit_at(machine, if trap.cause >> 63 == 1 { Kind::Interrupt } else { Kind::Exception });
        let mut previous = [0; 4];
        machine.peek(hit.pc.wrapping_sub(4), &mut previous);
        if previous == WFI {
            self.detector.synchronize(hit.icount);
        }
        // The handler of an exception may skip the instruction.
        let skipped = if hit.kind == Kind::Interrupt { 0 } else { 4 };
        let continuation = Continuation::at([hit.pc, hit.pc.wrapping_add(skipped)]);
        self.detector.enter_handler(hit, self.icount, continuation);
        self.masks[machine.current_hart()] = None;
    }
}

fn interrupt_mask(machine: &Machine) -> (u64, u64) {
    (machine.hart().status() & (status::SIE | status::MIE), machine.hart().mie)
}
