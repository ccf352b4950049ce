//! Fills objects with packs or chunks, and uploads each object while the next one is being filled.

use crate::bucket::Bucket;
use crate::format::{LogPart, OBJECT_BYTES, object_name};
use crate::names::Name;
use anyhow::Result;
use bytes::BytesMut;
use heddle_proto::Chunk;
use tokio::task::JoinSet;

/// The maximum number of concurrent uploads.
const UPLOADS: usize = 3;

/// A writer that appends data to an object, and starts a new object when the current one is full.
pub(crate) struct Upload<'a> {
    bucket: &'a Bucket,
    number: u64,
    open: BytesMut,
    sending: JoinSet<Result<()>>,
}

/// Returns a random, non-zero object number. The highest bit stays clear, because the store uses it as a
/// flag.
fn new_object_number() -> u64 {
    (rand::random::<u64>() >> 1).max(1)
}

impl Upload<'_> {
    pub(crate) fn new(bucket: &Bucket) -> Upload<'_> {
        Upload { bucket, number: new_object_number(), open: BytesMut::new(), sending: JoinSet::new() }
    }

    /// Appends `bytes`, and returns the object number and the offset at which they are stored.
    pub(crate) async fn add(&mut self, bytes: &[u8]) -> Result<(u64, u32)> {
        if self.open.len() >= OBJECT_BYTES {
            self.wait(UPLOADS - 1).await?;
            self.send();
        }
        let location = (self.number, self.open.len() as u32);
        self.open.extend_from_slice(bytes);
        Ok(location)
    }

    /// Appends the next chunks of a log, and adds their locations to `parts`.
    pub(crate) async fn add_chunks(&mut self, chunks: &[Chunk], parts: &mut Vec<LogPart>) -> Result<()> {
        for chunk in chunks {
            let (object, from) = self.add(&chunk.bytes).await?;
            let object = object_name(object);
            let bytes = chunk.bytes.len() as u32;
            match parts.last_mut().filter(|last| last.object == object) {
                Some(last) => {
                    last.bytes += bytes;
                    last.chunks += 1;
                }
                None => parts.push(LogPart { object, from, bytes, chunks: 1 }),
            }
        }
        Ok(())
    }

    /// Uploads the last object, and waits until all uploads have finished.
    pub(crate) async fn close(mut self) -> Result<()> {
        if !self.open.is_empty() {
            self.send();
        }
        self.wait(0).await
    }

    fn send(&mut self) {
        let bucket = self.bucket.clone();
        let name = Name::Data(self.number);
        let bytes = self.open.split().freeze();
        self.sending.spawn(async move { bucket.create(&name, bytes).await.map(drop) });
        self.number = new_object_number();
    }

    async fn wait(&mut self, left: usize) -> Result<()> {
        while self.sending.len() > left {
            self.sending.join_next().await.map_or(Ok(()), |done| done?)?;
        }
        Ok(())
    }
}
