//! Disk images, which are read in blocks and never as a whole.
//!
//! A [`DiskImage`] is a user's file, a stored image, a node's copy of one, or a small image in memory. Storing one
//! takes two steps. The first step computes its description, which lists the hashes of the blocks that hold
//! data. The second step asks the store which of these blocks it lacks, and reads only those. The description
//! of a file is cached, so a file that is unchanged and already stored is not read again.

mod copies;
mod description;
mod description_cache;
mod recorded;
mod stored;

pub use crate::files::blocks::DISK_BYTES_MAX;
pub use copies::remove_copies;

use crate::files::blocks::{IMAGE_BLOCK_BYTES, put_missing};
use crate::files::input_file::{self, BadFile, file_error};
use anyhow::{Context, Result};
use bytes::Bytes;
use description::{Description, ZEROS, block_bytes, is_zero};
use description_cache::DescriptionCache;
pub(crate) use description_cache::FileVersion;
use heddle_link::boxed;
use heddle_link::temporary::Temporary;
use heddle_proto::manifest::Image;
use heddle_proto::{Hash, RecordingId};
use heddle_replay_engine::machine::{BaseImage, ReadImage};
use heddle_store::StoreClient;
use rustix::fs::{SeekFrom, seek};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use stored::StoredImage;
use tokio::task::spawn_blocking;

const BLOCK: u64 = IMAGE_BLOCK_BYTES as u64;
/// The number of blocks that are read or fetched at a time.
const BATCH_BLOCKS: usize = 64;

/// The contents of a disk. Clones share the open file and its description.
#[derive(Clone)]
pub struct DiskImage(Arc<Shared>);

struct Shared {
    source: Source,
    /// The image's size, which exceeds that of its file if the image is padded with zeros.
    bytes: u64,
    description: OnceLock<Arc<Description>>,
}

enum Source {
    Memory(Bytes),
    File(ImageFile),
    Stored(Box<StoredImage>),
}

struct ImageFile {
    file: File,
    path: PathBuf,
    bytes: u64,
    /// The version at which a user's regular file was opened. Other files have no version.
    version: Option<FileVersion>,
    /// The directory of a node's copy, which is deleted when the copy is no longer used.
    _dir: Option<Arc<Temporary>>,
}

impl DiskImage {
    /// Opens a regular file or a block device. The contents of a pipe are copied to a temporary file.
    pub fn open(path: &Path) -> Result<DiskImage, BadFile> {
        // A rerun opens a link to the node's copy, whose description may be known from an earlier run.
        copies::find_file(path).map_or_else(|| DiskImage::open_padded(path, 1), Ok)
    }

    /// Like [`DiskImage::open`], but pads the image with zeros to a multiple of `unit` bytes.
    pub fn open_padded(path: &Path, unit: u64) -> Result<DiskImage, BadFile> {
        input_file::check_finite(path)?;
        let file = ImageFile::open(path).map_err(|error| file_error(path, error))?;
        if file.bytes > DISK_BYTES_MAX {
            return Err(file_error(
                path,
                format!("a disk image may be at most {} TiB", DISK_BYTES_MAX >> 40),
            ));
        }
        Ok(DiskImage::new(file.bytes.next_multiple_of(unit), Source::File(file)))
    }

    fn new(bytes: u64, source: Source) -> DiskImage {
        DiskImage(Arc::new(Shared { source, bytes, description: OnceLock::new() }))
    }

    /// Returns the image's size.
    pub fn bytes(&self) -> u64 {
        self.0.bytes
    }

    /// Returns the path of the image's file, if it has one.
    pub fn path(&self) -> Option<&Path> {
        self.file().map(|file| file.path.as_path())
    }

    fn file(&self) -> Option<&ImageFile> {
        match &self.0.source {
            Source::File(file) => Some(file),
            Source::Memory(_) | Source::Stored(_) => None,
        }
    }

    fn stored(&self) -> Option<&StoredImage> {
        match &self.0.source {
            Source::Stored(stored) => Some(stored),
            Source::Memory(_) | Source::File(_) => None,
        }
    }

    /// Returns the image with all of its data on this host. This call blocks.
    pub(crate) fn fetched(&self) -> Result<DiskImage> {
        self.stored().map_or_else(|| Ok(self.clone()), StoredImage::as_file)
    }

    /// Returns the image's first block, which holds the header of any image format.
    pub fn head(&self) -> Result<Vec<u8>, BadFile> {
        self.block(0)
    }

    /// Returns the hash that a manifest has for this image.
    pub async fn hash(&self) -> Result<Hash> {
        Ok(self.description().await?.hash)
    }

