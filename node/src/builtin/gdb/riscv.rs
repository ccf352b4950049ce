//! Describes the hart to gdb: RV64 with the F and D extensions, and the register layout of a `g` packet.

use gdbstub::arch::{Arch, Registers};
use heddle_replay_engine::machine::hart::Hart;

/// The RV64 architecture definition for `gdbstub`.
pub(super) enum Riscv64 {}

impl Arch for Riscv64 {
    type Usize = u64;
    type Registers = HartRegisters;
    type BreakpointKind = usize;
    type RegId = ();

    fn target_description_xml() -> Option<&'static str> {
        Some(include_str!("riscv64.xml"))
    }
}

/// A hart's registers, in the order of the target description: x0..x31, pc, f0..f31, fflags, frm, fcsr.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct HartRegisters {
    x: [u64; 32],
    pc: u64,
    f: [u64; 32],
    fcsr: u32,
}

impl HartRegisters {
    /// Copies the registers of `hart`.
    pub(super) fn from_hart(hart: &Hart) -> HartRegisters {
        let mut registers =
            HartRegisters { pc: hart.pc, f: hart.f, fcsr: u32::from(hart.fcsr), ..HartRegisters::default() };
        registers.x.copy_from_slice(&hart.x[..32]);
        registers
    }
}

impl Registers for HartRegisters {
    type ProgramCounter = u64;

    fn pc(&self) -> u64 {
        self.pc
    }

    fn gdb_serialize(&self, mut write_byte: impl FnMut(Option<u8>)) {
        let wide = self.x.iter().chain([&self.pc]).chain(&self.f);
        let narrow = [self.fcsr & 0x1f, self.fcsr >> 5, self.fcsr];
        let bytes = wide.flat_map(|value| value.to_le_bytes());
        bytes.chain(narrow.into_iter().flat_map(u32::to_le_bytes)).for_each(|byte| write_byte(Some(byte)));
    }

    fn gdb_deserialize(&mut self, _: &[u8]) -> Result<(), ()> {
        // There is no need to parse the values, because the target rejects all register writes.
        Ok(())
    }
}
