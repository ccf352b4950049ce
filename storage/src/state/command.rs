//! The commands that change the store's state, and their encoding in Raft entries.
//!
//! ```text
//! entry data   version u8 | 0 x3 | commands u32, then for each command:
//!              head bytes u32 | bulk bytes u32 | head (postcard) | bulk
//! ```
//! Version 3 is used for entries that hold only commands of feature level 0. Versions 4 to 7 are used for
//! entries that hold a command of level 1 to 4 (see `levels`). Version 2 is like version 3, except that
//! `DropOwner` and `Unplace` lack their last field, `until`.
//!
//! A command's *bulk data* is its large payload, such as a chunk, a manifest or blocks. It is copied once,
//! into the entry. Catalog rows then point at it inside the journal.

use bytes::{BufMut, Bytes, BytesMut};
use heddle_proto::{Hash, RecordingId};
use serde::{Deserialize, Serialize};

use crate::state::levels;
use crate::state::schema::{ArchivedRow, CheckedEntry, DesiredState, Hint};

/// The size, in bytes, up to which commands are batched into one entry.
pub const ENTRY_BYTES: usize = 256 << 10;
const VERSION: u8 = 7;
/// The version of entries that hold only commands of feature level 0. Each level adds one to it.
const VERSION_OF_LEVEL_0: u8 = 3;
/// The oldest entry version that this release reads.
const VERSION_MIN: u8 = 2;
/// The postcard encoding of `u64::MAX`. It is appended to version 2 commands to supply the missing `until`
/// field. Commands without that field ignore the extra bytes.
const UNTIL_MAX: [u8; 10] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
const PREFIX: usize = 8;

