//! Names what a replay on QEMU did not compare. `docs/replay.md` explains each item.

use crate::qemu::span::QemuSpan;
use heddle_qemu::command::{has_network, has_shared_folders};

/// Something that a replay did not compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    Output,
    DiscardedOutput,
    UnloggedPorts,
    LongerWrites,
    ExitCode,
    FinalState,
    FinalDevices,
    FinalRegisters,
    FinalPosition,
    DisabledFpu,
    Vectors,
    FloatFlags,
    Packets,
    DiskWrites,
    OverwrittenDiskWrites,
    SharedFolders,
    Roles,
    DeviceTree,
    UnsharedFields,
}

impl Gap {
    /// Returns the words with which every result names the gap.
    pub(super) fn name(self) -> &'static str {
        match self {
            Gap::Output => "output",
            Gap::DiscardedOutput => "output to unconnected ports",
            Gap::UnloggedPorts => "output of devices with chardev=",
            Gap::LongerWrites => "extra bytes at the end of a write",
            Gap::FinalRegisters => "final registers",
            Gap::DisabledFpu => "registers of a disabled FPU",
            Gap::Vectors => "vector registers",
            Gap::ExitCode => "exit code",
            Gap::FinalState => "final state",
            Gap::FinalDevices => "final device and system registers",
            Gap::FinalPosition => "final pc and condition flags",
            Gap::FloatFlags => "floating-point flags",
            Gap::Packets => "sent packets",
            Gap::DiskWrites => "disk writes",
            Gap::OverwrittenDiskWrites => "overwritten disk writes",
            Gap::SharedFolders => "writes to shared folders",
            Gap::Roles => "thread roles",
            Gap::DeviceTree => "the generated device tree",
            Gap::UnsharedFields => "device fields that only one release has",
        }
    }
}

/// Returns the gaps that follow from the devices of `span`.
pub(super) fn of_devices(span: &QemuSpan) -> Vec<Gap> {
    let Some(spec) = span.manifest.qemu() else { return vec![] };
    // A snapshot holds the contents of the disks.
    let disks = if span.digest.is_some() { Gap::OverwrittenDiskWrites } else { Gap::DiskWrites };
    // QEMU cuts a write to a character device at its recorded length. A UART writes single bytes.
    let writes_strings = |argument: &String| {
        ["virtconsole,", "virtserialport,", "sclpconsole,", "spapr-vty,", "enable=on,"]
            .iter()
            .any(|user| argument.starts_with(user))
            && argument.contains(",chardev=")
    };
    let gaps = [
        spec.arguments.iter().any(writes_strings).then_some(Gap::LongerWrites),
        has_network(&spec.arguments).then_some(Gap::Packets),
        (!spec.disks.is_empty()).then_some(disks),
        has_shared_folders(&spec.arguments).then_some(Gap::SharedFolders),
        (!span.initial_pages().is_empty()).then_some(Gap::DeviceTree),
    ];
    gaps.into_iter().flatten().collect()
}

/// Returns whether the command line of `span` configures one of RISC-V's vector extensions.
pub(super) fn has_vector_option(span: &QemuSpan) -> bool {
    let mut arguments = span.manifest.qemu().into_iter().flat_map(|spec| &spec.arguments);
    arguments.any(|argument| [",v=", ".v=", ",Zve", ",zve"].iter().any(|option| argument.contains(option)))
}
