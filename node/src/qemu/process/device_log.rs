//! Tells the tap which devices it must handle, and keeps a recording and its replays in agreement on that.
//!
//! Shared folders and NVMe always need the tap. QEMU logs the events of devices with `chardev=` only if the tap
//! registers the devices (see `tap/chardev.rs`), which is not possible in every build. A recording without the events
//! carries a mark, and no replay of it registers the devices. The mark is a redundant `-icount` option, for the
//! reasons given in [`super::heap`].
//!
//! Another mark says that the tap has put the s390x condition code into the snapshots (see `tap/condition.rs`).

use crate::error::Unsupported;
use crate::qemu::process::Launch;
use crate::qemu::process::disk_server::DiskServer;
use crate::qemu::process::ring::{
    ENTROPY, MEMORY_TAGS, MONITOR_STDIN, NVME, Ring, SHARED_FOLDERS, TapMode, VIRTIO_STDIN,
};
use anyhow::Result;
use heddle_proto::qemu::{QemuSpec, RoleSource, cpu_count};
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_qemu::command::{
    has_entropy_source, has_fixed_tag_seed, has_nvme, has_shared_folders, is_virtio_on_stdio, skips_idle_time,
};
use std::sync::Once;

const MARK: &str = "align=off,align=off,";
const CONDITION_CODE_MARK: &str = "sleep=on,align=off,sleep=on,";
/// The reason why a QEMU lacks a feature of the tap, and the remedy.
pub(crate) const NO_FUNCTIONS: &str = "Heddle's tap library cannot call this QEMU's functions; use a dynamically linked QEMU that \
                                       is configured with --enable-modules, or is neither stripped nor built with --enable-lto";
/// The warning for a QEMU whose tap cannot keep waiting packets.
pub(crate) const DROPS_PACKETS: &str =
    "each pause or snapshot drops the network packets that wait for the guest, which can spoil a replay";

/// Returns the names of the devices in `arguments` that the tap drives, which are also the names of the doctor's checks.
pub(crate) fn driven_devices(arguments: &[String]) -> impl Iterator<Item = &'static str> {
    [has_shared_folders(arguments).then_some("9p"), has_nvme(arguments).then_some("nvme")]
        .into_iter()
        .flatten()
}

/// Returns the error for a QEMU in which the tap cannot drive `device`.
pub(crate) fn cannot_drive(device: &str) -> Unsupported {
    Unsupported(format!(
        "cannot record or replay {device} with this QEMU, because {NO_FUNCTIONS}, or put the files on a virtio-blk-pci disk"
    ))
}

/// Warns, once in each process, about pauses in a QEMU whose tap cannot keep waiting packets.
pub(crate) fn warn_about_dropped_packets() {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!("{DROPS_PACKETS}, because {NO_FUNCTIONS}");
    });
}

/// Names the devices and CPUs of `launch` to the tap.
pub(super) fn configure(launch: &Launch, ring: &Ring) -> Result<()> {
    let arguments = &launch.arguments;
    if let Some(device) = driven_devices(arguments).next().filter(|_| !launch.is_tapped) {
        return Err(cannot_drive(device).into());
    }
    let cpus = cpu_count(arguments);
    if cpus > 1 && !launch.is_tapped {
        return Err(Unsupported(format!("cannot run {cpus} CPUs, because {NO_FUNCTIONS}")).into());
    }
    ring.set_has_condition_code(launch.icount.starts_with(CONDITION_CODE_MARK))?;
    if launch.mode == TapMode::Record && skips_idle_time(launch.icount) {
        ring.skip_idle_time()?;
    }
    ring.set_cpus(cpus, launch.running_cpu)?;
    ring.drop_packets_at(launch.drops_packets_at)?;
    ring.set_served_disks(launch.disks.map_or(0, DiskServer::count))?;
    let bit = |is_set: bool, bit: u64| if is_set { bit } else { 0 };
    ring.set_devices(
        bit(has_shared_folders(arguments), SHARED_FOLDERS)
            | bit(has_nvme(arguments), NVME)
            | bit(has_entropy_source(arguments), ENTROPY)
            | bit(has_fixed_tag_seed(arguments), MEMORY_TAGS)
            | bit(is_virtio_on_stdio(arguments), VIRTIO_STDIN)
            | bit(launch.is_monitor_on_stdin, MONITOR_STDIN),
    )
}

/// Returns whether the log of the recording `spec` has the events of its devices with `chardev=`, if there are any.
pub(crate) fn logs_devices(spec: &QemuSpec) -> bool {
    spec.roles == RoleSource::Tap && !spec.icount.starts_with(MARK)
}

/// Returns the `-icount` options for a new recording, given those of its command line. `has_symbols` is whether the tap can
/// call the functions of `qemu`.
pub(crate) fn with_mark_for(
    qemu: Capabilities,
    has_symbols: bool,
    icount: &str,
    has_chardevs: bool,
) -> String {
    let mark = match has_symbols {
        true if qemu.has(Quirk::OmitsConditionCode) => CONDITION_CODE_MARK,
        false if has_chardevs => MARK,
        _ => "",
    };
    format!("{mark}{}", icount.trim_start_matches(MARK).trim_start_matches(CONDITION_CODE_MARK))
}

/// Returns the error for a QEMU in which the tap cannot register the character devices `ids`.
pub(super) fn unsupported(ids: &[String]) -> Unsupported {
    Unsupported(format!(
        "this QEMU cannot handle the logged events of the device with chardev={}, because {NO_FUNCTIONS}",
        ids.join(" and chardev=")
    ))
}