/// A change to the store's state, without its bulk data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a recording, or fences its current writer. The bulk data is the manifest.
    Open {
        /// The recording to open.
        recording: RecordingId,
        /// The secret that identifies the writer.
        token: Vec<u8>,
        /// Whether to take over the recording from a writer with a different token.
        fence: bool,
    },
    /// Appends a chunk to a recording. The bulk data is the chunk's header and payload.
    Append {
        /// The recording to append to.
        recording: RecordingId,
        /// The writer's epoch.
        epoch: u64,
    },
    /// Appends several chunks, which are concatenated in the bulk data. If one chunk is refused, the chunks
    /// before it remain appended.
    AppendMany {
        /// The recording to append to.
        recording: RecordingId,
        /// The writer's epoch.
        epoch: u64,
        /// The length of each chunk, in bytes.
        lengths: Vec<u32>,
    },
    /// Ends a recording, so that it accepts no more chunks.
    Seal {
        /// The recording to seal.
        recording: RecordingId,
        /// The writer's epoch.
        epoch: u64,
        /// The total number of events in the recording.
        events: u64,
        /// The id of the recording's last chunk.
        last_chunk: Hash,
        /// Whether the recording is truncated because its recorder was lost.
        cut: bool,
    },
    /// Adds a snapshot to a recording. The snapshot's blocks must already be stored.
    AddSnapshot {
        /// The recording that the snapshot belongs to.
        recording: RecordingId,
        /// The writer's epoch.
        epoch: u64,
        /// The instruction count at which the snapshot was taken.
        icount: u64,
        /// The position of the snapshot in the event log.
        event: u64,
        /// The hash of the snapshot's root block.
        root: Hash,
        /// The digest of the machine state in the snapshot.
        digest: Hash,
    },
    /// Stores individual blocks. The bulk data is the concatenation of the compressed blocks.
    PutBlocks {
        /// The recording that references the blocks.
        owner: RecordingId,
        /// The hash, compressed length and uncompressed length of each block.
        blocks: Vec<(Hash, u32, u32)>,
    },
    /// Starts a new coordinator epoch, which fences the previous coordinator.
    MetaAcquire {
        /// A human-readable name of the new coordinator.
        holder: String,
    },
    /// Writes and removes metadata values. The bulk data is the concatenation of the new values.
    MetaWrite {
        /// The coordinator's epoch.
        epoch: u64,
        /// The key and the length of each new value.
        puts: Vec<(String, u32)>,
        /// The keys to remove.
        deletes: Vec<String>,
    },
    /// Deletes a recording that has ended. Its blocks are released later by `DropOwner`.
    Delete {
        /// The recording to delete.
        recording: RecordingId,
    },
    /// Stages one replacement chunk for a recording that has ended. The bulk data is the chunk.
    Rewrite {
        /// The recording that is being rewritten.
        recording: RecordingId,
        /// The writer's epoch.
        epoch: u64,
    },
    /// Replaces a recording's chunks with those that `Rewrite` has staged.
    Adopt {
        /// The recording that was rewritten.
        recording: RecordingId,
        /// The writer's epoch.
        epoch: u64,
        /// The id of the last original chunk.
        old: Hash,
        /// The id of the last replacement chunk.
        new: Hash,
    },
    /// Adds references to the blocks that are already stored, and reports which ones are missing.
    Pin {
        /// The recording that references the blocks.
        owner: RecordingId,
        /// The hashes of the blocks.
        hashes: Vec<Hash>,
    },
    /// Releases all of a deleted recording's blocks and packs in this shard. Refused if an entry after
    /// `until` added a reference, because that reference may belong to a new recording with the same id.
    DropOwner {
        /// The deleted recording.
        owner: RecordingId,
        /// The applied index of this group's log, read before the caller confirmed that the recording is
        /// deleted. References added after this index may belong to a new recording.
        until: u64,
    },
    /// Removes the row of a deleted recording, after all of its blocks have been released.
    Forget {
        /// The deleted recording.
        recording: RecordingId,
    },
    /// Marks a recording as deleted if blocks were uploaded for it but it was never opened.
    Abandon {
        /// The abandoned recording.
        recording: RecordingId,
    },
    /// Assigns a recording to a shard. If it already has a shard, that assignment is kept.
    Place {
        /// The recording to assign.
        recording: RecordingId,
        /// The proposed shard.
        shard: u32,
    },
    /// Removes the shard assignment of a recording that no longer exists. Refused if a log entry after index
    /// `until` assigned the recording to a shard again.
    Unplace {
        /// The recording whose assignment is removed.
        recording: RecordingId,
        /// The applied index of group 0's log, read before the caller confirmed that the recording no longer
        /// exists. An assignment made after this index may belong to a new recording.
        until: u64,
    },
    /// Sets the address and desired state of a replica.
    Member {
        /// The replica's id.
        id: u64,
        /// The address that the replica listens on, or an empty string to keep the current one.
        address: String,
        /// The replica's desired state.
        desired_state: DesiredState,
    },
    /// Raises the group's feature level, which allows the commands of that level from here on.
    Level {
        /// The new level, which all members must support.
        level: u32,
    },
    /// Stores a pack, which is a set of blocks that are stored together. The bulk data is the pack.
    PutPack {
        /// The recording that references the pack.
        owner: RecordingId,
        /// The pack's hash.
        pack: Hash,
        /// The block hash prefixes through which other recordings can find the pack.
        hints: Vec<Hint>,
    },
    /// Adds references to the packs that are already stored, and reports which ones are missing.
    PinPacks {
        /// The recording that references the packs.
        owner: RecordingId,
        /// The hashes of the packs.
        packs: Vec<Hash>,
    },
    /// Changes the labels of a recording that has ended. The bulk data is the new manifest.
    Relabel {
        /// The recording to relabel.
        recording: RecordingId,
    },
    /// Records where packs are stored in the archive.
    ArchivePacks {
        /// The hash of each pack, with its archive object and its offset in that object.
        packs: Vec<(Hash, u64, u32)>,
    },
    /// Records that a recording has been archived completely.
    Archive {
        /// The archived recording.
        recording: RecordingId,
        /// The description of the archived copy.
        archived: ArchivedRow,
        /// The id of the last chunk of the archived event log.
        last_chunk: Hash,
        /// The extents of the archived event log, each as (object, offset, number of chunks).
        log: Vec<(u64, u32, u32)>,
    },
    /// Evicts a recording's data in this group, so that it is read from the archive.
    Evict {
        /// The recording to evict.
        recording: RecordingId,
    },
    /// Marks an evicted recording as local again. `PutPack` and `PutChunks` then restore its data.
    Restore {
        /// The recording to restore.
        recording: RecordingId,
    },
    /// Restores evicted chunks to the journal. The bulk data is the concatenation of the chunks.
    PutChunks {
        /// The recording that the chunks belong to.
        recording: RecordingId,
        /// The first event of the first chunk.
        first_event: u64,
    },
    /// Reopens a truncated recording, unless it has been archived or compacted. The epoch stays the same.
    Resume {
        /// The recording to reopen.
        recording: RecordingId,
        /// The token of the recording's writer.
        token: Vec<u8>,
    },
    /// Replaces a table of cold rows with tables that also have some hot rows. The bulk data is the new tables.
    Merge {
        /// The key at which the old table starts.
        start: Vec<u8>,
        /// The index of the entry that wrote the old table, or zero if there is none.
        written_at: u64,
        /// The first key and the length of each new table.
        tables: Vec<(Vec<u8>, u32)>,
        /// The key of each merged row, and a hash of its value.
        merged: Vec<(Vec<u8>, u64)>,
    },
    /// Adds a recording to the index unless it is there. The bulk data is its manifest, or empty if that is corrupt.
    Index {
        /// The recording to add.
        recording: RecordingId,
    },
    /// Records that the index has all of the group's recordings.
    CompleteIndex,
    /// Drops the rows of an evicted recording's log, or switches a detached recording to a newer entry.
    Detach {
        /// The recording to detach.
        recording: RecordingId,
        /// The entry that locates its data from now on.
        entry: CheckedEntry,
    },
    /// Drops an evicted owner's references to packs that its entry locates. Refused if the owner has been restored or
    /// has gained a reference after the entry `until`.
    DetachPacks {
        /// The detached recording.
        owner: RecordingId,
        /// The applied index of this group's log, read before the caller confirmed that the recording is detached.
        until: u64,
        /// The hashes of the packs.
        packs: Vec<Hash>,
    },
    /// Stores consecutive chunks of a detached recording. The bulk data is their concatenation.
    RestorePage {
        /// The recording that the chunks belong to.
        recording: RecordingId,
        /// The length of each chunk, in bytes.
        lengths: Vec<u32>,
    },
    /// Ends the detachment of a recording whose chunks and packs all have rows again.
    Attach {
        /// The detached recording.
        recording: RecordingId,
        /// The index of the entry that last changed the recording, read before the caller checked its packs.
        changed_at: u64,
        /// The extents of the archived event log, each as (object, offset, number of chunks).
        log: Vec<(u64, u32, u32)>,
    },
}

