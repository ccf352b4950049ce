//! The keys and values of the catalog's rows.
//!
//! An *owner* is a recording that references a block or a pack. An *evicted* owner needs its data only in the
//! archive.
//!
//! ```text
//! key = group u16 (big-endian) | kind | rest          value
//!   a                                                 GroupRow: applied index and membership
//!   r recording                                       RecordingRow
//!   c recording first-event                           a page of chunks, starting at that event
//!   w recording first-event                           a page of rewritten chunks that are not adopted yet
//!   s recording icount                                SnapshotPlace
//!   b hash                                            BlockRow, with its primary owner
//!   o hash owner                                      an additional owner of the block
//!   q owner page                                      hashes of the owner's blocks
//!   l recording                                       index of the last entry that gave it a block
//!                                                     or, in group 0, assigned its shard
//!   x                                                 the group's feature level
//! from level 1, for packs (which also have `b` and `o` rows, like blocks):
//!   d owner page                                      hashes of the owner's packs
//!   h hint (prefix of a block's hash)                 hash of a pack that contains the block
//!   i pack                                            the hints whose `h` rows may point at the pack
//! from level 2, for the archive:
//!   y pack                                            Location of the pack in the archive
//!   g recording first-event                           a page of chunks, with their archive locations
//!   z recording                                       ArchivedRow
//!   j owner                                           present if the owner is evicted
//!   u hash owner                                      an additional owner that is evicted
//! from level 4:
//!   t kind first-key                                  TableRow: a table of cold rows of that kind
//!   I recording                                       IndexRow
//!   T term position                                   present if the recording at the position has the term
//!   X                                                 present once the index has all of the group's recordings
//!   D recording page                                  the archive objects of a detached recording
//!   O object                                          the number of detached recordings that need the object
//! only in group 0:
//!   m key                                             Location of a metadata value
//!   e                                                 the coordinator's epoch
//!   p recording                                       the recording's shard
//!   n replica                                         MemberRow
//! in no group (0xffff): v schema version, k number of the newest checkpoint
//! ```
//! Values are limited to 4 KiB, because larger ones can make sled 0.34 panic when it opens the database.

use crate::error::Error;
use crate::journal::Location;
use heddle_proto::event::KINDS;
use heddle_proto::{ChunkHeader, Hash, RecordingId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The schema version. A catalog with a different version is discarded and rebuilt from the journal.
pub const VERSION: u32 = 3;
/// The maximum size of a row's value, in bytes.
pub const VALUE_BYTES_MAX: usize = 4 << 10;
/// The group number in the keys of rows that belong to no Raft group.
pub const NO_GROUP: u32 = 0xffff;
/// The size of one encoded [`ChunkRow`], in bytes.
const CHUNK_BYTES: usize = 80;
/// The maximum number of chunks in a page.
pub const PAGE_CHUNKS: usize = 50;
/// A page of chunk rows is full once the chunks that it lists total this many bytes. The last chunk may take
/// the total above this size.
const PAGE_BYTES: u64 = 4 << 20;
/// The maximum number of hashes in a page of an owner's blocks or packs.
const PAGE_HASHES: usize = 120;
/// A prefix of a block's hash, used to find packs that contain the block.
pub type Hint = [u8; 8];
/// The maximum number of hints (indexed block hash prefixes) for one pack, chosen so that they fit in one
/// row.
pub const HINTS_MAX: usize = 256;
/// The key kind of the pages that list an owner's blocks.
pub const OWNED_BLOCKS: u8 = b'q';
/// The key kind of the pages that list an owner's packs.
pub const OWNED_PACKS: u8 = b'd';

/// The kinds of rows that may be cold. They are all the kinds that a detached recording has.
pub const COLD_KINDS: [u8; 10] = *b"DIOTlmprsz";
/// The value of a hot row that marks a cold row as removed. No value of a cold kind has this encoding.
pub const TOMBSTONE: &[u8] = &[0xff; 12];

/// A table of cold rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableRow {
    /// The table's location.
    pub at: Location,
    /// The index of the entry that wrote the table.
    pub written_at: u64,
}

