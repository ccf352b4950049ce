//! Validates the files that users supply for a guest before loading them into memory.

pub mod kernel;

use crate::files::blocks::IMAGE_BYTES_MAX;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// The error for an input file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {reason}", path.display())]
pub struct BadFile {
    path: PathBuf,
    reason: String,
}

pub(crate) fn file_error(path: &Path, reason: impl ToString) -> BadFile {
    BadFile { path: path.into(), reason: reason.to_string() }
}

fn check_size(path: &Path, bytes: u64) -> Result<(), BadFile> {
    match bytes > IMAGE_BYTES_MAX {
        true => Err(file_error(path, format!("a guest file may be at most {} GiB", IMAGE_BYTES_MAX >> 30))),
        false => Ok(()),
    }
}

/// Returns the file's metadata. Fails if the file is missing or is a character device other than `/dev/null`,
/// because reading such a device may never end.
pub fn check_finite(path: &Path) -> Result<Metadata, BadFile> {
    let metadata = path.metadata().map_err(|error| file_error(path, error))?;
    if metadata.file_type().is_char_device() && path != Path::new("/dev/null") {
        return Err(file_error(
            path,
            "the file is a character device, which may supply endless data; specify a regular file",
        ));
    }
    Ok(metadata)
}

/// Returns the file's metadata. Fails if the file is missing, is a character device, or is too large to
/// store.
pub fn validate(path: &Path) -> Result<Metadata, BadFile> {
    let metadata = check_finite(path)?;
    check_size(path, metadata.len()).map(|()| metadata)
}

/// Validates a kernel or firmware file. Applies the checks for all guest files, and also rejects an empty
/// file.
pub fn validate_program(path: &Path) -> Result<(), BadFile> {
    let metadata = validate(path)?;
    // Pipes and block devices report a length of zero even if they have data.
    match metadata.len() == 0 && !metadata.file_type().is_fifo() && !metadata.file_type().is_block_device() {
        true => Err(file_error(path, "the file is empty; check whether its build or download failed")),
        false => Ok(()),
    }
}

/// Reads a whole file or pipe, up to the size limit for guest files.
pub fn read(path: &Path) -> Result<Vec<u8>, BadFile> {
    let mut bytes = Vec::with_capacity(validate(path)?.len() as usize);
    let read = File::open(path).and_then(|file| file.take(IMAGE_BYTES_MAX + 1).read_to_end(&mut bytes));
    check_size(path, read.map_err(|error| file_error(path, error))? as u64).map(|()| bytes)
}
