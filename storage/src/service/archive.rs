//! Serves the archiver's requests: listing and reading packs, recording archive locations, evicting and
//! restoring.

use crate::journal::Location;
use crate::repair::reader::{Reader, SETTINGS};
use crate::service::authorization::Authorizer;
use crate::service::detached::Detached;
use crate::service::packs::Packs;
use crate::service::placement::Placements;
use crate::service::recordings::archived_row;
use crate::service::restoration::Restoration;
use crate::service::shards::{Shards, feature_unavailable};
use crate::service::{ReplyStream, hash, internal, recording_id};
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::levels::ARCHIVE;
use crate::state::schema::{ArchivedRow, BlockRow, Key, OWNED_BLOCKS, RecordingRow, RecordingState};
use bytes::Bytes;
use heddle_link::caller::Caller;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::placement::block_shard;
use heddle_store::wire::{Attempt, PIN_MAX};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The number of packs that are read ahead of the client.
const READ_AHEAD: usize = 4;
/// The maximum number of packs, or of event log extents, in one request.
const PLACES_MAX: usize = 16 << 10;
/// The maximum number of objects in one probe.
const PROBED_MAX: usize = 16;
/// How long an eviction waits for the recording to be detached. The background work finishes it otherwise.
const DETACH_TIMEOUT: Duration = Duration::from_secs(3);

/// Moves recordings between the replicas and the archive, as the archiver directs.
pub(crate) struct Archiving {
    shards: Arc<Shards>,
    catalog: Catalog,
    reader: Reader,
    placements: Arc<Placements>,
    detached: Arc<Detached>,
    packs: Arc<Packs>,
    peers: StoreClient,
}

impl Archiving {
    pub(crate) fn new(
        shards: Arc<Shards>,
        reader: Reader,
        placements: Arc<Placements>,
        detached: Arc<Detached>,
        packs: Arc<Packs>,
        peers: StoreClient,
    ) -> Archiving {
        Archiving { shards, catalog: reader.catalog.clone(), reader, placements, detached, packs, peers }
    }

    async fn require_archive(&self, shard: u32) -> Result<(), Status> {
        match self.shards.has_level(shard, ARCHIVE).await? {
            true => Ok(()),
            false => Err(feature_unavailable("does not support archives")),
        }
    }

    pub(crate) async fn handle_list_packs(
        &self,
        request: v1::ListPacksRequest,
    ) -> Result<v1::ListPacksReply, Status> {
        let shard = self.shards.validate(request.shard)?;
        let id = recording_id(&request.recording)?;
        self.shards.read_index(shard).await?;
        self.require_archive(shard).await?;
        let mut packs = self.packs_with_rows(shard, id)?;
        if let Some(home) = self.placements.find(id).await? {
            self.shards.read_index(home).await?;
        }
        match self.detached.layout(id).await? {
            Some(layout) => {
                let listed: HashSet<Bytes> = packs.iter().map(|place| place.pack.clone()).collect();
                let in_shard =
                    layout.packs.iter().filter(|(pack, _)| block_shard(**pack, self.shards.count()) == shard);
                let mut others = Vec::from_iter(in_shard.filter(|(pack, _)| !listed.contains(&pack.0[..])));
                others.sort_by_key(|(_, at)| (at.segment, at.offset));
                for (pack, at) in others {
                    let row = self.catalog.get::<BlockRow>(&Key::block(shard, *pack)).map_err(internal)?;
                    packs.push(pack_place(*pack, row.map_or(*at, |row| row.at), Some(*at)));
                }
            }
            None => {
                // The recording may have been attached since its rows were read.
                self.shards.read_index(shard).await?;
                let now = self.packs_with_rows(shard, id)?;
                if now.len() > packs.len() {
                    packs = now;
                }
            }
        }
        let (from, to) = Key::span_of(shard, OWNED_BLOCKS, &id.0);
        let (blocks, _) = self.catalog.range(&from, &to, 1).map_err(internal)?;
        Ok(v1::ListPacksReply { packs, has_blocks: !blocks.is_empty() })
    }

