//! Requests about the archive: the locations of archived packs, and the eviction of data from the replicas.

use super::search::if_supported;
use super::{Client, Route, StoreClient, StoreError};
use crate::wire::DETACHED_KEY;
use bytes::Bytes;
use heddle_link::boxed;
use heddle_proto::{Hash, RecordingId, v1};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::Status;

/// The maximum number of pack locations or object numbers in one request.
const ITEMS_PER_REQUEST: usize = 4096;
/// The timeout for evicting data or fetching it back from the archive. Each retry resumes the previous
/// attempt.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(3600);

impl StoreClient {
    /// Runs `request` for all data shards concurrently, and returns the results in shard order.
    async fn in_all_shards<T, R>(&self, request: impl Fn(StoreClient, u32) -> R) -> Result<Vec<T>, StoreError>
    where
        T: Send + 'static,
        R: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let mut running = JoinSet::new();
        let mut done = BTreeMap::new();
        for shard in 1..=self.shards().await? {
            let request = request(self.clone(), shard);
            running.spawn(async move { (shard, request.await) });
        }
        while let Some(ended) = running.join_next().await {
            let (shard, result) = ended.map_err(|error| StoreError::Unavailable(error.to_string()))?;
            done.insert(shard, result?);
        }
        Ok(done.into_values().collect())
    }

    /// Returns the packs that a recording refers to, and whether it also has blocks outside of packs.
    #[boxed]
    pub async fn packs(&self, id: RecordingId) -> Result<(Vec<v1::PackPlace>, bool), StoreError> {
        let mut packs = vec![];
        let mut has_blocks = false;
        let list = |store: StoreClient, shard| async move {
            let list = |mut client: Client| async move {
                client.list_packs(v1::ListPacksRequest { recording: id.to_vec().into(), shard }).await
            };
            store.call(Route::Shard(shard), list).await
        };
        for reply in self.in_all_shards(list).await? {
            packs.extend(reply.packs);
            has_blocks |= reply.has_blocks;
        }
        Ok((packs, has_blocks))
    }

    /// Returns the catalog's own rows for a recording's data. This works without the archive.
    #[boxed]
    pub async fn locate(&self, id: RecordingId) -> Result<v1::LocateReply, StoreError> {
        let ask = |mut client: Client| async move {
            if_supported(client.locate(v1::GetRequest { recording: id.to_vec().into() }).await)
        };
        match self.call(id, ask).await? {
            Some(reply) => Ok(reply),
            None => Ok(v1::LocateReply { packs: self.packs(id).await?.0, ..Default::default() }),
        }
    }

    /// Reads packs of a recording in the given order, and verifies their hashes.
    #[boxed]
    pub async fn read_packs(&self, id: RecordingId, names: &[Hash]) -> Result<Vec<Bytes>, StoreError> {
        let mut packs = Vec::with_capacity(names.len());
        let mut retries = self.retries();
        while packs.len() < names.len() {
            let before = packs.len();
            if let Err(error) = self.try_read_packs(id, &names[before..], &mut packs).await {
                if packs.len() > before {
                    retries = self.retries();
                }
                retries.wait(error).await?;
            }
        }
        Ok(packs)
    }

    async fn try_read_packs(
        &self,
        id: RecordingId,
        names: &[Hash],
        packs: &mut Vec<Bytes>,
    ) -> Result<(), StoreError> {
        let request = v1::ReadPacksRequest {
            recording: id.to_vec().into(),
            packs: names.iter().map(|name| name.to_vec().into()).collect(),
        };
        // Any replica could serve the packs. The leader of the recording's shard is used because it is known
        // to be up.
        let tried = self.tried(id);
        let to_error = |status| self.stream_error(id.into(), tried, status);
        let mut client = self.replica(tried)?;
        let mut stream =
            self.await_response(tried, client.read_packs(request)).await.map_err(to_error)?.into_inner();
        let reading = async {
            for name in names {
                let reply = stream.message().await?;
                let pack = reply.ok_or_else(|| Status::unavailable("the stream of packs ended early"))?.pack;
                if Hash::of(&pack) != *name {
                    return Err(Status::data_loss(format!("pack {name} does not match its hash")));
                }
                packs.push(pack);
            }
            Ok(())
        };
        self.await_stream(tried, reading).await.map_err(to_error)
    }

    /// Records the locations of packs in the archive.
    #[boxed]
    pub async fn set_packs_archived(&self, packs: Vec<v1::PackPlace>) -> Result<(), StoreError> {
        let shards = self.shards().await?;
        let set = |store: StoreClient, shard| {
            let shard_packs = packs.iter().filter(|place| {
                Hash::from_slice(&place.pack)
                    .is_ok_and(|name| crate::placement::block_shard(name, shards) == shard)
            });
            let shard_packs: Vec<v1::PackPlace> = shard_packs.cloned().collect();
            async move {
                for part in shard_packs.chunks(ITEMS_PER_REQUEST) {
                    let request =
                        v1::SetArchivedRequest { shard, packs: part.to_vec(), ..Default::default() };
                    store.set_archived(Route::Shard(shard), request).await?;
                }
                Ok(())
            }
        };
        self.in_all_shards(set).await.map(drop)
    }

    /// Records that a recording is archived. The locations of its packs must already be recorded.
    pub async fn set_recording_archived(
        &self,
        id: RecordingId,
        request: v1::SetArchivedRequest,
    ) -> Result<(), StoreError> {
        self.set_archived(id.into(), v1::SetArchivedRequest { recording: id.to_vec().into(), ..request })
            .await
    }

    #[boxed]
    async fn set_archived(&self, route: Route, request: v1::SetArchivedRequest) -> Result<(), StoreError> {
        let set = |mut client: Client, mut request: tonic::Request<_>| async move {
            request.metadata_mut().insert(DETACHED_KEY, 1.into());
            client.set_archived(request).await
        };
        self.write(route, request, set).await.map(drop)
    }

    /// Evicts an archived recording's data from the replicas' disks, except data that other recordings need
    /// there. With `back`, copies the data back from the archive instead.
    #[boxed]
    pub async fn shelve(&self, id: RecordingId, back: bool) -> Result<(), StoreError> {
        self.in_all_shards(|store, shard| async move { store.shelve_in(shard, id, back).await })
            .await
            .map(drop)
    }

    /// Like [`StoreClient::shelve`], but only for the data in one shard.
    #[boxed]
    pub async fn shelve_in(&self, shard: u32, id: RecordingId, back: bool) -> Result<(), StoreError> {
        let request = v1::ShelveRequest { recording: id.to_vec().into(), shard, back };
        let shelve = |mut client: Client, request| async move { client.shelve(request).await };
        // Transferring the data can take a long time.
        self.with_retry_timeout(EVICTION_TIMEOUT).write(Route::Shard(shard), request, shelve).await.map(drop)
    }

    /// Asks the replica at `address` to test its access to the archive. Returns `None` if the replica is not running,
    /// has no quorum, or runs a release without this method.
    #[boxed]
    pub async fn probe_archive(
        &self,
        address: &str,
        request: v1::ProbeArchiveRequest,
        timeout: Duration,
    ) -> Result<Option<v1::ProbeArchiveReply>, StoreError> {
        match tokio::time::timeout(timeout, self.at(address)?.probe_archive(request)).await.map(if_supported)
        {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => match StoreError::from(status) {
                StoreError::Unavailable(_) => Ok(None),
                error => Err(error),
            },
            Err(_) => Ok(Some(v1::ProbeArchiveReply {
                state: "unreachable".into(),
                error: format!("no response within {} s", timeout.as_secs()),
                ..Default::default()
            })),
        }
    }

    /// Returns the archive objects among `objects` that the store's rows refer to.
    #[boxed]
    pub async fn named_objects(&self, objects: &[u64]) -> Result<Vec<u64>, StoreError> {
        let mut named = vec![];
        for part in objects.chunks(ITEMS_PER_REQUEST) {
            let ask = |mut client: Client| {
                let request = v1::ArchiveObjectsRequest { objects: part.to_vec() };
                async move { client.archive_objects(request).await }
            };
            named.extend(self.call(Route::Shard(0), ask).await?.named);
        }
        Ok(named)
    }
}