impl Command {
    /// Returns the feature level that a group needs in order to accept this command.
    pub fn level(&self) -> u32 {
        match self {
            Command::PutPack { .. } | Command::PinPacks { .. } => levels::PACKS,
            Command::Relabel { .. } => levels::LABELS,
            Command::ArchivePacks { .. }
            | Command::Archive { .. }
            | Command::Evict { .. }
            | Command::Restore { .. }
            | Command::PutChunks { .. } => levels::ARCHIVE,
            Command::Resume { .. } => levels::RESUME,
            Command::Merge { .. }
            | Command::Index { .. }
            | Command::CompleteIndex
            | Command::Detach { .. }
            | Command::DetachPacks { .. }
            | Command::RestorePage { .. }
            | Command::Attach { .. } => levels::COLD_ROWS,
            _ => 0,
        }
    }

    /// Returns the recording whose rows in the index the command may change, unless it updates them itself.
    pub(crate) fn reindexed(&self) -> Option<RecordingId> {
        match self {
            Command::Resume { recording, .. }
            | Command::Seal { recording, .. }
            | Command::AddSnapshot { recording, .. }
            | Command::Adopt { recording, .. }
            | Command::Delete { recording }
            | Command::Forget { recording }
            | Command::Abandon { recording }
            | Command::Archive { recording, .. }
            | Command::Evict { recording }
            | Command::Restore { recording } => Some(*recording),
            _ => None,
        }
    }

