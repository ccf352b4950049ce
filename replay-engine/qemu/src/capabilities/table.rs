//! The table of QEMU's quirks, by release, architecture and board. Review it for each new release of QEMU.

use super::version::Release;
use crate::log::Dialect;
use Quirk::*;
use std::ops::Range;

/// A fault or property of QEMU that Heddle must allow for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quirk {
    /// The log has this format.
    Log(Dialect),
    /// The log numbers its events differently, so Heddle cannot read it.
    OldLog,
    /// Heddle has been tried with this release. Any other must pass more checks on its first use.
    Tested,
    /// The log starts with a read of the host's clock, from which the real-time clock starts.
    LogsStartTime,
    /// A timer that is set when it is already due fires without a checkpoint in the log.
    FiresDueTimersAtOnce,
    /// Setting a timer can start a clock warp, also on the vCPU thread.
    WarpsWhenSettingTimers,
    /// The `replay` section of a state has version 3, which counts the events.
    CountsEvents,
    /// The section of this device has changed, and QEMU refuses the earlier form.
    ChangedSection(&'static str),
    /// QEMU puts a device tree into RAM, and each release generates another one.
    GeneratesDeviceTree,

    /// virtio-net sends its packets at moments that the log omits, unless it has `tx=timer`.
    UnloggedTransmit,
    /// virtio-net interrupts the guest after a snapshot is loaded, and the tap cannot cancel that.
    AnnouncesAfterLoading,
    /// The default network card can stall a replay from a snapshot. It has this model.
    FaultyDefaultCard(&'static str),
    /// The board always has a network card, and QEMU warns if it has no network.
    BuiltInCard,
    /// The board's default network card is a virtio device.
    VirtioCard,
    /// The board adds its network card as `-device virtio-net-pci` would.
    PluggedCard,
    /// The vAPIC can deadlock a replay from a snapshot.
    FaultyVapic,
    /// Snapshots do not replay once the guest has used the HPET.
    FaultyHpet,
    /// A recording with only one of `-rtc base=DATE` and `clock=vm` does not replay.
    FaultyRtcBase,
    /// With a display, the board adds a USB keyboard whose snapshots do not replay.
    FaultyDefaultUsb,
    /// The board reads its fuses from the first drive with `if=none`.
    FusesFromDrive,
    /// The CPU's timer can hang QEMU.
    HangingTimer,
    /// With icount, plain QEMU lets one CPU starve the others.
    StarvesCpus,
    /// The board has Intel's Q35 chipset: AHCI for IDE drives, EHCI for `-usb`, and a larger hole in RAM below 4 GiB.
    Q35,
    /// A drive without `if=` has this interface instead of IDE.
    DriveInterface(&'static str),
    /// The names of virtio devices end with this word instead of `pci`.
    VirtioTransport(&'static str),
    /// A guest's request to shut down can carry an exit code.
    ShutdownHasCode,

    /// QEMU crashes when it saves a state, because the pages have more than 4 KiB.
    CrashesWhenSaving,
    /// QEMU aborts when it loads a snapshot.
    AbortsWhenLoading,
    /// A replay from a snapshot is known to fail, always or at times.
    UnreliableSnapshots,
    /// Loading a snapshot changes the guest's timers, unless the tap restores them.
    InexactTimer,
    /// Without the tap, a snapshot lacks the pending timer, so a replay stalls where that timer has fired.
    OmitsTimer,
    /// Snapshots are complete once the tap has added the timers. Other boards also have devices that QEMU does not save.
    CompletedByTap,
    /// A `wfi` counts the rest of its translation block as executed, so a replay stalls if it pauses within that rest.
    CountsPastWfi,
    /// Timers that are overdue in a loaded state fire too early, unless the state's clock is held.
    RunsTimersWhenLoading,
    /// Loading a state fills the VLAN filter of a virtio-net device that no driver has started. Late stable releases do not.
    FillsVlanFilter,
    /// Loading a PowerPC state inverts the MSR's bit for machine checks.
    InvertsMachineCheck,
    /// A state has the floating-point flags only after the guest or a debugger has read them.
    LazyFloatFlags,
    /// A state has the condition code only if the tap has copied it there.
    OmitsConditionCode,
    /// QEMU is known to restore the whole board at any icount.
    RestoresAnywhere,
    /// The board cannot resume from the snapshot that QEMU saves when gdb connects.
    FaultyDebuggerSnapshot,

    /// A plugin can declare this version of the API instead of 1.
    PluginApi(u64),
    /// The plugin knows the internal structures of this release.
    KnownInternals,
    /// A plugin does not see the values that the guest reads from devices or writes to them.
    HidesDeviceValues,
    /// A plugin cannot read the registers inside a translation block.
    HidesRegisters,
    /// Translating an address can set bits in the guest's page tables.
    TranslationWrites,
    /// The CPU is a Cortex-M.
    CortexM,
    /// Most RAM lies behind protection controllers, where the plugin cannot find it.
    TrustZone,
}

/// A quirk, and the releases, architectures and boards that have it. See [`super::matches`] for the patterns.
pub(super) type Row = (Quirk, Range<Release>, &'static str, &'static str);

const fn since(first: Release) -> Range<Release> {
    first..(u32::MAX, u32::MAX)
}

const fn before(end: Release) -> Range<Release> {
    (0, 0)..end
}

const fn only((major, minor): Release) -> Range<Release> {
    (major, minor)..(major, minor + 1)
}

const ALL: Range<Release> = since((0, 0));
const X86: &str = "x86_64 i386";
const ARM: &str = "aarch64 arm";
const CORTEX_M: &str = "!mps3-an536 ast1030* b-l475e* emcraft* lm3s* max78000* microbit mps2* mps3-an5* musca* netduino* \
                        olimex-stm32* stm32*";

/// The board that QEMU creates without `-machine`, for the architectures where a row depends on it.
pub(super) const DEFAULT_BOARDS: [(&str, &str); 7] = [
    (X86, "pc"),
    ("ppc64*", "pseries"),
    ("ppc", "g3beige"),
    ("s390x", "s390-ccw-virtio"),
    ("mips*", "malta"),
    ("alpha", "clipper"),
    ("riscv*", "spike"),
];

/// If several rows give a value for one quirk, the first that applies counts.
pub(super) const ROWS: &[Row] = &[
    (Log(Dialect::Qemu11Linux), only((11, 1)), "*", "*"),
    (Log(Dialect::Qemu11), only((11, 0)), "*", "*"),
    (Log(Dialect::Qemu10), (8, 1)..(10, 3), "*", "*"),
    // Earlier releases of Heddle have stored logs of 7.0 and 7.1 in this format.
    (Log(Dialect::Qemu7), (7, 0)..(8, 1), "*", "*"),
    (OldLog, before((7, 2)), "*", "*"),
    (Tested, only((7, 2)), "*", "*"),
    (Tested, only((8, 2)), "*", "*"),
    (Tested, only((10, 0)), "*", "*"),
    (Tested, only((11, 1)), "*", "*"),
    // Differences between releases.
    (LogsStartTime, before((8, 1)), "*", "*"),
    (FiresDueTimersAtOnce, since((11, 0)), "*", "*"),
    (WarpsWhenSettingTimers, before((10, 0)), "*", "*"),
    (CountsEvents, since((9, 0)), "*", "*"),
    (ChangedSection("lan9118"), since((10, 0)), "*", "*"),
    (GeneratesDeviceTree, ALL, ARM, "virt* sbsa* xlnx-versal*"),
    (GeneratesDeviceTree, ALL, "riscv* loongarch64", "virt* spike sifive_u"),
    // Devices and options.
    (UnloggedTransmit, before((9, 1)), "*", "*"),
    (AnnouncesAfterLoading, since((11, 0)), "*", "*"),
    (FaultyDefaultCard("e1000e"), ALL, X86, "*q35*"),
    (FaultyDefaultCard("e1000"), ALL, X86, "*"),
    (BuiltInCard, ALL, "*", "lm3s6965evb mps2-* mps3-*"),
    (VirtioCard, ALL, "*", "virt* s390*"),
    (PluggedCard, ALL, "*", "virt*"),
    (FaultyVapic, ALL, X86, "*"),
    // microvm does not even accept the property. `ubuntu` is an alias of that distribution's `pc`.
    (FaultyHpet, since((9, 1)), X86, "pc* *q35* ubuntu"),
    (FaultyRtcBase, since((8, 1)), "*", "*"),
    (FaultyDefaultUsb, ALL, "ppc64*", "pseries*"),
    (FusesFromDrive, before((8, 0)), "*", "sifive_u"),
    (HangingTimer, before((8, 1)), "mips*", "*"),
    (StarvesCpus, before((8, 1)), "*", "*"),
    (Q35, ALL, X86, "*q35*"),
    (DriveInterface("virtio"), ALL, X86, "microvm"),
    (DriveInterface("virtio"), ALL, ARM, "virt* sbsa*"),
    (DriveInterface("virtio"), ALL, "riscv* s390x loongarch64", "*"),
    (DriveInterface("scsi"), ALL, ARM, "versatile* realview-eb*"),
    (DriveInterface("scsi"), ALL, "ppc64*", "pseries*"),
    (DriveInterface("scsi"), ALL, "sparc m68k hppa", "*"),
    (DriveInterface("sd"), ALL, ARM, "*"),
    (VirtioTransport("ccw"), ALL, "s390x", "*"),
    (VirtioTransport("device"), ALL, X86, "microvm"),
    (ShutdownHasCode, since((8, 1)), "*", "*"),
    // Snapshots.
    (CrashesWhenSaving, before((8, 0)), "alpha cris loongarch64 or1k sparc64 tricore", "*"),
    (AbortsWhenLoading, ALL, "*", "lm3s*"),
    (UnreliableSnapshots, ALL, "*", "lm3s* vexpress-a9 powernv* ppce500 g3beige mac99 s390* malta clipper"),
    (InexactTimer, ALL, "riscv*", "*"),
    (OmitsTimer, before((11, 0)), "riscv*", "*"),
    (CompletedByTap, ALL, "riscv*", "virt spike"),
    (CountsPastWfi, ALL, "riscv*", "*"),
    (RunsTimersWhenLoading, since((11, 0)), "*", "*"),
    (InvertsMachineCheck, since((9, 0)), "*", "*"),
    (FillsVlanFilter, before((10, 1)), "*", "*"),
    (LazyFloatFlags, ALL, X86, "*"),
    (OmitsConditionCode, ALL, "s390x", "*"),
    (RestoresAnywhere, ALL, "*", "pc pc-* q35 virt virt-* mps2-*"),
    (FaultyDebuggerSnapshot, ALL, "*", "powernv*"),
    // Queries.
    (PluginApi(7), since((11, 1)), "*", "*"),
    (PluginApi(2), since((9, 0)), "*", "*"),
    (KnownInternals, only((7, 2)), "*", "*"),
    (HidesDeviceValues, before((9, 2)), "*", "*"),
    (HidesRegisters, (8, 0)..(9, 0), "*", "*"),
    (TranslationWrites, before((8, 1)), "riscv*", "*"),
    (CortexM, ALL, "*", CORTEX_M),
    (TrustZone, ALL, "*", "mps2-an505 mps2-an521 mps3-an524 mps3-an547 musca*"),
];
