//! Copies a guest's disk and flash writes from its overlays to the user's images, after the guest has ended.
//!
//! The images are locked as plain QEMU would lock them, in two steps. [`WriteBack::lock`] keeps writers out before
//! an image is read. [`WriteBack::exclude_readers`] follows just before the guest starts, because until then
//! Heddle's own helper processes must be able to read the image.
//!
//! QEMU could instead write to the image itself, and keep the old contents with its `copy-before-write` filter. But
//! recordings would then be incomplete or wrong:
//!
//! - `savevm` fails for a drive with that filter, and for any writable raw image, so a recording would have no
//!   snapshots and no final digest.
//! - A replay must use an overlay, and a guest can tell the two apart. For example, a discard of 4 KiB zeroes a raw
//!   file, but does not change an overlay.

mod image;
mod overlay;
mod pending;
mod qemu_img;
mod raw;

pub use pending::PendingWriteBack;

use crate::delivery::DiskWrites;
use crate::qemu::process::scratch::commit_layer;
use crate::qemu::record::source_locks::SourceLocks;
use crate::qemu::record::write_back::image::{Image, Original};
use crate::qemu::record::write_back::overlay::{Changes, Layer};
use anyhow::Result;
use heddle_proto::finding::shell_quote;
use heddle_qemu::command::{Plan, WritableImage};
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

/// The images of one guest. Dropping this value releases their locks.
pub struct WriteBack {
    images: Vec<Image>,
    /// The images under `-snapshot`. Like plain QEMU, Heddle locks one against readers only for a `commit`.
    snapshot_images: Vec<Original>,
    pending: Option<PendingWriteBack>,
}

/// The work for one image.
struct Update {
    original: Original,
    /// The image, if it is already locked.
    image: Option<Image>,
    /// The layers to copy into the image, from the lowest to the highest.
    layers: Vec<Layer>,
}

impl WriteBack {
    /// Opens and locks the writable images of `plan`, and adapts its command line. Call this once, before the images
    /// are stored.
    pub fn lock(plan: &mut Plan) -> Result<WriteBack, WriteBackError> {
        if let Some(path) = plan.shared_image.clone() {
            let reason = "two drives use this image, and neither would see the other's writes".into();
            return Err(WriteBackError::Unusable { path, reason });
        }
        let inspect = |settings: &WritableImage| Original::inspect(settings, &plan.disks[settings.disk].path);
        let open = |settings: &WritableImage| {
            inspect(settings).and_then(Image::open).map_err(|error| unusable(settings, error))
        };
        // A harness passes `/dev/null` for a drive without contents.
        let is_file = |settings: &&WritableImage| settings.path != Path::new("/dev/null");
        let images = plan.writable_images.iter().filter(is_file).map(open).collect::<Result<_, _>>()?;
        let snapshot_images = plan.snapshot_images.iter().filter(is_file);
        let snapshot_images = snapshot_images
            .map(|settings| inspect(settings).map_err(|error| unusable(settings, error)))
            .collect::<Result<_, _>>()?;
        plan.prepare_write_back();
        Ok(WriteBack { images, snapshot_images, pending: None })
    }

    /// Completes the locks. Call this just before the guest's QEMU starts.
    pub fn exclude_readers(&self) -> Result<(), WriteBackError> {
        let exclude = |image: &Image| {
            image.exclude_readers().map_err(|error| unusable(&image.original.settings, error))
        };
        self.images.iter().try_for_each(exclude)
    }

    /// Makes this a [`PendingWriteBack`]. Call this when only the guest's start remains: before that, there are no writes
    /// to lose, and the recorder may wait for the store indefinitely.
    pub(super) fn into_pending(self) -> WriteBack {
        let has_images = !(self.images.is_empty() && self.snapshot_images.is_empty());
        WriteBack { pending: has_images.then(PendingWriteBack::begin), ..self }
    }