    /// Stores the image for the recording `owner`, and returns its entry for the manifest. Reads only the
    /// blocks that the store lacks, once the image's description is known.
    #[boxed]
    pub async fn store(&self, store: &StoreClient, owner: RecordingId, name: &str) -> Result<Image> {
        let description = self.description().await?;
        let described = description.clone();
        let tree = Arc::new(spawn_blocking(move || described.tree()).await?);
        let read = |hashes: Vec<Hash>| {
            let image = self.clone();
            let description = description.clone();
            let tree = tree.clone();
            let read = move || -> Result<Vec<Bytes>> {
                let data = |number, hash| Ok(image.unchanged_block(number, hash)?.into());
                hashes.iter().map(|hash| tree.block(&description, *hash, data)).collect()
            };
            async move { spawn_blocking(read).await? }
        };
        let stored = put_missing(store, owner, &tree.hashes, BATCH_BLOCKS, read).await;
        stored.with_context(|| format!("cannot store {name}"))?;
        self.ensure_unmodified()?;
        Ok(Image { hash: description.hash, bytes: self.bytes(), index: tree.top, name: name.into() })
    }

    /// Makes the image available at `path`, as a symbolic link if the image is a file.
    pub(crate) fn link_at(&self, path: &Path) -> Result<()> {
        let Some(original) = self.path() else { return self.copy_to(path) };
        let link =
            std::path::absolute(original).and_then(|original| std::os::unix::fs::symlink(original, path));
        link.with_context(|| format!("cannot create the link {}", path.display()))
    }

    /// Writes the image to a new sparse file.
    pub(crate) fn copy_to(&self, path: &Path) -> Result<()> {
        let context = || format!("cannot write {}", path.display());
        let file = File::create_new(path).with_context(context)?;
        file.set_len(self.bytes()).with_context(context)?;
        let mut from = 0;
        while let Some(number) = self.next_block(from)? {
            file.write_all_at(&self.block(number)?, u64::from(number) * BLOCK).with_context(context)?;
            from = number + 1;
        }
        Ok(())
    }

    /// Calls `visit` with the offset and both contents of each block in which the images differ, in ascending
    /// order. A block is short or empty where its image ends. Blocks that have only zeros may be omitted.
    pub(crate) fn compare(&self, other: &DiskImage, mut visit: impl FnMut(u64, &[u8], &[u8])) -> Result<()> {
        if Arc::ptr_eq(&self.0, &other.0) {
            return Ok(());
        }
        // Each image's next block is searched for only once, because the search can be long.
        let mut next = [self.next_block(0)?, other.next_block(0)?];
        while let Some(number) = next.into_iter().flatten().min() {
            for (next, image) in next.iter_mut().zip([self, other]).filter(|(next, _)| **next == Some(number))
            {
                *next = image.next_block(number + 1)?;
            }
            if let Some((ours, theirs)) = self.stored().zip(other.stored())
                && ours.hash(number)? == theirs.hash(number)?
            {
                continue;
            }
            let ours = self.block(number)?;
            let theirs = other.block(number)?;
            if ours != theirs {
                visit(u64::from(number) * BLOCK, &ours, &theirs);
            }
        }
        Ok(())
    }

    async fn description(&self) -> Result<Arc<Description>> {
        if let Some(description) = self.0.description.get() {
            return Ok(description.clone());
        }
        let image = self.clone();
        let description =
            spawn_blocking(move || image.describe(DescriptionCache::of_user().as_ref())).await??;
        Ok(self.0.description.get_or_init(|| Arc::new(description)).clone())
    }

    fn describe(&self, cache: Option<&DescriptionCache>) -> Result<Description, BadFile> {
        let Some(ImageFile { file, version: Some(version), .. }) = self.file() else {
            return Description::read(self);
        };
        let cached = cache.and_then(|cache| cache.load(version));
        if let Some(description) = cached.filter(|description| description.bytes == self.bytes()) {
            return Ok(description);
        }
        let cache = cache.filter(|_| version.settle());
        let description = Description::read(self)?;
        self.ensure_unmodified()?;
        if let Some(cache) = cache
            && FileVersion::of(file).is_ok_and(|now| now == *version)
            && let Err(error) = cache.save(version, &description)
        {
            tracing::debug!(%error, "cannot cache the description of a disk image");
        }
        Ok(description)
    }

