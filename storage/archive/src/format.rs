//! What lies in an archive, below its prefix.
//!
//! ```text
//! owners/EPOCH                        {"owner": ...}: who may write and delete; the highest epoch counts
//! recordings/ID/GENERATION-OWNER      an Entry, as JSON; the highest generation counts
//! data/OBJECT                         packs and chunks, one behind the other, as the store has them
//! dense/OBJECT                        the same, compacted: see dense.rs
//! turns/NUMBER, rounds/NAME           who deletes: see fence.rs
//! notes/NUMBER-OWNER                  results and accepted findings: a JSON list of key and value; the last one counts
//! ```
//! Epochs and generations have eight digits, an object's name is its number in sixteen hexadecimal ones, an owner's is
//! drawn. A recording is in the archive once its entry is: that is written last, and never again. Nothing that an entry
//! names is lost before the entry is gone. Entries and notes are *sealed*: a second line has the first one's hash.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, RecordingId, SnapshotPlace, v1};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;

/// The version of entries that this build writes and reads.
pub const VERSION: u32 = 1;
/// An object is closed once it has so many bytes. What is added last may be 8 MiB long.
pub const OBJECT_BYTES: usize = 16 << 20;
/// The folder of entries.
pub const RECORDINGS: &str = "recordings";
/// The folder of objects with data.
pub const DATA: &str = "data";
/// The folder of objects that were compacted.
pub const DENSE: &str = "dense";
/// The folder that says whose the archive is.
pub const OWNERS: &str = "owners";

/// What is known of a recording, and where all of it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// [`VERSION`].
    pub version: u32,
    /// Which.
    pub recording: RecordingId,
    /// A hash of all that can change behind a recording's end.
    pub revision: Hash,
    /// Milliseconds since 1970.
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

    /// Whether the store has only a part of this: a restore broke off, and what it had stored was cut.
    pub fn exceeds(&self, row: &v1::RecordingRow) -> bool {
        let has_less = row.committed_events < self.events || row.snapshots.len() < self.snapshots.len();
        row.state == RecordingState::Cut && (has_less || row.state != self.state)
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

/// An object's name with its folder.
pub fn object_path(folder: &str, number: u64) -> String {
    format!("{folder}/{}", object_name(number))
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

/// An entry's name.
pub fn entry_name(id: RecordingId, generation: u64, owner: &str) -> String {
    format!("{RECORDINGS}/{id}/{generation:08}-{owner}")
}

/// An entry as its name says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryName {
    /// Of which recording.
    pub recording: RecordingId,
    /// Higher ones are newer.
    pub generation: u64,
    /// Who has written it.
    pub owner: String,
}

impl fmt::Display for EntryName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&entry_name(self.recording, self.generation, &self.owner))
    }
}

impl EntryName {
    /// None, if no entry has such a name.
    pub fn parse(name: &str) -> Option<EntryName> {
        let (id, rest) = name.strip_prefix(RECORDINGS)?.strip_prefix('/')?.split_once('/')?;
        let (generation, owner) = rest.split_once('-')?;
        let (recording, generation) = (id.parse().ok()?, generation.parse().ok()?);
        Some(EntryName { recording, generation, owner: owner.into() })
    }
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn names_say_what_they_name() {
        let id = RecordingId([7; 16]);
        let name = entry_name(id, 12, "ab12");
        assert_eq!(name, "recordings/07070707070707070707070707070707/00000012-ab12");
        assert_eq!(
            EntryName::parse(&name),
            Some(EntryName { recording: id, generation: 12, owner: "ab12".into() })
        );
        for other in ["recordings/07/1-a", "recordings/x", "data/0000000000000001", ""] {
            assert_eq!(EntryName::parse(other), None, "{other}");
        }
        assert_eq!(object_number(&object_name(77)), Some(77));
        assert_eq!(object_number("77"), None);
    }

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
