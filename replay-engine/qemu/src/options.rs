//! Tables of the QEMU options and devices that are recorded unchanged, dropped or rejected.

/// Flags (options without a value) that affect only the guest, and are recorded unchanged.
pub(super) const FLAGS: [&str; 12] = [
    "singlestep",
    "win2k-hack",
    "only-migratable",
    "nographic",
    "no-reboot",
    "no-hpet",
    "no-acpi",
    "nodefaults",
    "no-user-config",
    "no-fd-bootchk",
    "usb",
    "nodefconfig",
];
/// Options whose value is recorded unchanged.
pub(super) const PLAIN: [&str; 16] = [
    "cpu",
    "append",
    "boot",
    "uuid",
    "global",
    "vga",
    "k",
    "seed",
    "audiodev",
    "watchdog",
    "name",
    "g",
    "audio",
    "numa",
    "watchdog-action",
    "prom-env",
];
/// Machine properties that name host files.
pub(super) const MACHINE_FILES: [&str; 5] = ["kernel", "initrd", "dtb", "firmware", "dumpdtb"];
/// Options whose value is a file.
pub(super) const FILES: [&str; 5] = ["kernel", "initrd", "bios", "dtb", "option-rom"];
pub(super) const DRIVE_LETTERS: [&str; 4] = ["hda", "hdb", "hdc", "hdd"];
/// Options without a value that are dropped, each with the reason shown to the user.
pub(super) const DROPPED: [(&str, &str); 4] = [
    ("snapshot", "omitted, because heddle sends disk writes to an overlay itself; the images stay unchanged"),
    ("enable-kvm", "QEMU records only with software emulation (TCG), so the guest runs slower"),
    ("no-shutdown", "not needed, because heddle always sets this option"),
    ("no-kvm", "not needed, because recordings never use KVM"),
];
/// Host-only options, which apply while recording but not in a replay.
pub(super) const HOST_ONLY: [&str; 10] =
    ["L", "d", "dfilter", "D", "pidfile", "qmp", "qmp-pretty", "mon", "vnc", "msg"];
/// The reason for rejecting `-S`.
pub(super) const NO_MONITOR: &str =
    "nothing could start the guest; remove this option, or add -qmp unix:FILE,server,nowait";
/// Options that cannot be recorded, each as its name, whether it takes a value, and advice for the user.
pub(super) const REFUSED: [(&str, bool, &str); 9] = [
    ("daemonize", false, "heddle manages the QEMU process; remove this option, or use `heddle exec`"),
    ("S", false, NO_MONITOR),
    ("blockdev", true, "specify the disk with -drive file=FILE,if=none,id=ID"),
    ("spice", true, "use -vnc to see the guest's display while recording"),
    (
        "usbdevice",
        true,
        "QEMU cannot replay host USB devices; use an emulated device such as -device usb-kbd",
    ),
    ("readconfig", true, "pass the options on the command line, so that heddle can check them"),
    ("sandbox", true, "heddle always sets this option; remove it"),
    ("runas", true, "run heddle itself as the desired user instead"),
    ("chroot", true, "run heddle itself inside the chroot instead"),
];
/// Devices that cannot be recorded, each as a name prefix and the reason shown to the user.
pub(super) const REFUSED_DEVICES: [(&str, &str); 12] = [
    ("vhost-user-fs", "virtiofs runs outside QEMU; share the folder with -virtfs local instead"),
    ("vfio", "QEMU cannot replay devices passed through from the host"),
    ("vhost", "vhost runs outside QEMU; use the virtio device without vhost"),
    ("usb-host", "QEMU cannot replay host USB devices"),
    ("usb-redir", "QEMU cannot replay host USB devices"),
    ("usb-mtp", "the device exposes a host directory; put the files on a disk"),
    ("u2f-", "QEMU cannot replay the host's security keys"),
    ("ccid-card", "QEMU cannot replay smart cards that use the host's certificates"),
    ("virtio-input-host", "QEMU cannot replay the host's input devices"),
    ("pvpanic-host", "the device is not known to replay correctly"),
    ("virtio-gpu-gl", "QEMU cannot replay 3D rendering; use virtio-gpu"),
    ("ivshmem", "QEMU cannot replay memory that is shared with the host"),
];

/// Returns the reason why the device `name` cannot be recorded, or `None` if it can be.
pub(super) fn refused_device(name: &str) -> Option<&'static str> {
    REFUSED_DEVICES.iter().find(|(refused, _)| name.starts_with(refused)).map(|(_, reason)| *reason)
}

/// Devices that QEMU accepts but cannot replay, each as a name prefix, the problem and a replacement.
const UNREPLAYABLE_DEVICES: [(&str, &str, &str); 2] =
    [("usb-ehci", STALLS, "qemu-xhci"), ("ich9-usb-ehci", STALLS, "qemu-xhci")];
/// The problem of devices that do their work in QEMU's main loop, at a moment that the log does not record.
const STALLS: &str = "QEMU cannot replay this controller, so the recording will be unreplayable once the guest or its firmware uses it";

/// Returns the problem and a replacement if the device `name` is known not to replay.
pub(super) fn unreplayable_device(name: &str) -> Option<String> {
    let (_, problem, replacement) =
        UNREPLAYABLE_DEVICES.iter().find(|(device, ..)| name.starts_with(device))?;
    Some(format!("{problem}; use -device {replacement} instead"))
}

/// Returns whether the device `name` is a CPU, such as `qemu64-x86_64-cpu`, or a group of CPUs, such as
/// `power9_v2.0-spapr-cpu-core`.
pub(super) fn is_cpu_device(name: &str) -> bool {
    name.ends_with("-cpu") || name.ends_with("-cpu-core")
}

/// Returns whether the option is `-bios none` or `-bios default`, neither of which names a file.
pub(super) fn is_builtin_firmware(name: &str, value: &str) -> bool {
    name == "bios" && ["none", "default"].contains(&value)
}
