//! The facts about a guest's CPU and emulator on which answers depend.

use heddle_observe::instructions::InstructionSet;
use heddle_symbols::Architecture;

/// The remedy for a QEMU that lacks symbols.
pub const SYMBOLS_REMEDY: &str =
    "configure QEMU with --enable-modules, or neither strip it nor use --enable-lto";

/// The CPU of a guest, and the limits of its emulator.
#[derive(Clone, Debug)]
pub struct Board {
    /// Whether the emulator is QEMU.
    pub is_qemu: bool,
    /// The architecture as QEMU names it, if it is known.
    pub target: Option<String>,
    /// The architecture, if Heddle can read its registers.
    pub architecture: Option<Architecture>,
    /// The instruction set.
    pub instruction_set: InstructionSet,
    /// Whether the CPU is a Cortex-M.
    pub is_cortex_m: bool,
    /// Whether TrustZone hides most RAM from an observer.
    pub has_trustzone: bool,
    /// Whether QEMU's observer can translate any virtual address.
    ///
    /// On RISC-V, that needs QEMU 8.1. With an older one, an address in RAM is assumed to be physical.
    pub can_translate: bool,
    /// Whether an observer lacks the values of device registers.
    pub hides_device_values: bool,
    /// Whether an observer lacks the registers inside a translated block.
    ///
    /// On Arm, floating-point registers and Linux's tasks are then unavailable too.
    pub hides_registers: bool,
}
