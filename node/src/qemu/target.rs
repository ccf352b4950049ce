//! Derives facts about a guest's CPU from QEMU's target and machine type.

use crate::observe::instructions::InstructionSet;
use heddle_proto::Manifest;
use heddle_proto::qemu::QemuSpec;
use heddle_symbols::Architecture;

/// The Cortex-M boards whose RAM the plugin cannot find, because it lies behind protection controllers.
const TRUSTZONE_BOARDS: [&str; 5] = ["mps2-an505", "mps2-an521", "mps3-an524", "mps3-an547", "musca"];
/// The targets that are big-endian by default.
pub(super) const BIG_ENDIAN: [&str; 11] =
    ["hppa", "m68k", "microblaze", "mips", "mips64", "or1k", "ppc", "ppc64", "s390x", "sparc", "sparc64"];

/// Returns the architecture of a recording's guest, as QEMU names it.
pub(crate) fn target(manifest: &Manifest) -> &str {
    manifest.qemu().map_or("riscv64", |_| manifest.build.split('-').nth(1).unwrap_or_default())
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

/// Returns whether the plugin may have QEMU translate any virtual address. On other targets, and on RISC-V before QEMU
/// 8.1, a translation can set bits in the guest's page tables. A Cortex-M has no virtual addresses.
pub(crate) fn can_translate(manifest: &Manifest) -> bool {
    let Some(spec) = manifest.qemu() else { return false };
    match instruction_set(manifest) {
        InstructionSet::X86 | InstructionSet::Arm => !is_cortex_m(spec),
        InstructionSet::Riscv32 | InstructionSet::Riscv64 => {
            !["7.", "8.0"].iter().any(|old| spec.version.starts_with(old))
        }
        InstructionSet::Other => false,
    }
}

/// Returns whether the guest runs on one of QEMU's Cortex-M boards.
pub(crate) fn is_cortex_m(spec: &QemuSpec) -> bool {
    const BOARDS: [&str; 12] = [
        "ast1030",
        "b-l475e",
        "emcraft",
        "lm3s",
        "max78000",
        "microbit",
        "mps2",
        "mps3-an5",
        "musca",
        "netduino",
        "olimex-stm32",
        "stm32",
    ];
    // This one board of its family has a Cortex-R.
    spec.machine_type != "mps3-an536" && BOARDS.iter().any(|board| spec.machine_type.starts_with(board))
}

pub(crate) fn has_trustzone(manifest: &Manifest) -> bool {
    manifest
        .qemu()
        .is_some_and(|spec| TRUSTZONE_BOARDS.iter().any(|board| spec.machine_type.starts_with(board)))
}
