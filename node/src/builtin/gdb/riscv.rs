//! Describes the hart to gdb: RV64 with the F and D extensions, and the register layout of a `g` packet.

use gdbstub::arch::{Arch, Registers};
use heddle_replay_engine::debugger::registers;
use heddle_replay_engine::machine::Machine;
use heddle_replay_engine::machine::hart::Hart;
use std::sync::LazyLock;

/// The target description: the registers in `riscv64.xml`, followed by the CSRs.
static DESCRIPTION: LazyLock<String> = LazyLock::new(|| {
    let csrs =
        csrs(&Hart::new(0), 0, false).map(|(name, _)| format!("<reg name=\"{name}\" bitsize=\"64\"/>"));
    let feature = format!("<feature name=\"org.gnu.gdb.riscv.csr\">{}</feature>", String::from_iter(csrs));
    include_str!("riscv64.xml").replace("</target>", &format!("{feature}</target>"))
});

/// Returns the CSRs, except `fcsr`, which gdb expects among the floating-point registers.
fn csrs(hart: &Hart, icount: u64, is_running: bool) -> impl Iterator<Item = (&'static str, u64)> + use<> {
    registers::csrs(hart, icount, is_running).into_iter().filter(|(name, _)| *name != "fcsr")
}

/// The RV64 architecture definition for `gdbstub`.
pub(super) enum Riscv64 {}

impl Arch for Riscv64 {
    type Usize = u64;
    type Registers = HartRegisters;
    type BreakpointKind = usize;
    type RegId = ();

    fn target_description_xml() -> Option<&'static str> {
        Some(&DESCRIPTION)
    }
}

/// A hart's registers, in the order of the target description: x0..x31, pc, f0..f31, fflags, frm, fcsr, CSRs.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct HartRegisters {
    x: [u64; 32],
    pc: u64,
    f: [u64; 32],
    fcsr: u32,
    csrs: Vec<u64>,
}

impl HartRegisters {
    /// Copies the registers of the hart with this number, if it exists.
    pub(super) fn from_hart(machine: &Machine, number: usize) -> Option<HartRegisters> {
        let hart = machine.hart_at(number)?;
        let csrs =
            csrs(hart, machine.icount(), number == machine.current_hart()).map(|(_, value)| value).collect();
        Some(HartRegisters {
            x: *hart.x.first_chunk()?,
            pc: hart.pc,
            f: hart.f,
            fcsr: hart.fcsr.into(),
            csrs,
        })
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
        let bytes = bytes.chain(narrow.into_iter().flat_map(u32::to_le_bytes));
        bytes
            .chain(self.csrs.iter().flat_map(|value| value.to_le_bytes()))
            .for_each(|byte| write_byte(Some(byte)));
    }

    fn gdb_deserialize(&mut self, _: &[u8]) -> Result<(), ()> {
        // There is no need to parse the values, because the target rejects all register writes.
        Ok(())
    }
}
