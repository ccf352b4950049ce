//! Reads stored data from the journal or the archive, and repairs corrupt data with a copy from a peer.

use crate::error::Error;
use crate::journal::{Location, Segments, bulk_frame};
use crate::raft::Input;
use crate::raft::addresses::Addresses;
use crate::raft::admission::Introduction;
use crate::raft::handle::{Handle, WriterHandle};
use crate::state::catalog::Catalog;
use crate::state::maintenance::Sink;
use crate::state::schema::{ArchivedRow, Key, journal_locations, locations};
use bytes::Bytes;
use heddle_link::channel::{MESSAGE_BYTES_MAX, connect};
use heddle_proto::v1::raft_transport_client::RaftTransportClient;
use heddle_proto::{Hash, RecordingId, v1};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The timeout for fetching a copy of corrupt data from one peer. The connection notices a silent peer sooner.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Read access to the archive. A replica knows the locations of evicted data, but not the archive's format.
pub trait Archive: Send + Sync + std::fmt::Debug {
    /// Reads `bytes` bytes of an object, starting at offset `from`. `settings` is the metadata value stored
    /// under [`SETTINGS`].
    fn read<'a>(&'a self, settings: &'a [u8], object: u64, from: u32, bytes: u32) -> Reading<'a>;

    /// Reads the header and the directory of the pack `name`, and none of its blocks. Returns `None` if the pack is
    /// missing or corrupt, and fails if the request fails.
    fn directory<'a>(&'a self, settings: &'a [u8], name: Hash, at: Location) -> Reading<'a, Option<Bytes>>;

    /// Reads a recording's entry of this generation and time. If the archive lacks it, reads a newer one.
    fn layout<'a>(
        &'a self,
        settings: &'a [u8],
        id: RecordingId,
        generation: u64,
        unix_ms: u64,
    ) -> Reading<'a, Layout>;

    /// Drops all cached data of an object, because a read from it failed its checksum.
    fn forget(&self, object: u64);

    /// Tests this replica's access to the archive by reading from it, bypassing any cache.
    fn probe<'a>(&'a self, settings: &'a [u8], request: &'a v1::ProbeArchiveRequest) -> Probing<'a>;
}

/// The pending result of [`Archive::probe`].
pub type Probing<'a> = Pin<Box<dyn Future<Output = v1::ProbeArchiveReply> + Send + 'a>>;

/// The pending result of [`Archive::read`] or [`Archive::layout`].
pub type Reading<'a, T = Bytes> = Pin<Box<dyn Future<Output = Result<T, ReadError>> + Send + 'a>>;

/// The locations of a recording's data, according to an entry in the archive. They have no checksums.
#[derive(Debug)]
pub struct Layout {
    /// Whether this is the requested entry. A cluster that was restored from an older copy may find only a newer one.
    pub is_requested: bool,
    /// The number of events in the log.
    pub events: u64,
    /// The id of the log's last chunk.
    pub last_chunk: Hash,
    /// The parts of the log, each with its number of chunks.
    pub log: Vec<(Location, u32)>,
    /// The packs by their hashes.
    pub packs: HashMap<Hash, Location>,
}

impl Layout {
    /// Returns the objects that hold the data.
    pub fn objects(&self) -> BTreeSet<u64> {
        self.packs.values().chain(self.log.iter().map(|(at, _)| at)).filter_map(Location::object).collect()
    }
}

/// The reason why [`Archive::read`] failed, with a message for the user.
#[derive(Debug)]
pub enum ReadError {
    /// The object was read, but is corrupt or truncated.
    Corrupt(String),
    /// The object was not read, for example because of an outage, missing permissions or an unmounted disk.
    Unavailable(String),
}

/// The metadata key that holds the archive's location and settings.
pub const SETTINGS: &str = "note/archive/settings";

/// The result of asking the peers for a copy of corrupt data.
enum Repair {
    Done(Bytes),
    /// No peer has an intact copy.
    Lost,
    /// A peer that did not answer may have one.
    Unanswered,
}

/// Reads the data that catalog rows point at, and repairs it if it is corrupt.
#[derive(Clone)]
pub struct Reader {
    /// The cluster's id.
    pub cluster: u64,
    /// How this replica introduces itself to its peers.
    pub me: watch::Receiver<Introduction>,
    /// The addresses of the other replicas.
    pub addresses: Arc<Addresses>,
    /// This replica's catalog.
    pub catalog: Catalog,
    /// The segments of this replica's journal.
    pub segments: Segments,
    /// The handle for writing repaired data to the journal.
    pub writer: WriterHandle,
    /// The handle for telling the core where repaired data is stored.
    pub replica: Handle,
    /// The archive, if this process can reach one.
    pub archive: Option<Arc<dyn Archive>>,
}

