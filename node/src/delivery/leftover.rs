//! Uploads the part of a recording that its recorder has left on disk.
//!
//! The part is added to its own recording if the store reopens that. Otherwise it continues a copy of that recording.
//! The copy's id follows from the writer's token, so a retry finds the same copy.

use crate::delivery::destination::is_displacement;
use crate::delivery::end_file::{self, End};
use crate::delivery::import::ImportWriter;
use crate::delivery::outbox::AbandonedOutbox;
use crate::delivery::rewrite::{compact, events_per_read};
use crate::files::blocks::{BlockCache, ListBlocks, blocks_in, put_missing, referenced_blocks};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::query::SymbolFile;
use heddle_proto::trash::TrashMark;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, ChunkHeader, Hash, Manifest, RecordingId, SnapshotPlace, v1};
use heddle_store::{StoreClient, StoreError};
use std::path::{Path, PathBuf};

/// The extensions of the files that a recorder can leave.
const EXTENSIONS: [&str; 3] = ["outbox", "ring", end_file::EXTENSION];
/// The number of blocks that are copied at a time.
const COPY_BATCH_BLOCKS: usize = 256;

/// The data that a stored recording lacks.
pub(crate) struct Leftover {
    path: PathBuf,
    id: RecordingId,
    token: [u8; 16],
    /// The stored part.
    pub(crate) row: v1::RecordingRow,
    /// The chunks that follow the stored part.
    pub(crate) chunks: Vec<Chunk>,
    end: End,
    /// Whether the recorder has crashed, so that QEMU's ring may hold more events.
    pub(crate) has_crashed: bool,
}

impl Leftover {
    /// Compares the outbox at `path` with its recording. Fails with a conflict if it does not continue that recording.
    pub(crate) async fn open(store: &StoreClient, path: &Path, outbox: AbandonedOutbox) -> Result<Leftover> {
        let AbandonedOutbox { recording: id, token, mut chunks } = outbox;
        let end = End::read(&path.with_extension(end_file::EXTENSION))?;
        let row = store.get(id).await?;
        chunks.retain(|chunk| chunk.header.end_event() > row.committed_events);
        let follows = |first: &Chunk| {
            first.header.first_event == row.committed_events
                && [&row.last_chunk, &row.rewritten_from]
                    .iter()
                    .any(|last| last[..] == first.header.previous.0)
        };
        if !chunks.first().is_none_or(follows) {
            return Err(
                StoreError::Conflict("the store lacks the events before those of the outbox".into()).into()
            );
        }
        Ok(Leftover {
            path: path.into(),
            id,
            token,
            row,
            chunks,
            has_crashed: end.is_none(),
            end: end.unwrap_or_default(),
        })
    }

    /// Returns the number of events in both parts.
    pub(crate) fn events(&self) -> u64 {
        self.chunks.last().map_or(self.row.committed_events, |last| last.header.end_event())
    }

    /// Returns whether both parts together lack the end of the guest's run.
    pub(crate) fn is_cut(&self) -> bool {
        self.row.state != RecordingState::Sealed && self.end.events != Some(self.events())
    }

    /// Returns the saved snapshots that the log reaches and the store lacks.
    fn new_snapshots(&self) -> impl Iterator<Item = &SnapshotPlace> {
        let is_stored = |place: &SnapshotPlace| {
            self.row
                .snapshots
                .iter()
                .any(|stored| stored.icount == place.icount && stored.event >= place.event)
        };
        self.end.snapshots.iter().filter(move |place| place.event <= self.events() && !is_stored(place))
    }

    /// Uploads the data, seals the recording and deletes the files. Returns the id of the recording or of its copy.
    #[boxed]
    pub(crate) async fn deliver(
        &self,
        store: &StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        list_blocks: ListBlocks,
    ) -> Result<RecordingId> {
        let final_state = if self.is_cut() { RecordingState::Cut } else { RecordingState::Sealed };
        let mut id = self.id;
        if !self.chunks.is_empty() || self.new_snapshots().next().is_some() || self.row.state != final_state {
            let own = async {
                store.resume(self.id, &self.token).await?;
                let mut writer =
                    ImportWriter::open(store, coordinator, self.id, &self.token, &self.row.manifest).await?;
                writer.continue_after(Hash::from_slice(&self.row.last_chunk)?);
                self.finish(store, writer, self.id, vec![]).await
            };
            id = match own.await {
                Err(error) if is_displacement(&error) => {
                    self.deliver_to_copy(store, coordinator, list_blocks).await?
                }
                delivered => delivered.map(|()| self.id)?,
            };
        }
        for extension in EXTENSIONS {
            let _ = std::fs::remove_file(self.path.with_extension(extension));
        }
        Ok(id)
    }

