//! Filling objects with packs or chunks, and sending each while the next one is filled.

use crate::bucket::Bucket;
use crate::format::{LogPart, OBJECT_BYTES, object_name};
use crate::names::Name;
use anyhow::Result;
use bytes::BytesMut;
use heddle_proto::Chunk;
use tokio::task::JoinSet;

/// Objects that are on their way at a time.
const UPLOADS: usize = 3;

/// Objects that are being written. One is closed once it is long enough.
pub(crate) struct Upload<'a> {
    bucket: &'a Bucket,
    number: u64,
    open: BytesMut,
    sending: JoinSet<Result<()>>,
}

/// A number that no other object has: the highest bit is the store's.
fn draw() -> u64 {
    (rand::random::<u64>() >> 1).max(1)
}

impl Upload<'_> {
    pub(crate) fn new(bucket: &Bucket) -> Upload<'_> {
        Upload { bucket, number: draw(), open: BytesMut::new(), sending: JoinSet::new() }
    }

    /// Adds bytes; the object and the first byte there.
    pub(crate) async fn add(&mut self, bytes: &[u8]) -> Result<(u64, u32)> {
        if self.open.len() >= OBJECT_BYTES {
            self.wait(UPLOADS - 1).await?;
            self.send();
        }
        let place = (self.number, self.open.len() as u32);
        self.open.extend_from_slice(bytes);
        Ok(place)
    }

    /// Adds the next chunks of a log that has these parts so far.
    pub(crate) async fn add_chunks(&mut self, chunks: &[Chunk], parts: &mut Vec<LogPart>) -> Result<()> {
        for chunk in chunks {
            let (object, from) = self.add(&chunk.bytes).await?;
            let (object, bytes) = (object_name(object), chunk.bytes.len() as u32);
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

    /// All that was added is there, once this returns.
    pub(crate) async fn close(mut self) -> Result<()> {
        if !self.open.is_empty() {
            self.send();
        }
        self.wait(0).await
    }

    fn send(&mut self) {
        let (bucket, name, bytes) =
            (self.bucket.clone(), Name::Data(self.number), self.open.split().freeze());
        self.sending.spawn(async move { bucket.create(&name, bytes).await.map(drop) });
        self.number = draw();
    }

    async fn wait(&mut self, left: usize) -> Result<()> {
        while self.sending.len() > left {
            self.sending.join_next().await.map_or(Ok(()), |done| done?)?;
        }
        Ok(())
    }
}