    /// Copies the guest's writes to the images, and releases the locks. `overlays` has one overlay for each disk of
    /// the plan. QEMU must have exited, and the images must have been stored.
    ///
    /// `before_update` returns warnings. It runs while the images are unchanged, and after the overlays have been made
    /// safe from a crash.
    pub fn apply(
        self,
        overlays: &[PathBuf],
        locks: &mut SourceLocks,
        before_update: impl FnOnce() -> Vec<String>,
    ) -> DiskWrites {
        let mut writes = DiskWrites::default();
        let mut updates = vec![];
        for image in self.images {
            let original = image.original.clone();
            let overlay = &overlays[original.settings.disk];
            // An overlay that cannot be read is not skipped, so that the update fails and keeps it.
            let changes = Changes::read(overlay).ok();
            if changes.as_ref().is_some_and(|changes| changes.has_lost_writes) {
                writes.warnings.push(format!(
                    "{} may lack writes that the guest had not flushed, because QEMU ended without closing the disk",
                    original.settings.path.display()
                ));
            }
            let mut layers = vec![];
            if overlay::was_committed(overlay) {
                layers.push(Layer::keep(&commit_layer(overlay)));
                writes.warnings.push(describe_commit(&original.settings.path));
            }
            if !layers.is_empty() || changes.is_none_or(|changes| image.needs_update(&changes)) {
                layers.push(Layer::keep(overlay));
                updates.push(Update { original, image: Some(image), layers });
            }
        }
        for original in self.snapshot_images {
            let overlay = &overlays[original.settings.disk];
            let layer = commit_layer(overlay);
            let is_empty = || Changes::read(&layer).is_ok_and(|changes| !original.differs_from(&changes));
            if !overlay::was_committed(overlay) || is_empty() {
                continue;
            }
            locks.release(std::slice::from_ref(&original.settings));
            updates.push(Update { original, image: None, layers: vec![Layer::keep(&layer)] });
        }
        writes.warnings.extend(before_update());
        for Update { original, image, layers } in updates {
            let lock =
                || Image::open(original.clone()).and_then(|image| image.exclude_readers().map(|()| image));
            match image.map_or_else(lock, Ok).and_then(|image| image.update(&layers)) {
                Ok(()) => layers.into_iter().for_each(Layer::discard),
                Err(error) => writes.failures.push(original.describe_failure(&error, &layers)),
            }
        }
        if let Some(pending) = self.pending {
            pending.finish(&writes);
        }
        writes
    }
}

/// Lists the images of `plan` that plain QEMU would have changed, after a run without write-back.
pub fn unapplied_writes(plan: &Plan, overlays: &[PathBuf]) -> DiskWrites {
    let is_committed = |image: &&WritableImage| overlay::was_committed(&overlays[image.disk]);
    let is_written = |image: &&WritableImage| {
        let changes = Changes::read(&overlays[image.disk]);
        is_committed(image) || changes.is_ok_and(|changes| changes.has_writes || changes.has_lost_writes)
    };
    let written = plan.writable_images.iter().filter(is_written);
    let committed = plan.snapshot_images.iter().filter(is_committed);
    let unapplied = written.chain(committed).map(|image| image.path.clone()).collect();
    DiskWrites { unapplied, ..DiskWrites::default() }
}

/// Explains why a `commit` has not reached the backing file of `image`. QEMU refuses the command while that file is in
/// use, and Heddle cannot tell afterwards whether it was.
fn describe_commit(image: &Path) -> String {
    format!(
        "the monitor command commit did not change the backing file of {name}, so the writes are in {name} itself; \
         to move them, run: qemu-img commit {}",
        shell_quote(&image.to_string_lossy()),
        name = image.display()
    )
}

fn unusable(settings: &WritableImage, error: anyhow::Error) -> WriteBackError {
    let path = settings.path.clone();
    error.downcast().unwrap_or_else(|error| WriteBackError::Unusable { path, reason: format!("{error:#}") })
}
