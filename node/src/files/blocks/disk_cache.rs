//! A node's bounded cache of blocks and other immutable data, on disk. Several nodes may share its directory.
//!
//! The cache consists of *segments*. Each is appended to by one process, and is never changed afterwards.
//!
//! ```text
//! TIME-RANDOM.blocks   table     8,192 slots: start of the key u64 | offset u32 | length u32, little-endian
//!                      records  BLAKE3 of the key and the compressed value | the compressed value
//! ```
//!
//! A slot of zeros ends the table. A segment's modification time is that of its last use, and whole segments are
//! evicted. Nothing is synced: every damage and every failure counts as a miss, so the directory may be deleted at any
//! time.

use bytes::Bytes;
use heddle_link::private::private_dir;
use heddle_proto::Hash;
use heddle_proto::compress::{compress_block, decompress};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::task::spawn_blocking;

const EXTENSION: &str = "blocks";
const SLOT_BYTES: usize = 16;
const SLOTS: usize = 8 << 10;
const TABLE_BYTES: u64 = (SLOTS * SLOT_BYTES) as u64;
/// A segment takes at most this fraction of the cache, and at most [`SEGMENT_BYTES_MAX`].
const SEGMENTS_MIN: u64 = 16;
const SEGMENT_BYTES_MAX: u64 = 16 << 20;
/// The number of segments that even a small cache may have. A larger one may have as many as fit at their maximum size.
/// Each value takes about 50 bytes of memory, so this bounds the index to about 3% of the cache's size.
const SEGMENT_COUNT_FLOOR: u64 = 64;
/// The maximum size of a value, before and after compression.
const VALUE_BYTES_MAX: usize = 64 << 20;
/// The minimum time between two searches for the data that other nodes have added.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which an unused segment is removed. Segments hold guest data, and outlive their recordings.
const LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// The cache. Clones share their index.
#[derive(Clone, Debug)]
pub struct DiskCache(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    bytes_max: u64,
    /// The user ID of the files that this process creates. Segments of other users are ignored, as they could be forged.
    owner: u32,
    index: Mutex<Index>,
    /// The segment to which this process appends. Lock it before the index.
    writer: Mutex<Option<Writer>>,
    has_warned: std::sync::Once,
}

/// The locations of the values in all segments.
#[derive(Debug, Default)]
struct Index {
    /// The records by the starts of their keys. If two keys have the same start, one of them is a miss.
    records: HashMap<u64, Record>,
    segments: HashMap<u32, Segment>,
    next_segment: u32,
    scanned_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Record {
    segment: u32,
    offset: u32,
    bytes: u32,
}

#[derive(Debug)]
struct Segment {
    path: PathBuf,
    /// The starts of the keys in the slots that have been read.
    keys: Vec<u64>,
    /// The offset at which their records end.
    end: u64,
}

#[derive(Debug)]
struct Writer {
    file: File,
    segment: u32,
    slots: usize,
    end: u64,
    /// The disk space that was made free for the segment.
    room: u64,
}

impl DiskCache {
    /// Opens the cache in `dir`, and trims it to `bytes_max` of disk space.
    pub fn open(dir: PathBuf, bytes_max: u64) -> io::Result<DiskCache> {
        private_dir(&dir, false).map_err(|error| io::Error::other(error.to_string()))?;
        let owner = tempfile::tempfile_in(&dir)?.metadata()?.uid();
        let has_warned = std::sync::Once::new();
        let shared =
            Shared { dir, bytes_max, owner, index: Mutex::default(), writer: Mutex::default(), has_warned };
        shared.trim(0)?;
        Ok(DiskCache(Arc::new(shared)))
    }

    /// Returns the value of each key that has an intact one.
    pub(super) async fn get(&self, keys: Vec<Hash>) -> Vec<Option<Bytes>> {
        let shared = self.0.clone();
        let count = keys.len();
        spawn_blocking(move || shared.get(&keys)).await.unwrap_or_else(|_| vec![None; count])
    }

    /// Stores values, as far as there is room. A key must always have the same value.
    pub(super) async fn put(&self, entries: Vec<(Hash, Bytes)>) {
        if entries.is_empty() {
            return;
        }
        let shared = self.0.clone();
        if let Ok(Err(error)) = spawn_blocking(move || shared.put(&entries)).await {
            let dir = self.0.dir.display();
            self.0
                .has_warned
                .call_once(|| tracing::warn!("cannot write to the block cache in {dir}: {error}"));
        }
    }
}

impl Shared {
    fn get(&self, keys: &[Hash]) -> Vec<Option<Bytes>> {
        let mut by_segment: BTreeMap<u32, (PathBuf, Vec<(usize, Record)>)> = BTreeMap::new();
        let mut index = self.index.lock();
        if index.scanned_at.is_none_or(|at| at.elapsed() >= SCAN_INTERVAL)
            && keys.iter().any(|key| !index.records.contains_key(&start(key)))
        {
            index.scan(self.segment_files());
        }
        for (at, key) in keys.iter().enumerate() {
            if let Some(record) = index.records.get(&start(key)) {
                let first = || (index.segments[&record.segment].path.clone(), vec![]);
                let (_, records) = by_segment.entry(record.segment).or_insert_with(first);
                records.push((at, *record));
            }
        }
        drop(index);
        let mut values = vec![None; keys.len()];
        for (path, records) in by_segment.into_values() {
            let file = File::open(&path).ok();
            let mut misses = 0;
            for (at, record) in records {
                values[at] = file.as_ref().and_then(|file| read_record(file, record, &keys[at]));
                if values[at].is_none() {
                    self.index.lock().records.remove(&start(&keys[at]));
                    misses += 1;
                }
            }
            if misses > 0 && file.is_some() {
                tracing::warn!("{} is damaged; fetching its data again", path.display());
            }
            let _read_only = file.map(|file| file.set_modified(SystemTime::now()));
        }
        values
    }