    pub(crate) async fn handle_locate(&self, id: RecordingId) -> Result<v1::LocateReply, Status> {
        self.shards.read_index_all().await?;
        let mut packs = vec![];
        for shard in 1..=self.shards.count() {
            packs.extend(self.packs_with_rows(shard, id)?);
        }
        let mut objects = None;
        if let Some(home) = self.placements.find(id).await? {
            self.shards.read_index(home).await?;
            objects = self.catalog.detached_objects(home, id).map_err(internal)?;
        }
        Ok(v1::LocateReply { packs, detached: objects.is_some(), objects: objects.unwrap_or_default() })
    }

    pub(crate) async fn handle_archive_objects(
        &self,
        request: v1::ArchiveObjectsRequest,
    ) -> Result<v1::ArchiveObjectsReply, Status> {
        self.shards.read_index_all().await?;
        let mut named = self.catalog.live_objects();
        // A shard drops the rows of packs after the recording's shard has counted their objects, and the reverse holds
        // for a restoration. Reading the rows on both sides of the counts therefore misses neither.
        self.shards.read_index_all().await?;
        let mut objects = request.objects;
        objects.sort_unstable();
        for shard in 1..=self.shards.count() {
            for object in &objects {
                if self.catalog.raw(&Key::object(shard, *object).0).map_err(internal)?.is_some() {
                    named.insert(*object);
                }
                tokio::task::consume_budget().await;
            }
        }
        self.shards.read_index_all().await?;
        named.extend(self.catalog.live_objects());
        objects.retain(|object| named.contains(object));
        Ok(v1::ArchiveObjectsReply { named: objects })
    }

    /// Fails if a request moves a pack that has no row. A client of an earlier release would repeat its upload for ever,
    /// because it waits for `ListPacks` to show the new location.
    pub(crate) async fn check_packs_have_rows(&self, request: &v1::SetArchivedRequest) -> Result<(), Status> {
        for place in &request.packs {
            let key = Key::block(self.shards.validate(request.shard)?, hash(&place.pack)?);
            if self.catalog.raw(&key.0).map_err(internal)?.is_none() {
                self.shards.read_index(request.shard).await?;
                self.catalog.raw(&key.0).map_err(internal)?.ok_or_else(|| {
                    Status::invalid_argument(
                        "the recording was deleted, or repairing it needs release 0.8.0 or later",
                    )
                })?;
            }
        }
        Ok(())
    }

    fn packs_with_rows(&self, shard: u32, id: RecordingId) -> Result<Vec<v1::PackPlace>, Status> {
        let mut packs = vec![];
        for pack in self.catalog.packs_of(shard, id).map_err(internal)? {
            // In this order, a pack whose rows are being dropped never seems to be unarchived.
            let archived = self.catalog.get(&Key::archived_pack(shard, pack)).map_err(internal)?;
            let row = self.catalog.get::<BlockRow>(&Key::block(shard, pack)).map_err(internal)?;
            let row = row.ok_or_else(|| {
                Status::unavailable("the recording's packs are changing; retry the request")
            })?;
            packs.push(pack_place(pack, row.at, archived));
        }
        Ok(packs)
    }

