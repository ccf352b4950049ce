//! Keeps a recording and its replays in agreement on whether the log has the events of devices with `chardev=`.
//!
//! QEMU logs these events only if the tap registers the devices (see `tap/chardev.rs`), which is not possible in every
//! build. A recording without the events carries a mark, and no replay of it registers the devices. The mark is a
//! redundant `-icount` option, for the reasons given in [`super::heap`].

use crate::error::Unsupported;
use elf::ElfStream;
use elf::endian::AnyEndian;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use std::fs::File;
use std::path::Path;

const MARK: &str = "align=off,align=off,";

/// Returns whether the log of the recording `spec` has the events of its devices with `chardev=`, if there are any.
pub(crate) fn logs_devices(spec: &QemuSpec) -> bool {
    spec.roles == RoleSource::Tap && !spec.icount.starts_with(MARK)
}

/// Returns the `-icount` options for a new recording by the QEMU executable `binary`, given those of its command line.
///
/// The devices are logged only if `binary` exports its functions. A symbol table would be enough for the tap, but the tap
/// cannot read it if a wrapper starts QEMU through the dynamic loader.
pub(crate) fn with_mark_for(binary: &Path, icount: &str) -> String {
    let mark = if exports(binary, "qemu_chr_new") == Some(true) { "" } else { MARK };
    format!("{mark}{}", icount.trim_start_matches(MARK))
}

fn exports(binary: &Path, function: &str) -> Option<bool> {
    let mut file = ElfStream::<AnyEndian, _>::open_stream(File::open(binary).ok()?).ok()?;
    let (symbols, names) = file.dynamic_symbol_table().ok()??;
    Some(symbols.iter().any(|symbol| names.get(symbol.st_name as usize).is_ok_and(|name| name == function)))
}

/// Returns the error for a QEMU in which the tap cannot register the character devices `ids`.
pub(super) fn unsupported(ids: &[String]) -> Unsupported {
    Unsupported(format!(
        "this QEMU cannot handle the logged events of the device with chardev={}, because Heddle's tap library cannot call \
         its functions; use a dynamically linked QEMU that is built with --enable-modules or is not stripped",
        ids.join(" and chardev=")
    ))
}
