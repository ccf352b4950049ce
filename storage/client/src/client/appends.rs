//! Appends chunks to a recording, and resumes a recording that the coordinator has truncated.

use super::{StoreClient, StoreError};
use crate::wire::RESUME_KEY;
use bytes::Bytes;
use heddle_link::boxed;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, RecordingId, v1};
use std::pin::Pin;
use tokio_stream::Stream;
use tonic::Response;

/// The requests of one append stream.
pub type AppendRequests = Pin<Box<dyn Stream<Item = v1::AppendRequest> + Send>>;

impl StoreClient {
    /// Finds the leader for a recording, streams `requests` to it, and passes each reply to `on_reply`.
    ///
    /// Returns when all requests are acknowledged. Fails with [`StoreError::Unavailable`] if the stream breaks, and does
    /// not open another.
    pub async fn append_stream(
        &self,
        id: RecordingId,
        requests: AppendRequests,
        on_reply: impl FnMut(v1::AppendReply),
    ) -> Result<(), StoreError> {
        let leader = self.find_leader(id.into()).await?;
        self.append_at(leader, id, requests, on_reply).await
    }

    async fn append_at(
        &self,
        leader: usize,
        id: RecordingId,
        requests: AppendRequests,
        mut on_reply: impl FnMut(v1::AppendReply),
    ) -> Result<(), StoreError> {
        let mut client = self.replica(leader)?;
        let streaming = async {
            let opening: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(client.append(requests));
            let mut replies = opening.await?.into_inner();
            while let Some(reply) = replies.message().await? {
                on_reply(reply);
            }
            Ok(())
        };
        self.await_stream(leader, streaming)
            .await
            .map_err(|status| self.stream_error(id.into(), leader, status))
    }

    /// Appends consecutive chunks, and waits until all are acknowledged. An interrupted stream is resumed.
    #[boxed]
    pub async fn append(&self, id: RecordingId, epoch: u64, mut chunks: &[Chunk]) -> Result<(), StoreError> {
        let mut retries = self.retries();
        while !chunks.is_empty() {
            let requests = Vec::from_iter(chunks.iter().map(|chunk| append_request(chunk, epoch)));
            let mut committed = 0;
            let leader = self.find_leader(id.into()).await?;
            let requests = Box::pin(tokio_stream::iter(requests));
            let Err(error) =
                self.append_at(leader, id, requests, |reply| committed = reply.committed_events).await
            else {
                break;
            };
            if committed > 0 {
                chunks = &chunks[chunks.partition_point(|chunk| chunk.header.end_event() <= committed)..];
                retries = self.retries();
            }
            retries.wait(error).await?;
        }
        Ok(())
    }

    /// Reopens a recording that the coordinator has truncated, for the writer with this token. The writer keeps its
    /// epoch. Returns the recording's row, also if the recording was still open.
    ///
    /// Fails with [`StoreError::Sealed`] if the recording is complete, archived, in the trash or another writer's, or if
    /// a replica runs a release before 0.8.0.
    #[boxed]
    pub async fn resume(&self, id: RecordingId, token: &[u8]) -> Result<v1::RecordingRow, StoreError> {
        let mut row = self.get(id).await?;
        if row.state == RecordingState::Cut {
            let token = Bytes::copy_from_slice(token);
            let request =
                v1::OpenRequest { recording: id.to_vec().into(), token, fence: true, ..Default::default() };
            let reopening = self.write(id, request, |mut client, mut request| async move {
                request.metadata_mut().insert(RESUME_KEY, 1.into());
                Ok(Response::new(client.open(request).await?.metadata().contains_key(RESUME_KEY)))
            });
            match reopening.await {
                // A caller who is no operator gets this answer if the token has changed.
                Err(StoreError::Denied(why)) if why.contains("its own recordings") => {}
                Err(error) => return Err(error),
                Ok(true) => row.state = RecordingState::Recording.into(),
                Ok(false) => {}
            }
        }
        if row.state == RecordingState::Recording { Ok(row) } else { Err(StoreError::Sealed) }
    }
}

/// Returns the request that appends one chunk to its recording.
pub fn append_request(chunk: &Chunk, epoch: u64) -> v1::AppendRequest {
    let recording = chunk.header.recording.to_vec().into();
    v1::AppendRequest { recording, epoch, chunk: chunk.bytes.clone(), ..Default::default() }
}
