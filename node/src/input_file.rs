//! Files that users give for a guest, judged before they are in memory.

pub mod kernel;

use crate::blocks::IMAGE_BYTES_MAX;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// A file that is of no use, and why.
#[derive(Debug, thiserror::Error)]
#[error("read {}: {why}", path.display())]
pub struct BadFile {
    path: PathBuf,
    why: String,
}

fn bad(path: &Path, why: impl ToString) -> BadFile {
    BadFile { path: path.into(), why: why.to_string() }
}

fn within_limit(path: &Path, bytes: u64) -> Result<(), BadFile> {
    match bytes > IMAGE_BYTES_MAX {
        true => Err(bad(path, format!("a guest's file may have at most {} GiB", IMAGE_BYTES_MAX >> 30))),
        false => Ok(()),
    }
}

/// Refuses what is missing, or has no end.
pub fn finite(path: &Path) -> Result<Metadata, BadFile> {
    let found = path.metadata().map_err(|error| bad(path, error))?;
    if found.file_type().is_char_device() && path != Path::new("/dev/null") {
        return Err(bad(path, "it is a device without an end; give a file"));
    }
    Ok(found)
}

/// Refuses that, and what is too large.
pub fn judge(path: &Path) -> Result<Metadata, BadFile> {
    let found = finite(path)?;
    within_limit(path, found.len()).map(|()| found)
}

/// Refuses that, and a kernel or firmware that is empty.
pub fn judge_program(path: &Path) -> Result<(), BadFile> {
    let found = judge(path)?;
    // A pipe does not know its length.
    match found.len() == 0 && !found.file_type().is_fifo() && !found.file_type().is_block_device() {
        true => Err(bad(path, "it is empty; has its build or download failed?")),
        false => Ok(()),
    }
}

/// The bytes of a file or a pipe.
pub fn read(path: &Path) -> Result<Vec<u8>, BadFile> {
    let mut bytes = Vec::with_capacity(judge(path)?.len() as usize);
    let read = File::open(path).and_then(|file| file.take(IMAGE_BYTES_MAX + 1).read_to_end(&mut bytes));
    within_limit(path, read.map_err(|error| bad(path, error))? as u64).map(|()| bytes)
}
