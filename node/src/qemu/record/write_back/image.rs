//! Locks and updates one of the user's images.

use crate::files::disk_image::FileVersion;
use crate::qemu::record::flatten::source_version;
use crate::qemu::record::image_format::read_start;
use crate::qemu::record::initial_state::snapshot_id;
use crate::qemu::record::lock;
use crate::qemu::record::write_back::overlay::{Changes, Layer};
use crate::qemu::record::write_back::{WriteBackError, qemu_img, raw};
use crate::qemu::snapshot::qcow2::{Qcow2, is_qcow2};
use anyhow::{Context, Result, anyhow, ensure};
use heddle_proto::finding::shell_quote;
use heddle_qemu::command::WritableImage;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const NOT_A_FILE: &str = "the image is not a regular file";

/// An image as it was when the guest started.
#[derive(Clone)]
pub(super) struct Original {
    pub(super) settings: WritableImage,
    /// The absolute path. Symbolic links are kept, because QEMU finds a backing file relative to this path.
    path: PathBuf,
    is_qcow2: bool,
    metadata: Metadata,
    guest_bytes: u64,
}

impl Original {
    /// Notes the state of an image. `base` is the file that the guest reads: the image itself or a flattened copy.
    pub(super) fn inspect(settings: &WritableImage, base: &Path) -> Result<Original> {
        ensure!(!settings.path.to_string_lossy().starts_with("fat:"), NOT_A_FILE);
        let path = std::path::absolute(&settings.path)?;
        let metadata = path.metadata()?;
        ensure!(
            base == settings.path || source_version(base)? == FileVersion::from(&metadata),
            "the file changed while heddle was reading it"
        );
        let start = read_start(&path)?;
        let is_qcow2 = settings.format.as_deref().map_or(is_qcow2(&start), |format| format == "qcow2");
        let guest_bytes = match is_qcow2 {
            true => Qcow2::open(&File::open(&path)?)?.guest_bytes,
            false => metadata.len().next_multiple_of(raw::SECTOR),
        };
        Ok(Original { settings: settings.clone(), path, is_qcow2, metadata, guest_bytes })
    }

    /// Returns whether a layer with these `changes` differs from the image.
    pub(super) fn differs_from(&self, changes: &Changes) -> bool {
        changes.has_writes || changes.guest_bytes != self.guest_bytes
    }

    /// Returns the ID of the internal snapshot on which the overlay is based, unless it is based on the current contents.
    fn start_snapshot_id(&self) -> Option<String> {
        snapshot_id(&self.path, self.settings.start_snapshot.as_deref().filter(|_| self.is_qcow2)?)
    }

    /// Returns whether the file still has the contents on which the overlay is based. A new status time counts as a
    /// change, because a program can reset the modification time, unless `chmod`, `chown` or `ln` explains it.
    fn is_unchanged(&self, current: &Metadata) -> bool {
        let status =
            |metadata: &Metadata| (metadata.mode(), metadata.uid(), metadata.gid(), metadata.nlink());
        let version = FileVersion::from(current);
        let original = FileVersion::from(&self.metadata);
        version == original
            || (status(current) != status(&self.metadata) && version.equals_except_status(&original))
    }

    /// Explains a failed update, with the commands that copy `layers` into the image.
    pub(super) fn describe_failure(&self, error: &anyhow::Error, layers: &[Layer]) -> String {
        let failure =
            format!("cannot copy the guest's writes to {}: {error:#}", self.settings.path.display());
        match self.describe_recovery(layers) {
            Ok(recovery) => format!("{failure}; {recovery}"),
            Err(error) => format!("{failure}; cannot keep them in an overlay either: {error}"),
        }
    }

