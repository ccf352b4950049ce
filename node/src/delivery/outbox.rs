//! The outbox: a file that buffers a bounded amount of chunks until the store acknowledges them.
//!
//! ```text
//! header:     "HDLO" | version u32 | recording id, 16 bytes | token, 16 bytes
//! each chunk: length u32 | checksum u32 | chunk
//! ```
//!
//! Numbers are little-endian. The checksum is the first four bytes of the chunk's BLAKE3 hash.
//!
//! The outbox lets a recording continue while the store is unavailable, and preserves its events if the
//! recorder crashes. Holes are punched over acknowledged chunks, so only unacknowledged chunks use disk
//! space. If the outbox or the disk is full, new chunks wait in memory, and the recorder adds no more.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::{Chunk, RecordingId};
use rustix::fs::{FallocateFlags, FlockOperation, SeekFrom, fallocate, flock};
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const MAGIC: &[u8; 4] = b"HDLO";
const VERSION: u32 = 1;
const HEADER_BYTES: u64 = 40;
const FRAME_BYTES: u64 = 8;
/// The size of the file's first block. That block contains the header, so it never becomes a hole.
const FIRST_BLOCK: u64 = 4096;
/// Disk space of acknowledged chunks is freed in multiples of this size.
const PUNCH_BYTES: u64 = 4 << 20;

/// The location of a chunk in the file.
#[derive(Clone, Copy, Debug)]
struct Extent {
    at: u64,
    bytes: u32,
    end_event: u64,
}

/// The outbox of one recording: a FIFO queue of the chunks that the store has not acknowledged.
///
/// Invariants:
/// - Chunks keep their order: `pending` holds the older ones, and `waiting` the newer ones. The caller pushes them in
///   the order of their events.
/// - A chunk leaves the queue only through [`Outbox::acknowledge`]. A failed write leaves it in `waiting`, and the next
///   attempt overwrites the torn frame.
/// - `pending_bytes` is the total size of `pending`. It exceeds `bytes_max` only if a single chunk is pending.
/// - `waiting` has no limit of its own. The caller adds no events while [`Outbox::is_full`] returns true.
/// - Holes cover only acknowledged chunks, and never the header.
/// - The file has its header and is locked from the moment it gets its name. An unlocked outbox is therefore abandoned.
/// - The file is not synced while the guest runs. It survives a crash of the recorder, but not always one of the host.
#[derive(Debug)]
pub struct Outbox {
    path: PathBuf,
    file: File,
    /// The offset at which the next frame is written.
    end: u64,
    /// The offset up to which disk space has been freed.
    punched: u64,
    /// The unacknowledged chunks in the file, oldest first.
    pending: VecDeque<Extent>,
    pending_bytes: u64,
    written_events: u64,
    bytes_max: u64,
    /// The chunks that are held in memory because the outbox or the disk is full.
    waiting: VecDeque<Chunk>,
    /// Whether the outbox has been full, and has not drained to half its limit since.
    is_draining: bool,
    /// Whether the last write has failed. The waiting chunks are then uploaded from memory.
    is_unwritable: bool,
}

/// The contents of an outbox that a crashed recorder left behind.
pub struct AbandonedOutbox {
    /// The id of the recording that the outbox belongs to.
    pub recording: RecordingId,
    /// The writer's token.
    pub token: [u8; 16],
    /// The intact chunks, in order.
    pub chunks: Vec<Chunk>,
}

