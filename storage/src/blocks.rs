//! Blocks as clients pin, put and get them: checked on the way in, read a few ahead on the way out.

use crate::apply::Outcome;
use crate::command::Command;
use crate::error::Error;
use crate::packs::Rows;
use crate::schema::{BlockRow, Key};
use crate::service::{ReplyStream, StoreService, hash, internal, recording_id};
use bytes::Bytes;
use heddle_proto::compress::decompress;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::placement::block_shard;
use heddle_store::wire::{BLOCK_BYTES_MAX, BULK_BYTES_MAX, PIN_MAX};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

impl StoreService {
    /// Who does not `borrow` refers to what it has stored itself, and is told that it lacks the rest.
    pub(crate) async fn pin_blocks_here(
        &self,
        r: v1::PinRequest,
        borrows: bool,
    ) -> Result<v1::PinReply, Status> {
        let (shard, owner) = (self.shard(r.shard)?, recording_id(&r.owner)?);
        let hashes = self.hashes_of(shard, &r.hashes)?;
        if r.packs {
            self.can_pack().await?;
        }
        if !borrows {
            let is_missing = hashes.iter().map(|hash| Ok(!self.catalog.owns(shard, *hash, owner)?));
            let is_missing = is_missing.collect::<Result<_, Error>>().map_err(internal)?;
            return Ok(v1::PinReply { is_missing });
        }
        let command = match r.packs {
            true => Command::PinPacks { owner, packs: hashes },
            false => Command::Pin { owner, hashes },
        };
        match self.propose(shard, command, Bytes::new()).await? {
            Outcome::Wanted(is_missing) => Ok(v1::PinReply { is_missing }),
            _ => Err(Status::internal("pin has another outcome")),
        }
    }

    pub(crate) async fn put_blocks_here(
        &self,
        r: v1::PutBlocksRequest,
    ) -> Result<v1::PutBlocksReply, Status> {
        let (shard, owner) = (self.shard(r.shard)?, recording_id(&r.owner)?);
        if r.data.len() > BULK_BYTES_MAX {
            let what = format!("{} bytes of blocks; at most {BULK_BYTES_MAX}", r.data.len());
            return Err(Status::invalid_argument(what));
        }
        let hashes = self.hashes_of(shard, &r.hashes)?;
        if hashes.len() != r.lengths.len() {
            let what = format!("{} hashes and {} lengths", hashes.len(), r.lengths.len());
            return Err(Status::invalid_argument(what));
        }
        let mut rows = Vec::with_capacity(hashes.len());
        let (mut rest, mut raw_bytes) = (&r.data[..], 0);
        for (name, length) in hashes.into_iter().zip(r.lengths) {
            let Some((data, behind)) = rest.split_at_checked(length as usize) else {
                return Err(Status::invalid_argument(format!("block {name} ends behind the data")));
            };
            rest = behind;
            let raw = decompress(data, BLOCK_BYTES_MAX).ok_or_else(|| {
                Status::invalid_argument(format!(
                    "block {name} does not decompress to at most {BLOCK_BYTES_MAX} bytes"
                ))
            })?;
            if Hash::of(&raw) != name {
                return Err(Status::invalid_argument(format!("block {name} has other bytes")));
            }
            // A few bytes can be a block of zeros, and all of them are hashed here.
            raw_bytes += raw.len();
            if raw_bytes > BULK_BYTES_MAX {
                let what = format!("blocks of more than {BULK_BYTES_MAX} bytes, decompressed");
                return Err(Status::invalid_argument(what));
            }
            rows.push((name, length, raw.len() as u32));
        }
        if !rest.is_empty() {
            return Err(Status::invalid_argument(format!("{} bytes behind the last block", rest.len())));
        }
        self.propose(shard, Command::PutBlocks { owner, blocks: rows }, r.data).await?;
        Ok(v1::PutBlocksReply {})
    }

