//! Reads a recording's log chunk by chunk, and verifies the hash chain.

use super::{StoreClient, StoreError};
use heddle_link::boxed;
use heddle_proto::{Chunk, RecordingId, v1};
use tonic::Status;

impl StoreClient {
    /// Returns the chunks that contain the events `from..to`, and verifies their hashes. If `to` is zero,
    /// reads to the end. An interrupted stream is resumed.
    #[boxed]
    pub async fn read(&self, id: RecordingId, from: u64, to: u64) -> Result<Vec<Chunk>, StoreError> {
        let mut chunks: Vec<Chunk> = vec![];
        let mut retries = self.retries();
        let mut furthest = from;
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
                    return Err(Status::unavailable("the log was rewritten while it was being read"));
                }
                if header.end_event() > furthest {
                    furthest = header.end_event();
                    retries = self.retries();
                }
                chunks.push(chunk);
                Ok(true)
            });
            let Err(error) = attempt.await else { return Ok(chunks) };
            retries.wait(error).await?;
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
        let mut retries = self.retries();
        loop {
            let request = v1::ReadRequest { from_event, follow: true, ..Default::default() };
            let started = tokio::time::Instant::now();
            let attempt = self.read_once(id, request, |chunk| {
                retries = self.retries();
                from_event = chunk.header.end_event();
                Ok(take(chunk))
            });
            let Err(error) = attempt.await else { return Ok(()) };
            // A stream that has lasted was healthy, even if an idle guest had no events.
            if started.elapsed() > self.retry_timeout + self.attempt_timeout() {
                retries = self.retries();
            }
            retries.wait(error).await?;
        }
    }

    /// Reads one stream of chunks without retrying, until the stream ends or `take` returns false.
    async fn read_once(
        &self,
        id: RecordingId,
        request: v1::ReadRequest,
        mut take: impl FnMut(Chunk) -> Result<bool, Status>,
    ) -> Result<(), StoreError> {
        let request = v1::ReadRequest { recording: id.to_vec().into(), ..request };
        let tried = self.tried(id);
        let to_error = |status| self.stream_error(id.into(), tried, status);
        let mut client = self.replica(tried)?;
        let mut stream =
            self.await_response(tried, client.read(request)).await.map_err(to_error)?.into_inner();
        let reading = async {
            while let Some(reply) = stream.message().await? {
                let chunk = Chunk::parse(reply.chunk).map_err(|e| Status::data_loss(e.to_string()))?;
                if !take(chunk)? {
                    break;
                }
            }
            Ok(())
        };
        self.await_stream(tried, reading).await.map_err(to_error)
    }
}
