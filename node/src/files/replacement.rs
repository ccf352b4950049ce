//! A file that the user supplies in place of a recorded one.

use crate::files::blocks::put_image;
use crate::files::disk_image::DiskImage;
use crate::files::input_file::{kernel, read};
use anyhow::Result;
use bytes::Bytes;
use heddle_proto::manifest::Image;
use heddle_proto::run::slot_of;
use heddle_proto::{Hash, Manifest, RecordingId};
use heddle_store::StoreClient;

/// The file of one `--with NAME=FILE`.
pub enum ReplacementFile {
    /// A disk image, which is read in blocks.
    Disk(DiskImage),
    /// The contents of any other file.
    Other(Bytes),
}

impl ReplacementFile {
    /// Opens `path` as the replacement for the file that `name` means in each of `manifests`.
    pub fn open(path: &str, name: &str, manifests: &[&Manifest]) -> Result<ReplacementFile> {
        if manifests.iter().all(|manifest| slot_of(manifest, name).is_some_and(|id| id.starts_with("drive")))
        {
            return Ok(ReplacementFile::Disk(DiskImage::open(path.as_ref())?));
        }
        let mut contents = Bytes::from(read(path.as_ref())?);
        let is_builtin_kernel = |manifest: &&Manifest| {
            manifest.builtin().is_some() && slot_of(manifest, name).as_deref() == Some("kernel")
        };
        if manifests.iter().any(is_builtin_kernel) {
            contents = kernel::unpack(path, contents)?;
        }
        Ok(ReplacementFile::Other(contents))
    }

    /// Returns the hash that a manifest has for this file.
    pub async fn hash(&self) -> Result<Hash> {
        match self {
            ReplacementFile::Disk(image) => image.hash().await,
            ReplacementFile::Other(contents) => Ok(Hash::of(contents)),
        }
    }

    /// Stores the file for the recording `owner`.
    pub async fn store(&self, store: &StoreClient, owner: RecordingId, name: &str) -> Result<Image> {
        match self {
            ReplacementFile::Disk(image) => image.store(store, owner, name).await,
            ReplacementFile::Other(contents) => put_image(store, owner, name, contents).await,
        }
    }
}