    /// The hashes that lie here one behind the other, at least one, at most [`PIN_MAX`], and all
    /// of this shard.
    fn hashes_of(&self, shard: u32, bytes: &[u8]) -> Result<Vec<Hash>, Status> {
        let (hashes, rest) = bytes.as_chunks();
        if hashes.is_empty() || !rest.is_empty() {
            let what = format!("{} bytes are no hashes: is this client of another build?", bytes.len());
            return Err(Status::invalid_argument(what));
        }
        if hashes.len() > PIN_MAX {
            return Err(Status::invalid_argument(format!("{} hashes; at most {PIN_MAX}", hashes.len())));
        }
        let hashes: Vec<Hash> = hashes.iter().copied().map(Hash).collect();
        match hashes.iter().find(|hash| block_shard(**hash, self.shards) != shard) {
            Some(hash) => Err(Status::invalid_argument(format!("block {hash} is not of shard {shard}"))),
            None => Ok(hashes),
        }
    }

    /// Blocks by hash, looked for in the recording `of`, and with `is_strict` nowhere else.
    pub(crate) fn blocks_stream(
        &self,
        r: v1::BlockHashes,
        of: Option<RecordingId>,
        is_strict: bool,
    ) -> Result<ReplyStream<v1::Block>, Status> {
        let hashes: Result<Vec<Hash>, Status> = r.hashes.iter().map(|bytes| hash(bytes)).collect();
        let hashes = hashes?;
        if hashes.is_empty() {
            return Err(Status::invalid_argument("no hashes: is this client of another build?"));
        }
        let (replies, stream) = mpsc::channel(64);
        let (service, runtime) = (self.clone(), tokio::runtime::Handle::current());
        tokio::task::spawn_blocking(move || {
            for hash in hashes {
                let block = runtime.block_on(service.block(of, is_strict, hash));
                let is_error = block.is_err();
                if replies.blocking_send(block).is_err() || is_error {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(stream))
    }

    /// A block, of this recording if that is known.
    async fn block(&self, of: Option<RecordingId>, is_strict: bool, hash: Hash) -> Result<v1::Block, Status> {
        let mut data = self.look_for(of, is_strict, hash).await?;
        if data.is_none() {
            // It may be committed and not applied.
            self.read_all().await?;
            data = self.look_for(of, is_strict, hash).await?;
        }
        if data.is_none() && of.is_none() {
            data = self.packed_anywhere(&hash).await?;
        }
        if let Some(data) = data {
            return Ok(v1::Block { hash: hash.to_vec().into(), data });
        }
        // A pack that cannot be read looks like one that does not have the block.
        let mut hint = "";
        if let Some(id) = of
            && let Ok(shard) = self.shard_of(id, false).await
            && self.archived_row(shard, id)?.is_some_and(|archived| archived.shelved)
        {
            hint = "; the recording is in the archive, so check `heddle get archives` and `heddle archive verify`";
        }
        Err(Status::not_found(format!("no block {hash}{hint}")))
    }

    async fn look_for(
        &self,
        of: Option<RecordingId>,
        is_strict: bool,
        hash: Hash,
    ) -> Result<Option<Bytes>, Status> {
        let packed = match of {
            Some(id) => self.packed(id, &hash, Rows::AsKnown).await?,
            None => self.packed_lately(&hash).await?,
        };
        if packed.is_some() {
            return Ok(packed);
        }
        let home = block_shard(hash, self.shards);
        let key = Key::block(home, hash);
        let row = match of {
            // A pack has others' blocks, too.
            Some(_) if is_strict && self.catalog.is_pack(home, hash).map_err(internal)? => return Ok(None),
            Some(id) if is_strict => self.catalog.owned(home, hash, id),
            _ => self.catalog.get::<BlockRow>(&key),
        };
        match (row.map_err(internal)?, of) {
            (Some(row), _) => self.reader.read(&key.0, row.at).await.map(Some).map_err(internal),
            (None, Some(id)) => self.packed(id, &hash, Rows::AsTheyAre).await,
            (None, None) => Ok(None),
        }
    }

    /// Whether a recording refers to a block, as far as is known here.
    pub(crate) async fn owns(&self, id: RecordingId, hash: Hash) -> Result<bool, Status> {
        let home = block_shard(hash, self.shards);
        Ok(self.catalog.owns(home, hash, id).map_err(internal)?
            || self.packed(id, &hash, Rows::AsTheyAre).await?.is_some())
    }
}
