//! Serves the archiver's requests: listing and reading packs, recording archive locations, evicting and
//! restoring.

use crate::journal::Location;
use crate::repair::reader::{Reader, SETTINGS};
use crate::service::authorization::Authorizer;
use crate::service::placement::Placements;
use crate::service::recordings::archived_row;
use crate::service::shards::{Shards, feature_unavailable};
use crate::service::{ReplyStream, hash, internal, recording_id};
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::levels::ARCHIVE;
use crate::state::schema::{
    ArchivedRow, BlockRow, Key, OWNED_BLOCKS, RecordingRow, RecordingState, chunks_of,
};
use bytes::{Bytes, BytesMut};
use heddle_link::caller::Caller;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::placement::block_shard;
use heddle_store::wire::{Attempt, PIN_MAX};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The approximate size, in bytes, of the chunks that one command restores.
const CHUNKS_BYTES: usize = 2 << 20;
/// The number of packs that are read ahead of the client.
const READ_AHEAD: usize = 4;
/// The maximum number of packs, or of event log extents, in one request.
const PLACES_MAX: usize = 16 << 10;
/// The maximum number of objects in one probe.
const PROBED_MAX: usize = 16;

/// Moves recordings between the replicas and the archive, as the archiver directs.
pub(crate) struct Archiving {
    shards: Arc<Shards>,
    catalog: Catalog,
    reader: Reader,
    placements: Arc<Placements>,
}

impl Archiving {
    pub(crate) fn new(shards: Arc<Shards>, reader: Reader, placements: Arc<Placements>) -> Archiving {
        Archiving { shards, catalog: reader.catalog.clone(), reader, placements }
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
        let mut packs = vec![];
        for pack in self.catalog.packs_of(shard, id).map_err(internal)? {
            let row = self.catalog.get::<BlockRow>(&Key::block(shard, pack)).map_err(internal)?;
            let row = row.ok_or_else(|| {
                Status::unavailable("the recording's packs are changing; retry the request")
            })?;
            let key = Key::archived_pack(shard, pack);
            let place = self.catalog.get::<Location>(&key).map_err(internal)?;
            packs.push(v1::PackPlace {
                pack: pack.to_vec().into(),
                bytes: row.at.bytes,
                object: place.and_then(|place| place.object()).unwrap_or(0),
                from: place.map_or(0, |place| place.offset),
                shelved: row.at.object().is_some(),
            });
        }
        let (from, to) = Key::span_of(shard, OWNED_BLOCKS, &id.0);
        let (blocks, _) = self.catalog.range(&from, &to, 1).map_err(internal)?;
        Ok(v1::ListPacksReply { packs, has_blocks: !blocks.is_empty() })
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
                let reply = archiving.pack_of(id, name).await.map(|pack| v1::ReadPacksReply { pack });
                let is_error = reply.is_err();
                if replies.send(reply).await.is_err() || is_error {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    async fn pack_of(&self, id: RecordingId, name: Hash) -> Result<Bytes, Status> {
        let shard = block_shard(name, self.shards.count());
        let owned = self.catalog.owned(shard, name, id).map_err(internal)?;
        let row = owned.ok_or_else(|| Status::not_found(format!("the recording has no pack {name}")))?;
        self.reader.read(&Key::block(shard, name).0, row.at).await.map_err(internal)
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
        let command = Command::Archive {
            recording,
            archived: ArchivedRow {
                generation: archived.generation,
                revision: hash(&archived.revision)?,
                unix_ms: archived.unix_ms,
                bytes: archived.bytes,
                is_evicted: false,
            },
            last_chunk: hash(&request.last_chunk)?,
            log: request.log.iter().map(|part| (part.object, part.from, part.chunks)).collect(),
        };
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
            return Ok(v1::ShelveReply {});
        }
        self.shards.propose_attempt(attempt, shard, Command::Restore { recording }, Bytes::new()).await?;
        self.restore_packs(attempt, shard, recording).await?;
        if shard == home {
            self.restore_log(attempt, shard, recording).await?;
        }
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

    async fn restore_packs(
        &self,
        attempt: Option<Attempt>,
        shard: u32,
        owner: RecordingId,
    ) -> Result<(), Status> {
        self.shards.read_index(shard).await?;
        for pack in self.catalog.packs_of(shard, owner).map_err(internal)? {
            let key = Key::block(shard, pack);
            let row = self.catalog.get::<BlockRow>(&key).map_err(internal)?;
            let Some(row) = row.filter(|row| row.at.object().is_some()) else { continue };
            let bytes = self.reader.read(&key.0, row.at).await.map_err(internal)?;
            // Send no hints (the rows that map block hashes to this pack), because they were kept while the
            // pack was evicted.
            self.shards
                .propose_attempt(attempt, shard, Command::PutPack { owner, pack, hints: vec![] }, bytes)
                .await?;
        }
        Ok(())
    }

    async fn restore_log(
        &self,
        attempt: Option<Attempt>,
        shard: u32,
        recording: RecordingId,
    ) -> Result<(), Status> {
        let mut pages = vec![];
        let span = Key::span_of(shard, b'c', &recording.0);
        let visit = |key: &[u8], page: &[u8]| {
            pages.push((key.to_vec(), page.to_vec()));
            Ok(())
        };
        self.catalog.visit(span, visit).map_err(internal)?;
        for (key, page) in pages {
            let mut bulk = BytesMut::new();
            let mut first_event = 0;
            let mut chunks = chunks_of(&page).filter(|chunk| chunk.at.object().is_some()).peekable();
            while let Some(chunk) = chunks.next() {
                if bulk.is_empty() {
                    first_event = chunk.first_event;
                }
                bulk.extend_from_slice(&self.reader.read(&key, chunk.at).await.map_err(internal)?);
                // Send the collected chunks if the next chunk does not directly follow them, or if they have
                // reached the size limit.
                let follows = chunks.peek().is_some_and(|next| next.first_event == chunk.end_event());
                if !follows || bulk.len() >= CHUNKS_BYTES {
                    let command = Command::PutChunks { recording, first_event };
                    self.shards.propose_attempt(attempt, shard, command, bulk.split().freeze()).await?;
                }
            }
        }
        Ok(())
    }
}
