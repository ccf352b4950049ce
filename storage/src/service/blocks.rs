//! Serves the requests that pin, store and read blocks.
//!
//! Storing individual blocks (`PutBlocks`) is the legacy format of release 0.4.0. Newer clients store packs.
//! Reads look in both.

use crate::repair::reader::Reader;
use crate::service::packs::{Lookup, Packs};
use crate::service::placement::Placements;
use crate::service::recordings::archived_row;
use crate::service::shards::Shards;
use crate::service::{ReplyStream, hash, internal, recording_id};
use crate::state::apply::CommandOutcome;
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::schema::{BlockRow, Key};
use bytes::Bytes;
use heddle_proto::compress::decompress;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::placement::block_shard;
use heddle_store::wire::{BLOCK_BYTES_MAX, BULK_BYTES_MAX, PIN_MAX};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Pins, stores and reads blocks.
pub(crate) struct Blocks {
    shards: Arc<Shards>,
    catalog: Catalog,
    reader: Reader,
    placements: Arc<Placements>,
    packs: Arc<Packs>,
}

impl Blocks {
    pub(crate) fn new(
        shards: Arc<Shards>,
        reader: Reader,
        placements: Arc<Placements>,
        packs: Arc<Packs>,
    ) -> Blocks {
        Blocks { shards, catalog: reader.catalog.clone(), reader, placements, packs }
    }

    /// Adds a recording's references to blocks or packs that are already stored, and reports the missing
    /// ones. Unless `may_share` is set, everything that the recording does not already own is reported as
    /// missing, so that the caller cannot gain access to the data of other recordings.
    pub(crate) async fn handle_pin_blocks(
        &self,
        r: v1::PinRequest,
        may_share: bool,
    ) -> Result<v1::PinReply, Status> {
        let shard = self.shards.validate(r.shard)?;
        let owner = recording_id(&r.owner)?;
        let hashes = self.parse_hashes(shard, &r.hashes)?;
        if r.packs {
            self.packs.require_packs().await?;
        }
        let mut is_missing = vec![true; hashes.len()];
        if may_share {
            let command = match r.packs {
                true => Command::PinPacks { owner, packs: hashes.clone() },
                false => Command::Pin { owner, hashes: hashes.clone() },
            };
            match self.shards.propose(shard, command, Bytes::new()).await? {
                CommandOutcome::Missing(missing) => is_missing = missing,
                _ => return Err(Status::internal("unexpected outcome of a Pin command")),
            }
        }
        for (is_missing, hash) in is_missing.iter_mut().zip(hashes).filter(|(is_missing, _)| **is_missing) {
            *is_missing = match r.packs {
                true => !self.packs.has_pack(owner, hash).await?,
                false => may_share || !self.catalog.owns(shard, hash, owner).map_err(internal)?,
            };
        }
        Ok(v1::PinReply { is_missing })
    }

    pub(crate) async fn handle_put_blocks(
        &self,
        r: v1::PutBlocksRequest,
    ) -> Result<v1::PutBlocksReply, Status> {
        let shard = self.shards.validate(r.shard)?;
        let owner = recording_id(&r.owner)?;
        if r.data.len() > BULK_BYTES_MAX {
            let message = format!("the blocks have {} bytes; the limit is {BULK_BYTES_MAX}", r.data.len());
            return Err(Status::invalid_argument(message));
        }
        let hashes = self.parse_hashes(shard, &r.hashes)?;
        if hashes.len() != r.lengths.len() {
            let message = format!(
                "the number of hashes ({}) differs from the number of lengths ({})",
                hashes.len(),
                r.lengths.len()
            );
            return Err(Status::invalid_argument(message));
        }
        let mut rows = Vec::with_capacity(hashes.len());
        let mut rest = &r.data[..];
        let mut raw_bytes = 0;
        for (name, length) in hashes.into_iter().zip(r.lengths) {
            let Some((data, tail)) = rest.split_at_checked(length as usize) else {
                return Err(Status::invalid_argument(format!(
                    "block {name} extends past the end of the data"
                )));
            };
            rest = tail;
            let raw = decompress(data, BLOCK_BYTES_MAX).ok_or_else(|| {
                Status::invalid_argument(format!(
                    "block {name} does not decompress to at most {BLOCK_BYTES_MAX} bytes"
                ))
            })?;
            if Hash::of(&raw) != name {
                return Err(Status::invalid_argument(format!("block {name} does not match its hash")));
            }
            // Limit the decompressed size, because a tiny request could otherwise cause a lot of hashing.
            raw_bytes += raw.len();
            if raw_bytes > BULK_BYTES_MAX {
                let message = format!("the blocks decompress to more than {BULK_BYTES_MAX} bytes");
                return Err(Status::invalid_argument(message));
            }
            rows.push((name, length, raw.len() as u32));
        }
        if !rest.is_empty() {
            return Err(Status::invalid_argument(format!(
                "unexpected data after the last block (length {})",
                rest.len()
            )));
        }
        self.shards.propose(shard, Command::PutBlocks { owner, blocks: rows }, r.data).await?;
        Ok(v1::PutBlocksReply {})
    }

