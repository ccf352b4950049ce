//! Caches the descriptions of a user's disk images, so that an unchanged image is not read again.
//!
//! ```text
//! ~/.cache/heddle/images-1/DEVICE-INODE    BLAKE3 of the rest, 32 bytes | JSON: [file version, description]
//! ```
//!
//! An entry says nothing about any store, so it stays valid when recordings are deleted or another cluster
//! is used. An entry that is damaged or outdated is ignored.

use super::description::Description;
use crate::host::xdg::{BaseDir, heddle_dir};
use anyhow::Result;
use heddle_link::private::private_dir;
use heddle_proto::Hash;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

/// The maximum number of entries. The least recently used ones are deleted.
const ENTRIES_MAX: usize = 256;
/// An upper bound on the granularity of timestamps that have a fraction of a second. The kernel takes them
/// from a clock that ticks at least every 10 ms.
const FINE_GRANULARITY: Duration = Duration::from_millis(25);
/// An upper bound on the granularity of timestamps in whole seconds. FAT rounds them to two seconds.
const COARSE_GRANULARITY: Duration = Duration::from_secs(3);

/// Identifies a file and the state of its contents. Timestamps are in seconds and nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileVersion {
    device: u64,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
    /// The time of the last status change, which a program cannot set.
    changed: (i64, i64),
}

impl From<&Metadata> for FileVersion {
    fn from(metadata: &Metadata) -> FileVersion {
        FileVersion {
            device: metadata.dev(),
            inode: metadata.ino(),
            bytes: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl FileVersion {
    /// Returns the current version of `file`.
    pub(super) fn of(file: &File) -> io::Result<FileVersion> {
        Ok(FileVersion::from(&file.metadata()?))
    }

    /// Returns whether the file was written after `earlier`. Renaming or deleting it does not count.
    pub(super) fn is_modified_since(&self, earlier: &FileVersion) -> bool {
        (self.bytes, self.modified) != (earlier.bytes, earlier.modified)
    }

    /// Returns whether `other` differs from this version at most in the time of its last status change.
    pub(crate) fn equals_except_status(&self, other: &FileVersion) -> bool {
        FileVersion { changed: other.changed, ..*self } == *other
    }

    /// Waits until any further write would give the file another timestamp. Returns false, without waiting,
    /// if that would take long. A description that is read before then must not be cached.
    pub(super) fn settle(&self) -> bool {
        self.time_to_settle(SystemTime::now()).map(std::thread::sleep).is_some()
    }

    fn time_to_settle(&self, now: SystemTime) -> Option<Duration> {
        let (seconds, nanoseconds) = self.changed;
        let granularity = if nanoseconds == 0 { COARSE_GRANULARITY } else { FINE_GRANULARITY };
        let changed = Duration::new(seconds.try_into().ok()?, nanoseconds.try_into().ok()?);
        let left = (changed + granularity).saturating_sub(now.duration_since(SystemTime::UNIX_EPOCH).ok()?);
        (left <= FINE_GRANULARITY).then_some(left)
    }
}

/// A directory of cached descriptions.
pub(super) struct DescriptionCache(pub(super) PathBuf);

impl DescriptionCache {
    /// Returns the user's cache, or `None` if the user has no cache directory.
    pub(super) fn of_user() -> Option<DescriptionCache> {
        Some(DescriptionCache(heddle_dir(BaseDir::Cache)?.join("images-1")))
    }

    fn path(&self, version: &FileVersion) -> PathBuf {
        self.0.join(format!("{}-{}", version.device, version.inode))
    }

    /// Returns the description of this version of a file, if the cache has it.
    pub(super) fn load(&self, version: &FileVersion) -> Option<Description> {
        let path = self.path(version);
        let entry = fs::read(&path).ok()?;
        let (_, json) = entry.split_first_chunk().filter(|(sum, json)| Hash::of(json).0 == **sum)?;
        let (cached, description): (FileVersion, Description) = serde_json::from_slice(json).ok()?;
        // Mark the entry as recently used. If that fails, the entry is only deleted sooner.
        let _ = File::open(&path).and_then(|file| file.set_modified(SystemTime::now()));
        (cached == *version).then_some(description)
    }

    /// Adds a description, which replaces that of any other version of the file.
    pub(super) fn save(&self, version: &FileVersion, description: &Description) -> Result<()> {
        private_dir(&self.0, true)?;
        let json = serde_json::to_vec(&(version, description))?;
        let mut entry = tempfile::NamedTempFile::new_in(&self.0)?;
        entry.write_all(&Hash::of(&json).0)?;
        entry.write_all(&json)?;
        entry.persist(self.path(version))?;
        let used = |entry: fs::DirEntry| Some((entry.metadata().ok()?.modified().ok()?, entry.path()));
        let mut entries: Vec<_> = fs::read_dir(&self.0)?.flatten().filter_map(used).collect();
        entries.sort_unstable();
        Ok(entries.iter().rev().skip(ENTRIES_MAX).try_for_each(|(_, path)| fs::remove_file(path))?)
    }

    /// Deletes the description of a file, if the cache has one.
    pub(super) fn forget(&self, version: &FileVersion) {
        let _ = fs::remove_file(self.path(version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_settles_after_the_granularity_of_its_timestamp() {
        let wait_ms = |changed, now_ms| {
            let version = FileVersion { device: 1, inode: 1, bytes: 1, modified: (0, 0), changed };
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
            version.time_to_settle(now).map(|left| left.as_millis())
        };
        assert_eq!(wait_ms((100, 500_000_000), 100_505), Some(20));
        assert_eq!(wait_ms((100, 500_000_000), 101_000), Some(0));
        assert_eq!(wait_ms((100, 500_000_000), 99_000), None, "the timestamp is in the future");
        assert_eq!(wait_ms((100, 0), 101_000), None, "the file system may have only whole seconds");
        assert_eq!(wait_ms((100, 0), 103_000), Some(0));
    }
}