impl Reader {
    /// Reads the data at `at`, which the row `key` points at. If the local copy is missing or corrupt,
    /// fetches it from a peer and stores it again.
    pub async fn read(&self, key: &[u8], at: Location) -> Result<Bytes, Error> {
        if at.object().is_some() {
            return self.read_archived(at, |bytes| (crc32c::crc32c(&bytes) == at.crc).then_some(bytes)).await;
        }
        if at.is_in_table() {
            return self.catalog.read(key, at);
        }
        let error = match self.segments.read(at) {
            Ok(bytes) => return Ok(bytes),
            Err(error @ (Error::Corrupt { .. } | Error::Io { .. })) => error,
            Err(error) => return Err(error),
        };
        // Compaction or a merge may have moved the data since the row was read, so look for it by length and checksum.
        let row = self.catalog.raw(key)?.unwrap_or_default();
        let same = |now: &Location| now.bytes == at.bytes && now.crc == at.crc && *now != at;
        if let Some(moved) = locations(key, &row)?.into_iter().find(same)
            && let Ok(bytes) = self.catalog.read(key, moved)
        {
            return Ok(bytes);
        }
        tracing::error!(%error, "stored data is corrupt; fetching a copy from the other replicas");
        match self.repair_from_peer(key, at).await? {
            Repair::Done(bytes) => Ok(bytes),
            Repair::Lost | Repair::Unanswered => Err(error),
        }
    }

    /// Like [`Reader::read`], but returns `None` if every replica has confirmed that its copy is corrupt.
    pub(crate) async fn read_unless_lost(&self, key: &[u8], at: Location) -> Result<Option<Bytes>, Error> {
        match self.read(key, at).await {
            Err(error @ (Error::Corrupt { .. } | Error::Io { .. })) if !error.is_out_of_files() => {
                match self.repair_from_peer(key, at).await? {
                    Repair::Done(bytes) => Ok(Some(bytes)),
                    Repair::Lost => Ok(None),
                    Repair::Unanswered => Err(error),
                }
            }
            read => read.map(Some),
        }
    }

    /// Reads a location in the archive. `check` returns `None` if the bytes are corrupt.
    pub(crate) async fn read_archived<T>(
        &self,
        at: Location,
        check: impl Fn(Bytes) -> Option<T>,
    ) -> Result<T, Error> {
        let object = at.object().expect("the location is in the archive");
        // Retry once, because the data may have been corrupted in transit or in the cache.
        for _ in 0..2 {
            if let Some(checked) = check(self.read_object(object, at.offset, at.bytes).await?) {
                return Ok(checked);
            }
            self.archive.iter().for_each(|archive| archive.forget(object));
        }
        Err(Error::CorruptArchive {
            object,
            what: format!("the data at byte {} has a wrong checksum", at.offset),
        })
    }

    /// Returns this process's access to the archive, and the cluster's settings for it.
    pub(crate) fn archive(&self) -> Result<(&dyn Archive, Bytes), Error> {
        let archive = self
            .archive
            .as_ref()
            .ok_or_else(|| Error::Archive("this replica has no access to an archive".into()))?;
        let settings = self.catalog.meta(SETTINGS, "")?.into_iter().next();
        let (key, settings) =
            settings.ok_or_else(|| Error::Archive("the cluster has no archive configured".into()))?;
        Ok((&**archive, self.catalog.read(&Key::meta(&key).0, settings)?))
    }

    /// Reads the entry that `archived` describes.
    pub(crate) async fn read_layout(&self, id: RecordingId, archived: &ArchivedRow) -> Result<Layout, Error> {
        let (archive, settings) = self.archive()?;
        archive.layout(&settings, id, archived.generation, archived.unix_ms).await.map_err(|error| {
            let (ReadError::Corrupt(why) | ReadError::Unavailable(why)) = error;
            Error::Archive(format!("cannot read the archive's entry of recording {}: {why}", id.short()))
        })
    }

    /// See [`Archive::directory`].
    pub(crate) async fn read_directory(&self, name: Hash, at: Location) -> Result<Option<Bytes>, Error> {
        let (archive, settings) = self.archive()?;
        let read = archive.directory(&settings, name, at).await;
        read.map_err(|(ReadError::Corrupt(why) | ReadError::Unavailable(why))| {
            Error::Archive(format!(
                "cannot read the archive's object {:016x}: {why}",
                at.object().unwrap_or(0)
            ))
        })
    }