impl Outbox {
    /// Creates the outbox of `recording` in `dir`. The file holds at most `bytes_max` bytes of unacknowledged
    /// chunks.
    pub fn create(dir: &Path, recording: RecordingId, token: [u8; 16], bytes_max: u64) -> Result<Outbox> {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join(format!("{recording}.outbox"));
        // Lock the file under a temporary name first, because other processes recover any `*.outbox` file
        // that is not locked.
        let new = path.with_extension("new");
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create_new(true).open(&new);
        let file = file.with_context(|| format!("cannot create {}", new.display()))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive).context("cannot lock the outbox")?;
        let mut header = MAGIC.to_vec();
        header.extend_from_slice(&VERSION.to_le_bytes());
        header.extend_from_slice(&recording.0);
        header.extend_from_slice(&token);
        file.write_all_at(&header, 0).with_context(|| format!("cannot write to {}", new.display()))?;
        std::fs::rename(&new, &path)
            .with_context(|| format!("cannot rename the new outbox to {}", path.display()))?;
        Ok(Outbox {
            path,
            file,
            end: HEADER_BYTES,
            punched: HEADER_BYTES,
            pending: VecDeque::new(),
            pending_bytes: 0,
            written_events: 0,
            bytes_max,
            waiting: VecDeque::new(),
            is_draining: false,
            is_unwritable: false,
        })
    }

    /// Appends a chunk to the file. If there is no space, holds the chunk in memory until there is.
    pub fn push(&mut self, chunk: Chunk) {
        self.waiting.push_back(chunk);
        self.write_waiting();
    }

    fn write_waiting(&mut self) {
        while let Some(chunk) = self.waiting.front() {
            let bytes = chunk.bytes.len() as u64;
            // An empty outbox accepts a chunk of any size. Otherwise a small limit could block the recording
            // forever.
            if self.pending_bytes > 0 && self.pending_bytes + bytes > self.bytes_max {
                return;
            }
            let mut frame = Vec::with_capacity(chunk.bytes.len() + FRAME_BYTES as usize);
            frame.extend_from_slice(&(chunk.bytes.len() as u32).to_le_bytes());
            frame.extend_from_slice(&checksum(&chunk.bytes).to_le_bytes());
            frame.extend_from_slice(&chunk.bytes);
            if let Err(error) = self.file.write_all_at(&frame, self.end) {
                if !std::mem::replace(&mut self.is_unwritable, true) {
                    tracing::warn!(%error, path = %self.path.display(), "cannot write to the outbox, will retry");
                }
                return;
            }
            self.is_unwritable = false;
            let end_event = chunk.header.end_event();
            let at = self.end + FRAME_BYTES;
            self.pending.push_back(Extent { at, bytes: bytes as u32, end_event });
            self.pending_bytes += bytes;
            self.written_events = end_event;
            self.end += frame.len() as u64;
            self.waiting.pop_front();
        }
    }

    /// Returns whether the guest must pause. Once the outbox is full, this stays true until it has drained to
    /// half its limit.
    pub fn is_full(&mut self) -> bool {
        self.write_waiting();
        if !self.waiting.is_empty() || self.pending_bytes >= self.bytes_max {
            self.is_draining = true;
        } else if self.pending_bytes <= self.bytes_max / 2 {
            self.is_draining = false;
        }
        self.is_draining
    }

    /// Returns whether the store has acknowledged every chunk.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.waiting.is_empty()
    }

    /// Returns the number of events written to the file so far, including acknowledged events but not those
    /// waiting in memory.
    pub fn written_events(&self) -> u64 {
        self.written_events
    }

    /// Returns the total size of the unacknowledged chunks in the file.
    pub fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// Reads the unacknowledged chunk at index `n`, where 0 is the oldest.
    pub fn pending(&mut self, n: usize) -> Result<Option<Chunk>> {
        self.write_waiting();
        let Some(extent) = self.pending.get(n) else {
            return Ok(self.waiting.get(n - self.pending.len()).filter(|_| self.is_unwritable).cloned());
        };
        let mut bytes = vec![0; extent.bytes as usize];
        self.file
            .read_exact_at(&mut bytes, extent.at)
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        Ok(Some(Chunk::parse(Bytes::from(bytes)).context("the outbox contains a corrupt chunk")?))
    }

    /// Releases the chunks whose events are all below `committed`, the store's commit watermark. Returns the
    /// number and total size of the released chunks.
    pub fn acknowledge(&mut self, committed: u64) -> (usize, u64) {
        let mut count = 0;
        let mut bytes = 0;
        let mut free_to = self.punched;
        while let Some(extent) = self.pending.front().filter(|extent| extent.end_event <= committed) {
            bytes += u64::from(extent.bytes);
            self.pending_bytes -= u64::from(extent.bytes);
            free_to = extent.at + u64::from(extent.bytes);
            self.pending.pop_front();
            count += 1;
        }
        while let Some(chunk) = self.waiting.pop_front_if(|chunk| chunk.header.end_event() <= committed) {
            self.written_events = chunk.header.end_event();
            bytes += chunk.bytes.len() as u64;
            count += 1;
        }
        let len = (free_to - self.punched) / PUNCH_BYTES * PUNCH_BYTES;
        if len > 0 {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            // Ignore errors: on a file system without hole punching, the file only uses more disk space.
            let _ = fallocate(&self.file, flags, self.punched, len);
            self.punched += len;
        }
        self.write_waiting();
        (count, bytes)
    }

    /// Deletes the file after the recording is sealed. Fails if any chunk is unacknowledged.
    pub fn remove(self) -> Result<()> {
        ensure!(self.is_empty(), "cannot remove the outbox: it still has unacknowledged chunks");
        self.discard()
    }

    /// Deletes the file, even if it contains unacknowledged chunks.
    pub fn discard(self) -> Result<()> {
        std::fs::remove_file(&self.path).with_context(|| format!("cannot remove {}", self.path.display()))
    }

    /// Writes all chunks to the file as far as the disk allows, and returns the file, which is still locked.
    pub fn into_file(mut self) -> (PathBuf, File) {
        self.bytes_max = u64::MAX;
        self.write_waiting();
        if let Err(error) = self.file.sync_data() {
            tracing::warn!(%error, path = %self.path.display(), "cannot sync the outbox");
        }
        (self.path, self.file)
    }

    /// Returns the path of the outbox file.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns the first four bytes of the BLAKE3 hash. That is enough to detect a torn write, and each chunk
