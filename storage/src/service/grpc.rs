//! The entry point of each `LogStore` RPC. The longer handlers are in the neighbouring modules.

use crate::service::listing::LISTED_BYTES;
use crate::service::recordings::{describe, read_manifest, recording_row};
use crate::service::status::disk_usage;
use crate::service::{ReplyStream, StoreService, hash, internal, origin, recording_id};
use crate::state::apply::{ADDRESS_BYTES_MAX, CommandOutcome, TOKEN_BYTES_MAX};
use crate::state::command::Command;
use crate::state::schema::{DesiredState, Key, RecordingState};
use bytes::Bytes;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::MANIFEST_BYTES_MAX;
use heddle_proto::v1::log_store_server::LogStore;
use heddle_proto::{v1, wire};
use heddle_store::wire::{
    Attempt, BULK_BYTES_MAX, DETACHED_KEY, DiskUsage, RESUME_KEY, SEARCH_MAX, TrashScope, clock_of,
};
use std::collections::BTreeMap;
use std::future::Future;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

#[tonic::async_trait]
impl LogStore for StoreService {
    type AppendStream = ReplyStream<v1::AppendReply>;
    type ReadStream = ReplyStream<v1::ReadReply>;
    type GetBlocksStream = ReplyStream<v1::Block>;
    type ScrubStream = ReplyStream<v1::ScrubReply>;