    async fn read_object(&self, object: u64, from: u32, bytes: u32) -> Result<Bytes, Error> {
        let (archive, settings) = self.archive()?;
        let read = archive.read(&settings, object, from, bytes).await;
        read.map_err(|error| match error {
            ReadError::Corrupt(what) => Error::CorruptArchive { object, what },
            ReadError::Unavailable(why) => {
                Error::Archive(format!("cannot read the archive's object {object:016x}: {why}"))
            }
        })
    }

    /// Reads `bytes` bytes, starting `from` bytes into `at`. The caller must verify their checksum.
    pub async fn read_part(&self, at: Location, from: u32, bytes: u32) -> Result<Bytes, Error> {
        match at.object() {
            Some(object) => self.read_object(object, at.offset.saturating_add(from), bytes).await,
            None => self.segments.read_part(at, from, bytes),
        }
    }

    /// Repairs the data at `at` with an identical copy that a client has uploaded, if no replica has an
    /// intact copy.
    pub(crate) async fn repair_with(&self, key: &[u8], at: Location, bytes: &Bytes) -> Result<(), Error> {
        let is_same =
            at.object().is_none() && bytes.len() == at.bytes as usize && crc32c::crc32c(bytes) == at.crc;
        if is_same && self.read(key, at).await.is_err() {
            self.store_copy(key, at, bytes.clone()).await?;
            tracing::warn!(bytes = at.bytes, "repaired corrupt data with a copy from a client");
        }
        Ok(())
    }

    async fn store_copy(&self, key: &[u8], at: Location, bytes: Bytes) -> Result<(), Error> {
        let mut writer = self.writer.clone();
        let row = key.to_vec();
        let stored = tokio::task::spawn_blocking(move || store(&mut writer, row, at, bytes));
        self.replica.send(stored.await.map_err(|_| Error::Stopped)??);
        Ok(())
    }

    /// Fetches the data at `at` from the first peer that has it, and stores it again.
    async fn repair_from_peer(&self, key: &[u8], at: Location) -> Result<Repair, Error> {
        let me = *self.me.borrow();
        let mut failure = Repair::Lost;
        for (id, address) in self.addresses.all() {
            if id == me.replica || self.addresses.is_non_member(id) {
                continue;
            }
            let Ok(channel) = connect(&address) else { continue };
            let mut client = RaftTransportClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let mut request =
                tonic::Request::new(v1::FetchRequest { cluster: self.cluster, key: key.to_vec().into() });
            me.attach(request.metadata_mut());
            let reply = match tokio::time::timeout(FETCH_TIMEOUT, client.fetch(request)).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(status)) if status.code() == tonic::Code::DataLoss => continue,
                _ => {
                    tracing::warn!(replica = id, "cannot get a copy of corrupt data from this replica");
                    failure = Repair::Unanswered;
                    continue;
                }
            };
            let Some(bytes) = part_at(reply.into_inner().parts, at) else { continue };
            self.store_copy(key, at, bytes.clone()).await?;
            tracing::warn!(from = id, bytes = at.bytes, "repaired corrupt data with a copy from a peer");
            return Ok(Repair::Done(bytes));
        }
        Ok(failure)
    }
}

/// Reads all journal data that a row points at, for a peer's repair. Returns `None` if there is no such row.
pub fn parts(catalog: &Catalog, segments: &Segments, key: &[u8]) -> Result<Option<Vec<Bytes>>, Error> {
    let Some(value) = catalog.raw(key)? else { return Ok(None) };
    let here = journal_locations(key, &value)?.into_iter();
    let parts: Result<_, Error> = here.map(|at| segments.read(at)).collect();
    parts.map(Some)
}

/// Returns the part of a peer's reply that has the length and checksum of `at`.
pub fn part_at(parts: Vec<Bytes>, at: Location) -> Option<Bytes> {
    parts.into_iter().find(|part| part.len() == at.bytes as usize && crc32c::crc32c(part) == at.crc)
}

/// Writes an intact copy of the data at `at` to the journal. Returns the input for the core that points the
/// row `key` at the new copy.
pub fn store(sink: &mut dyn Sink, key: Vec<u8>, at: Location, bytes: Bytes) -> Result<Input, Error> {
    let places = sink.write(vec![bulk_frame(Key::group_of(&key), bytes)])?;
    let moved: BTreeMap<_, _> = places.into_iter().map(|place| ((at.segment, at.offset), place)).collect();
    Ok(Input::Repaired(key, moved))
}