    /// Returns the first block from number `from` on that is not entirely in a hole.
    fn next_block(&self, from: u32) -> Result<Option<u32>, BadFile> {
        if let Some(stored) = self.stored() {
            return stored.next_block(from).map_err(|error| self.error(format!("{error:#}")));
        }
        let at = u64::from(from) * BLOCK;
        let data = match self.file().map(|file| seek(&file.file, SeekFrom::Data(at))) {
            Some(Ok(data)) => data.max(at),
            Some(Err(rustix::io::Errno::NXIO)) => return Ok(None),
            // Memory, block devices and some file systems do not report holes.
            Some(Err(_)) | None => at,
        };
        Ok((data < self.bytes()).then_some((data / BLOCK) as u32))
    }

    fn block(&self, number: u32) -> Result<Vec<u8>, BadFile> {
        let mut block = vec![0; block_bytes(self.bytes(), number)];
        if !block.is_empty() {
            self.read_at(u64::from(number) * BLOCK, &mut block).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => self.changed(),
                _ => self.error(error),
            })?;
        }
        Ok(block)
    }

    /// Reads a block, and fails if it no longer has the hash in the description.
    fn unchanged_block(&self, number: u32, hash: Hash) -> Result<Vec<u8>, BadFile> {
        let block = self.block(number)?;
        if Hash::of(&block) == hash {
            return Ok(block);
        }
        // Some writes leave the timestamps as they are, so the cached description may still look current.
        if let Some((cache, version)) = DescriptionCache::of_user().zip(self.file().and_then(|f| f.version)) {
            cache.forget(&version);
        }
        Err(self.changed())
    }

    fn ensure_unmodified(&self) -> Result<(), BadFile> {
        let Some(ImageFile { file, version: Some(opened), .. }) = self.file() else { return Ok(()) };
        let now = FileVersion::of(file).map_err(|error| self.error(error))?;
        if now.is_modified_since(opened) { Err(self.changed()) } else { Ok(()) }
    }

    fn changed(&self) -> BadFile {
        self.error("the file changed while it was being read; stop the program that writes it, and try again")
    }

    fn error(&self, reason: impl ToString) -> BadFile {
        file_error(self.path().unwrap_or("the disk image".as_ref()), reason)
    }
}

impl From<Bytes> for DiskImage {
    fn from(contents: Bytes) -> DiskImage {
        DiskImage::new(contents.len() as u64, Source::Memory(contents))
    }
}

impl From<DiskImage> for BaseImage {
    fn from(image: DiskImage) -> BaseImage {
        BaseImage::new(image.bytes(), image)
    }
}

impl ReadImage for DiskImage {
    fn read_at(&self, at: u64, out: &mut [u8]) -> io::Result<()> {
        match &self.0.source {
            Source::Memory(contents) => contents.read_at(at, out),
            Source::File(ImageFile { file, bytes, .. }) => {
                let (data, padding) =
                    out.split_at_mut(bytes.saturating_sub(at).min(out.len() as u64) as usize);
                padding.fill(0);
                file.read_exact_at(data, at)
            }
            Source::Stored(stored) => read_blocks(at, out, |number| {
                stored.block(number).map_err(|error| io::Error::other(format!("{error:#}")))
            }),
        }
    }
}

/// Fills `out` with the bytes at offset `at` of an image whose blocks `block` returns.
fn read_blocks(mut at: u64, mut out: &mut [u8], block: impl Fn(u32) -> io::Result<Bytes>) -> io::Result<()> {
    while !out.is_empty() {
        let offset = at % BLOCK;
        let (part, rest) = out.split_at_mut(out.len().min((BLOCK - offset) as usize));
        block((at / BLOCK) as u32)?.read_at(offset, part)?;
        at += part.len() as u64;
        out = rest;
    }
    Ok(())
}

impl ImageFile {
    fn open(path: &Path) -> io::Result<ImageFile> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let (bytes, version, file) = if metadata.is_file() && metadata.len() > 0 {
            (metadata.len(), Some(FileVersion::from(&metadata)), file)
        } else if metadata.file_type().is_block_device() {
            (seek(&file, SeekFrom::End(0))?, None, file)
        } else {
            let copy = spool(file)?;
            (copy.metadata()?.len(), None, copy)
        };
        Ok(ImageFile { file, path: path.into(), bytes, version, _dir: None })
    }
}

/// Copies a stream to an unnamed sparse file. Stops once the file is too large for a disk image.
fn spool(stream: File) -> io::Result<File> {
    let copy = tempfile::tempfile()?;
    let mut at = 0;
    let mut block = Vec::with_capacity(ZEROS.len());
    while at <= DISK_BYTES_MAX && (&stream).take(BLOCK).read_to_end(&mut block)? > 0 {
        if !is_zero(&block) {
            copy.write_all_at(&block, at)?;
        }
        at += block.len() as u64;
        block.clear();
    }
    copy.set_len(at)?;
    Ok(copy)
}

#[cfg(test)]
mod tests;
