//! The format of an entry, which describes one recording and lists the objects that hold its data.
//!
//! A recording is in the archive once its entry exists: the entry is written last and never changed. Entries, notes
//! and the deletion log are *sealed*: a line of JSON is followed by a line with its hash. The module
//! [`names`](crate::names) lists all kinds of objects.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::archive::Extent;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::manifest::HOLD;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, ChunkHeader, Hash, RecordingId, SnapshotPlace, v1};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

/// The version of entries that this build writes and reads.
pub const VERSION: u32 = 1;
/// An object is closed once it has so many bytes. What is added last may be 8 MiB long.
pub const OBJECT_BYTES: usize = 16 << 20;

/// What is known of a recording, and where all of it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// [`VERSION`].
    pub version: u32,
    /// The recording's id.
    pub recording: RecordingId,
    /// A hash of all that can change behind a recording's end.
    pub revision: Hash,
    /// The time at which the recording was read from the store, in milliseconds since 1970.
    pub archived_unix_ms: u64,
    /// `sealed`, or `cut` if its recorder was lost.
    pub state: String,
    /// Events of its log.
    pub events: u64,
    /// Where it ends.
    pub icount: u64,
    /// The last chunk's id.
    pub last_chunk: Hash,
    /// What the first chunk names as the one before.
    pub anchor: Hash,
    /// Its manifest, JSON as the store has it: name, labels, emulator, files.
    pub manifest: String,
    /// Its snapshots.
    pub snapshots: Vec<SnapshotPlace>,
    /// Its chunks, in order. Each begins with a header that says its length.
    pub log: Vec<LogPart>,
    /// The packs that have the blocks of its files and snapshots; also blocks that others need.
    pub packs: Vec<PackPart>,
}

/// Chunks that lie one behind the other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPart {
    /// The object's name.
    pub object: String,
    /// The first byte there.
    pub from: u32,
    /// Bytes of them all.
    pub bytes: u32,
    /// How many.
    pub chunks: u32,
}

/// A pack.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PackPart {
    /// Its name, the BLAKE3 hash of its bytes.
    pub pack: Hash,
    /// The object's name.
    pub object: String,
    /// The first byte there.
    pub from: u32,
    /// Its length.
    pub bytes: u32,
}

impl Entry {
    /// An entry as it was written.
    pub fn decode(bytes: &[u8]) -> Result<Entry> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(bytes).context("it is no entry of an archive")?;
        ensure!(version == VERSION, "it has version {version}; this build reads {VERSION}");
        serde_json::from_slice(bytes).context("it is no entry of an archive")
    }

    /// As it is written.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("an entry has string keys only").into()
    }

    /// The objects that it names.
    pub fn objects(&self) -> BTreeSet<u64> {
        let packs = self.packs.iter().map(|part| &part.object);
        packs.chain(self.log.iter().map(|part| &part.object)).filter_map(|name| object_number(name)).collect()
    }

    /// Returns whether `row` holds only part of this recording. An interrupted restore leaves such a row, and so does a
    /// copy of the cluster that was made while the recording was running.
    pub fn exceeds(&self, row: &v1::RecordingRow) -> bool {
        Extent::of_row(row).is_part_of(self.extent())
    }

    /// Returns the packs in the order of their objects and offsets, which is the cheapest order to read them in.
    pub fn packs_in_stored_order(&self) -> Vec<&PackPart> {
        let mut packs = Vec::from_iter(&self.packs);
        packs.sort_by_key(|part| (&part.object, part.from));
        packs
    }

    /// Returns whether this is the entry that the store's row refers to.
    pub fn is_known_to(&self, row: &v1::RecordingRow) -> bool {
        row.archived.as_ref().is_some_and(|archived| archived.unix_ms == self.archived_unix_ms)
    }

    /// Returns whether this entry was written after the last one that the store knows of, by this cluster before a
    /// rollback or by another cluster.
    pub fn is_newer_than(&self, row: &v1::RecordingRow) -> bool {
        row.archived.as_ref().is_none_or(|archived| archived.unix_ms < self.archived_unix_ms)
    }

    pub(crate) fn extent(&self) -> Extent {
        let is_truncated = self.state == RecordingState::Cut;
        Extent { events: self.events, snapshots: self.snapshots.len() as u64, is_truncated }
    }

    /// Returns the value of the recording's legal hold.
    pub fn hold(&self) -> Option<String> {
        labels_of(self.manifest.as_bytes()).remove(HOLD)
    }

    pub(crate) fn has_log_of(&self, row: &v1::RecordingRow) -> bool {
        self.last_chunk.0[..] == row.last_chunk[..]
    }

    /// Bytes of all its parts.
    pub fn bytes(&self) -> u64 {
        let packs = self.packs.iter().map(|part| u64::from(part.bytes));
        packs.chain(self.log.iter().map(|part| u64::from(part.bytes))).sum()
    }
}

