//! Copies an evicted recording back from the archive to the replicas.
//!
//! Each shard restores its own part. A detached recording also gets its rows back, and is attached once all shards
//! have theirs. It no longer depends on its entry then.

use crate::repair::reader::{Layout, Reader};
use crate::service::archived_log::ArchivedLog;
use crate::service::detached::Detached;
use crate::service::internal;
use crate::service::packs::Packs;
use crate::service::shards::Shards;
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::index::IndexRow;
use crate::state::schema::{BlockRow, Key, PAGE_CHUNKS, chunks_of};
use bytes::{Bytes, BytesMut};
use heddle_proto::{Chunk, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::placement::block_shard;
use heddle_store::wire::Attempt;
use std::sync::Arc;
use tonic::Status;

/// The approximate size, in bytes, of the chunks that one command restores.
const CHUNKS_BYTES: usize = 2 << 20;

/// The restoration of one recording in one shard.
pub(crate) struct Restoration<'a> {
    pub(crate) shards: &'a Arc<Shards>,
    pub(crate) reader: &'a Reader,
    pub(crate) detached: &'a Detached,
    pub(crate) packs: &'a Packs,
    pub(crate) peers: &'a StoreClient,
    pub(crate) attempt: Option<Attempt>,
    pub(crate) recording: RecordingId,
    pub(crate) shard: u32,
    /// The recording's own shard.
    pub(crate) home: u32,
}

