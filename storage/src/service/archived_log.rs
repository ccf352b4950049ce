//! Reads the log of a detached recording, whose entry locates only its parts and not each chunk.

use crate::repair::reader::{Layout, Reader};
use crate::service::internal;
use bytes::Bytes;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::{Chunk, ChunkHeader, Hash, RecordingId};
use tonic::Status;

/// The log of one recording in the archive.
pub(crate) struct ArchivedLog<'a> {
    pub(crate) reader: &'a Reader,
    pub(crate) id: RecordingId,
    pub(crate) layout: &'a Layout,
}

impl ArchivedLog<'_> {
    /// Returns the number of the last part whose first chunk `is_early` accepts, or of the first part.
    pub(crate) async fn find_part(&self, is_early: impl Fn(&ChunkHeader) -> bool) -> Result<usize, Status> {
        let mut low = 0;
        let mut high = self.layout.log.len();
        while high - low > 1 {
            let middle = low.midpoint(high);
            if is_early(&self.first_header(middle).await?) {
                low = middle;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    /// Returns the chunks of a part, after verifying their hashes and their links up to the following chunk.
    pub(crate) async fn part(&self, number: usize) -> Result<Vec<Chunk>, Status> {
        let last = match number + 1 < self.layout.log.len() {
            true => self.first_header(number + 1).await?.previous,
            false => self.layout.last_chunk,
        };
        let (at, _) = self.layout.log[number];
        self.reader.read_archived(at, |bytes| split(bytes, last)).await.map_err(internal)
    }

    async fn first_header(&self, number: usize) -> Result<ChunkHeader, Status> {
        let (mut at, _) = self.layout.log[number];
        at.bytes = HEADER_BYTES as u32;
        let decode =
            |bytes: Bytes| ChunkHeader::decode(&bytes).ok().filter(|header| header.recording == self.id);
        self.reader.read_archived(at, decode).await.map_err(internal)
    }
}

/// Splits bytes into a chain of chunks that ends with the chunk `last`.
fn split(mut bytes: Bytes, last: Hash) -> Option<Vec<Chunk>> {
    let mut chunks: Vec<Chunk> = vec![];
    while !bytes.is_empty() {
        let length = HEADER_BYTES + ChunkHeader::decode(&bytes).ok()?.payload_bytes as usize;
        let chunk = Chunk::parse((length <= bytes.len()).then(|| bytes.split_to(length))?).ok()?;
        if let Some(before) = chunks.last() {
            chunk.check_follows(Some(&before.header), Hash::ZERO).ok()?;
        }
        chunks.push(chunk);
    }
    (chunks.last()?.id() == last).then_some(chunks)
}
