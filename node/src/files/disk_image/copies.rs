//! Fetches whole disk images into sparse temporary files, which all tasks of a process share.
//!
//! A rerun needs such a copy, because a guest that is being recorded must not depend on the store. So does a QEMU
//! without the tap. A copy is kept for a while after its last use, because the next task often has the same disk.

use super::description::{ZERO_BLOCK, ZERO_INDEX, block_bytes, is_zero};
use super::{BATCH_BLOCKS, BLOCK, DiskImage, ImageFile, Source};
use crate::files::blocks::{BlockCache, INDEX_HASHES, index_entries, top_entries};
use anyhow::{Context, Result, ensure};
use futures_util::TryStreamExt;
use heddle_link::boxed;
use heddle_link::temporary::Temporary;
use heddle_proto::Hash;
use heddle_proto::manifest::Image;
use parking_lot::Mutex;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// The time for which an unused copy is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between checks for whether a copy is in use.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The number of unused copies that are kept when another image is fetched.
const UNUSED_MAX: usize = 4;
/// The size up to which a disk of the built-in machine is cached like any other guest file.
const SMALL_BYTES_MAX: u64 = 4 << 20;

/// The copies of this process, with the most recently requested one last.
static COPIES: Mutex<Vec<Arc<LocalCopy>>> = Mutex::new(vec![]);

struct LocalCopy {
    /// The image's top index block and size, which determine its contents.
    key: (Hash, u64),
    dir: Arc<Temporary>,
    image: OnceCell<DiskImage>,
    last_used: Mutex<Instant>,
}

impl BlockCache {
    /// Returns a stored disk image as a read-only file. Each block is verified against the image's index.
    #[boxed]
    pub async fn disk_file(&self, image: &Image) -> Result<DiskImage> {
        let copy = find_or_add(image).context("cannot create a directory for a disk image")?;
        let fetched = copy.image.get_or_try_init(|| fetch(self, image, copy.dir.clone())).await;
        fetched.cloned().with_context(|| format!("cannot fetch {}", image.name))
    }

    /// Like [`BlockCache::disk_file`], but a small image needs no file.
    pub async fn disk(&self, image: &Image) -> Result<DiskImage> {
        match image.bytes {
            ..=SMALL_BYTES_MAX => Ok(self.image(image).await?.into()),
            _ => self.disk_file(image).await,
        }
    }
}

/// Deletes the files of all fetched disk images. Call this before the process exits.
pub fn remove_copies() {
    for copy in COPIES.lock().drain(..) {
        // A task that is still running may keep the directory from being dropped. If this removal fails, the
        // next process removes the directory.
        let _ = fs::remove_dir_all(copy.dir.path());
    }
}

/// Returns the fetched image that `path` links to, if there is one.
pub(super) fn find_file(path: &Path) -> Option<DiskImage> {
    let target = fs::read_link(path).ok()?;
    let copies = COPIES.lock();
    copies.iter().filter_map(|copy| copy.image.get()).find(|image| image.path() == Some(&target)).cloned()
}

fn is_in_use(copy: &Arc<LocalCopy>) -> bool {
    Arc::strong_count(copy) > 1 || copy.image.get().is_some_and(|image| Arc::strong_count(&image.0) > 1)
}

fn find_or_add(image: &Image) -> std::io::Result<Arc<LocalCopy>> {
    let key = (image.index, image.bytes);
    let mut copies = COPIES.lock();
    // A cleaner of the temporary directory may have deleted a copy.
    copies.retain(|copy| copy.image.get().and_then(DiskImage::path).unwrap_or(copy.dir.path()).exists());
    let copy = match copies.iter().position(|copy| copy.key == key) {
        Some(at) => copies.remove(at),
        None => {
            let mut unused = copies.iter().filter(|copy| !is_in_use(copy)).count();
            while unused > UNUSED_MAX
                && let Some(oldest) = copies.iter().position(|copy| !is_in_use(copy))
            {
                copies.remove(oldest);
                unused -= 1;
            }
            let dir = Arc::new(Temporary::new("heddle-image-")?);
            let copy = Arc::new(LocalCopy {
                key,
                dir,
                image: OnceCell::new(),
                last_used: Mutex::new(Instant::now()),
            });
            tokio::spawn(remove_when_idle(Arc::downgrade(&copy)));
            copy
        }
    };
    *copy.last_used.lock() = Instant::now();
    copies.push(copy.clone());
    Ok(copy)
}

async fn remove_when_idle(watched: Weak<LocalCopy>) {
    loop {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let mut copies = COPIES.lock();
        let Some(at) = copies.iter().position(|copy| Arc::as_ptr(copy) == watched.as_ptr()) else { return };
        if is_in_use(&copies[at]) {
            *copies[at].last_used.lock() = Instant::now();
        } else if copies[at].last_used.lock().elapsed() > IDLE_TIMEOUT {
            copies.remove(at);
        }
    }
}

async fn fetch(blocks: &BlockCache, image: &Image, dir: Arc<Temporary>) -> Result<DiskImage> {
    let top = blocks.get(&[image.index]).await?;
    let indexes = top_entries(image, &top[0])?;
    let path = dir.path().join("image");
    // An attempt that was cancelled leaves its file behind.
    let _ = fs::remove_file(&path);
    let file = File::options().read(true).write(true).create_new(true).mode(0o400).open(&path);
    let file = file.with_context(|| write_error(&path))?;
    if let Err(error) = download(blocks, image, &indexes, &file, &path).await {
        // Free the space at once, because the file system may be full.
        let _ = fs::remove_file(&path);
        return Err(error);
    }
    let file = ImageFile { file, path, bytes: image.bytes, version: None, _dir: Some(dir) };
    Ok(DiskImage::new(image.bytes, Source::File(file)))
}

/// Writes the data blocks that the index blocks `indexes` list to `file`, and leaves holes for zeros.
async fn download(
    blocks: &BlockCache,
    image: &Image,
    indexes: &[Hash],
    file: &File,
    path: &Path,
) -> Result<()> {
    file.set_len(image.bytes).with_context(|| write_error(path))?;
    let file = Arc::new(file.try_clone().with_context(|| write_error(path))?);
    for (index, hash) in indexes.iter().enumerate().filter(|(_, hash)| **hash != *ZERO_INDEX) {
        let entries = index_entries(image, index, &blocks.get(&[*hash]).await?[0])?;
        let data = ((index * INDEX_HASHES) as u32..).zip(entries).filter(|(_, hash)| *hash != *ZERO_BLOCK);
        let (numbers, hashes): (Vec<u32>, Vec<Hash>) = data.unzip();
        let mut batches = blocks.read_ahead(&hashes, BATCH_BLOCKS);
        for numbers in numbers.chunks(BATCH_BLOCKS) {
            let batch = batches.try_next().await?.context("the store sent too few blocks")?;
            let blocks = Vec::from_iter(numbers.iter().copied().zip(batch));
            for (number, block) in &blocks {
                let found = block.len();
                let expected = block_bytes(image.bytes, *number);
                ensure!(found == expected, "block {number} has {found} bytes instead of {expected}");
            }
            let file = file.clone();
            let write = move || {
                let mut data = blocks.iter().filter(|(_, block)| !is_zero(block));
                data.try_for_each(|(number, block)| file.write_all_at(block, u64::from(*number) * BLOCK))
            };
            tokio::task::spawn_blocking(write).await?.with_context(|| write_error(path))?;
        }
    }
    Ok(())
}

fn write_error(path: &Path) -> String {
    format!("cannot write {} (set TMPDIR to use another directory)", path.display())
}
