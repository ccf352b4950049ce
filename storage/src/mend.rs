//! Reading bytes that a row names, and mending them from a peer if they have rotted.

use crate::addresses::Addresses;
use crate::catalog::Catalog;
use crate::core::Input;
use crate::error::Error;
use crate::install::bulk_frame;
use crate::journal::{Location, Segments};
use crate::keeper::Sink;
use crate::replica::{Handle, WriterHandle};
use crate::schema::{Key, locations, locations_here};
use bytes::Bytes;
use heddle_link::channel::{MESSAGE_BYTES_MAX, connect};
use heddle_proto::v1;
use heddle_proto::v1::raft_transport_client::RaftTransportClient;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// A peer that does not answer in this time is not waited for.
const PATIENCE: Duration = Duration::from_secs(5);

/// Reads the archive's objects for a replica, which knows what lies there and not how.
pub trait Archive: Send + Sync + std::fmt::Debug {
    /// So many bytes of an object from one on. `settings` is what was stored as [`SETTINGS`]; an error is for people.
    fn read<'a>(&'a self, settings: &'a [u8], object: u64, from: u32, bytes: u32) -> Reading<'a>;

    /// Bytes of this object came wrongly: nothing of it that is in memory counts any more.
    fn forget(&self, object: u64);

    /// Answers a probe by reading from the archive, bypassing any cache.
    fn probe<'a>(&'a self, settings: &'a [u8], request: &'a v1::ProbeArchiveRequest) -> Probing<'a>;
}

/// The pending result of [`Archive::probe`].
pub type Probing<'a> = Pin<Box<dyn Future<Output = v1::ProbeArchiveReply> + Send + 'a>>;

/// Bytes on their way.
pub type Reading<'a> = Pin<Box<dyn Future<Output = Result<Bytes, String>> + Send + 'a>>;

/// The coordinator's row that says where the archive is.
pub const SETTINGS: &str = "note/archive/settings";

/// Reads, and mends.
#[derive(Clone)]
pub struct Reader {
    /// The cluster's id.
    pub cluster: u64,
    /// This replica.
    pub me: u64,
    /// Where the others are.
    pub addresses: Arc<Addresses>,
    /// Rows.
    pub catalog: Catalog,
    /// Bytes.
    pub segments: Segments,
    /// A way to the journal.
    pub writer: WriterHandle,
    /// A way to the rows.
    pub replica: Handle,
    /// The archive, if this process can reach one.
    pub archive: Option<Arc<dyn Archive>>,
}

impl Reader {
    /// The bytes at `at`, which the row of this key names. What is missing or rotten here
    /// comes from a peer, and is stored again.
    pub async fn read(&self, key: &[u8], at: Location) -> Result<Bytes, Error> {
        if let Some(object) = at.object() {
            return self.read_archived(object, at).await;
        }
        let error = match self.segments.read(at) {
            Ok(bytes) => return Ok(bytes),
            Err(error @ (Error::Corrupt { .. } | Error::Io { .. })) => error,
            Err(error) => return Err(error),
        };
        // It may have been moved since the row was read: then it is found by what it is.
        let row = self.catalog.raw(key)?.unwrap_or_default();
        let same = |now: &Location| now.bytes == at.bytes && now.crc == at.crc && *now != at;
        if let Some(moved) = locations(key, &row)?.into_iter().find(same)
            && let Ok(bytes) = self.segments.read(moved)
        {
            return Ok(bytes);
        }
        tracing::error!(%error, "stored bytes are damaged: asking the other replicas");
        self.mend(key, at).await?.ok_or(error)
    }

    async fn read_archived(&self, object: u64, at: Location) -> Result<Bytes, Error> {
        // Once more, if they came wrongly: on their way, or long ago and kept in memory.
        for _ in 0..2 {
            let bytes = self.read_object(object, at.offset, at.bytes).await?;
            if crc32c::crc32c(&bytes) == at.crc {
                return Ok(bytes);
            }
            self.archive.iter().for_each(|archive| archive.forget(object));
        }
        Err(Error::Archive(format!("the archive's object {object:016x} has other bytes at {}", at.offset)))
    }