    fn describe_recovery(&self, layers: &[Layer]) -> Result<String> {
        let image = shell_quote(&self.path.to_string_lossy());
        let format = if self.is_qcow2 { "qcow2" } else { "raw" };
        // `qemu-img commit` would corrupt a dirty image.
        let mut commands = Vec::from_iter(self.is_qcow2.then(|| format!("qemu-img check -r all {image}")));
        let start_snapshot = self.start_snapshot_id();
        commands.extend(
            start_snapshot.iter().map(|id| format!("qemu-img snapshot -a {} {image}", shell_quote(id))),
        );
        let mut guest_bytes = self.guest_bytes;
        let mut names = vec![];
        for layer in layers {
            let kept = layer.kept.as_ref().map_err(|error| anyhow!("{error}"))?;
            let file = File::open(kept)?;
            file.sync_all()?;
            if let Ok(Qcow2 { guest_bytes: size, .. }) = Qcow2::open(&file)
                && std::mem::replace(&mut guest_bytes, size) != size
            {
                // An image of version 2 cannot be resized if it has snapshots.
                commands.extend(self.is_qcow2.then(|| format!("qemu-img amend -o compat=1.1 {image}")));
                commands.push(format!("qemu-img resize --shrink -f {format} {image} {size}"));
            }
            let overlay = shell_quote(&kept.to_string_lossy());
            commands.push(format!("qemu-img rebase -u -F {format} -b {image} {overlay}"));
            commands.push(format!("qemu-img commit {overlay}"));
            names.push(kept.display().to_string());
        }
        Ok(format!(
            "the writes are kept in {}; to apply them, run: {}",
            names.join(" and "),
            commands.join(" && ")
        ))
    }
}

/// An image that is open for writing. Dropping this value releases its locks.
pub(super) struct Image {
    pub(super) original: Original,
    file: File,
}

impl Image {
    /// Opens an image, and locks it against writers.
    pub(super) fn open(original: Original) -> Result<Image> {
        ensure!(original.metadata.is_file(), NOT_A_FILE);
        let file = File::options().read(true).write(true).open(&original.path)?;
        let image = Image { original, file };
        image.take_lock(lock::exclude_writers)?;
        image.ensure_unchanged()?;
        if image.original.is_qcow2 {
            qemu_img::ensure_installed()?;
        }
        Ok(image)
    }

    pub(super) fn exclude_readers(&self) -> Result<()> {
        self.take_lock(lock::exclude_readers)
    }

    /// Returns whether plain QEMU would have changed the image in a run that ended with `changes`. It repairs a dirty
    /// image and reverts to the snapshot of `-loadvm` even if the guest writes nothing.
    pub(super) fn needs_update(&self, changes: &Changes) -> bool {
        self.original.differs_from(changes)
            || self.original.start_snapshot_id().is_some()
            || (self.original.is_qcow2 && Qcow2::open(&self.file).is_ok_and(|image| image.is_dirty))
    }

    /// Copies `layers` into the image.
    pub(super) fn update(&self, layers: &[Layer]) -> Result<()> {
        let path = &self.original.path;
        if path.metadata().is_err() && self.file.metadata()?.nlink() == 0 {
            // The image was deleted while the guest ran, so plain QEMU's writes would be gone too.
            return Ok(());
        }
        self.ensure_unchanged()?;
        if let Some(id) = self.original.start_snapshot_id() {
            qemu_img::revert(path, &id)?;
        }
        layers.iter().try_for_each(|layer| self.copy(&layer.path))?;
        self.file.sync_all().context("cannot sync the file")
    }

    /// Gives the image the size and the clusters of the qcow2 file `layer`.
    fn copy(&self, layer: &Path) -> Result<()> {
        let Original { settings, path, is_qcow2, .. } = &self.original;
        let file = File::open(layer)?;
        let contents = Qcow2::open(&file)?;
        if !is_qcow2 {
            return raw::copy(&contents, &self.file, settings.format.is_none());
        }
        if Qcow2::open(&self.file)?.guest_bytes != contents.guest_bytes {
            qemu_img::resize(path, contents.guest_bytes)?;
        }
        qemu_img::commit(layer, path)
    }

    fn ensure_unchanged(&self) -> Result<()> {
        ensure!(
            self.original.path.metadata().is_ok_and(|current| self.original.is_unchanged(&current)),
            "the file was changed, moved or replaced while the guest ran"
        );
        Ok(())
    }

    fn take_lock(&self, lock: fn(&File) -> io::Result<bool>) -> Result<()> {
        let settings = &self.original.settings;
        let is_usable = !settings.uses_locks || lock(&self.file).context("cannot lock the file")?;
        ensure!(is_usable, WriteBackError::Locked(settings.path.clone()));
        Ok(())
    }
}
