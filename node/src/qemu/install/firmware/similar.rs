//! Caches the names of the firmware files that a machine loads, so that a similar machine needs no trial run.
//! The tests of a suite typically differ only in their kernel and its command line.

use super::SearchPath;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::cache;
use heddle_proto::Hash;
use heddle_proto::qemu::QemuSpec;
use heddle_qemu::command::Plan;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::Path;

const DIRECTORY: &str = "qemu-firmware";
/// The maximum number of cached machines. At this limit all of them are dropped, so the next recording of each machine
/// starts QEMU one extra time.
const ENTRIES_MAX: usize = 1000;
/// The number of bytes at the start of a kernel from which QEMU determines its format.
const KERNEL_HEADER_BYTES: u64 = 8192;
const MULTIBOOT_MAGIC: u32 = 0x1bad_b002;
/// The offset of the signature in the header of a Linux kernel for x86.
const LINUX_SIGNATURE_OFFSET: usize = 0x202;

/// Returns a hash of everything that determines which firmware the machine loads, or `None` if that cannot be
/// known.
pub(super) fn key(build: &QemuBuild, spec: &QemuSpec, plan: &Plan, search_path: &SearchPath) -> Option<Hash> {
    // A wrapper may add any option, and only a trial run shows whether a saved state fits the machine.
    if build.is_wrapped() || spec.state.is_some() {
        return None;
    }
    let mut arguments = spec.arguments.clone();
    for (option, value) in spec.arguments.iter().zip(arguments.iter_mut().skip(1)) {
        match option.as_str() {
            "-append" => value.clear(),
            // The planner may have written the current time there.
            "-rtc" => *value = value.replace(|c: char| c.is_ascii_digit(), "0"),
            "-kernel" => {
                let number: usize = value.strip_prefix("{file:")?.strip_suffix('}')?.parse().ok()?;
                *value = format!("{:?}", kernel_format(plan.files.get(number)?)?);
            }
            _ => {}
        }
    }
    // Some boards load a file only if it exists.
    let available = search_path.firmware_files();
    let inputs = (env!("CARGO_PKG_VERSION"), &build.name, arguments, available);
    Some(Hash::of(&serde_json::to_vec(&inputs).ok()?))
}

/// Returns whether a kernel has a Linux header, is an ELF file, and has a multiboot header. An x86 machine
/// chooses the option ROM that starts the kernel from these three facts.
fn kernel_format(path: &Path) -> Option<[bool; 3]> {
    // Reading a pipe would consume its data.
    let file = path.is_file().then(|| File::open(path).ok())??;
    let mut header = vec![];
    file.take(KERNEL_HEADER_BYTES).read_to_end(&mut header).ok()?;
    let words: Vec<u32> = header.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)).collect();
    let is_multiboot_header = |fields: &[u32]| {
        fields[0] == MULTIBOOT_MAGIC && fields[0].wrapping_add(fields[1]).wrapping_add(fields[2]) == 0
    };
    Some([
        header.get(LINUX_SIGNATURE_OFFSET..).is_some_and(|rest| rest.starts_with(b"HdrS")),
        header.starts_with(b"\x7fELF"),
        words.windows(3).any(is_multiboot_header),
    ])
}

/// Returns whether an x86 machine starts this kernel with its multiboot loader.
pub(crate) fn is_multiboot(kernel: &Path) -> bool {
    matches!(kernel_format(kernel), Some([false, _, true]))
}

/// Returns the names of the firmware files of the machine with this key, if they are cached.
pub(super) fn get(key: Hash) -> Option<BTreeSet<String>> {
    cache::read(&cache::directory(DIRECTORY)?.join(key.to_string()))
}

/// Caches the names of the firmware files of the machine with this key, if the cache is writable.
pub(super) fn put(key: Hash, names: &BTreeSet<String>) {
    let Some(dir) = cache::directory(DIRECTORY) else { return };
    if std::fs::read_dir(&dir).is_ok_and(|entries| entries.count() >= ENTRIES_MAX) {
        let _ = std::fs::remove_dir_all(&dir);
    }
    let _ = cache::write(&dir.join(key.to_string()), names);
}
