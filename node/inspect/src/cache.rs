//! A bounded cache of computed results, in a directory that several processes can share.
//!
//! ```text
//! answers/RECORDING/GROUP/NAME   a checksum of the path and the value, and the compressed value
//! answers/written                one byte for each block that has been written since the last trim
//! answers/trimmed                an empty file with the time of the last trim
//! ```
//!
//! A file's modification time is that of its last use. Every failure counts as a miss, so the directory may be
//! deleted at any time. All methods block.

use heddle_link::private::private_dir;
use heddle_proto::compress::{compress, decompress};
use heddle_proto::{Hash, RecordingId};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The maximum size of a value before compression.
pub(crate) const VALUE_BYTES_MAX: usize = 32 << 20;
/// The unit in which files take up space.
const BLOCK_BYTES: u64 = 4096;
/// The fraction of the size that a trim leaves free.
const FREE_FRACTION: u64 = 8;
const TRIM_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The time after which a trim removes an unused entry. Entries hold guest data, and outlive their recordings.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
const COMPRESSION_LEVEL: i32 = 1;

/// The cache.
#[derive(Clone, Debug)]
pub struct Cache {
    dir: PathBuf,
    bytes_max: u64,
}

/// The entries of one recording that were computed under the same conditions.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    cache: Cache,
    /// The path within the cache.
    path: String,
}

impl Cache {
    /// Returns the cache in `dir`, which uses at most about `bytes_max` of disk space.
    pub fn new(dir: PathBuf, bytes_max: u64) -> Cache {
        Cache { dir, bytes_max }
    }

    /// Returns the group that `conditions` identifies.
    pub(crate) fn group(&self, recording: RecordingId, conditions: Hash) -> Group {
        Group { cache: self.clone(), path: format!("{recording}/{conditions}") }
    }

    /// Counts a new file, and trims the cache if the space that the last trim left free may be used up.
    fn account(&self, bytes: u64) -> io::Result<()> {
        let mut written = File::options().create(true).append(true).open(self.dir.join("written"))?;
        written.write_all(&vec![0; (disk_bytes(bytes) / BLOCK_BYTES) as usize])?;
        let trimmed = self.dir.join("trimmed");
        let age = trimmed.metadata().and_then(|file| file.modified()).ok().and_then(|at| at.elapsed().ok());
        let is_full = written.metadata()?.len() * BLOCK_BYTES > self.bytes_max / FREE_FRACTION;
        if is_full || age.is_none_or(|age| age > TRIM_INTERVAL) {
            written.set_len(0)?;
            File::create(trimmed)?.set_modified(SystemTime::now())?;
            self.trim();
        }
        Ok(())
    }

    /// Removes the expired entries, and then the least recently used ones.
    fn trim(&self) {
        let recordings = children(&self.dir);
        let groups = Vec::from_iter(recordings.iter().flat_map(|recording| children(recording)));
        let describe = |path: PathBuf| {
            let file = path.symlink_metadata().ok()?;
            Some((file.modified().ok()?, disk_bytes(file.len()), path))
        };
        let mut files = Vec::from_iter(groups.iter().flat_map(|group| children(group)).filter_map(describe));
        files.sort_unstable();
        let mut kept_bytes = 0;
        for (used_at, bytes, path) in files.into_iter().rev() {
            kept_bytes += bytes;
            let is_expired = used_at.elapsed().is_ok_and(|age| age > LIFETIME);
            if is_expired || kept_bytes > self.bytes_max - self.bytes_max / FREE_FRACTION {
                let _gone = fs::remove_file(path);
            }
        }
        for dir in groups.iter().chain(&recordings) {
            let _not_empty = fs::remove_dir(dir);
        }
    }
}

impl Group {
    /// Returns a text that identifies the group.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Returns the value of an entry, unless the entry is missing or damaged.
    pub(crate) fn get(&self, name: &str) -> Option<Vec<u8>> {
        let mut file = File::open(self.dir().join(name)).ok()?;
        let mut bytes = vec![];
        Read::take(&mut file, 2 * VALUE_BYTES_MAX as u64).read_to_end(&mut bytes).ok()?;
        let (checksum, compressed) = bytes.split_first_chunk()?;
        if *checksum != self.checksum(name, compressed) {
            return None;
        }
        let _read_only = file.set_modified(SystemTime::now());
        decompress(compressed, VALUE_BYTES_MAX)
    }