    fn put(&self, entries: &[(Hash, Bytes)]) -> io::Result<()> {
        let is_new = |key: &Hash| !self.index.lock().records.contains_key(&start(key));
        let new = entries.iter().filter(|(key, value)| value.len() <= VALUE_BYTES_MAX && is_new(key));
        let records = Vec::from_iter(new.map(|(key, value)| (key, encode_record(key, value))));
        let mut slot = self.writer.lock();
        // Another node may have evicted the segment, or a user may have deleted it.
        slot.take_if(|writer| !writer.file.metadata().is_ok_and(|file| file.nlink() > 0));
        for (key, record) in records.iter().filter(|(key, _)| is_new(key)) {
            let bytes = record.len() as u64;
            // After an error, the slot stays empty, so the next value goes to a new segment.
            let writer = match slot.take().filter(|writer| writer.has_room(bytes)) {
                Some(writer) => Some(writer),
                None => self.add_segment(bytes)?,
            };
            let Some(mut writer) = writer else { continue };
            let written = writer.append(start(key), record)?;
            self.index.lock().add(start(key), written);
            *slot = Some(writer);
        }
        Ok(())
    }

    /// Makes room for a segment that can take a record of `bytes`, and creates it. Returns `None` if there is no room.
    fn add_segment(&self, bytes: u64) -> io::Result<Option<Writer>> {
        // One value must not displace most of the others.
        if bytes > self.bytes_max / 4 {
            return Ok(None);
        }
        let room = (self.bytes_max / SEGMENTS_MIN).min(SEGMENT_BYTES_MAX).max(disk_bytes(1, bytes));
        private_dir(&self.dir, false).map_err(|error| io::Error::other(error.to_string()))?;
        if !self.trim(room)? {
            return Ok(None);
        }
        let now_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let path = self.dir.join(format!("{now_us:016x}-{:08x}.{EXTENSION}", rand::random::<u32>()));
        let mut index = self.index.lock();
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Some(Writer { file, segment: index.add_segment(path), slots: 0, end: TABLE_BYTES, room }))
    }

    /// Removes the expired segments, and then the least recently used ones, until `room` more bytes fit. Returns
    /// whether they do.
    fn trim(&self, room: u64) -> io::Result<bool> {
        let mut files = self.segment_files();
        files.sort_by_key(|(_, file)| file.modified().ok());
        let mut used: u64 = files.iter().map(|(_, file)| space_of(file)).sum();
        let volume = rustix::fs::statvfs(&self.dir)?;
        // The volume may also hold the scratch files of replays, or a replica.
        let limit =
            self.bytes_max.min(used.saturating_add(volume.f_bavail.saturating_mul(volume.f_frsize)) / 2);
        let mut removed = HashSet::new();
        let count_max = (self.bytes_max / SEGMENT_BYTES_MAX).max(SEGMENT_COUNT_FLOOR) as usize;
        let count = files.len() + usize::from(room > 0);
        for (path, file) in files {
            let is_expired = file.modified().is_ok_and(|at| at.elapsed().is_ok_and(|age| age > LIFETIME));
            if !is_expired && used + room <= limit && count - removed.len() <= count_max {
                break;
            }
            if fs::remove_file(&path).is_ok() || !path.exists() {
                used -= space_of(&file);
                removed.insert(path);
            }
        }
        self.index.lock().forget(|path| removed.contains(path));
        Ok(used + room <= limit)
    }

    /// Lists the segments. The directory may hold other files, which the cache must not delete.
    fn segment_files(&self) -> Vec<(PathBuf, Metadata)> {
        let is_segment = |name: &str| {
            let parts = name.strip_suffix(EXTENSION).and_then(|name| name.strip_suffix('.')?.split_once('-'));
            let is_hex = |text: &str, length| {
                text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit())
            };
            parts.is_some_and(|(time, random)| is_hex(time, 16) && is_hex(random, 8))
        };
        let is_own = |file: &Metadata| file.is_file() && file.uid() == self.owner;
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let entries = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_segment));
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok().filter(is_own)?))).collect()
    }
}