/// The lifecycle state of a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecordingState {
    /// The recording is open and accepts more chunks.
    Recording,
    /// The recording is complete.
    Sealed,
    /// The recording was truncated because its recorder was lost. Its committed chunks remain valid.
    Truncated,
    /// The recording was deleted. Its row remains until all of its blocks have been released.
    Deleted,
}

/// The progress and membership of a Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRow {
    /// The index of the last entry that was applied to the rows.
    pub applied: u64,
    /// The term of the last applied entry.
    pub term: u64,
    /// The group's membership, as an encoded raft-rs `ConfState`.
    pub conf: Vec<u8>,
}

/// The state of one recording.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct RecordingRow {
    pub state: RecordingState,
    pub epoch: u64,
    pub token: Vec<u8>,
    pub manifest: Location,
    pub chain: Chain,
    /// The id of the last original chunk if the chunks were rewritten, and zero otherwise.
    pub rewritten_from: Hash,
    /// The chunks written so far by a rewrite that is in progress.
    pub rewriting: Option<Chain>,
}

impl RecordingRow {
    /// Returns whether the writer with this token may add events, provided that the recording is not archived.
    pub(crate) fn is_resumable_with(&self, token: &[u8]) -> bool {
        let is_compacted = self.rewritten_from != Hash::ZERO || self.rewriting.is_some();
        matches!(self.state, RecordingState::Recording | RecordingState::Truncated)
            && !is_compacted
            && self.token == token
    }
}

/// The totals of a recording's sequence of chunks. Each chunk holds the id of its predecessor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Chain {
    pub events: u64,
    pub icount: u64,
    pub chunks: u64,
    pub bytes_stored: u64,
    pub bytes_raw: u64,
    pub last_chunk: Hash,
    pub counts: Vec<u32>,
    /// The first event of the page that receives the next chunk.
    pub page: u64,
}

impl Chain {
    /// Creates an empty chain whose first chunk must have `anchor` as its predecessor.
    pub fn new(anchor: Hash) -> Chain {
        Chain {
            events: 0,
            icount: 0,
            chunks: 0,
            bytes_stored: 0,
            bytes_raw: 0,
            last_chunk: anchor,
            counts: vec![0; KINDS],
            page: 0,
        }
    }

    /// Returns whether the chunk with this header directly follows the chain's last chunk.
    pub fn is_followed_by(&self, header: &ChunkHeader) -> bool {
        header.first_event == self.events
            && header.previous == self.last_chunk
            && header.first_icount >= self.icount
    }

    /// Appends a chunk of `bytes` bytes. The chunk must directly follow the last one.
    pub fn push(&mut self, header: &ChunkHeader, id: Hash, bytes: usize) {
        self.events = header.end_event();
        self.icount = header.last_icount;
        self.chunks += 1;
        self.bytes_stored += bytes as u64;
        self.bytes_raw += u64::from(header.raw_bytes);
        self.last_chunk = id;
        for (sum, n) in self.counts.iter_mut().zip(header.counts) {
            *sum = sum.saturating_add(n);
        }
    }
}

/// Describes the archived copy of a recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedRow {
    /// The generation of the recording's manifest in the archive.
    pub generation: u64,
    /// A hash of the parts of the recording that can still change after it has ended. It was computed when
    /// the recording was archived.
    pub revision: Hash,
    /// The time of archiving, in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// The size of the archived copy, in bytes.
    pub bytes: u64,
    /// Whether the recording is evicted, so that its data is read from the archive.
    pub is_evicted: bool,
}