    async fn open(&self, request: Request<v1::OpenRequest>) -> Result<Response<v1::OpenReply>, Status> {
        let caller = Caller::of(&request);
        let attempt = Attempt::of(request.metadata());
        let clock = clock_of(request.metadata());
        let resumes = request.metadata().contains_key(RESUME_KEY);
        let mut request = request.into_inner();
        let recording = recording_id(&request.recording)?;
        let is_new = !request.fence;
        self.authorizer.authorize(&caller, recording).await?;
        if is_new {
            self.authorizer.authorize_manifest(&caller, &request.manifest)?;
            let owner = caller.name().filter(|_| !caller.has(Role::Operator));
            request.manifest = origin::stamped(request.manifest, owner, clock, unix_ms());
        } else if !caller.has(Role::Operator) {
            // A recorder may resume its own recording, but only an operator may take over another's.
            let shard = self.placements.shard_of(recording, false).await?;
            self.authorizer.authorize_writer(shard, recording, &request.token).await?;
        }
        if request.manifest.len() > MANIFEST_BYTES_MAX || request.token.len() > TOKEN_BYTES_MAX {
            return Err(Status::invalid_argument("the manifest or the writer's token is too long"));
        }
        let shard = self.placements.shard_of(recording, is_new).await?;
        if resumes {
            let mut reply = Response::new(self.resume(attempt, shard, recording, &request.token).await?);
            reply.metadata_mut().insert(RESUME_KEY, 1.into());
            return Ok(reply);
        }
        let command = Command::Open { recording, token: request.token.to_vec(), fence: request.fence };
        match self.shards.propose_attempt(attempt, shard, command, request.manifest).await? {
            CommandOutcome::Opened { epoch, events, last_chunk } => {
                // An earlier recording with the same id may have been deleted, and a late cleanup request for
                // it could remove the shard assignment. Renewing the assignment makes the store refuse that
                // request.
                if is_new && events == 0 {
                    self.placements.request_placement(recording).await?;
                }
                let last_chunk = last_chunk.to_vec().into();
                Ok(Response::new(v1::OpenReply { epoch, committed_events: events, last_chunk }))
            }
            _ => Err(Status::internal("unexpected outcome of an Open command")),
        }
    }

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let caller = Caller::of(&request);
        Ok(Response::new(self.streams.append_stream(caller, request.into_inner())))
    }

    async fn seal(&self, request: Request<v1::SealRequest>) -> Result<Response<v1::SealReply>, Status> {
        let caller = Caller::of(&request);
        let r = request.into_inner();
        let recording = recording_id(&r.recording)?;
        self.authorizer.authorize(&caller, recording).await?;
        let shard = self.placements.shard_of(recording, false).await?;
        let command = Command::Seal {
            recording,
            epoch: r.epoch,
            events: r.events,
            last_chunk: hash(&r.last_chunk)?,
            cut: r.cut,
        };
        match self.shards.propose(shard, command, Bytes::new()).await? {
            CommandOutcome::Committed { events } => {
                let row = recording_row(&self.catalog, shard, recording);
                if !r.cut && row.is_ok_and(|row| row.state != RecordingState::Sealed) {
                    return Err(Status::failed_precondition("SEALED: the recording has been truncated"));
                }
                let mut reply = Response::new(v1::SealReply { committed_events: events });
                reply.metadata_mut().insert(RESUME_KEY, 1.into());
                Ok(reply)
            }
            _ => Err(Status::internal("unexpected outcome of a Seal command")),
        }
    }

    async fn adopt(&self, request: Request<v1::AdoptRequest>) -> Result<Response<v1::AdoptReply>, Status> {
        let caller = Caller::of(&request);
        let r = request.into_inner();
        let recording = recording_id(&r.recording)?;
        let epoch = r.epoch;
        self.authorizer.authorize(&caller, recording).await?;
        let command = Command::Adopt { recording, epoch, old: hash(&r.old)?, new: hash(&r.new)? };
        let shard = self.placements.shard_of(recording, false).await?;
        self.shards.propose(shard, command, Bytes::new()).await?;
        Ok(Response::new(v1::AdoptReply {}))
    }

    async fn add_snapshot(
        &self,
        request: Request<v1::AddSnapshotRequest>,
    ) -> Result<Response<v1::AddSnapshotReply>, Status> {
        let caller = Caller::of(&request);
        let r = request.into_inner();
        let row = r.snapshot.ok_or_else(|| Status::invalid_argument("the request contains no snapshot"))?;
        let recording = recording_id(&r.recording)?;
        let root = hash(&row.root)?;
        self.authorizer.authorize(&caller, recording).await?;
        let shard = self.placements.shard_of(recording, false).await?;
        // A recording keeps its blocks until it is deleted, so the root block cannot disappear between this
        // check and the commit of the snapshot.
        if !self.blocks.owns(recording, root).await? {
            self.shards.read_index_all().await?;
            if !self.blocks.owns(recording, root).await? {
                let message = "the snapshot's root block is not stored for this recording";
                return Err(Status::invalid_argument(message));
            }
        }
        let icount = row.icount;
        let event = row.event;
        let digest = hash(&row.digest)?;
        let command = Command::AddSnapshot { recording, epoch: r.epoch, icount, event, root, digest };
        self.shards.propose(shard, command, Bytes::new()).await?;
        Ok(Response::new(v1::AddSnapshotReply {}))
    }

    async fn label(&self, request: Request<v1::LabelRequest>) -> Result<Response<v1::LabelReply>, Status> {
        let caller = Caller::of(&request);
        let attempt = Attempt::of(request.metadata());
        self.relabel(attempt, &caller, request.into_inner()).await.map(|()| Response::new(v1::LabelReply {}))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteReply>, Status> {
        let caller = Caller::of(&request);
        let attempt = Attempt::of(request.metadata());
        let is_purge = TrashScope::of(request.metadata()) == TrashScope::Only;
        self.handle_delete(attempt, &caller, request.into_inner(), is_purge).await?;
        Ok(Response::new(v1::DeleteReply {}))
    }

    async fn list(&self, request: Request<v1::ListRequest>) -> Result<Response<v1::ListReply>, Status> {
        let caller = Caller::of(&request);
        let scope = TrashScope::of(request.metadata());
        self.handle_list(&caller, request.into_inner(), scope).await.map(Response::new)
    }

    async fn search(&self, request: Request<v1::SearchRequest>) -> Result<Response<v1::SearchReply>, Status> {
        let caller = Caller::of(&request);
        let scope = TrashScope::of(request.metadata());
        self.handle_search(&caller, request.into_inner(), scope).await.map(Response::new)
    }

    async fn get_many(
        &self,
        request: Request<v1::GetManyRequest>,
    ) -> Result<Response<v1::GetManyReply>, Status> {
        self.handle_get_many(&Caller::of(&request), request.into_inner()).await.map(Response::new)
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::RecordingRow>, Status> {
        let caller = Caller::of(&request);
        let id = recording_id(&request.into_inner().recording)?;
        self.authorizer.authorize(&caller, id).await?;
        let shard = self.placements.shard_of(id, false).await?;
        self.shards.read_index(shard).await?;
        let row = recording_row(&self.catalog, shard, id)?;
        let manifest = read_manifest(&self.reader, shard, id, &row).await?;
        Ok(Response::new(v1::RecordingRow { manifest, ..describe(&self.catalog, shard, id, row)? }))
    }

    async fn read(&self, request: Request<v1::ReadRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        self.authorizer.authorize(&caller, recording_id(&request.recording)?).await?;
        self.streams.read_stream(request).await.map(Response::new)
    }

    async fn pin_blocks(&self, request: Request<v1::PinRequest>) -> Result<Response<v1::PinReply>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        self.authorizer.authorize(&caller, recording_id(&request.owner)?).await?;
        self.blocks.handle_pin_blocks(request, caller.only().is_none()).await.map(Response::new)
    }

    async fn put_blocks(
        &self,
        request: Request<v1::PutBlocksRequest>,
    ) -> Result<Response<v1::PutBlocksReply>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        self.authorizer.authorize(&caller, recording_id(&request.owner)?).await?;
        self.blocks.handle_put_blocks(request).await.map(Response::new)
    }

    async fn find_blocks(
        &self,
        request: Request<v1::FindRequest>,
    ) -> Result<Response<v1::FindReply>, Status> {
        let packs = self.packs.clone();
        let caller = Caller::of(&request);
        let request = request.into_inner();
        self.authorizer.authorize(&caller, recording_id(&request.owner)?).await?;
        let may_share = caller.only().is_none();
        run_blocking(async move { packs.handle_find_blocks(request, may_share).await }).await
    }

    async fn put_pack(
        &self,
        request: Request<v1::PutPackRequest>,
    ) -> Result<Response<v1::PutPackReply>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        self.authorizer.authorize(&caller, recording_id(&request.owner)?).await?;
        self.packs.handle_put_pack(request).await.map(Response::new)
    }

    type ReadPacksStream = ReplyStream<v1::ReadPacksReply>;

    async fn list_packs(
        &self,
        request: Request<v1::ListPacksRequest>,
    ) -> Result<Response<v1::ListPacksReply>, Status> {
        self.archiving.handle_list_packs(request.into_inner()).await.map(Response::new)
    }

    async fn locate(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::LocateReply>, Status> {
        self.archiving.handle_locate(recording_id(&request.get_ref().recording)?).await.map(Response::new)
    }

    async fn read_packs(
        &self,
        request: Request<v1::ReadPacksRequest>,
    ) -> Result<Response<Self::ReadPacksStream>, Status> {
        self.archiving.handle_read_packs(request.into_inner()).map(Response::new)
    }

    async fn set_archived(
        &self,
        request: Request<v1::SetArchivedRequest>,
    ) -> Result<Response<v1::SetArchivedReply>, Status> {
        let attempt = Attempt::of(request.metadata());
        if !request.metadata().contains_key(DETACHED_KEY) {
            self.archiving.check_packs_have_rows(request.get_ref()).await?;
        }
        self.archiving.handle_set_archived(attempt, request.into_inner()).await.map(Response::new)
    }

    async fn shelve(&self, request: Request<v1::ShelveRequest>) -> Result<Response<v1::ShelveReply>, Status> {
        let attempt = Attempt::of(request.metadata());
        self.archiving.handle_shelve(attempt, request.into_inner()).await.map(Response::new)
    }

    async fn archive_objects(
        &self,
        request: Request<v1::ArchiveObjectsRequest>,
    ) -> Result<Response<v1::ArchiveObjectsReply>, Status> {
        self.archiving.handle_archive_objects(request.into_inner()).await.map(Response::new)
    }

    async fn probe_archive(
        &self,
        request: Request<v1::ProbeArchiveRequest>,
    ) -> Result<Response<v1::ProbeArchiveReply>, Status> {
        self.archiving
            .handle_probe_archive(&self.authorizer, &Caller::of(&request), request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_blocks(
        &self,
        request: Request<v1::BlockHashes>,
    ) -> Result<Response<Self::GetBlocksStream>, Status> {
        let caller = Caller::of(&request);
        let request = request.into_inner();
        let recording =
            if request.recording.is_empty() { None } else { Some(recording_id(&request.recording)?) };
        match recording {
            Some(id) => self.authorizer.authorize(&caller, id).await?,
            // A caller who is restricted to certain labels must name a recording. Otherwise the caller could
            // read any recording's block by knowing its hash.
            None => caller.may(&BTreeMap::new())?,
        }
        self.blocks.blocks_stream(request, recording, caller.only().is_some()).map(Response::new)
    }

    async fn meta_acquire(
        &self,
        request: Request<v1::MetaAcquireRequest>,
    ) -> Result<Response<v1::MetaAcquireReply>, Status> {
        let attempt = Attempt::of(request.metadata());
        let holder = request.into_inner().holder;
        match self.shards.propose_attempt(attempt, 0, Command::MetaAcquire { holder }, Bytes::new()).await? {
            CommandOutcome::Epoch(epoch) => Ok(Response::new(v1::MetaAcquireReply { epoch })),
            _ => Err(Status::internal("unexpected outcome of a MetaAcquire command")),
        }
    }

    async fn meta_write(
        &self,
        request: Request<v1::MetaWriteRequest>,
    ) -> Result<Response<v1::MetaWriteReply>, Status> {
        let attempt = Attempt::of(request.metadata());
        let r = request.into_inner();
        let mut puts = vec![];
        let mut bulk = vec![];
        for row in r.puts {
            if row.key.len() > 256 {
                return Err(Status::invalid_argument("a metadata key is longer than 256 bytes"));
            }
            puts.push((row.key, row.value.len() as u32));
            bulk.extend_from_slice(&row.value);
        }
        if bulk.len() > BULK_BYTES_MAX {
            return Err(Status::invalid_argument("the metadata values are too large for one request"));
        }
        let command = Command::MetaWrite { epoch: r.epoch, puts, deletes: r.deletes };
        self.shards.propose_attempt(attempt, 0, command, bulk.into()).await?;
        Ok(Response::new(v1::MetaWriteReply {}))
    }

    async fn meta_scan(
        &self,
        request: Request<v1::MetaScanRequest>,
    ) -> Result<Response<v1::MetaScanReply>, Status> {
        self.shards.read_index(0).await?;
        let v1::MetaScanRequest { prefix, mut after } = request.into_inner();
        let mut rows = vec![];
        let mut bytes = 0;
        loop {
            let found = self.catalog.meta(&prefix, &after).map_err(internal)?;
            let Some((last, _)) = found.last() else {
                return Ok(Response::new(v1::MetaScanReply { rows, more: false }));
            };
            after = last.clone();
            for (key, at) in found {
                if bytes > LISTED_BYTES {
                    return Ok(Response::new(v1::MetaScanReply { rows, more: true }));
                }
                let value = self.reader.read(&Key::meta(&key).0, at).await.map_err(internal)?;
                bytes += key.len() + value.len();
                rows.push(v1::MetaRow { key, value });
            }
        }
    }

    async fn meta_get(
        &self,
        request: Request<v1::MetaGetRequest>,
    ) -> Result<Response<v1::MetaGetReply>, Status> {
        self.shards.read_index(0).await?;
        let mut reply = v1::MetaGetReply::default();
        let mut bytes = 0;
        for key in request.into_inner().keys.into_iter().take(SEARCH_MAX) {
            if let Some(at) = self.catalog.get(&Key::meta(&key)).map_err(internal)? {
                let value = self.reader.read(&Key::meta(&key).0, at).await.map_err(internal)?;
                bytes += key.len() + value.len();
                reply.rows.push(v1::MetaRow { key, value });
            }
            reply.handled += 1;
            if bytes > LISTED_BYTES {
                break;
            }
        }
        Ok(Response::new(reply))
    }

    async fn replicas(
        &self,
        request: Request<v1::ReplicasRequest>,
    ) -> Result<Response<v1::ReplicasReply>, Status> {
        let mut reply = self.members.handle_replicas().await?;
        if DiskUsage::of(request.metadata()).is_some() {
            disk_usage(&self.reader.segments, &self.catalog).map_err(internal)?.add_to(reply.metadata_mut());
        }
        Ok(reply)
    }

    async fn set_member(
        &self,
        request: Request<v1::SetMemberRequest>,
    ) -> Result<Response<v1::SetMemberReply>, Status> {
        let attempt = Attempt::of(request.metadata());
        let r = request.into_inner();
        let wish = match r.wish.parse() {
            Ok(wire::DesiredState::Member) => DesiredState::Member,
            Ok(wire::DesiredState::Drained) => DesiredState::Drained,
            Ok(wire::DesiredState::Removed) => DesiredState::Removed,
            Err(error) => return Err(Status::invalid_argument(error.to_string())),
        };
        if r.id == 0 || r.address.len() > ADDRESS_BYTES_MAX {
            return Err(Status::invalid_argument("the replica's id is zero, or its address is too long"));
        }
        if r.address.is_empty() {
            self.members.ensure_founder_row(r.id).await?;
        }
        let command = Command::Member { id: r.id, address: r.address, desired_state: wish };
        self.shards.propose_attempt(attempt, 0, command, Bytes::new()).await?;
        Ok(Response::new(v1::SetMemberReply {}))
    }

    async fn scrub(&self, request: Request<v1::ScrubRequest>) -> Result<Response<Self::ScrubStream>, Status> {
        let rate = request.into_inner().bytes_per_second;
        let (reports, stream) = mpsc::channel(4);
        let reader = self.reader.clone();
        tokio::spawn(async move { crate::repair::scrub::scrub(&reader, rate, &reports).await });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn place(&self, request: Request<v1::PlaceRequest>) -> Result<Response<v1::PlaceReply>, Status> {
        self.placements.handle_place(request.into_inner()).await.map(Response::new)
    }

    async fn drop_owner(
        &self,
        request: Request<v1::DropOwnerRequest>,
    ) -> Result<Response<v1::DropOwnerReply>, Status> {
        self.placements.handle_drop_owner(request.into_inner()).await.map(Response::new)
    }

    async fn forget(&self, request: Request<v1::ForgetRequest>) -> Result<Response<v1::ForgetReply>, Status> {
        self.placements.handle_forget(request.into_inner()).await.map(Response::new)
    }
}

/// Runs a request handler on a thread that is allowed to block on disk I/O.
async fn run_blocking<T: Send + 'static>(
    answer: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Response<T>, Status> {
    let runtime = tokio::runtime::Handle::current();
    let answered = tokio::task::spawn_blocking(move || runtime.block_on(answer));
    answered.await.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
}