impl Restoration<'_> {
    pub(crate) async fn run(&self) -> Result<(), Status> {
        self.propose(Command::Restore { recording: self.recording }, Bytes::new()).await?;
        // This shard drops no more rows now. If it has dropped some, the recording's shard knows that it is detached.
        self.shards.read_index(self.home).await?;
        self.restore_packs().await?;
        let Some(layout) = self.detached.layout(self.recording).await? else {
            return if self.shard == self.home { self.restore_log().await } else { Ok(()) };
        };
        self.restore_detached_packs(&layout).await?;
        if self.shard == self.home {
            self.restore_detached_log(&layout).await?;
        }
        self.attach_if_complete().await
    }

    fn catalog(&self) -> &Catalog {
        &self.reader.catalog
    }

    async fn propose(&self, command: Command, bulk: Bytes) -> Result<(), Status> {
        self.shards.propose_attempt(self.attempt, self.shard, command, bulk).await.map(drop)
    }

    async fn restore_packs(&self) -> Result<(), Status> {
        for pack in self.catalog().packs_of(self.shard, self.recording).map_err(internal)? {
            let key = Key::block(self.shard, pack);
            let row = self.catalog().get::<BlockRow>(&key).map_err(internal)?;
            let Some(row) = row.filter(|row| row.at.object().is_some()) else { continue };
            let bytes = self.reader.read(&key.0, row.at).await.map_err(internal)?;
            // Send no hints (the rows that map block hashes to this pack), because they were kept while the
            // pack was evicted.
            self.propose(Command::PutPack { owner: self.recording, pack, hints: vec![] }, bytes).await?;
        }
        Ok(())
    }

    async fn restore_detached_packs(&self, layout: &Layout) -> Result<(), Status> {
        let owner = self.recording;
        let mut packs = Vec::from_iter(&layout.packs);
        packs.retain(|(pack, _)| block_shard(**pack, self.shards.count()) == self.shard);
        packs.sort_by_key(|(_, at)| (at.segment, at.offset));
        for (&pack, at) in packs {
            if !self.catalog().owns(self.shard, pack, owner).map_err(internal)? {
                let bytes = self.packs.read_pack(owner, pack).await?;
                let request =
                    v1::PutPackRequest { owner: owner.to_vec().into(), shard: self.shard, pack: bytes };
                self.packs.handle_put_pack(request).await?;
            }
            if self.catalog().raw(&Key::archived_pack(self.shard, pack).0).map_err(internal)?.is_none() {
                let packs = vec![(pack, at.object().unwrap_or(0), at.offset)];
                self.propose(Command::ArchivePacks { packs }, Bytes::new()).await?;
            }
        }
        Ok(())
    }

    async fn restore_log(&self) -> Result<(), Status> {
        let recording = self.recording;
        let mut pages = vec![];
        let visit = |key: &[u8], page: &[u8]| {
            pages.push((key.to_vec(), page.to_vec()));
            Ok(())
        };
        self.catalog().visit(Key::span_of(self.shard, b'c', &recording.0), visit).map_err(internal)?;
        for (key, page) in pages {
            let mut bulk = BytesMut::new();
            let mut first_event = 0;
            let mut chunks = chunks_of(&page).filter(|chunk| chunk.at.object().is_some()).peekable();
            while let Some(chunk) = chunks.next() {
                if bulk.is_empty() {
                    first_event = chunk.first_event;
                }
                bulk.extend_from_slice(&self.reader.read(&key, chunk.at).await.map_err(internal)?);
                // Send the collected chunks if the next chunk does not directly follow them, or if they have
                // reached the size limit.
                let follows = chunks.peek().is_some_and(|next| next.first_event == chunk.end_event());
                if !follows || bulk.len() >= CHUNKS_BYTES {
                    self.propose(Command::PutChunks { recording, first_event }, bulk.split().freeze())
                        .await?;
                }
            }
        }
        Ok(())
    }

    /// Stores the chunks after those that an earlier attempt has stored.
    async fn restore_detached_log(&self, layout: &Layout) -> Result<(), Status> {
        let log = ArchivedLog { reader: self.reader, id: self.recording, layout };
        let from = self.restored_events()?;
        if from == layout.events {
            return Ok(());
        }
        for number in log.find_part(|header| header.first_event <= from).await?..layout.log.len() {
            let chunks = log.part(number).await?;
            let mut rest = &chunks[chunks.partition_point(|chunk| chunk.header.first_event < from)..];
            while !rest.is_empty() {
                let page;
                (page, rest) = rest.split_at(chunks_in_page(rest));
                let lengths = page.iter().map(|chunk| chunk.bytes.len() as u32).collect();
                let bulk = Vec::from_iter(page.iter().map(|chunk| &chunk.bytes[..])).concat();
                self.propose(Command::RestorePage { recording: self.recording, lengths }, bulk.into())
                    .await?;
            }
        }
        Ok(())
    }

    /// Returns the number of events at the start of the log whose chunks have rows.
    fn restored_events(&self) -> Result<u64, Status> {
        let mut events = 0;
        let visit = |_: &[u8], page: &[u8]| {
            for chunk in chunks_of(page) {
                if chunk.first_event == events {
                    events = chunk.end_event();
                }
            }
            Ok(())
        };
        self.catalog().visit(Key::span_of(self.home, b'c', &self.recording.0), visit).map_err(internal)?;
        Ok(events)
    }

    /// Attaches the recording if this shard was the last to finish.
    async fn attach_if_complete(&self) -> Result<(), Status> {
        let recording = self.recording;
        self.shards.read_index(self.home).await?;
        // An eviction after this read changes the recording, so `Attach` is refused before any shard drops rows again.
        let indexed =
            self.catalog().get::<IndexRow>(&Key::indexed(self.home, recording)).map_err(internal)?;
        self.shards.read_index_all().await?;
        let (Some(indexed), Some(layout)) = (indexed, self.detached.layout(recording).await?) else {
            return Ok(());
        };
        if !self.has_all_rows(&layout)? {
            return Ok(());
        }
        if self.shard != self.home {
            let attaching = self.peers.shelve_in(self.home, recording, true).await;
            return attaching.map_err(|error| Status::unavailable(error.to_string()));
        }
        let log =
            layout.log.iter().map(|(at, chunks)| (at.object().unwrap_or(0), at.offset, *chunks)).collect();
        self.propose(Command::Attach { recording, changed_at: indexed.changed_at, log }, Bytes::new()).await
    }

    fn has_all_rows(&self, layout: &Layout) -> Result<bool, Status> {
        let catalog = self.catalog();
        let has = |key: Key| Ok::<_, Status>(catalog.raw(&key.0).map_err(internal)?.is_some());
        // A shard with this mark may still drop rows, so check the marks before the rows.
        for shard in 1..=self.shards.count() {
            if has(Key::evicted(shard, self.recording))? {
                return Ok(false);
            }
        }
        for &pack in layout.packs.keys() {
            let shard = block_shard(pack, self.shards.count());
            if !catalog.owns(shard, pack, self.recording).map_err(internal)?
                || !has(Key::archived_pack(shard, pack))?
            {
                return Ok(false);
            }
        }
        let is_evicted = self.detached.archived(self.recording)?.is_none_or(|archived| archived.is_evicted);
        Ok(!is_evicted && self.restored_events()? == layout.events)
    }
}

/// Returns how many of these chunks one command restores. They fit in one page of rows.
fn chunks_in_page(chunks: &[Chunk]) -> usize {
    let mut bytes = 0;
    let fits = |chunk: &&Chunk| {
        bytes += chunk.bytes.len();
        bytes <= CHUNKS_BYTES
    };
    chunks.iter().take(PAGE_CHUNKS).take_while(fits).count().max(1)
}