/// The entry that a replica has read in order to detach a recording.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedEntry {
    /// The description of the entry.
    pub archived: ArchivedRow,
    /// The id of the last chunk of its log.
    pub last_chunk: Hash,
    /// The objects that it refers to.
    pub objects: Vec<u64>,
    /// The index of the Raft entry that last changed the recording, if the archive's entry was current then.
    pub current_at: Option<u64>,
}

/// The location and the event range of one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct ChunkRow {
    pub at: Location,
    pub id: Hash,
    pub first_event: u64,
    pub events: u32,
    pub first_icount: u64,
    pub last_icount: u64,
}

impl ChunkRow {
    /// Returns the number of the first event after this chunk.
    pub fn end_event(&self) -> u64 {
        self.first_event.saturating_add(u64::from(self.events))
    }

    /// Appends the encoded row to a page.
    pub fn encode(&self, page: &mut Vec<u8>) {
        page.extend_from_slice(&self.at.segment.to_le_bytes());
        for word in [self.at.offset, self.at.bytes, self.at.crc, self.events] {
            page.extend_from_slice(&word.to_le_bytes());
        }
        for word in [self.first_event, self.first_icount, self.last_icount] {
            page.extend_from_slice(&word.to_le_bytes());
        }
        page.extend_from_slice(&self.id.0);
    }

    fn decode(bytes: &[u8; CHUNK_BYTES]) -> ChunkRow {
        let u32_at = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"));
        let at = Location { segment: u64_at(0), offset: u32_at(8), bytes: u32_at(12), crc: u32_at(16) };
        ChunkRow {
            at,
            events: u32_at(20),
            first_event: u64_at(24),
            first_icount: u64_at(32),
            last_icount: u64_at(40),
            id: Hash(bytes[48..80].try_into().expect("32 bytes")),
        }
    }
}

/// Decodes the chunk rows of a page.
pub fn chunks_of(page: &[u8]) -> impl DoubleEndedIterator<Item = ChunkRow> {
    page.as_chunks().0.iter().map(ChunkRow::decode)
}

/// Returns whether a page of chunks is full.
pub fn is_page_full(page: &[u8]) -> bool {
    // Also limit the total size of the page's chunks, because a page is sent to peers in one message together
    // with those chunks.
    let length =
        |chunk: &[u8; CHUNK_BYTES]| u64::from(u32::from_le_bytes(chunk[12..16].try_into().expect("4 bytes")));
    let bytes: u64 = page.as_chunks().0.iter().map(length).sum();
    page.len() >= CHUNK_BYTES * PAGE_CHUNKS || bytes >= PAGE_BYTES
}

/// Returns whether a page of an owner's hashes is full.
pub fn is_owner_page_full(page: &[u8]) -> bool {
    page.len() >= 32 * PAGE_HASHES
}

/// The location of a compressed block, or of a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct BlockRow {
    pub at: Location,
    pub raw_bytes: u32,
    /// The primary owner, which is one of the recordings that refer to this block or pack. Each of the others
    /// has a separate row.
    pub owner: RecordingId,
}

/// The address and desired state of a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    /// The address that the replica listens on.
    pub address: String,
    /// The replica's desired state.
    pub desired_state: DesiredState,
}

/// The role that the operator wants a replica to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DesiredState {
    /// The replica votes in every group.
    Member,
    /// The replica votes, but leads no group.
    Drained,
    /// The replica permanently leaves every group. Its id is never reused.
    Removed,
}

/// A row's key.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(pub Vec<u8>);