impl Index {
    /// Brings the index up to date with the directory.
    fn scan(&mut self, files: Vec<(PathBuf, Metadata)>) {
        // The order of the names is that of creation, so the copy that has replaced a damaged record wins.
        let files = BTreeMap::from_iter(files);
        self.forget(|path| !files.contains_key(path));
        let known: HashMap<PathBuf, u32> =
            self.segments.iter().map(|(number, segment)| (segment.path.clone(), *number)).collect();
        for (path, file) in files {
            let number = known.get(&path).copied().unwrap_or_else(|| self.add_segment(path));
            if self.segments[&number].end < file.len() {
                let _unreadable = self.read_table(number);
            }
        }
        self.scanned_at = Some(Instant::now());
    }

    /// Adds the slots of a segment that are not in the index yet.
    fn read_table(&mut self, number: u32) -> io::Result<()> {
        let Segment { path, keys, .. } = &self.segments[&number];
        let first = keys.len();
        let mut table = vec![0; (SLOTS - first) * SLOT_BYTES];
        File::open(path)?.read_exact_at(&mut table, (first * SLOT_BYTES) as u64)?;
        let slots = table.as_chunks().0.iter().map(|slot| u128::from_le_bytes(*slot));
        for slot in slots.take_while(|slot| *slot != 0) {
            let record = Record { segment: number, offset: (slot >> 64) as u32, bytes: (slot >> 96) as u32 };
            self.add(slot as u64, record);
        }
        Ok(())
    }

    fn add_segment(&mut self, path: PathBuf) -> u32 {
        self.next_segment += 1;
        self.segments.insert(self.next_segment, Segment { path, keys: vec![], end: TABLE_BYTES });
        self.next_segment
    }

    /// Adds the record in its segment's next slot, unless a scan has already found it.
    fn add(&mut self, key_start: u64, record: Record) {
        let end = u64::from(record.offset) + u64::from(record.bytes);
        if let Some(segment) = self.segments.get_mut(&record.segment).filter(|segment| segment.end < end) {
            segment.keys.push(key_start);
            segment.end = end;
            self.records.insert(key_start, record);
        }
    }

    fn forget(&mut self, is_gone: impl Fn(&Path) -> bool) {
        for (number, segment) in self.segments.extract_if(|_, segment| is_gone(&segment.path)) {
            for key in segment.keys {
                if self.records.get(&key).is_some_and(|record| record.segment == number) {
                    self.records.remove(&key);
                }
            }
        }
    }
}

impl Writer {
    fn has_room(&self, bytes: u64) -> bool {
        self.slots < SLOTS && disk_bytes(self.slots + 1, self.end - TABLE_BYTES + bytes) <= self.room
    }

    /// Writes a record, and then its slot, so that other nodes find only complete records.
    fn append(&mut self, key_start: u64, bytes: &[u8]) -> io::Result<Record> {
        let record = Record { segment: self.segment, offset: self.end as u32, bytes: bytes.len() as u32 };
        let slot = u128::from(key_start) | u128::from(record.offset) << 64 | u128::from(record.bytes) << 96;
        self.file.write_all_at(bytes, self.end)?;
        self.file.write_all_at(&slot.to_le_bytes(), (self.slots * SLOT_BYTES) as u64)?;
        self.slots += 1;
        self.end += u64::from(record.bytes);
        Ok(record)
    }
}

fn start(key: &Hash) -> u64 {
    u64::from_le_bytes(*key.0.first_chunk().expect("a hash has 32 bytes"))
}

fn encode_record(key: &Hash, value: &[u8]) -> Vec<u8> {
    let mut record = vec![0; blake3::OUT_LEN];
    compress_block(value, &mut record);
    let (checksum, compressed) = record.split_at_mut(blake3::OUT_LEN);
    checksum.copy_from_slice(blake3::keyed_hash(&key.0, compressed).as_bytes());
    record
}

fn read_record(file: &File, record: Record, key: &Hash) -> Option<Bytes> {
    let mut bytes = vec![0; Some(record.bytes as usize).filter(|bytes| *bytes <= VALUE_BYTES_MAX)?];
    file.read_exact_at(&mut bytes, record.offset.into()).ok()?;
    let (checksum, compressed) = bytes.split_first_chunk()?;
    let is_intact = blake3::keyed_hash(&key.0, compressed).as_bytes() == checksum;
    is_intact.then(|| decompress(compressed, VALUE_BYTES_MAX))?.map(Bytes::from)
}

/// Returns the disk space of a segment with this many slots and bytes of records. The rest of its table is a hole.
fn disk_bytes(slots: usize, record_bytes: u64) -> u64 {
    ((slots * SLOT_BYTES) as u64).next_multiple_of(4096) + record_bytes.next_multiple_of(4096)
}

/// Returns the disk space of a segment. Some file systems count a file's blocks only after writing them out.
fn space_of(file: &Metadata) -> u64 {
    (file.blocks() * 512).max(file.len().saturating_sub(TABLE_BYTES))
}

#[cfg(test)]
mod tests;
