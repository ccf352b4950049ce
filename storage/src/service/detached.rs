//! Reads detached recordings through their entries in the archive, and detaches evicted ones.
//!
//! The recording's shard detaches it first. Each shard then drops its rows for those packs that the entry has at the
//! same location. A reader must therefore read the rows of packs before it asks whether the recording is detached.

use crate::error::Error;
use crate::journal::Location;
use crate::repair::reader::{Layout, Reader};
use crate::service::internal;
use crate::service::recordings::{describe, read_manifest, recording_row};
use crate::service::shards::Shards;
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::index::IndexRow;
use crate::state::schema::{ArchivedRow, CheckedEntry, Key};
use bytes::Bytes;
use heddle_proto::archive::revision_of;
use heddle_proto::{Hash, RecordingId};
use heddle_store::wire::{Attempt, PIN_MAX};
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::Arc;
use tokio::task::JoinSet;
use tonic::Status;

/// The number of layouts that are cached. One takes about 100 bytes for each MiB of its recording.
const LAYOUTS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("the capacity is not zero");

/// The replica's access to the entries of detached recordings.
pub(crate) struct Detached {
    shards: Arc<Shards>,
    catalog: Catalog,
    reader: Reader,
    /// The layouts by recording, and by the generation and the time of their entries.
    layouts: Mutex<LruCache<(RecordingId, u64, u64), Arc<Layout>>>,
}

impl Detached {
    pub(crate) fn new(shards: Arc<Shards>, reader: Reader) -> Detached {
        Detached {
            shards,
            catalog: reader.catalog.clone(),
            reader,
            layouts: Mutex::new(LruCache::new(LAYOUTS_MAX)),
        }
    }

    /// Returns the description of a recording's entry if the recording is detached, as far as this replica knows.
    pub(crate) fn archived(&self, id: RecordingId) -> Result<Option<ArchivedRow>, Status> {
        let read = || {
            let Some(home) = self.catalog.get(&Key::placement(id))? else { return Ok(None) };
            match self.catalog.raw(&Key::detached(home, id, 0).0)? {
                Some(_) => self.catalog.get(&Key::archived(home, id)),
                None => Ok(None),
            }
        };
        read().map_err(internal)
    }

    /// Returns the locations of a recording's data if it is detached.
    pub(crate) async fn layout(&self, id: RecordingId) -> Result<Option<Arc<Layout>>, Status> {
        let Some(archived) = self.archived(id)? else { return Ok(None) };
        let cached = self.layouts.lock().get(&(id, archived.generation, archived.unix_ms)).cloned();
        match cached {
            Some(layout) => Ok(Some(layout)),
            None => self.read_layout(id, &archived).await.map(Some),
        }
    }

    async fn read_layout(&self, id: RecordingId, archived: &ArchivedRow) -> Result<Arc<Layout>, Status> {
        let layout = Arc::new(self.reader.read_layout(id, archived).await.map_err(internal)?);
        if layout.is_requested {
            self.layouts.lock().put((id, archived.generation, archived.unix_ms), layout.clone());
        }
        Ok(layout)
    }

    /// Reads a pack that an entry locates, and verifies its hash.
    pub(crate) async fn read_pack(&self, name: Hash, at: Location) -> Result<Bytes, Status> {
        let check = |pack: Bytes| (Hash::of(&pack) == name).then_some(pack);
        self.reader.read_archived(at, check).await.map_err(internal)
    }

    /// Detaches a recording in its shard `home`, if it is evicted and its entry is current. Returns whether it is now.
    pub(crate) async fn detach(&self, home: u32, id: RecordingId) -> Result<bool, Status> {
        let indexed = self.catalog.get::<IndexRow>(&Key::indexed(home, id)).map_err(internal)?;
        let archived = self.catalog.get::<ArchivedRow>(&Key::archived(home, id)).map_err(internal)?;
        let Some((indexed, archived)) = indexed.zip(archived.filter(|archived| archived.is_evicted)) else {
            return Ok(false);
        };
        if indexed.is_settled {
            return Ok(true);
        }
        let (Some(current_at), last_chunk) = self.current_at(home, id, &archived).await? else {
            return Ok(false);
        };
        let entry = self.check_entry(id, archived, last_chunk, Some(current_at)).await?;
        self.shards.propose(home, Command::Detach { recording: id, entry }, Bytes::new()).await.map(|_| true)
    }

