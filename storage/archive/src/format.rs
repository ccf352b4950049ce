//! The format of an entry, which describes one recording and lists the objects that hold its data.
//!
//! A recording is in the archive once its entry exists: the entry is written last and never changed. Entries, notes
//! and the deletion log are *sealed*: a line of JSON is followed by a line with its hash. The module
//! [`names`](crate::names) lists all kinds of objects.
//!
//! The hash of a sealed line excludes its newline. All hashes are BLAKE3, and are written as 64 hexadecimal digits.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::archive::Extent;
pub use heddle_proto::archive::revision_of;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::manifest::HOLD;
use heddle_proto::recovery::INCOMPLETE;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, ChunkHeader, Hash, RecordingId, SnapshotPlace, v1};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The entry format version that this release writes and reads.
pub const VERSION: u32 = 1;
/// The size at which an object is closed. The last pack or chunk may exceed it by up to 8 MiB.
pub const OBJECT_BYTES: usize = 16 << 20;

/// The metadata of an archived recording, and the locations of all its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's format version; see [`VERSION`].
    pub version: u32,
    /// The recording's id.
    pub recording: RecordingId,
    /// A hash of everything that can change after the recording has ended; see [`revision_of`].
    pub revision: Hash,
    /// The time at which the recording was read from the store, in milliseconds since 1970.
    pub archived_unix_ms: u64,
    /// The recording's state: `sealed`, or `cut` (truncated) if its recorder was lost.
    pub state: String,
    /// The number of events in the log.
    pub events: u64,
    /// The instruction count at the end of the recording.
    pub icount: u64,
    /// The last chunk's id.
    pub last_chunk: Hash,
    /// The `previous` id in the first chunk's header. It is zero unless the log was rewritten.
    pub anchor: Hash,
    /// The recording's manifest as JSON, exactly as the store has it.
    pub manifest: String,
    /// The recording's snapshots.
    pub snapshots: Vec<SnapshotPlace>,
    /// The locations of the log's chunks, in order. Each chunk starts with a header that gives its length.
    pub log: Vec<LogPart>,
    /// The packs with the blocks of the recording's files and snapshots. They may also contain other
    /// recordings' blocks.
    pub packs: Vec<PackPart>,
}

/// The location of consecutive chunks of a log in one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPart {
    /// The object's name.
    pub object: String,
    /// The offset of the first chunk in the object.
    pub from: u32,
    /// The total length of the chunks in bytes.
    pub bytes: u32,
    /// The number of chunks.
    pub chunks: u32,
}

/// The location of a pack in an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PackPart {
    /// The pack's id, which is the BLAKE3 hash of its bytes.
    pub pack: Hash,
    /// The object's name.
    pub object: String,
    /// The pack's offset in the object.
    pub from: u32,
    /// The pack's length in bytes.
    pub bytes: u32,
}

impl Entry {
    /// Parses an entry from JSON, and rejects unsupported versions.
    pub fn decode(bytes: &[u8]) -> Result<Entry> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        let Versioned { version } = serde_json::from_slice(bytes).context("not a valid archive entry")?;
        ensure!(version == VERSION, "the entry has version {version}; this release reads {VERSION}");
        serde_json::from_slice(bytes).context("not a valid archive entry")
    }

    /// Encodes the entry as JSON.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("an entry has string keys only").into()
    }

    /// Returns the numbers of the objects that the entry refers to.
    pub fn objects(&self) -> BTreeSet<u64> {
        let packs = self.packs.iter().map(|part| &part.object);
        packs.chain(self.log.iter().map(|part| &part.object)).filter_map(|name| object_number(name)).collect()
    }

    /// Returns whether `row` holds only part of this recording. An interrupted restore leaves such a row, and so does a
    /// copy of the cluster that was made while the recording was running, or a recovery from one replica.
    pub fn exceeds(&self, row: &v1::RecordingRow) -> bool {
        Extent::of_row(row).is_part_of(self.extent())
            || is_incomplete(&row.manifest)
                && !is_incomplete(self.manifest.as_bytes())
                && self.events >= row.committed_events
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

    /// Returns whether this entry is newer than the last entry that the store knows of. That happens if
    /// another cluster wrote it, or if this cluster was restored from an older copy after writing it.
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

    /// Returns the total size of the recording's packs and log in bytes.
    pub fn bytes(&self) -> u64 {
        let packs = self.packs.iter().map(|part| u64::from(part.bytes));
        packs.chain(self.log.iter().map(|part| u64::from(part.bytes))).sum()
    }
}

