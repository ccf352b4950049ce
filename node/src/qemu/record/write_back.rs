//! Copies a guest's disk and flash writes from its overlays to the user's images, after the guest has ended.
//!
//! The images are locked as plain QEMU would lock them, in two steps. [`WriteBack::lock`] keeps writers out before
//! an image is read. [`WriteBack::exclude_readers`] follows just before the guest starts, because until then
//! Heddle's own helper processes must be able to read the image.

mod pending;
mod qemu_img;
mod raw;

pub use pending::PendingWriteBack;

use crate::delivery::DiskWrites;
use crate::disk_image::FileVersion;
use crate::qemu::record::flatten::source_version;
use crate::qemu::record::image_format::has_signature;
use crate::qemu::record::initial_state::snapshot_id;
use crate::qemu::record::lock;
use crate::qemu::snapshot::qcow2::{Qcow2, is_qcow2};
use anyhow::{Context, Result, ensure};
use heddle_proto::finding::shell_quote;
use heddle_qemu::command::{Plan, WritableImage};
use std::fs::{File, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The reasons why a guest must not start with write-back. No image has been changed, so a caller may run plain QEMU
/// instead.
#[derive(Debug, thiserror::Error)]
pub enum WriteBackError {
    /// Another process holds QEMU's lock on the image.
    #[error("cannot lock {}: another process is using the image", .0.display())]
    Locked(PathBuf),
    /// The image cannot receive the guest's writes, for the given reason.
    #[error("cannot write back to {}: {reason}", path.display())]
    Unusable {
        /// The image's path.
        path: PathBuf,
        /// The explanation for the user.
        reason: String,
    },
}

/// The locked images of one guest. Dropping this value releases the locks.
pub struct WriteBack {
    images: Vec<Image>,
    pending: Option<PendingWriteBack>,
}

struct Image {
    settings: WritableImage,
    /// The absolute path. Symbolic links are kept, because QEMU finds a backing file relative to this path.
    path: PathBuf,
    /// The open image, which holds the locks.
    file: File,
    is_qcow2: bool,
    /// The version of the file on which the overlay is based.
    version: FileVersion,
    /// The file's metadata at that time.
    metadata: Metadata,
    /// The flattened copy on which the overlay is based, if there is one, and the copy's original version.
    flattened: Option<(PathBuf, FileVersion)>,
}

impl WriteBack {
    /// Opens and locks the writable images of `plan`, and adapts its command line. Call this once, before the images
    /// are stored.
    pub fn lock(plan: &mut Plan) -> Result<WriteBack, WriteBackError> {
        let open = |settings: &WritableImage| {
            Image::open(settings, &plan.disks[settings.disk].path).map_err(|error| unusable(settings, error))
        };
        // A harness passes `/dev/null` for a drive without contents.
        let files = plan.writable_images.iter().filter(|settings| settings.path != Path::new("/dev/null"));
        let images = files.map(open).collect::<Result<_, _>>()?;
        plan.prepare_write_back();
        Ok(WriteBack { images, pending: None })
    }

    /// Completes the locks. Call this just before the guest's QEMU starts.
    pub fn exclude_readers(&self) -> Result<(), WriteBackError> {
        self.images.iter().try_for_each(|image| {
            take_lock(&image.settings, &image.file, lock::exclude_readers)
                .map_err(|error| unusable(&image.settings, error))
        })
    }

    /// Makes this a [`PendingWriteBack`]. Call this when only the guest's start remains: before that, there are no writes
    /// to lose, and the recorder may wait for the store indefinitely.
    pub(super) fn into_pending(self) -> WriteBack {
        let pending = (!self.images.is_empty()).then(PendingWriteBack::begin);
        WriteBack { images: self.images, pending }
    }

    /// Copies the guest's writes to the images, and releases the locks. `overlays` has one overlay for each disk of
    /// the plan. QEMU must have exited, and the images must have been stored.
    ///
    /// `before_update` returns warnings. It runs while the images are unchanged, and after the overlays have been made
    /// safe from a crash.
    pub fn apply(self, overlays: &[PathBuf], before_update: impl FnOnce() -> Vec<String>) -> DiskWrites {
        let (mut writes, mut changed) = (DiskWrites::default(), vec![]);
        for image in &self.images {
            let (overlay, name) = (&overlays[image.settings.disk], image.settings.path.display());
            let summary = OverlaySummary::read(overlay);
            if summary.as_ref().is_ok_and(|summary| summary.has_lost_writes) {
                writes.warnings.push(format!(
                    "{name} may lack writes that the guest had not flushed, because QEMU ended without closing the disk"
                ));
            }
            if image.has_committed_writes() {
                writes.warnings.push(format!(
                    "the monitor command commit did not change the backing file of {name}, so the writes are in {name} itself"
                ));
            } else if summary.is_ok_and(|summary| !summary.has_writes) && image.start_snapshot_id().is_none()
            {
                continue;
            }
            // Keep every overlay first, so that they also survive if this process is killed while it writes.
            changed.push((image, overlay, keep(overlay)));
        }
        writes.warnings.extend(before_update());
        for (image, overlay, kept) in changed {
            match (image.update(overlay), kept) {
                (Ok(()), Ok(kept)) => drop(std::fs::remove_file(kept)),
                (Ok(()), Err(_)) => {}
                (Err(error), kept) => writes.failures.push(image.describe_failure(&error, kept)),
            }
        }
        if let Some(pending) = self.pending {
            pending.finish(&writes);
        }
        writes
    }
}

/// Lists the writable images of `plan` that the guest wrote to, after a run without write-back.
pub fn unapplied_writes(plan: &Plan, overlays: &[PathBuf]) -> DiskWrites {
    let is_written = |image: &&WritableImage| {
        OverlaySummary::read(&overlays[image.disk])
            .is_ok_and(|found| found.has_writes || found.has_lost_writes)
    };
    let unapplied = plan.writable_images.iter().filter(is_written).map(|image| image.path.clone()).collect();
    DiskWrites { unapplied, ..DiskWrites::default() }
}

impl Image {
    /// Opens and locks an image. `base` is the file that the guest reads: the image itself or a flattened copy.
    fn open(settings: &WritableImage, base: &Path) -> Result<Image> {
        let path = std::path::absolute(&settings.path)?;
        let is_directory = settings.path.to_string_lossy().starts_with("fat:");
        ensure!(!is_directory && path.metadata()?.is_file(), "the image is not a regular file");
        let file = File::options().read(true).write(true).open(&path)?;
        take_lock(settings, &file, lock::exclude_writers)?;
        let metadata = file.metadata()?;
        let version = FileVersion::from(&metadata);
        ensure!(
            base == settings.path || source_version(base)? == version,
            "the file changed while heddle was reading it"
        );
        let mut start = vec![];
        (&file).take(512).read_to_end(&mut start)?;
        let is_qcow2 = match settings.format.as_deref() {
            Some(format) => format == "qcow2",
            None => is_qcow2(&start),
        };
        if is_qcow2 {
            qemu_img::ensure_installed()?;
        } else {
            ensure!(
                settings.format.is_some() || !has_signature(&start),
                "the image is neither raw nor qcow2"
            );
        }
        let flattened = match base == settings.path {
            true => None,
            false => Some((base.into(), FileVersion::from(&base.metadata()?))),
        };
        Ok(Image { settings: settings.clone(), path, file, is_qcow2, version, metadata, flattened })
    }

    /// Returns whether the monitor command `commit` has moved writes from the overlay into the flattened copy.
    fn has_committed_writes(&self) -> bool {
        self.flattened.as_ref().is_some_and(|(path, original)| {
            path.metadata().is_ok_and(|current| !FileVersion::from(&current).equals_except_status(original))
        })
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
        version == self.version
            || (status(current) != status(&self.metadata) && version.equals_except_status(&self.version))
    }

    fn update(&self, overlay: &Path) -> Result<()> {
        let current = self.path.metadata();
        if current.is_err() && self.file.metadata()?.nlink() == 0 {
            // The image was deleted while the guest ran, so plain QEMU's writes would be gone too.
            return Ok(());
        }
        ensure!(
            current.is_ok_and(|current| self.is_unchanged(&current)),
            "the file was changed, moved or replaced while the guest ran"
        );
        if self.is_qcow2 {
            if let Some(id) = self.start_snapshot_id() {
                qemu_img::revert(&self.path, &id)?;
            }
            if self.has_committed_writes() {
                qemu_img::rebase(overlay, &self.path)?;
            }
            qemu_img::commit(overlay, &self.path)?;
        } else {
            raw::copy(&Qcow2::open(&File::open(overlay)?)?, &self.file, self.settings.format.is_none())?;
        }
        self.file.sync_all().context("cannot sync the file")
    }

    fn describe_failure(&self, error: &anyhow::Error, kept: io::Result<PathBuf>) -> String {
        let failure =
            format!("cannot copy the guest's writes to {}: {error:#}", self.settings.path.display());
        let kept = match kept.and_then(|kept| File::open(&kept)?.sync_all().map(|()| kept)) {
            Ok(kept) => kept,
            Err(error) => return format!("{failure}; cannot keep them in an overlay either: {error}"),
        };
        let (overlay, image) =
            (shell_quote(&kept.to_string_lossy()), shell_quote(&self.path.to_string_lossy()));
        let format = if self.is_qcow2 { "qcow2" } else { "raw" };
        let revert = self
            .start_snapshot_id()
            .map(|id| format!("qemu-img snapshot -a {} {image} && ", shell_quote(&id)));
        format!(
            "{failure}; the writes are kept in {}; to apply them, run: {}qemu-img rebase -u -F {format} -b {image} \
             {overlay} && qemu-img commit {overlay}",
            kept.display(),
            revert.unwrap_or_default(),
        )
    }
}

/// A summary of the writes in an overlay.
struct OverlaySummary {
    has_writes: bool,
    /// Whether the overlay has data whose place on the disk is unknown, because QEMU did not save its tables.
    has_lost_writes: bool,
}

impl OverlaySummary {
    fn read(path: &Path) -> Result<OverlaySummary> {
        let file = File::open(path)?;
        let (overlay, mut has_writes) = (Qcow2::open(&file)?, false);
        overlay.visit_current_clusters(|_, _| {
            has_writes = true;
            Ok(())
        })?;
        Ok(OverlaySummary { has_writes, has_lost_writes: overlay.has_unreferenced_data()? })
    }
}

fn take_lock(settings: &WritableImage, file: &File, lock: fn(&File) -> io::Result<bool>) -> Result<()> {
    let is_usable = !settings.uses_locks || lock(file).context("cannot lock the file")?;
    ensure!(is_usable, WriteBackError::Locked(settings.path.clone()));
    Ok(())
}

fn unusable(settings: &WritableImage, error: anyhow::Error) -> WriteBackError {
    let path = settings.path.clone();
    error.downcast().unwrap_or_else(|error| WriteBackError::Unusable { path, reason: format!("{error:#}") })
}

/// Gives an overlay a second name next to its scratch directory, and returns that name. This needs no disk space.
fn keep(overlay: &Path) -> io::Result<PathBuf> {
    let dir = overlay.ancestors().nth(2).ok_or(io::ErrorKind::NotFound)?;
    let kept = dir.join(format!("heddle-overlay-{:016x}.qcow2", rand::random::<u64>()));
    std::fs::set_permissions(overlay, Permissions::from_mode(0o600))?;
    std::fs::hard_link(overlay, &kept).or_else(|_| std::fs::copy(overlay, &kept).map(drop))?;
    Ok(kept)
}