/// An object's name.
pub fn object_name(number: u64) -> String {
    format!("{number:016x}")
}

/// A line of text, and its hash in a second one.
pub(crate) fn seal(text: &[u8]) -> Bytes {
    [text, format!("\n{}\n", Hash::of(text)).as_bytes()].concat().into()
}

/// The text again, if it has that hash.
pub(crate) fn unseal(sealed: &[u8]) -> Option<&[u8]> {
    let (text, hash) = sealed.split_last_chunk::<66>()?;
    (format!("\n{}\n", Hash::of(text)).as_bytes() == hash).then_some(text)
}

/// The number of an object by its name.
pub fn object_number(name: &str) -> Option<u64> {
    (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok())?
}

/// Returns the labels in a manifest, even one of a version that this build does not know.
pub fn labels_of(manifest: &[u8]) -> BTreeMap<String, String> {
    Described::of(manifest).labels
}

/// The fields that every version of a manifest has.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Described {
    /// The recording's name.
    pub name: String,
    /// The recording's labels.
    pub labels: BTreeMap<String, String>,
}

impl Described {
    /// Reads the fields from a manifest. They are empty if it is corrupt.
    pub fn of(manifest: &[u8]) -> Described {
        serde_json::from_slice(manifest).unwrap_or_default()
    }
}

/// Returns a chunk with the same events that follows the chunk `previous`.
pub fn rechained(chunk: &Chunk, previous: Hash) -> Result<Chunk> {
    let header = ChunkHeader { previous, ..chunk.header.clone() };
    Ok(Chunk::parse([&header.encode()[..], &chunk.bytes[HEADER_BYTES..]].concat().into())?)
}

pub(crate) fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// A hash of what can change behind a recording's end: its labels, its snapshots, and how its chunks are cut.
pub fn revision_of(row: &v1::RecordingRow) -> Hash {
    let mut all = vec![];
    let mut add = |part: &[u8]| {
        all.extend_from_slice(&(part.len() as u64).to_le_bytes());
        all.extend_from_slice(part);
    };
    add(&row.manifest);
    add(row.state.as_bytes());
    add(&row.last_chunk);
    for snapshot in &row.snapshots {
        add(&snapshot.icount.to_le_bytes());
        add(&snapshot.root);
        add(&snapshot.digest);
    }
    Hash::of(&all)
}

/// Returns whether a recording is archived and has not changed since.
pub fn is_current(row: &v1::RecordingRow) -> bool {
    row.archived.as_ref().is_some_and(|archived| archived.revision[..] == revision_of(row).0[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_version_is_refused_by_its_number() {
        let error = Entry::decode(br#"{"version": 2, "new": true}"#).unwrap_err().to_string();
        assert!(error.contains("version 2"), "{error}");
        assert!(Entry::decode(b"{}").is_err() && Entry::decode(b"").is_err());
    }

    #[test]
    fn labels_and_snapshots_make_another_revision() {
        let row = v1::RecordingRow { manifest: b"a".to_vec().into(), ..Default::default() };
        let labelled = v1::RecordingRow { manifest: b"b".to_vec().into(), ..row.clone() };
        let indexed = v1::RecordingRow { snapshots: vec![v1::SnapshotRow::default()], ..row.clone() };
        let recorded_longer = v1::RecordingRow { epoch: 7, ..row.clone() };
        assert!(revision_of(&row) != revision_of(&labelled) && revision_of(&row) != revision_of(&indexed));
        assert_eq!(revision_of(&row), revision_of(&recorded_longer));
    }
}