/// Formats an object number as the object's name.
pub fn object_name(number: u64) -> String {
    format!("{number:016x}")
}

/// Appends a line with the hash of `text`.
pub(crate) fn seal(text: &[u8]) -> Bytes {
    [text, format!("\n{}\n", Hash::of(text)).as_bytes()].concat().into()
}

/// Reverses [`seal`]. Returns `None` if the text does not match its hash.
pub(crate) fn unseal(sealed: &[u8]) -> Option<&[u8]> {
    let (text, hash) = sealed.split_last_chunk::<66>()?;
    (format!("\n{}\n", Hash::of(text)).as_bytes() == hash).then_some(text)
}

/// Parses an object's name into its number.
pub fn object_number(name: &str) -> Option<u64> {
    (name.len() == 16).then(|| u64::from_str_radix(name, 16).ok())?
}

/// Returns the labels in a manifest, even if this release does not know the manifest's version.
pub fn labels_of(manifest: &[u8]) -> BTreeMap<String, String> {
    ManifestSummary::from_manifest(manifest).labels
}

/// Returns whether a manifest says that its recording has lost blocks.
pub fn is_incomplete(manifest: &[u8]) -> bool {
    labels_of(manifest).contains_key(INCOMPLETE)
}

/// The fields that every version of a manifest has.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ManifestSummary {
    /// The recording's name.
    pub name: String,
    /// The recording's labels.
    pub labels: BTreeMap<String, String>,
}

impl ManifestSummary {
    /// Reads the fields from a manifest. They are empty if it is corrupt.
    pub fn from_manifest(manifest: &[u8]) -> ManifestSummary {
        serde_json::from_slice(manifest).unwrap_or_default()
    }
}

/// Returns a copy of `chunk` whose header names `previous` as its predecessor in the hash chain.
pub fn rechained(chunk: &Chunk, previous: Hash) -> Result<Chunk> {
    let header = ChunkHeader { previous, ..chunk.header.clone() };
    Ok(Chunk::parse([&header.encode()[..], &chunk.bytes[HEADER_BYTES..]].concat().into())?)
}

/// Returns whether a recording is archived and has not changed since.
pub fn is_current(row: &v1::RecordingRow) -> bool {
    row.archived.as_ref().is_some_and(|archived| archived.revision[..] == revision_of(row).0[..])
}

/// Returns whether a recording is archived and has changed since.
pub fn is_outdated(row: &v1::RecordingRow) -> bool {
    row.archived.is_some() && !is_current(row)
}

pub(crate) fn to_pack_part(pack: &v1::PackPlace) -> Result<PackPart> {
    Ok(PackPart {
        pack: Hash::from_slice(&pack.pack)?,
        object: object_name(pack.object),
        from: pack.from,
        bytes: pack.bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_unsupported_version() {
        let error = Entry::decode(br#"{"version": 2, "new": true}"#).unwrap_err().to_string();
        assert!(error.contains("version 2"), "{error}");
        assert!(Entry::decode(b"{}").is_err() && Entry::decode(b"").is_err());
    }

    #[test]
    fn labels_and_snapshots_change_the_revision() {
        let row = v1::RecordingRow { manifest: b"a".to_vec().into(), ..Default::default() };
        let labelled = v1::RecordingRow { manifest: b"b".to_vec().into(), ..row.clone() };
        let indexed = v1::RecordingRow { snapshots: vec![v1::SnapshotRow::default()], ..row.clone() };
        let recorded_longer = v1::RecordingRow { epoch: 7, ..row.clone() };
        assert!(revision_of(&row) != revision_of(&labelled) && revision_of(&row) != revision_of(&indexed));
        assert_eq!(revision_of(&row), revision_of(&recorded_longer));
    }
}