    async fn deliver_to_copy(
        &self,
        store: &StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        list_blocks: ListBlocks,
    ) -> Result<RecordingId> {
        let id = copy_id(self.id, &self.token);
        let mut manifest = Manifest { id, ..Manifest::decode(&self.row.manifest)? };
        // A name selects the newest recording.
        manifest.created_unix_ms += 1;
        manifest.labels.retain(|key, _| ![TrashMark::LABEL, SymbolFile::LABEL].contains(&key.as_str()));
        let encoded = manifest.encode();
        let snapshots: Vec<SnapshotPlace> =
            self.row.snapshots.iter().map(SnapshotPlace::try_from).collect::<Result<_, _>>()?;
        let list = || {
            let (manifest, places) = (manifest.clone(), snapshots.clone());
            let mut source = BlockCache::new(store.reading(self.id));
            tokio::task::spawn_blocking(move || {
                referenced_blocks(&manifest, &places, list_blocks, &mut source)
            })
        };
        let mut listed = list().await?;
        if listed.is_err() {
            // The listing reports errors only as text, but the caller must recognize an outage.
            store.get(self.id).await?;
            listed = list().await?;
        }
        self.copy_blocks(store, id, &listed?).await?;
        self.copy_blocks(store, id, &blocks_of_replies(&self.chunks)?).await?;

        let mut writer = ImportWriter::open(store, coordinator, id, &self.token, &encoded).await?;
        let mut from = 0;
        while from < self.row.committed_events {
            let to = self.row.committed_events.min(from + events_per_read(&self.row));
            let chunks = store.read(self.id, from, to).await?;
            from = chunks
                .last()
                .with_context(|| format!("the log ends early, at event {from}"))?
                .header
                .end_event();
            self.copy_blocks(store, id, &blocks_of_replies(&chunks)?).await?;
            add_chunks(&mut writer, id, &chunks).await?;
        }
        self.finish(store, writer, id, snapshots).await.map(|()| id)
    }

    async fn copy_blocks(&self, store: &StoreClient, to: RecordingId, hashes: &[Hash]) -> Result<()> {
        let source = &store.reading(self.id);
        let read = |part: Vec<Hash>| async move { anyhow::Ok(source.get_blocks(&part).await?) };
        put_missing(store, to, hashes, COPY_BATCH_BLOCKS, read).await
    }

    /// Adds the data to a recording that has the stored part, except for the rows of `snapshots`.
    async fn finish(
        &self,
        store: &StoreClient,
        mut writer: ImportWriter,
        id: RecordingId,
        mut snapshots: Vec<SnapshotPlace>,
    ) -> Result<()> {
        add_chunks(&mut writer, id, &self.chunks).await?;
        store.put_blocks(id, self.end.blocks.clone()).await?;
        snapshots.extend(self.new_snapshots().cloned());
        let epoch = writer.epoch();
        writer.seal(&snapshots, self.events(), self.is_cut()).await?;
        compact(store, id, epoch).await;
        Ok(())
    }
}

/// Adds chunks of any recording to the hash chain of the recording `id`.
async fn add_chunks(writer: &mut ImportWriter, id: RecordingId, chunks: &[Chunk]) -> Result<()> {
    for chunk in chunks {
        let header = ChunkHeader { recording: id, previous: writer.last(), ..chunk.header.clone() };
        let bytes = [&header.encode()[..], &chunk.bytes[HEADER_BYTES..]].concat();
        writer.add(Chunk::parse(bytes.into())?).await?;
    }
    Ok(())
}

fn blocks_of_replies(chunks: &[Chunk]) -> Result<Vec<Hash>> {
    let mut seen = std::collections::HashSet::new();
    let mut hashes = vec![];
    for chunk in chunks {
        hashes.extend(blocks_in(&chunk.events()?).filter(|hash| seen.insert(*hash)));
    }
    Ok(hashes)
}

fn copy_id(id: RecordingId, token: &[u8; 16]) -> RecordingId {
    let hash = Hash::of(&[id.0, *token].concat());
    RecordingId(std::array::from_fn(|at| hash.0[at]))
}

/// Returns the id of the recording that has received a writer's leftover: `id` itself, or that of its copy.
pub async fn final_id(
    store: &StoreClient,
    id: RecordingId,
    token: &[u8; 16],
) -> Result<RecordingId, StoreError> {
    let copy = copy_id(id, token);
    match store.get(copy).await {
        Err(StoreError::NotFound(_)) => Ok(id),
        found => found.map(|_| copy),
    }
}

/// Returns whether `dir` holds data of the recording `id` that has not reached the store.
pub fn exists(dir: &Path, id: RecordingId) -> bool {
    ["outbox", "outbox.refused"].iter().any(|extension| dir.join(format!("{id}.{extension}")).exists())
}

/// Renames an outbox and the files next to it, so that recovery ignores them from now on. Returns its new path.
pub(crate) fn set_aside(path: &Path) -> PathBuf {
    for extension in EXTENSIONS {
        let _ = std::fs::rename(
            path.with_extension(extension),
            path.with_extension(format!("{extension}.refused")),
        );
    }
    path.with_extension("outbox.refused")
}
