//! Names what a replay on QEMU did not compare. `docs/replay.md` explains each item.

use crate::qemu::span::QemuSpan;
use heddle_proto::verdict::Comparison;
use heddle_qemu::command::{has_network, has_shared_folders};

/// Something that a replay did not compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gap {
    /// A gap that makes a candidate's replay inconclusive, unless the user waives it.
    Of(Comparison),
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
    Roles,
    DeviceTree,
    UnsharedFields,
}

impl Gap {
    /// Returns the words with which every result names the gap.
    pub(super) fn name(self) -> &'static str {
        match self {
            Gap::Of(comparison) => comparison.item(),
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
            Gap::Roles => "thread roles",
            Gap::DeviceTree => "the generated device tree",
            Gap::UnsharedFields => "device fields that only one release has",
        }
    }
}

/// Returns the gaps that follow from the devices of `span`.
pub(super) fn of_devices(span: &QemuSpan) -> Vec<Gap> {
    let Some(spec) = span.manifest.qemu() else { return vec![] };
    // QEMU cuts a write to a character device at its recorded length. A UART writes single bytes.
    let writes_strings = |argument: &String| {
        ["virtconsole,", "virtserialport,", "sclpconsole,", "spapr-vty,", "enable=on,"]
            .iter()
            .any(|user| argument.starts_with(user))
            && argument.contains(",chardev=")
    };
    let gaps = [
        spec.arguments.iter().any(writes_strings).then_some(Gap::LongerWrites),
        (!span.initial_pages().is_empty()).then_some(Gap::DeviceTree),
    ];
    gaps.into_iter().flatten().collect()
}

/// Returns the kinds of action for which the machine of `span` has a device.
pub(super) fn possible_actions(span: &QemuSpan) -> Vec<Comparison> {
    let Some(spec) = span.manifest.qemu() else { return vec![] };
    let kinds = [
        has_network(&spec.arguments).then_some(Comparison::Packets),
        (!spec.disks.is_empty()).then_some(Comparison::Disks),
        has_shared_folders(&spec.arguments).then_some(Comparison::Folders),
        Some(Comparison::Timers),
    ];
    kinds.into_iter().flatten().collect()
}

/// Returns whether the command line of `span` configures one of RISC-V's vector extensions.
pub(super) fn has_vector_option(span: &QemuSpan) -> bool {
    let mut arguments = span.manifest.qemu().into_iter().flat_map(|spec| &spec.arguments);
    arguments.any(|argument| [",v=", ".v=", ",Zve", ",zve"].iter().any(|option| argument.contains(option)))
}
