//! The scratch directory of a QEMU run, which holds the files that its command line refers to.
//!
//! ```text
//! replay     overlay > stored image
//! recording  overlay > commit layer > user's image
//! ```
//!
//! If a replaying QEMU has the tap, the stored image is only a placeholder, and a [`DiskServer`] supplies its data.
//!
//! The *commit layer* receives the writes that the monitor command `commit` moves out of the overlay, so that QEMU never
//! writes to the user's image.

use crate::error::Inconclusive;
use crate::files::disk_image::DiskImage;
use crate::qemu::process::disk_server::DiskServer;
use crate::qemu::process::option_value;
use crate::qemu::snapshot::qcow2::{NewSnapshot, Qcow2};
use crate::qemu::snapshot::{Restore, VM_STATE, restore, write_overlay, write_vm_state};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_link::socket_path::SocketPath;
use heddle_link::temporary::Temporary;
use heddle_proto::qemu::QemuSpec;
use heddle_qemu::recorded;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};

/// The subdirectory that QEMU searches first for firmware.
const FIRMWARE: &str = "firmware";

/// Returns the option value with which QEMU creates a socket in its scratch directory, which is also its working directory.
pub(crate) fn socket_value(socket: &Path) -> String {
    option_value(if SocketPath::fits(socket) {
        socket
    } else {
        socket.file_name().unwrap_or_default().as_ref()
    })
}

/// A scratch directory, which is deleted when this value is dropped.
pub struct Scratch {
    dir: Temporary,
    files: Vec<PathBuf>,
    bases: Vec<PathBuf>,
    /// The disk images that a replay's `bases` link to. Other replays share them.
    shared: Vec<DiskImage>,
    /// The server of the disk images, if `bases` are placeholders.
    pub disk_server: Option<DiskServer>,
    /// Whether the directory contains the recording's firmware.
    has_firmware: bool,
    /// Whether the directory is for a recording.
    is_recording: bool,
    /// The paths of the disks' qcow2 overlays, in the manifest's order.
    pub overlays: Vec<PathBuf>,
}

/// The contents of a recording's files and disks, in the manifest's order.
#[derive(Clone, Default)]
pub struct Contents {
    /// The files that QEMU only reads, such as the kernel.
    pub files: Vec<Bytes>,
    /// The initial contents of the disks.
    pub disks: Vec<DiskImage>,
    /// The name and contents of each firmware file.
    pub firmware: Vec<(String, Bytes)>,
    /// The saved VM state from which the guest starts, if it does not start at power-on.
    pub state: Option<Bytes>,
}

/// Returns the path of the commit layer below a recording's `overlay`.
pub fn commit_layer(overlay: &Path) -> PathBuf {
    overlay.with_extension("commit")
}

/// Rejects a stored disk that has a backing file, because QEMU would open that path on this host.
fn check_base(path: &Path, format: &str) -> Result<()> {
    match format {
        "raw" => Ok(()),
        "qcow2" => {
            let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
            ensure!(!Qcow2::open(&file)?.has_backing, "a stored disk refers to a backing file on the host");
            Ok(())
        }
        other => bail!("a stored disk has the unsupported format {other}; expected raw or qcow2"),
    }
}

impl Scratch {
    /// Creates an empty directory, and chooses paths for the files and disks in `spec`.
    fn new(spec: &QemuSpec) -> Result<Scratch> {
        let dir = Temporary::new("heddle-run-").context("cannot create a scratch directory")?;
        let path = |kind: &str, number: usize| dir.path().join(format!("{kind}{number}"));
        let disks = 0..spec.disks.len();
        Ok(Scratch {
            files: (0..spec.files.len()).map(|number| path("file", number)).collect(),
            bases: disks.clone().map(|number| path("base", number)).collect(),
            shared: vec![],
            disk_server: None,
            has_firmware: false,
            is_recording: false,
            overlays: disks.map(|number| path("disk", number)).collect(),
            dir,
        })
    }

    /// Creates the directory for a recording, with symbolic links to the user's files and disks.
    pub fn for_recording(
        spec: &QemuSpec,
        files: Vec<PathBuf>,
        bases: Vec<PathBuf>,
        state: Option<&[u8]>,
    ) -> Result<Scratch> {
        let scratch = Scratch { is_recording: true, ..Scratch::new(spec)? };
        for (link, original) in scratch.files.iter().zip(&files).chain(scratch.bases.iter().zip(&bases)) {
            std::os::unix::fs::symlink(original, link)
                .with_context(|| format!("cannot create the link {}", link.display()))?;
        }
        scratch.write_initial_images(spec, state)?;
        Ok(scratch)
    }

    /// Creates the directory for a replay from stored contents. If `start` is given, restores that snapshot as
    /// well. With `serves_disks`, QEMU must have the tap.
    pub fn for_replay(
        spec: &QemuSpec,
        contents: &Contents,
        start: Option<Restore>,
        serves_disks: bool,
    ) -> Result<Scratch> {
        let mut scratch = Scratch::new(spec)?;
        let write = |path: &Path, bytes: &[u8]| {
            std::fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
        };
        for (path, bytes) in scratch.files.iter().zip(&contents.files) {
            write(path, bytes)?;
        }
        if serves_disks && !contents.disks.is_empty() {
            scratch.serve_disks(spec, &contents.disks)?;
        } else {
            scratch.shared = contents.disks.iter().map(DiskImage::fetched).collect::<Result<_>>()?;
            scratch.bases.iter().zip(&scratch.shared).try_for_each(|(path, image)| image.link_at(path))?;
        }
        if !contents.firmware.is_empty() {
            scratch.put_firmware(&contents.firmware)?;
        }
        for (path, disk) in scratch.bases.iter().zip(&spec.disks) {
            check_base(path, &disk.format)?;
        }
        match start {
            None => scratch.write_initial_images(spec, contents.state.as_deref())?,
            Some(start) => {
                restore(start, spec, &scratch.bases, &scratch.vm_state(), &scratch.overlays)?;
            }
        }
        Ok(scratch)
    }