impl Key {
    fn new(group: u32, kind: u8, rest: &[&[u8]]) -> Key {
        let mut key = Vec::with_capacity(3 + rest.iter().map(|part| part.len()).sum::<usize>());
        key.extend_from_slice(&(group as u16).to_be_bytes());
        key.push(kind);
        rest.iter().for_each(|part| key.extend_from_slice(part));
        Key(key)
    }
    /// Returns the key of a group's [`GroupRow`].
    pub fn group(group: u32) -> Key {
        Key::new(group, b'a', &[])
    }
    /// Returns the key of a recording's [`RecordingRow`].
    pub fn recording(group: u32, id: RecordingId) -> Key {
        Key::new(group, b'r', &[&id.0])
    }
    /// Returns the key of the page of chunks that starts at `first_event`. `kind` is `c` for current chunks,
    /// `w` for rewritten chunks, or `g` for archived chunks.
    pub fn page(group: u32, kind: u8, id: RecordingId, first_event: u64) -> Key {
        Key::new(group, kind, &[&id.0, &first_event.to_be_bytes()])
    }
    /// Returns the key of a recording's snapshot at `icount`.
    pub fn snapshot(group: u32, id: RecordingId, icount: u64) -> Key {
        Key::new(group, b's', &[&id.0, &icount.to_be_bytes()])
    }
    /// Returns the key of the [`BlockRow`] of a block or pack.
    pub fn block(group: u32, hash: Hash) -> Key {
        Key::new(group, b'b', &[&hash.0])
    }
    /// Returns the key that records an additional owner of a block or pack.
    pub fn owner(group: u32, hash: Hash, owner: RecordingId) -> Key {
        Key::new(group, b'o', &[&hash.0, &owner.0])
    }
    /// Returns the key that records an additional owner that is evicted.
    pub fn evicted_owner(group: u32, hash: Hash, owner: RecordingId) -> Key {
        Key::new(group, b'u', &[&hash.0, &owner.0])
    }
    /// Returns the key of a pack's location in the archive.
    pub fn archived_pack(group: u32, pack: Hash) -> Key {
        Key::new(group, b'y', &[&pack.0])
    }
    /// Returns the key of a recording's [`ArchivedRow`].
    pub fn archived(group: u32, id: RecordingId) -> Key {
        Key::new(group, b'z', &[&id.0])
    }
    /// Returns the key that exists while a recording is evicted.
    pub fn evicted(group: u32, owner: RecordingId) -> Key {
        Key::new(group, b'j', &[&owner.0])
    }
    /// Returns the key of a page of an owner's hashes. `kind` is [`OWNED_BLOCKS`] or [`OWNED_PACKS`].
    pub fn owned(group: u32, kind: u8, owner: RecordingId, page: u32) -> Key {
        Key::new(group, kind, &[&owner.0, &page.to_be_bytes()])
    }
    /// Returns the key that maps a hint to a pack.
    pub fn hint(group: u32, hint: Hint) -> Key {
        Key::new(group, b'h', &[&hint])
    }
    /// Returns the key of a pack's list of hints.
    pub fn hints_of(group: u32, pack: Hash) -> Key {
        Key::new(group, b'i', &[&pack.0])
    }
    /// Returns the inclusive key range of the hint lists of all packs in a group.
    pub fn all_hints_of(group: u32) -> (Vec<u8>, Vec<u8>) {
        Key::span_of(group, b'i', &[])
    }
    /// Returns the key of a group's feature level.
    pub fn level(group: u32) -> Key {
        Key::new(group, b'x', &[])
    }
    /// Returns the key that holds the index of the last entry that used a recording's blocks or shard
    /// assignment.
    pub fn last_use(group: u32, id: RecordingId) -> Key {
        Key::new(group, b'l', &[&id.0])
    }
    /// Returns the key of one of the coordinator's metadata values.
    pub fn meta(key: &str) -> Key {
        Key::new(0, b'm', &[key.as_bytes()])
    }
    /// Returns the key of the coordinator's epoch.
    pub fn epoch() -> Key {
        Key::new(0, b'e', &[])
    }
    /// Returns the key of a recording's shard assignment.
    pub fn placement(id: RecordingId) -> Key {
        Key::new(0, b'p', &[&id.0])
    }
    /// Returns the key of a replica's [`MemberRow`].
    pub fn member(id: u64) -> Key {
        Key::new(0, b'n', &[&id.to_be_bytes()])
    }
    /// Returns the key of the [`TableRow`] of the table that starts at the key `start`.
    pub fn table(start: &[u8]) -> Key {
        Key::new(Key::group_of(start), b't', &[start.get(2..).unwrap_or_default()])
    }
    /// Reverses [`Key::table`].
    pub fn start_of_table(key: &[u8]) -> Vec<u8> {
        [&key[..2], Key::rest(key)].concat()
    }
    /// Returns the key of a recording's row in the index.
    pub fn indexed(group: u32, id: RecordingId) -> Key {
        Key::new(group, b'I', &[&id.0])
    }
    /// Returns the key that lists a recording under a term of the index.
    pub fn term(group: u32, term: &[u8], position: &[u8]) -> Key {
        Key::new(group, b'T', &[term, position])
    }
    /// Returns the key that exists once the index has all of a group's recordings.
    pub fn index_complete(group: u32) -> Key {
        Key::new(group, b'X', &[])
    }
    /// Returns the key of a page of a detached recording's objects.
    pub fn detached(group: u32, id: RecordingId, page: u32) -> Key {
        Key::new(group, b'D', &[&id.0, &page.to_be_bytes()])
    }
    /// Returns the key that counts the detached recordings that need an archive object.
    pub fn object(group: u32, object: u64) -> Key {
        Key::new(group, b'O', &[&object.to_be_bytes()])
    }
    /// Returns the key of the schema version.
    pub fn version() -> Key {
        Key::new(NO_GROUP, b'v', &[])
    }
    /// Returns the key of the newest checkpoint's number.
    pub fn checkpoint() -> Key {
        Key::new(NO_GROUP, b'k', &[])
    }

