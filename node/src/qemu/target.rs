//! Derives facts about a guest's CPU from QEMU's target and machine type.

use heddle_inspect::Board;
use heddle_observe::instructions::InstructionSet;
use heddle_proto::Manifest;
use heddle_proto::qemu::QemuSpec;
use heddle_qemu::capabilities::{Capabilities, Quirk, UNKNOWN_ARCH, arch_of_build};
use heddle_symbols::Architecture;

/// The targets that are big-endian by default.
pub(super) const BIG_ENDIAN: [&str; 11] =
    ["hppa", "m68k", "microblaze", "mips", "mips64", "or1k", "ppc", "ppc64", "s390x", "sparc", "sparc64"];

/// Returns the facts about a recording's guest that inspection needs.
pub(crate) fn board(manifest: &Manifest) -> Board {
    Board {
        is_qemu: manifest.qemu().is_some(),
        target: Some(target(manifest)).filter(|target| *target != UNKNOWN_ARCH).map(String::from),
        architecture: architecture(manifest),
        instruction_set: instruction_set(manifest),
        is_cortex_m: manifest.qemu().is_some_and(is_cortex_m),
        has_trustzone: has_quirk(manifest, Quirk::TrustZone),
        can_translate: can_translate(manifest),
        hides_device_values: has_quirk(manifest, Quirk::HidesDeviceValues),
        hides_registers: has_quirk(manifest, Quirk::HidesRegisters),
    }
}

/// Returns the architecture of a recording's guest, as QEMU names it.
pub(crate) fn target(manifest: &Manifest) -> &str {
    manifest.qemu().map_or("riscv64", |_| arch_of_build(&manifest.build).unwrap_or_default())
}

/// Returns the architecture of a recording's emulator, if Heddle can read its registers.
pub(crate) fn architecture(manifest: &Manifest) -> Option<Architecture> {
    Some(match target(manifest) {
        "i386" => Architecture::X86,
        "x86_64" => Architecture::X86_64,
        "arm" => Architecture::Arm,
        "aarch64" => Architecture::Aarch64,
        "riscv32" => Architecture::Riscv32,
        "riscv64" => Architecture::Riscv64,
        _ => return None,
    })
}

/// Returns the instruction set of a recording's guest.
pub(crate) fn instruction_set(manifest: &Manifest) -> InstructionSet {
    InstructionSet::of_target(target(manifest).as_bytes())
}

/// Returns whether a recording was made on QEMU, and that QEMU has `quirk` on the recording's board.
pub(crate) fn has_quirk(manifest: &Manifest, quirk: Quirk) -> bool {
    Capabilities::of_recording(manifest).is_some_and(|qemu| qemu.has(quirk))
}

/// Returns whether the plugin may have QEMU translate any virtual address. On other targets, a translation can set bits in
/// the guest's page tables. A Cortex-M has no virtual addresses.
pub(crate) fn can_translate(manifest: &Manifest) -> bool {
    manifest.qemu().is_some_and(|spec| !is_cortex_m(spec))
        && instruction_set(manifest) != InstructionSet::Other
        && !has_quirk(manifest, Quirk::TranslationWrites)
}

/// Returns whether the guest runs on one of QEMU's Cortex-M boards.
pub(crate) fn is_cortex_m(spec: &QemuSpec) -> bool {
    Capabilities::new(&spec.version, "arm").on_board(&spec.machine_type).has(Quirk::CortexM)
}