/// also has its own full hash.
fn checksum(bytes: &[u8]) -> u32 {
    let hash = blake3::hash(bytes);
    u32::from_le_bytes(hash.as_bytes()[..4].try_into().expect("4 bytes"))
}

/// Finds the outboxes in `dir` that no running process has locked, and locks them for recovery.
pub fn lock_abandoned(dir: &Path) -> Vec<(PathBuf, File)> {
    let Ok(entries) = std::fs::read_dir(dir) else { return vec![] };
    let paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let outboxes = paths.filter(|path| path.extension().is_some_and(|e| e == "outbox"));
    outboxes
        .filter_map(|path| {
            let file = File::open(&path).ok()?;
            flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
            // Another process may have uploaded and deleted the file before this one got the lock.
            path.exists().then_some((path, file))
        })
        .collect()
}

/// Reads an outbox file, skipping the hole that was punched over its acknowledged chunks. The hole starts
/// after the first block, and is as large as all of those chunks together.
fn read_past_hole(path: &Path, file: &File) -> Result<Bytes> {
    let read = || format!("cannot read {}", path.display());
    let end = file.metadata().with_context(read)?.len();
    let mut bytes = vec![0; end.min(FIRST_BLOCK) as usize];
    file.read_exact_at(&mut bytes, 0).with_context(read)?;
    let first = HEADER_BYTES as usize;
    let is_punched = bytes.get(first..first + 4).is_none_or(|len| len == [0; 4]);
    let from = match rustix::fs::seek(file, SeekFrom::Data(FIRST_BLOCK)) {
        Ok(data) if is_punched => data,
        Ok(_) => FIRST_BLOCK,
        Err(_) => return Ok(Bytes::from(bytes)),
    };
    let mut rest = vec![0; end.saturating_sub(from) as usize];
    file.read_exact_at(&mut rest, from).with_context(read)?;
    bytes.extend(rest);
    Ok(Bytes::from(bytes))
}

/// Reads the recording id and the writer's token from an outbox's header.
pub fn read_header(path: &Path, file: &File) -> Result<(RecordingId, [u8; 16])> {
    let mut header = [0; HEADER_BYTES as usize];
    file.read_exact_at(&mut header, 0).context("cannot read the outbox's header")?;
    let version = u32::from_le_bytes(header[4..8].try_into().expect("4 bytes"));
    ensure!(
        &header[..4] == MAGIC && version == VERSION,
        "{} is not an outbox of version {VERSION}",
        path.display()
    );
    Ok((RecordingId::from_slice(&header[8..24])?, header[24..40].try_into().expect("16 bytes")))
}

/// Reads the intact chunks of an abandoned outbox. Skips holes and torn frames.
pub fn read_abandoned(path: &Path, file: &File) -> Result<AbandonedOutbox> {
    let (recording, token) = read_header(path, file)?;
    let bytes = read_past_hole(path, file)?;
    let mut chunks = vec![];
    let mut at = HEADER_BYTES as usize;
    while let Some(head) = bytes.get(at..at + FRAME_BYTES as usize) {
        let len = u32::from_le_bytes(head[..4].try_into().expect("4 bytes")) as usize;
        let sum = u32::from_le_bytes(head[4..].try_into().expect("4 bytes"));
        if len == 0 {
            // A zero length marks a hole over acknowledged chunks. More frames may follow the hole.
            let Some(next) = bytes[at..].iter().position(|byte| *byte != 0) else { break };
            let Some(resume) = find_next_frame(&bytes, at + next) else { break };
            at = resume;
            continue;
        }
        let from = at + FRAME_BYTES as usize;
        let Some(chunk) = bytes.get(from..from.saturating_add(len)) else { break };
        if checksum(chunk) != sum {
            match find_next_frame(&bytes, at + 1) {
                Some(resume) => at = resume,
                None => break,
            }
            continue;
        }
        if let Ok(chunk) = Chunk::parse(bytes.slice(from..from + len)) {
            chunks.push(chunk);
        }
        at = from + len;
    }
    Ok(AbandonedOutbox { recording, token, chunks })
}

/// Returns the offset of the next intact frame, found by searching for a chunk's magic number from `from`
/// onwards and verifying the checksum.
fn find_next_frame(bytes: &Bytes, from: usize) -> Option<usize> {
    let start = from.max(FRAME_BYTES as usize);
    (start..bytes.len().saturating_sub(4)).filter(|at| &bytes[*at..*at + 4] == b"HDLC").find_map(|at| {
        let frame = at - FRAME_BYTES as usize;
        let len = u32::from_le_bytes(bytes[frame..frame + 4].try_into().ok()?) as usize;
        let sum = u32::from_le_bytes(bytes[frame + 4..frame + 8].try_into().ok()?);
        let chunk = bytes.get(at..at.checked_add(len)?)?;
        // Reject empty frames. The caller would treat an empty frame as a hole, search again and find the
        // same frame, in an endless loop.
        (len > 0 && checksum(chunk) == sum).then_some(frame)
    })
}

#[cfg(test)]
#[path = "outbox/tests.rs"]
mod tests;