    /// Returns the lowest entry format version that can hold this command. An older release that does not
    /// know the command does not know this version either, so it rejects the entry.
    fn version(&self) -> u8 {
        let level = match self {
            Command::Level { level } if *level >= levels::RESUME => levels::LEVEL.min(*level),
            // Release 0.5.0 introduced levels 1 and 2 together.
            Command::Level { .. } => 1,
            _ => self.level(),
        };
        VERSION_OF_LEVEL_0 + level as u8
    }

    /// Returns the encoded size of the command in bytes, excluding its bulk data.
    pub fn bytes(&self) -> usize {
        postcard::to_vec(self).map_or(usize::MAX, |bytes| bytes.len())
    }
}

/// A command together with its bulk data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The command to apply.
    pub command: Command,
    /// The command's bulk data, which may be empty.
    pub bulk: Bytes,
}

impl Proposal {
    /// Returns the approximate encoded size of the proposal, in bytes.
    pub fn bytes(&self) -> usize {
        self.bulk.len() + 64
    }
}

/// Encodes proposals as the data of one Raft entry.
pub fn encode<'a>(proposals: impl IntoIterator<Item = &'a Proposal>) -> Bytes {
    let head_of = |command| postcard::to_vec(command).expect("serializing to memory cannot fail");
    let proposals = Vec::from_iter(proposals.into_iter().map(|one| (one, head_of(&one.command))));
    // Allocate the exact size. A growing buffer would copy the bulk data again, and its unused capacity would
    // stay allocated while the entry is cached.
    let bytes: usize = proposals.iter().map(|(one, head)| 8 + head.len() + one.bulk.len()).sum();
    let mut out = BytesMut::with_capacity(PREFIX + bytes);
    out.put_slice(&[VERSION_OF_LEVEL_0, 0, 0, 0, 0, 0, 0, 0]);
    let mut count = 0u32;
    for (proposal, head) in proposals {
        out.put_u32_le(head.len() as u32);
        out.put_u32_le(proposal.bulk.len() as u32);
        out.put_slice(&head);
        out.put_slice(&proposal.bulk);
        count += 1;
        out[0] = out[0].max(proposal.command.version());
    }
    out[4..PREFIX].copy_from_slice(&count.to_le_bytes());
    out.freeze()
}

/// Returns the entry's version if it is too new for a release that supports feature level `level`. Such an
/// entry must not be skipped, because this replica's rows would then differ from those of its peers.
pub fn newer_version(data: &[u8], level: u32) -> Option<u8> {
    let known = u32::from(VERSION_OF_LEVEL_0) + level;
    data.first().copied().filter(|version| u32::from(*version) > known)
}

/// The reason why the data of a Raft entry cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The entry has this unsupported format version.
    #[error("the entry has version {0}; this release reads {min} to {max}", min = VERSION_MIN, max = VERSION)]
    Version(u8),
    /// The entry is shorter than its length fields require.
    #[error("the entry is truncated")]
    Truncated,
    /// A command in the entry is not valid postcard data.
    #[error("the entry contains an invalid command")]
    Command,
    /// The entry is longer than its commands.
    #[error("the entry has unexpected data after its last command")]
    TrailingData,
}