    /// Stores an entry, unless it is too large or cannot be written.
    pub(crate) fn put(&self, name: &str, value: &[u8]) {
        if value.len() <= VALUE_BYTES_MAX
            && let Err(error) = self.write(name, &compress(value, COMPRESSION_LEVEL))
        {
            tracing::debug!("cannot write to the cache in {}: {error}", self.cache.dir.display());
        }
    }

    /// Returns the names of the entries, and of the temporary files of entries that are being written.
    pub(crate) fn names(&self) -> Vec<String> {
        children(&self.dir()).iter().filter_map(|path| Some(path.file_name()?.to_str()?.into())).collect()
    }

    fn write(&self, name: &str, compressed: &[u8]) -> io::Result<()> {
        let bytes = [&self.checksum(name, compressed), compressed].concat();
        // One entry must not displace most of the others.
        if bytes.len() as u64 > self.cache.bytes_max / 2 {
            return Ok(());
        }
        private_dir(&self.cache.dir, true).map_err(io::Error::other)?;
        fs::create_dir_all(self.dir())?;
        let mut file = tempfile::NamedTempFile::new_in(self.dir())?;
        file.write_all(&bytes)?;
        file.persist(self.dir().join(name))?;
        self.cache.account(bytes.len() as u64)
    }

    fn dir(&self) -> PathBuf {
        self.cache.dir.join(&self.path)
    }

    fn checksum(&self, name: &str, compressed: &[u8]) -> [u8; 32] {
        let path = format!("{}/{name}\0", self.path);
        blake3::Hasher::new().update(path.as_bytes()).update(compressed).finalize().into()
    }
}

/// Returns the entries of a directory. Does not follow a symbolic link, so a trim stays inside the cache.
fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
    entries.map(|entry| entry.path()).collect()
}

fn disk_bytes(bytes: u64) -> u64 {
    bytes.max(1).next_multiple_of(BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::Rng;

    fn group(dir: &Path, bytes_max: u64) -> Group {
        Cache::new(dir.join("answers"), bytes_max).group(RecordingId([1; 16]), Hash::ZERO)
    }

    fn set_age(path: PathBuf, seconds: u64) {
        File::open(path).unwrap().set_modified(SystemTime::now() - Duration::from_secs(seconds)).unwrap();
    }

    #[test]
    fn damaged_or_misplaced_entry_is_a_miss() {
        let dir = tempfile::tempdir().unwrap();
        let group = group(dir.path(), 1 << 30);
        group.put("a", b"value");
        assert_eq!(group.get("a").unwrap(), b"value");
        let stored = fs::read(group.dir().join("a")).unwrap();
        fs::write(group.dir().join("b"), &stored).unwrap();
        assert_eq!(group.get("b"), None);
        for at in 0..stored.len() {
            let mut flipped = stored.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped, &stored[..at]] {
                fs::write(group.dir().join("a"), damaged).unwrap();
                assert_eq!(group.get("a"), None, "{at}");
            }
        }
    }

    #[test]
    fn size_is_bounded_and_used_entries_stay() {
        let dir = tempfile::tempdir().unwrap();
        let group = group(dir.path(), 40 * BLOCK_BYTES);
        let mut value = [0; 5000];
        rand::rng().fill_bytes(&mut value);
        group.put("used", &value);
        for number in 0..100 {
            group.put(&number.to_string(), &value);
            set_age(group.dir().join(number.to_string()), 1000 - number);
            assert!(group.get("used").is_some() && group.names().len() <= 20, "{:?}", group.names());
        }
        assert!(group.get("90").is_some() && group.get("70").is_none());
    }

    #[test]
    fn unused_entries_expire() {
        let dir = tempfile::tempdir().unwrap();
        let group = group(dir.path(), 1 << 30);
        ["old", "recent"].iter().for_each(|name| group.put(name, b"value"));
        set_age(group.dir().join("old"), LIFETIME.as_secs() + 60);
        set_age(group.dir().join("recent"), LIFETIME.as_secs() - 60);
        set_age(group.cache.dir.join("trimmed"), TRIM_INTERVAL.as_secs() + 60);
        group.put("new", b"value");
        assert_eq!(["old", "recent", "new"].map(|name| group.get(name).is_some()), [false, true, true]);
    }
}
