//! Atomic, durable replacement of the small files in a replica's data directory.

use crate::error::{Error, IoContext};
use crate::journal::disk::sync_path;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

/// Atomically and durably replaces a small file in `dir`.
pub(crate) fn write_synced(dir: &Path, path: &Path, bytes: &[u8]) -> Result<(), Error> {
    write_synced_with(dir, path, |_| Ok(bytes.to_vec()))
}

/// Like [`write_synced`], but `bytes` computes the contents from the path of the new temporary file.
pub(crate) fn write_synced_with(
    dir: &Path,
    path: &Path,
    bytes: impl FnOnce(&Path) -> Result<Vec<u8>, Error>,
) -> Result<(), Error> {
    let part = path.with_extension("part");
    let mut file = File::create(&part).at("create", &part)?;
    file.write_all(&bytes(&part)?).at("write to", &part)?;
    file.sync_all().at("sync", &part)?;
    fs::rename(&part, path).at("rename a file to", path)?;
    sync_path(dir)
}