    /// Makes a detached recording use a newer entry.
    pub(crate) async fn switch_entry(
        &self,
        attempt: Option<Attempt>,
        home: u32,
        id: RecordingId,
        archived: ArchivedRow,
    ) -> Result<(), Status> {
        let (current_at, last_chunk) = self.current_at(home, id, &archived).await?;
        let command = Command::Detach {
            recording: id,
            entry: self.check_entry(id, archived, last_chunk, current_at).await?,
        };
        self.shards.propose_attempt(attempt, home, command, Bytes::new()).await.map(drop)
    }

    /// Returns the index of the recording's last change if the entry is current, and the id of its last chunk.
    async fn current_at(
        &self,
        home: u32,
        id: RecordingId,
        archived: &ArchivedRow,
    ) -> Result<(Option<u64>, Hash), Status> {
        // Read this first, so that any change while the revision is computed invalidates it.
        let indexed = self.catalog.get::<IndexRow>(&Key::indexed(home, id)).map_err(internal)?;
        let row = recording_row(&self.catalog, home, id)?;
        let last_chunk = row.chain.last_chunk;
        let manifest = read_manifest(&self.reader, home, id, &row).await?;
        let described =
            heddle_proto::v1::RecordingRow { manifest, ..describe(&self.catalog, home, id, row)? };
        let is_current = revision_of(&described) == archived.revision;
        Ok((indexed.filter(|_| is_current).map(|indexed| indexed.changed_at), last_chunk))
    }

    /// Reads an entry from the archive, and checks that it is the one that `archived` describes.
    async fn check_entry(
        &self,
        id: RecordingId,
        archived: ArchivedRow,
        last_chunk: Hash,
        current_at: Option<u64>,
    ) -> Result<CheckedEntry, Status> {
        let layout = self.read_layout(id, &archived).await?;
        if !layout.is_requested || layout.last_chunk != last_chunk {
            let why =
                format!("the archive does not have generation {} of recording {id}", archived.generation);
            return Err(internal(Error::Archive(why)));
        }
        Ok(CheckedEntry { archived, last_chunk, objects: layout.objects().into_iter().collect(), current_at })
    }

    /// Drops the rows that evicted owners have in `shard`, where their entries allow it. Returns the number of owners
    /// that keep rows.
    pub(crate) async fn detach_owners(
        self: &Arc<Self>,
        shard: u32,
        owners: &[RecordingId],
    ) -> Result<usize, Status> {
        if owners.is_empty() {
            return Ok(0);
        }
        let until = self.shards.applied(shard).await?;
        self.shards.read_index_all().await?;
        let mut running = JoinSet::new();
        for &owner in owners {
            let detached = self.clone();
            running.spawn(async move {
                let done = detached.detach_owner(shard, owner, until).await;
                done.inspect_err(
                    |status| tracing::debug!(%status, %owner, "cannot detach a recording; will retry"),
                )
            });
        }
        Ok(running.join_all().await.into_iter().filter(|done| !matches!(done, Ok(true))).count())
    }

    async fn detach_owner(&self, shard: u32, owner: RecordingId, until: u64) -> Result<bool, Status> {
        let Some(home) = self.catalog.get(&Key::placement(owner)).map_err(internal)? else {
            return Ok(false);
        };
        if home == shard && !self.detach(home, owner).await? {
            return Ok(false);
        }
        // While the recording is evicted, it cannot be attached without a `Restore` in this shard after `until`.
        if !self.archived(owner)?.is_some_and(|archived| archived.is_evicted) {
            return Ok(false);
        }
        let owned = self.catalog.packs_of(shard, owner).map_err(internal)?;
        let mut packs = vec![];
        if !owned.is_empty() {
            let Some(layout) = self.layout(owner).await?.filter(|layout| layout.is_requested) else {
                return Ok(false);
            };
            for pack in &owned {
                // If a repair has moved the pack, only its row has the intact copy until the entry is written again.
                let known =
                    self.catalog.get::<Location>(&Key::archived_pack(shard, *pack)).map_err(internal)?;
                if known.is_some_and(|known| layout.packs.get(pack) == Some(&Location { crc: 0, ..known })) {
                    packs.push(*pack);
                }
            }
        }
        let is_complete = packs.len() == owned.len();
        let mut commands = Vec::from_iter(packs.chunks(PIN_MAX).map(<[Hash]>::to_vec));
        commands.extend(owned.is_empty().then(Vec::new));
        for packs in commands {
            self.shards.propose(shard, Command::DetachPacks { owner, until, packs }, Bytes::new()).await?;
        }
        Ok(is_complete)
    }
}
