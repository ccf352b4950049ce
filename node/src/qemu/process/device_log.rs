//! Tells the tap which devices it must handle, and keeps a recording and its replays in agreement on that.
//!
//! Shared folders and NVMe always need the tap. QEMU logs the events of devices with `chardev=` only if the tap
//! registers the devices (see `tap/chardev.rs`), which is not possible in every build. A recording without the events
//! carries a mark, and no replay of it registers the devices. The mark is a redundant `-icount` option, for the
//! reasons given in [`super::heap`].
//!
//! Another mark says that the tap has found all of QEMU's functions in its symbol table. Release 0.7.0 looked there only
//! for some, so its recordings on such a QEMU lack workarounds (see `lacked_workarounds` in `tap/exported.rs`).

use crate::error::Unsupported;
use crate::qemu::process::Launch;
use crate::qemu::process::ring::{
    ENTROPY, MEMORY_TAGS, MONITOR_STDIN, NVME, Ring, SHARED_FOLDERS, VIRTIO_STDIN,
};
use anyhow::Result;
use elf::ElfStream;
use elf::abi::{STB_LOCAL, STV_DEFAULT};
use elf::endian::AnyEndian;
use elf::string_table::StringTable;
use elf::symbol::SymbolTable;
use heddle_proto::qemu::{QemuSpec, RoleSource, cpu_count};
use heddle_qemu::command::{
    has_entropy_source, has_fixed_tag_seed, has_nvme, has_shared_folders, is_virtio_on_stdio,
};
use std::fs::File;
use std::path::Path;
use std::sync::Once;

const MARK: &str = "align=off,align=off,";
const SYMBOL_TABLE_MARK: &str = "sleep=on,align=off,sleep=on,";
/// The reason why a QEMU lacks a feature of the tap, and the remedy.
pub(crate) const NO_FUNCTIONS: &str = "Heddle's tap library cannot call this QEMU's functions; use a dynamically linked QEMU that \
                                       is configured with --enable-modules, or is neither stripped nor built with --enable-lto";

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
        tracing::warn!(
            "each pause or snapshot drops the network packets that wait for the guest, which can spoil a replay, because {NO_FUNCTIONS}"
        );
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
    ring.set_used_symbol_table(launch.icount.starts_with(SYMBOL_TABLE_MARK))?;
    ring.set_cpus(cpus, launch.running_cpu)?;
    ring.drop_packets_at(launch.drops_packets_at)?;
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

/// Returns the `-icount` options for a new recording by the QEMU executable `binary`, given those of its command line.
pub(crate) fn with_mark_for(binary: &Path, icount: &str, has_chardevs: bool) -> String {
    let mark = match find_functions(binary) {
        Some(Functions::InSymbolTable) => SYMBOL_TABLE_MARK,
        None if has_chardevs => MARK,
        Some(Functions::Exported) | None => "",
    };
    format!("{mark}{}", icount.trim_start_matches(MARK).trim_start_matches(SYMBOL_TABLE_MARK))
}

/// Returns whether the QEMU executable `binary` offers its functions to the tap, as dynamic symbols or in its symbol table.
pub(crate) fn exports_functions(binary: &Path) -> bool {
    find_functions(binary).is_some()
}

/// The place in which the tap finds QEMU's functions.
enum Functions {
    Exported,
    InSymbolTable,
}

/// Looks for one of QEMU's functions by the rules of `tap/exported.rs`.
fn find_functions(binary: &Path) -> Option<Functions> {
    let mut file = ElfStream::<AnyEndian, _>::open_stream(File::open(binary).ok()?).ok()?;
    let is_in = |(symbols, names): (SymbolTable<AnyEndian>, StringTable)| {
        let mut globals =
            symbols.iter().filter(|symbol| symbol.st_bind() != STB_LOCAL && symbol.st_vis() == STV_DEFAULT);
        globals.any(|symbol| names.get_raw(symbol.st_name as usize).is_ok_and(|name| name == b"qemu_chr_new"))
    };
    if file.dynamic_symbol_table().ok()?.is_some_and(is_in) {
        return Some(Functions::Exported);
    }
    file.symbol_table().ok()?.is_some_and(is_in).then_some(Functions::InSymbolTable)
}

/// Returns the error for a QEMU in which the tap cannot register the character devices `ids`.
pub(super) fn unsupported(ids: &[String]) -> Unsupported {
    Unsupported(format!(
        "this QEMU cannot handle the logged events of the device with chardev={}, because {NO_FUNCTIONS}",
        ids.join(" and chardev=")
    ))
}