    /// Returns the inclusive range of all keys that start with this key.
    pub fn span(&self) -> (Vec<u8>, Vec<u8>) {
        let mut last = self.0.clone();
        last.extend_from_slice(&[0xff; 300]);
        (self.0.clone(), last)
    }

    /// Returns the inclusive range of all keys of a group.
    pub fn span_of_group(group: u32) -> (Vec<u8>, Vec<u8>) {
        Key((group as u16).to_be_bytes().to_vec()).span()
    }

    /// Returns the inclusive range of a group's keys of one kind that continue with the prefix `rest`.
    pub fn span_of(group: u32, kind: u8, rest: &[u8]) -> (Vec<u8>, Vec<u8>) {
        Key::new(group, kind, &[rest]).span()
    }

    /// Returns the group that a key belongs to.
    pub fn group_of(key: &[u8]) -> u32 {
        key.first_chunk::<2>().map_or(NO_GROUP, |bytes| u32::from(u16::from_be_bytes(*bytes)))
    }

    /// Returns the part of a key after its group and kind.
    pub fn rest(key: &[u8]) -> &[u8] {
        key.get(3..).unwrap_or_default()
    }

    /// Returns whether `key` is the key of a feature level.
    pub fn is_level(key: &[u8]) -> bool {
        key.get(2) == Some(&b'x')
    }

    /// Returns whether `key` is the key of a [`RecordingRow`].
    pub fn is_recording(key: &[u8]) -> bool {
        key.get(2) == Some(&b'r')
    }

    /// Returns whether the row with this key may be in a table. In a data shard, only attached recordings have `l` rows.
    pub fn may_be_cold(key: &[u8]) -> bool {
        key.get(2).is_some_and(|kind| COLD_KINDS.contains(kind) && (*kind != b'l' || Key::group_of(key) == 0))
    }

    /// Returns the recording id that follows the key's group and kind.
    pub fn id_of(key: &[u8]) -> RecordingId {
        Key::rest(key).get(..16).and_then(|id| RecordingId::from_slice(id).ok()).unwrap_or_default()
    }
}

/// Decodes a row's value. The key is used only for the error message.
pub fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, Error> {
    let kind = key.get(2).copied().unwrap_or(b'?') as char;
    postcard::from_bytes(bytes).map_err(|_| Error::Row(format!("cannot decode a row of kind {kind}")))
}

