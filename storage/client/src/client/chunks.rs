//! Reads a recording's log chunk by chunk, and verifies the hash chain.

use super::{RETRY_DELAY, StoreClient, StoreError};
use heddle_link::boxed;
use heddle_proto::{Chunk, RecordingId, v1};
use tokio::time::Instant;

impl StoreClient {
    /// Returns the chunks that contain the events `from..to`, and verifies their hashes. If `to` is zero,
    /// reads to the end. An interrupted stream is resumed.
    #[boxed]
    pub async fn read(&self, id: RecordingId, from: u64, to: u64) -> Result<Vec<Chunk>, StoreError> {
        let mut chunks: Vec<Chunk> = vec![];
        let deadline = Instant::now() + self.retry_timeout;
        loop {
            let from_event = chunks.last().map_or(from, |chunk| chunk.header.end_event());
            if to != 0 && from_event >= to {
                return Ok(chunks);
            }
            let request = v1::ReadRequest { from_event, to_event: to, ..Default::default() };
            let attempt = self.read_once(id, request, |chunk| {
                let header = &chunk.header;
                let follows = match chunks.last() {
                    Some(last) => {
                        header.first_event == last.header.end_event() && header.previous == last.id()
                    }
                    None => header.first_event <= from,
                };
                if !follows {
                    // The log was rewritten with different chunk boundaries during the read, so start again.
                    chunks.clear();
                    return Err(StoreError::Unavailable(
                        "the log was rewritten while it was being read".into(),
                    ));
                }
                chunks.push(chunk);
                Ok(true)
            });
            match attempt.await {
                Ok(()) => return Ok(chunks),
                Err(StoreError::Unavailable(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Calls `take` with each chunk from `event` onwards, and waits for new chunks until the recording ends
    /// or `take` returns false. An interrupted stream is resumed.
    pub async fn follow(
        &self,
        id: RecordingId,
        event: u64,
        mut take: impl FnMut(Chunk) -> bool,
    ) -> Result<(), StoreError> {
        let mut from_event = event;
        let mut deadline = Instant::now() + self.retry_timeout;
        loop {
            let request = v1::ReadRequest { from_event, follow: true, ..Default::default() };
            let attempt = self.read_once(id, request, |chunk| {
                deadline = Instant::now() + self.retry_timeout;
                from_event = chunk.header.end_event();
                Ok(take(chunk))
            });
            match attempt.await {
                Err(StoreError::Unavailable(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                done => return done,
            }
        }
    }

    /// Reads one stream of chunks without retrying, until the stream ends or `take` returns false.
    async fn read_once(
        &self,
        id: RecordingId,
        request: v1::ReadRequest,
        mut take: impl FnMut(Chunk) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let request = v1::ReadRequest { recording: id.to_vec().into(), ..request };
        let tried = self.tried(id);
        let to_error = |status| self.stream_error(id.into(), tried, status);
        let mut client = self.replica(tried)?;
        let mut stream =
            self.await_response(tried, client.read(request)).await.map_err(to_error)?.into_inner();
        while let Some(reply) = stream.message().await.map_err(to_error)? {
            let chunk = Chunk::parse(reply.chunk).map_err(|e| StoreError::Corrupt(e.to_string()))?;
            if !take(chunk)? {
                break;
            }
        }
        Ok(())
    }
}