    /// Returns this process's access to the archive, and the cluster's settings for it.
    pub(crate) fn archive(&self) -> Result<(&dyn Archive, Bytes), Error> {
        let archive =
            self.archive.as_ref().ok_or_else(|| Error::Archive("this replica has no archive".into()))?;
        let settings = self.catalog.meta(SETTINGS)?.into_iter().next();
        let (_, settings) = settings.ok_or_else(|| Error::Archive("the cluster names no archive".into()))?;
        Ok((&**archive, self.segments.read(settings)?))
    }

    async fn read_object(&self, object: u64, from: u32, bytes: u32) -> Result<Bytes, Error> {
        let (archive, settings) = self.archive()?;
        let read = archive.read(&settings, object, from, bytes).await;
        read.map_err(|error| {
            Error::Archive(format!("the archive's object {object:016x} can't be read: {error}"))
        })
    }

    /// A part of the bytes at `at`, from the given one on. Whoever asks knows their checksum.
    pub async fn read_part(&self, at: Location, from: u32, bytes: u32) -> Result<Bytes, Error> {
        match at.object() {
            Some(object) => self.read_object(object, at.offset.saturating_add(from), bytes).await,
            None => self.segments.read_part(at, from, bytes),
        }
    }

    /// Stores bytes again that somebody has sent, if those here can't be read.
    pub(crate) async fn mend_with(&self, key: &[u8], at: Location, bytes: &Bytes) -> Result<(), Error> {
        let is_same =
            at.object().is_none() && bytes.len() == at.bytes as usize && crc32c::crc32c(bytes) == at.crc;
        if is_same && self.read(key, at).await.is_err() {
            self.keep(key, at, bytes.clone()).await?;
            tracing::warn!(bytes = at.bytes, "damaged bytes were mended by what a client has sent");
        }
        Ok(())
    }

    async fn keep(&self, key: &[u8], at: Location, bytes: Bytes) -> Result<(), Error> {
        let (mut writer, row) = (self.writer.clone(), key.to_vec());
        let stored = tokio::task::spawn_blocking(move || store(&mut writer, row, at, bytes));
        self.replica.send(stored.await.map_err(|_| Error::Stopped)??);
        Ok(())
    }

    /// Fetches bytes from whoever has them, and stores them again.
    async fn mend(&self, key: &[u8], at: Location) -> Result<Option<Bytes>, Error> {
        for (id, address) in self.addresses.all() {
            if id == self.me {
                continue;
            }
            let Ok(channel) = connect(&address) else { continue };
            let mut client = RaftTransportClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let request = v1::FetchRequest { cluster: self.cluster, key: key.to_vec().into() };
            let Ok(Ok(reply)) = tokio::time::timeout(PATIENCE, client.fetch(request)).await else { continue };
            let Some(bytes) = part_at(reply.into_inner().parts, at) else { continue };
            self.keep(key, at, bytes.clone()).await?;
            tracing::warn!(from = id, bytes = at.bytes, "damaged bytes were mended from a peer");
            return Ok(Some(bytes));
        }
        Ok(None)
    }
}

/// All bytes that a row names here, for a peer that has lost some; none if there is no such row.
pub fn parts(catalog: &Catalog, segments: &Segments, key: &[u8]) -> Result<Option<Vec<Bytes>>, Error> {
    let Some(value) = catalog.raw(key)? else { return Ok(None) };
    let here = locations_here(key, &value)?.into_iter();
    let parts: Result<_, Error> = here.map(|at| segments.read(at)).collect();
    parts.map(Some)
}

/// Of what a peer has sent, the bytes that have lain at `at`.
pub fn part_at(parts: Vec<Bytes>, at: Location) -> Option<Bytes> {
    parts.into_iter().find(|part| part.len() == at.bytes as usize && crc32c::crc32c(part) == at.crc)
}

/// Writes bytes again that a row names; what says so to the replica.
pub fn store(sink: &mut dyn Sink, key: Vec<u8>, at: Location, bytes: Bytes) -> Result<Input, Error> {
    let places = sink.write(vec![bulk_frame(Key::group_of(&key), bytes)])?;
    let moved: BTreeMap<_, _> = places.into_iter().map(|place| ((at.segment, at.offset), place)).collect();
    Ok(Input::Mended(key, moved))
}