/// Encodes a row's value. Panics if the result exceeds [`VALUE_BYTES_MAX`].
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let bytes = postcard::to_vec(value).expect("serializing to memory cannot fail");
    assert!(bytes.len() <= VALUE_BYTES_MAX, "a row's value exceeds the size limit");
    bytes
}

/// The kinds of rows that contain a [`Location`]. Scanning only these kinds is much faster, because most rows
/// are hints, which contain no location.
pub const KINDS_WITH_LOCATIONS: [u8; 8] = *b"bcgmrtwy";

/// Returns the locations that a row points at, in the journal, in a table or in the archive.
pub fn locations(key: &[u8], value: &[u8]) -> Result<Vec<Location>, Error> {
    Ok(match key.get(2).filter(|kind| KINDS_WITH_LOCATIONS.contains(kind)) {
        _ if value == TOMBSTONE => vec![],
        Some(b't') => vec![decode::<TableRow>(key, value)?.at],
        Some(b'r') => {
            let row = decode::<RecordingRow>(key, value)?;
            if row.state == RecordingState::Deleted { vec![] } else { vec![row.manifest] }
        }
        Some(b'c' | b'w' | b'g') => chunks_of(value).map(|chunk| chunk.at).collect(),
        Some(b'b') => vec![decode::<BlockRow>(key, value)?.at],
        Some(b'm' | b'y') => vec![decode::<Location>(key, value)?],
        _ => vec![],
    })
}

/// Returns the journal locations that a row points at.
pub fn journal_locations(key: &[u8], value: &[u8]) -> Result<Vec<Location>, Error> {
    let mut all = locations(key, value)?;
    all.retain(Location::is_in_journal);
    Ok(all)
}

/// Returns a row's value with each journal location replaced by the result of `relocate`.
pub fn relocated(
    key: &[u8],
    value: &[u8],
    mut relocate: impl FnMut(Location) -> Location,
) -> Result<Vec<u8>, Error> {
    let mut relocate = |at: Location| if at.is_in_journal() { relocate(at) } else { at };
    Ok(match key.get(2) {
        _ if value == TOMBSTONE => value.to_vec(),
        Some(b't') => {
            let row = decode::<TableRow>(key, value)?;
            encode_relocated(key, &TableRow { at: relocate(row.at), ..row })?
        }
        Some(b'r') => {
            let mut row = decode::<RecordingRow>(key, value)?;
            if row.state != RecordingState::Deleted {
                row.manifest = relocate(row.manifest);
            }
            encode_relocated(key, &row)?
        }
        Some(b'c' | b'w') => {
            let mut page = Vec::with_capacity(value.len());
            chunks_of(value).for_each(|chunk| ChunkRow { at: relocate(chunk.at), ..chunk }.encode(&mut page));
            page
        }
        Some(b'b') => {
            let row = decode::<BlockRow>(key, value)?;
            encode_relocated(key, &BlockRow { at: relocate(row.at), ..row })?
        }
        Some(b'm') => encode_relocated(key, &relocate(decode(key, value)?))?,
        _ => value.to_vec(),
    })
}

/// Encodes a row's value after its locations have been replaced. Unlike [`encode`], this returns an error if
/// the value is too large. That can happen to a row received from a peer, because the new location may take
/// more bytes to encode than the old one.
fn encode_relocated<T: Serialize>(key: &[u8], value: &T) -> Result<Vec<u8>, Error> {
    let bytes = postcard::to_vec(value).expect("serializing to memory cannot fail");
    if bytes.len() > VALUE_BYTES_MAX {
        let kind = key.get(2).copied().unwrap_or(b'?') as char;
        return Err(Error::Row(format!("a row of kind {kind} is too large ({} bytes)", bytes.len())));
    }
    Ok(bytes)
}