    /// Writes a placeholder for each image. That of a qcow2 image has the header, for [`check_base`].
    fn serve_disks(&mut self, spec: &QemuSpec, images: &[DiskImage]) -> Result<()> {
        for ((path, image), disk) in self.bases.iter().zip(images).zip(&spec.disks) {
            let head = if disk.format == "raw" { Ok(vec![]) } else { image.head() };
            let head = head.map_err(|error| Inconclusive(error.to_string()))?;
            let write = || {
                let file = File::create_new(path)?;
                file.set_len(image.bytes())?;
                file.write_all_at(&head, 0)
            };
            write().with_context(|| format!("cannot write {}", path.display()))?;
        }
        self.disk_server = Some(DiskServer::start(self.path(), images.to_vec())?);
        Ok(())
    }

    /// Returns the disk images outside this directory that a replay reads. QEMU must not be allowed to write them.
    pub fn shared_images(&self) -> impl Iterator<Item = PathBuf> {
        self.shared.iter().filter_map(|image| Some(image.path()?.to_path_buf()))
    }

    /// Replaces the links to shared disk images with sparse copies, for a QEMU that sees only this directory.
    pub fn copy_shared_images(&mut self) -> Result<()> {
        for (path, image) in self.bases.iter().zip(std::mem::take(&mut self.shared)) {
            std::fs::remove_file(path).with_context(|| format!("cannot replace {}", path.display()))?;
            image.copy_to(path)?;
        }
        Ok(())
    }

    /// Writes firmware files, which QEMU then prefers to the installed ones. Returns their directory.
    pub fn put_firmware(&mut self, files: &[(String, Bytes)]) -> Result<PathBuf> {
        let dir = self.path().join(FIRMWARE);
        std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        for (name, bytes) in files {
            let is_name = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
            ensure!(is_name && !name.contains('/'), "invalid firmware file name {name:?}");
            let path = dir.join(name);
            std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
        }
        self.has_firmware = true;
        Ok(dir)
    }

    /// Makes QEMU prefer the firmware files also to those of a wrapper, whose `-L` options come first. QEMU looks in its working
    /// directory before any other.
    pub fn link_firmware(&self, files: &[(String, Bytes)]) -> Result<()> {
        // A recording is untrusted, and `LD_LIBRARY_PATH` can include the working directory.
        for (name, _) in files.iter().filter(|(name, _)| name.contains(['.', '-']) && !name.contains(".so")) {
            std::fs::hard_link(self.path().join(FIRMWARE).join(name), self.path().join(name))
                .with_context(|| format!("cannot link the firmware {name:?}"))?;
        }
        Ok(())
    }

    /// Writes the VM state file and the disk overlays. If `state` is given, each of them gets a snapshot for
    /// `-loadvm`.
    fn write_initial_images(&self, spec: &QemuSpec, state: Option<&[u8]>) -> Result<()> {
        // The initial state is not a position in the log, so QEMU must not load it during reverse debugging.
        // An icount of `u64::MAX` means "no icount", and QEMU skips such snapshots.
        let snapshot =
            |vm_state| NewSnapshot { name: VM_STATE, icount: u64::MAX, clusters: vec![], vm_state };
        write_vm_state(&self.vm_state(), state.map(snapshot))?;
        for (number, disk) in spec.disks.iter().enumerate() {
            let overlay = &self.overlays[number];
            let base = &self.bases[number];
            let snapshot = state.map(|_| snapshot(&[]));
            if self.is_recording {
                let layer = commit_layer(overlay);
                write_overlay(&layer, disk.guest_bytes, base, &disk.format, None)?;
                write_overlay(overlay, disk.guest_bytes, &layer, "qcow2", snapshot)?;
            } else {
                write_overlay(overlay, disk.guest_bytes, base, &disk.format, snapshot)?;
            }
        }
        Ok(())
    }

    /// Returns whether `commit` has moved writes out of an overlay, which a snapshot would therefore lack.
    pub fn has_committed_writes(&self) -> bool {
        let has_clusters = |overlay: &Path| Qcow2::open(&File::open(commit_layer(overlay))?)?.has_clusters();
        self.overlays.iter().any(|overlay| has_clusters(overlay).unwrap_or(false))
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of the qcow2 file in which QEMU saves VM states.
    pub fn vm_state(&self) -> PathBuf {
        self.path().join("vm-state")
    }

    /// Returns the recorded arguments, with paths relative to this directory. The paths must be the same on
    /// every host because a guest can see them, for example through multiboot.
    pub fn arguments(&self, spec: &QemuSpec) -> Result<Vec<String>> {
        let name = |path: &PathBuf| PathBuf::from(path.file_name().unwrap_or_default());
        let files: Vec<PathBuf> = self.files.iter().map(name).collect();
        // A recording QEMU opens its overlays again after it has moved to the user's directory. A guest cannot see
        // their names.
        let whole = |path: &PathBuf| PathBuf::from(option_value(path));
        let overlays: Vec<PathBuf> = self
            .overlays
            .iter()
            .map(|path| if self.is_recording { whole(path) } else { name(path) })
            .collect();
        let mut arguments = recorded::arguments(spec, &files, &overlays, Path::new("."))?;
        if self.has_firmware {
            arguments.splice(0..0, ["-L".into(), FIRMWARE.into()]);
        }
        Ok(arguments)
    }
}