    pub(crate) fn handle_read_packs(
        self: &Arc<Self>,
        request: v1::ReadPacksRequest,
    ) -> Result<ReplyStream<v1::ReadPacksReply>, Status> {
        let id = recording_id(&request.recording)?;
        if request.packs.len() > PIN_MAX {
            return Err(Status::invalid_argument(format!(
                "too many packs: {}; the limit is {PIN_MAX}",
                request.packs.len()
            )));
        }
        let names = request.packs.iter().map(|name| hash(name)).collect::<Result<Vec<Hash>, Status>>()?;
        let (replies, stream) = mpsc::channel(READ_AHEAD);
        let archiving = self.clone();
        tokio::spawn(async move {
            for name in names {
                let reply = archiving.packs.read_pack(id, name).await.map(|pack| v1::ReadPacksReply { pack });
                let is_error = reply.is_err();
                if replies.send(reply).await.is_err() || is_error {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    pub(crate) async fn handle_set_archived(
        &self,
        attempt: Option<Attempt>,
        request: v1::SetArchivedRequest,
    ) -> Result<v1::SetArchivedReply, Status> {
        if request.packs.len().max(request.log.len()) > PLACES_MAX {
            return Err(Status::invalid_argument(format!(
                "the request has more than {PLACES_MAX} archive locations"
            )));
        }
        let Some(archived) = request.archived else {
            let shard = self.shards.validate(request.shard)?;
            self.require_archive(shard).await?;
            let packs = request.packs.iter().map(|place| Ok((hash(&place.pack)?, place.object, place.from)));
            let packs = packs.collect::<Result<_, Status>>()?;
            self.shards
                .propose_attempt(attempt, shard, Command::ArchivePacks { packs }, Bytes::new())
                .await?;
            return Ok(v1::SetArchivedReply {});
        };
        let recording = recording_id(&request.recording)?;
        let shard = self.placements.shard_of(recording, false).await?;
        self.require_archive(shard).await?;
        let archived = ArchivedRow {
            generation: archived.generation,
            revision: hash(&archived.revision)?,
            unix_ms: archived.unix_ms,
            bytes: archived.bytes,
            is_evicted: false,
        };
        if self.detached.archived(recording)?.is_some() {
            return self
                .detached
                .switch_entry(attempt, shard, recording, archived)
                .await
                .map(|()| v1::SetArchivedReply {});
        }
        let log = request.log.iter().map(|part| (part.object, part.from, part.chunks)).collect();
        let command = Command::Archive { recording, archived, last_chunk: hash(&request.last_chunk)?, log };
        self.shards.propose_attempt(attempt, shard, command, Bytes::new()).await?;
        Ok(v1::SetArchivedReply {})
    }

    pub(crate) async fn handle_shelve(
        &self,
        attempt: Option<Attempt>,
        request: v1::ShelveRequest,
    ) -> Result<v1::ShelveReply, Status> {
        let shard = self.shards.validate(request.shard)?;
        let recording = recording_id(&request.recording)?;
        self.require_archive(shard).await?;
        let home = self.placements.shard_of(recording, false).await?;
        self.shards.read_index(home).await?;
        let row = self.catalog.get::<RecordingRow>(&Key::recording(home, recording)).map_err(internal)?;
        if row.is_none_or(|row| row.state == RecordingState::Deleted) {
            return Err(Status::not_found(format!("no recording {recording}")));
        }
        if !request.back {
            if archived_row(&self.catalog, home, recording)?.is_none() {
                return Err(Status::failed_precondition("cannot evict a recording that is not archived"));
            }
            self.shards.propose_attempt(attempt, shard, Command::Evict { recording }, Bytes::new()).await?;
            if shard == home {
                let _later =
                    tokio::time::timeout(DETACH_TIMEOUT, self.detached.detach(home, recording)).await;
            }
            return Ok(v1::ShelveReply {});
        }
        let Archiving { shards, reader, detached, packs, peers, .. } = self;
        Restoration { shards, reader, detached, packs, peers, attempt, recording, shard, home }.run().await?;
        Ok(v1::ShelveReply {})
    }

    pub(crate) async fn handle_probe_archive(
        &self,
        authorizer: &Authorizer,
        caller: &Caller,
        request: v1::ProbeArchiveRequest,
    ) -> Result<v1::ProbeArchiveReply, Status> {
        if request.objects.len() > PROBED_MAX {
            return Err(Status::invalid_argument(format!("a probe can check at most {PROBED_MAX} objects")));
        }
        match request.recording.is_empty() || !request.objects.is_empty() {
            // The request covers the whole archive, so callers who are restricted to certain labels must be
            // refused. Authorizing against an empty set of labels has that effect.
            true => caller.may(&Default::default())?,
            false => authorizer.authorize(caller, recording_id(&request.recording)?).await?,
        }
        // Wait for the latest committed metadata, because the archive settings may have just changed.
        self.shards.read_index(0).await?;
        if self.catalog.meta(SETTINGS, "").map_err(internal)?.is_empty() {
            return Ok(v1::ProbeArchiveReply { state: "none".into(), ..Default::default() });
        }
        Ok(match self.reader.archive() {
            Ok((archive, settings)) => archive.probe(&settings, &request).await,
            Err(error) => v1::ProbeArchiveReply {
                state: "unreachable".into(),
                error: error.to_string(),
                ..Default::default()
            },
        })
    }
}

/// Describes a pack that is read from `at`, and has a copy at `archived`.
fn pack_place(pack: Hash, at: Location, archived: Option<Location>) -> v1::PackPlace {
    v1::PackPlace {
        pack: pack.to_vec().into(),
        bytes: at.bytes,
        object: archived.and_then(|archived| archived.object()).unwrap_or(0),
        from: archived.map_or(0, |archived| archived.offset),
        shelved: at.object().is_some(),
    }
}