/// Decodes an entry into its proposals, each with the offset of its bulk data in the entry.
pub fn decode(data: &Bytes) -> Result<Vec<(Proposal, usize)>, DecodeError> {
    let prefix = data.get(..PREFIX).ok_or(DecodeError::Truncated)?;
    let version = prefix[0];
    if !(VERSION_MIN..=VERSION).contains(&version) {
        return Err(DecodeError::Version(version));
    }
    let u32_at = |at: usize| {
        let bytes = data.get(at..at + 4).ok_or(DecodeError::Truncated)?;
        Ok::<_, DecodeError>(u32::from_le_bytes(bytes.try_into().expect("4 bytes")) as usize)
    };
    let mut proposals = vec![];
    let mut at = PREFIX;
    for _ in 0..u32_at(4)? {
        let head_bytes = u32_at(at)?;
        let bulk_bytes = u32_at(at + 4)?;
        let bulk_at = at + 8 + head_bytes;
        let head = data.get(at + 8..bulk_at).ok_or(DecodeError::Truncated)?;
        let command = match version {
            VERSION_MIN => postcard::from_bytes(&[head, &UNTIL_MAX[..]].concat()),
            _ => postcard::from_bytes(head),
        };
        let command = command.map_err(|_| DecodeError::Command)?;
        at = bulk_at + bulk_bytes;
        if at > data.len() {
            return Err(DecodeError::Truncated);
        }
        proposals.push((Proposal { command, bulk: data.slice(bulk_at..at) }, bulk_at));
    }
    if at != data.len() {
        return Err(DecodeError::TrailingData);
    }
    Ok(proposals)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: RecordingId = RecordingId([7; 16]);

    /// Returns a version 2 entry that holds one command without bulk data.
    fn version_2(variant: u8, fields: &[u8]) -> Bytes {
        let head_bytes = 1 + fields.len() as u8;
        let prefix = [2, 0, 0, 0, 1, 0, 0, 0, head_bytes, 0, 0, 0, 0, 0, 0, 0, variant];
        [&prefix[..], fields].concat().into()
    }

    #[test]
    fn decodes_version_2_entries() {
        let old = [
            (version_2(12, &ID.0), Command::DropOwner { owner: ID, until: u64::MAX }),
            (version_2(13, &ID.0), Command::Forget { recording: ID }),
            (version_2(16, &ID.0), Command::Unplace { recording: ID, until: u64::MAX }),
        ];
        for (bytes, command) in old {
            let decoded = decode(&bytes).unwrap();
            assert_eq!(decoded.into_iter().map(|(one, _)| one.command).collect::<Vec<_>>(), [command]);
        }
    }

    #[test]
    fn entry_version_follows_its_highest_level_command() {
        let old = Proposal { command: Command::Delete { recording: ID }, bulk: Bytes::new() };
        let new = Proposal { command: Command::Level { level: 1 }, bulk: Bytes::new() };
        assert_eq!(encode([&old, &old])[0], 3);
        assert_eq!(encode([&old, &new])[0], 4);
        let archive = Proposal { command: Command::Evict { recording: ID }, bulk: Bytes::new() };
        assert_eq!(encode([&archive, &old])[0], 5);
    }

    #[test]
    fn detects_entries_of_newer_releases() {
        let mut newer = encode(&[]).to_vec();
        newer[0] = VERSION;
        assert_eq!(newer_version(&newer, levels::LEVEL), None);
        assert_eq!(newer_version(&newer, 0), Some(VERSION));
        newer[0] += 1;
        assert_eq!(newer_version(&newer, levels::LEVEL), Some(VERSION + 1));
    }

    #[test]
    fn entry_round_trips() {
        let commands = [Command::DropOwner { owner: ID, until: 300 }, Command::Delete { recording: ID }];
        let proposals = commands.map(|command| Proposal { command, bulk: Bytes::from_static(b"bulk") });
        let decoded = decode(&encode(&proposals)).unwrap();
        assert!(decoded.iter().map(|(proposal, _)| proposal).eq(&proposals));
    }
}