    /// Parses concatenated hashes. There must be 1 to [`PIN_MAX`] of them, and all must belong to `shard`.
    fn parse_hashes(&self, shard: u32, bytes: &[u8]) -> Result<Vec<Hash>, Status> {
        let (hashes, rest) = bytes.as_chunks();
        if hashes.is_empty() || !rest.is_empty() {
            let message = format!(
                "invalid hash list of length {}; the client may be from an incompatible release",
                bytes.len()
            );
            return Err(Status::invalid_argument(message));
        }
        if hashes.len() > PIN_MAX {
            return Err(Status::invalid_argument(format!(
                "too many hashes: {}; the limit is {PIN_MAX}",
                hashes.len()
            )));
        }
        let hashes: Vec<Hash> = hashes.iter().copied().map(Hash).collect();
        match hashes.iter().find(|hash| block_shard(**hash, self.shards.count()) != shard) {
            Some(hash) => {
                Err(Status::invalid_argument(format!("block {hash} does not belong to shard {shard}")))
            }
            None => Ok(hashes),
        }
    }

    /// Streams the requested blocks. Searches `recording` first, and only `recording` if `is_strict` is set.
    pub(crate) fn blocks_stream(
        self: &Arc<Self>,
        r: v1::BlockHashes,
        recording: Option<RecordingId>,
        is_strict: bool,
    ) -> Result<ReplyStream<v1::Block>, Status> {
        let hashes: Result<Vec<Hash>, Status> = r.hashes.iter().map(|bytes| hash(bytes)).collect();
        let hashes = hashes?;
        if hashes.is_empty() {
            return Err(Status::invalid_argument(
                "the request contains no hashes; the client may be from an incompatible release",
            ));
        }
        let (replies, stream) = mpsc::channel(64);
        let blocks = self.clone();
        let runtime = tokio::runtime::Handle::current();
        tokio::task::spawn_blocking(move || {
            for hash in hashes {
                let block = runtime.block_on(blocks.block(recording, is_strict, hash));
                let is_error = block.is_err();
                if replies.blocking_send(block).is_err() || is_error {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    /// Reads one block, or fails with `NotFound`.
    async fn block(
        &self,
        recording: Option<RecordingId>,
        is_strict: bool,
        hash: Hash,
    ) -> Result<v1::Block, Status> {
        let mut data = self.find_block(recording, is_strict, hash).await?;
        if data.is_none() {
            // The block may be committed but not yet applied on this replica.
            self.shards.read_index_all().await?;
            data = self.find_block(recording, is_strict, hash).await?;
        }
        if data.is_none() && recording.is_none() {
            data = self.packs.search_all_packs(&hash).await?;
        }
        if let Some(data) = data {
            return Ok(v1::Block { hash: hash.to_vec().into(), data });
        }
        // The block may exist in an archived pack that cannot be read. If the recording is in the archive,
        // the error therefore suggests checking the archive.
        let mut hint = "";
        if let Some(id) = recording
            && let Ok(shard) = self.placements.shard_of(id, false).await
            && archived_row(&self.catalog, shard, id)?.is_some_and(|archived| archived.shelved)
        {
            hint = "; the recording is in the archive, so check `heddle get archives` and `heddle archive verify`";
        }
        Err(Status::not_found(format!("no block {hash}{hint}")))
    }

    async fn find_block(
        &self,
        recording: Option<RecordingId>,
        is_strict: bool,
        hash: Hash,
    ) -> Result<Option<Bytes>, Status> {
        let read_packed = match recording {
            Some(id) => self.packs.read_packed(id, &hash, Lookup::Cached).await?,
            None => self.packs.search_cached_indexes(&hash).await?,
        };
        if read_packed.is_some() {
            return Ok(read_packed);
        }
        let home = block_shard(hash, self.shards.count());
        let key = Key::block(home, hash);
        let row = match recording {
            // Never return a whole pack here, because it can contain blocks of other recordings.
            Some(_) if is_strict && self.catalog.is_pack(home, hash).map_err(internal)? => return Ok(None),
            Some(id) if is_strict => self.catalog.owned(home, hash, id),
            _ => self.catalog.get::<BlockRow>(&key),
        };
        match (row.map_err(internal)?, recording) {
            (Some(row), _) => self.reader.read(&key.0, row.at).await.map(Some).map_err(internal),
            (None, Some(id)) => self.packs.read_packed(id, &hash, Lookup::Refresh).await,
            (None, None) => Ok(None),
        }
    }

    /// Returns whether a recording references a block, according to the entries applied on this replica.
    pub(crate) async fn owns(&self, id: RecordingId, hash: Hash) -> Result<bool, Status> {
        let home = block_shard(hash, self.shards.count());
        Ok(self.catalog.owns(home, hash, id).map_err(internal)?
            || self.packs.read_packed(id, &hash, Lookup::Refresh).await?.is_some())
    }
}
