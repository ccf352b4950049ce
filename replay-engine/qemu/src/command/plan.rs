//! The result of preparing a command line for recording.

mod live_disks;

pub use live_disks::LiveDisks;

use super::{Channel, Lifecycle, StdinUse};
use std::path::PathBuf;

/// A disk image named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// The path of the image file.
    pub path: PathBuf,
    /// The image format, or `None` to detect it from the file's first bytes.
    pub format: Option<String>,
}

/// A read-only flash image that is not known to be raw. The recording needs it as a raw file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlashFile {
    /// The index of the image in [`Plan::files`].
    pub file: usize,
    /// The image format, or `None` to detect it from the file's first bytes.
    pub format: Option<String>,
}

/// An image to which plain QEMU would send the guest's writes, at once or at the monitor command `commit`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WritableImage {
    /// The index of the disk in [`Plan::disks`].
    pub disk: usize,
    /// The path as the user gave it. The disk's own path may be replaced by that of a copy.
    pub path: PathBuf,
    /// The image format, or `None` to detect it from the file's first bytes.
    pub format: Option<String>,
    /// Whether QEMU would lock the image.
    pub uses_locks: bool,
    /// The internal snapshot to which `-loadvm` would revert the image.
    pub start_snapshot: Option<String>,
}

/// The source of the saved state from which a guest starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateSource {
    /// The name of an internal snapshot in the disk images (`-loadvm`).
    Snapshot(String),
    /// A file written by QEMU's `migrate` command (`-incoming file:`).
    File(PathBuf),
    /// A shell command that prints the state (`-incoming exec:`).
    Command(String),
}

/// The user's QEMU command line, parsed and prepared for recording.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The arguments to store in the recording's manifest.
    pub arguments: Vec<String>,
    /// The read-only input files, in the order of their `{file:N}` placeholders.
    pub files: Vec<PathBuf>,
    /// The files that may need a conversion.
    pub flash_files: Vec<FlashFile>,
    /// The disk images, in the order of their `{disk:N}` placeholders.
    pub disks: Vec<Disk>,
    /// The images to which plain QEMU would send the guest's writes.
    pub writable_images: Vec<WritableImage>,
    /// One of those images that another drive uses too, if there is one.
    pub shared_image: Option<PathBuf>,
    /// The images under `-snapshot` or `snapshot=on`, which only the monitor command `commit` would change.
    pub snapshot_images: Vec<WritableImage>,
    /// The images that plain QEMU would open for writing without being told their format.
    pub probed_images: Vec<PathBuf>,
    /// The saved state to start from, or `None` to start at power-on.
    pub start_state: Option<StateSource>,
    /// The way in which the QEMU process starts and ends.
    pub lifecycle: Lifecycle,
    /// The options of `-icount`, without `rr`, `rrfile` and `rrsnapshot`.
    pub icount: String,
    /// The seed that varies the arrival of interrupts while recording.
    pub chaos_seed: Option<u64>,
    /// The machine type as given, or an empty string for QEMU's default.
    pub machine: String,
    /// Whether the machine has an HPET that keeps snapshots from replaying once the guest has used it.
    pub has_faulty_hpet: bool,
    /// The size of guest RAM in bytes.
    pub memory_bytes: u64,
    /// Messages that tell the user which options were added or changed.
    pub notes: Vec<String>,
    /// Messages about devices that may not replay. Unlike notes, they are shown in every output format.
    pub warnings: Vec<String>,
    /// The host-only arguments, such as forwarded ports. They apply while recording, but not in a replay.
    pub live: Vec<HostArgument>,
    /// The host-only settings of the disks.
    pub live_disks: LiveDisks,
    /// The use that the user's command line makes of standard input.
    pub stdin: StdinUse,
    /// The character devices that the node opens in QEMU's place while recording.
    pub channels: Vec<Channel>,
}

/// An argument that applies while recording but is not stored in the recording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostArgument {
    /// A value that replaces the recorded argument at the given index.
    Replace(usize, String),
    /// An additional option and its value.
    Append(String, String),
}

impl Plan {
    /// Returns the arguments with which QEMU is started for recording, including the host-only arguments.
    pub fn live_arguments(&self) -> Vec<String> {
        let mut arguments = self.arguments.clone();
        for live in &self.live {
            match live {
                HostArgument::Replace(at, value) => arguments[*at].clone_from(value),
                HostArgument::Append(option, value) => {
                    arguments.extend([format!("-{option}"), value.clone()])
                }
            }
        }
        self.use_live_disks(&mut arguments);
        arguments
    }

    /// Prepares the command line for a run whose writes will be copied to [`Plan::writable_images`]. QEMU then leaves
    /// the images' locks to the caller.
    pub fn prepare_write_back(&mut self) {
        for image in &self.writable_images {
            let Some(Drives { layer, .. }) = find_drives(&self.arguments, image.disk) else { continue };
            // A guest cannot flush a synchronous device, and cannot see its cache mode. Without a cache, its writes
            // survive a crash.
            self.live_disks.uncached.extend(layer.is_none().then_some(image.disk));
            self.live_disks.unlocked.insert(image.disk);
        }
    }
}

/// The indexes of the arguments that define a disk's drives.
pub(super) struct Drives {
    pub(super) overlay: usize,
    /// The `blkreplay` layer. Flash and the other synchronous devices have none.
    pub(super) layer: Option<usize>,
}

pub(super) fn find_drives(arguments: &[String], disk: usize) -> Option<Drives> {
    let start = format!("file={{disk:{disk}}},");
    let overlay = arguments.iter().position(|argument| argument.starts_with(&start))?;
    // The layer is always the next option.
    let has_layer = arguments.get(overlay + 1).is_some_and(|option| option == "-drive")
        && arguments.get(overlay + 2).is_some_and(|drive| drive.starts_with("driver=blkreplay,"));
    Some(Drives { overlay, layer: has_layer.then_some(overlay + 2) })
}
