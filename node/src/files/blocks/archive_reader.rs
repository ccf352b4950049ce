//! Reads evicted recordings from the archive, so that their data does not pass through a replica.
//!
//! A node need not have access to the archive. If it has none, the reader leaves all reads to the replicas for a while.

use super::DiskCache;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use heddle_archive::format::{Entry, PackPart};
use heddle_archive::history::read_entry_or_newer;
use heddle_archive::objects::{Directory, PartialReader, is_inaccessible};
use heddle_archive::{Archive, Catalog};
use heddle_link::boxed;
use heddle_proto::compress::decompress;
use heddle_proto::pack::Place;
use heddle_proto::{Chunk, Hash, RecordingId, v1};
use heddle_store::wire::BLOCK_BYTES_MAX;
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, OnceCell};

/// The time allowed for reading an entry. Without credentials, a client can search for some for minutes.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the pause after a failure. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The limits for the entries and lists of blocks that stay in memory when no task uses them.
const IDLE_RECORDINGS_MAX: usize = 32;
const IDLE_BLOCKS_MAX: usize = 1 << 20;
/// The numbers of directories and of packs that one read fetches at once.
const DIRECTORIES_IN_FLIGHT: usize = 32;
const PACKS_IN_FLIGHT: usize = 8;

/// A task's reference to an evicted recording.
#[derive(Clone)]
pub(super) struct Evicted {
    key: EntryKey,
    /// Keeps the recording's list of blocks in memory while the task runs.
    pin: Arc<Mutex<Option<Slot>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct EntryKey {
    id: RecordingId,
    generation: u64,
    unix_ms: u64,
}

type Slot = Arc<OnceCell<Arc<Recording>>>;

impl Evicted {
    pub(super) fn new(id: RecordingId, row: &v1::ArchivedRow) -> Evicted {
        Evicted {
            key: EntryKey { id, generation: row.generation, unix_ms: row.unix_ms },
            pin: Arc::default(),
        }
    }
}

/// A node's access to the archive.
pub(super) struct ArchiveReader {
    catalog: Catalog,
    disk: Option<DiskCache>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// A failure discards the connection, because the archive may have moved.
    connection: Arc<OnceCell<Connection>>,
    /// Ends the running reads at a failure. They would otherwise repeat a shared request, one after the other.
    failure: Arc<Notify>,
    paused_until: Option<Instant>,
    /// The length of the last pause, or zero if the last read succeeded.
    pause: Duration,
}

struct Connection {
    archive: Archive,
    reader: Arc<PartialReader>,
    recordings: Mutex<LruCache<EntryKey, Slot>>,
}

struct Recording {
    reader: Arc<PartialReader>,
    entry: Entry,
    /// For each block, the index of its pack in the entry, and its place in that pack.
    blocks: OnceCell<HashMap<Hash, (usize, Place)>>,
}

impl ArchiveReader {
    pub(super) fn new(catalog: Catalog, disk: Option<DiskCache>) -> ArchiveReader {
        ArchiveReader { catalog, disk, state: Mutex::default() }
    }

    /// Returns each of the `wanted` blocks that the recording's entry has, or `None` if the archive cannot be read.
    pub(super) async fn blocks(&self, evicted: &Evicted, wanted: &[Hash]) -> Option<Vec<Option<Bytes>>> {
        self.attempt(evicted, |recording| async move { recording.blocks(wanted, self.disk.as_ref()).await })
            .await
    }

    /// Returns the chunks that contain `events`, if the archive has the log that ends with `last_chunk`.
    pub(super) async fn log(
        &self,
        evicted: &Evicted,
        last_chunk: Hash,
        events: Range<u64>,
    ) -> Option<Vec<Chunk>> {
        let read = |recording: Arc<Recording>| async move {
            match recording.entry.last_chunk == last_chunk {
                true => recording.reader.log(&recording.entry, events).await.map(Some),
                false => Ok(None),
            }
        };
        self.attempt(evicted, read).await?
    }

    async fn attempt<T, R>(&self, evicted: &Evicted, read: impl FnOnce(Arc<Recording>) -> R) -> Option<T>
    where
        R: Future<Output = Result<T>>,
    {
        let (connection, failure) = {
            let state = self.state.lock();
            let is_allowed = state.paused_until.is_none_or(|until| until <= Instant::now());
            is_allowed.then(|| (state.connection.clone(), state.failure.clone().notified_owned()))?
        };
        let reading = async {
            let opened = tokio::time::timeout(ENTRY_TIMEOUT, self.open(&connection, evicted)).await;
            match read(opened.context("the archive does not answer")??).await {
                Err(error) if is_inaccessible(&error) => Err(error),
                // Damage concerns only this read, and the replicas will report it.
                result => Ok(result.ok()),
            }
        };
        let result = tokio::select! {
            result = reading => result,
            () = failure => return None,
        };
        let mut state = self.state.lock();
        if Arc::ptr_eq(&state.connection, &connection) {
            match &result {
                Ok(_) => state.pause = Duration::ZERO,
                Err(error) => state.fail(evicted.key.id, error),
            }
        }
        result.ok()?
    }

    #[boxed]
    async fn open(&self, connection: &OnceCell<Connection>, evicted: &Evicted) -> Result<Arc<Recording>> {
        let connection = connection.get_or_try_init(|| self.connect()).await?;
        let slot = connection.slot(evicted.key);
        *evicted.pin.lock() = Some(slot.clone());
        let read = || async {
            let EntryKey { id, generation, unix_ms } = evicted.key;
            let entry = read_entry_or_newer(&connection.archive, id, generation, unix_ms).await?;
            anyhow::Ok(Arc::new(Recording {
                reader: connection.reader.clone(),
                entry,
                blocks: OnceCell::new(),
            }))
        };
        slot.get_or_try_init(read).await.cloned()
    }

    async fn connect(&self) -> Result<Connection> {
        let mut archive = self.catalog.archive().await?;
        // The rate limit is for archiving. These reads serve replays that a user is waiting for.
        archive.bucket = archive.bucket.with_rate_limit(None);
        let reader = Arc::new(PartialReader::new(archive.bucket.clone()));
        Ok(Connection { archive, reader, recordings: Mutex::new(LruCache::unbounded()) })
    }
}

impl Connection {
    /// Returns the place for a recording. Before it adds one, it drops the idle recordings that exceed the limits.
    fn slot(&self, key: EntryKey) -> Slot {
        let mut recordings = self.recordings.lock();
        if !recordings.contains(&key) {
            let mut blocks = 0;
            let mut surplus = vec![];
            for (count, (key, slot)) in
                recordings.iter().filter(|(_, slot)| Arc::strong_count(slot) == 1).enumerate()
            {
                blocks += slot.get().and_then(|recording| recording.blocks.get()).map_or(0, HashMap::len);
                if count >= IDLE_RECORDINGS_MAX || blocks > IDLE_BLOCKS_MAX {
                    surplus.push(*key);
                }
            }
            surplus.iter().for_each(|key| drop(recordings.pop(key)));
        }
        recordings.get_or_insert(key, Arc::default).clone()
    }
}

impl State {
    fn fail(&mut self, id: RecordingId, error: &anyhow::Error) {
        if self.pause.is_zero() {
            tracing::warn!(recording = %id, "cannot read the archive; reading through the replicas: {error:#}");
        }
        let pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        self.failure.notify_waiters();
        *self = State { paused_until: Some(Instant::now() + pause), pause, ..State::default() };
    }
}

impl Recording {
    #[boxed]
    async fn blocks(&self, wanted: &[Hash], disk: Option<&DiskCache>) -> Result<Vec<Option<Bytes>>> {
        let places = self.blocks.get_or_try_init(|| self.list_blocks(disk)).await?;
        let mut by_pack: BTreeMap<usize, Vec<(usize, Place)>> = BTreeMap::new();
        for (at, hash) in wanted.iter().enumerate() {
            if let Some((pack, place)) = places.get(hash) {
                by_pack.entry(*pack).or_default().push((at, *place));
            }
        }
        let mut found = vec![None; wanted.len()];
        let reads = by_pack.into_iter().map(|(pack, blocks)| async move {
            anyhow::Ok((self.reader.pack(&self.entry.packs[pack]).await?, blocks))
        });
        let mut packs = stream::iter(Vec::from_iter(reads)).buffer_unordered(PACKS_IN_FLIGHT);
        while let Some((pack, blocks)) = packs.try_next().await? {
            for (at, place) in blocks {
                found[at] = Some(unpack(&pack, place, wanted[at])?);
            }
        }
        Ok(found)
    }

    /// Reads the directories of all packs. They are cached on disk, because many recordings share those of a disk image.
    async fn list_blocks(&self, disk: Option<&DiskCache>) -> Result<HashMap<Hash, (usize, Place)>> {
        let packs = &self.entry.packs;
        let key = |part: &PackPart| Hash::of(&[b"directory", &part.pack.0[..]].concat());
        let cached = match disk {
            Some(disk) => disk.get(packs.iter().map(key).collect()).await,
            None => vec![None; packs.len()],
        };
        let reads = packs.iter().zip(cached).map(|(part, cached)| async move {
            if let Some(directory) = cached.and_then(Directory::parse) {
                return anyhow::Ok(directory);
            }
            let directory = self.reader.directory(part).await?;
            if let Some(disk) = disk {
                disk.put(vec![(key(part), directory.bytes())]).await;
            }
            Ok(directory)
        });
        let mut directories = stream::iter(Vec::from_iter(reads)).buffered(DIRECTORIES_IN_FLIGHT).enumerate();
        let mut blocks = HashMap::new();
        while let Some((pack, directory)) = directories.next().await {
            let directory = match directory {
                // The replicas report the damage if a replay needs one of the pack's blocks.
                Err(error) if !is_inaccessible(&error) => continue,
                directory => directory?,
            };
            blocks.extend(directory.blocks().into_iter().map(|(hash, place)| (hash, (pack, place))));
        }
        Ok(blocks)
    }
}

/// Decompresses the block at `place`, and verifies its hash.
fn unpack(pack: &[u8], place: Place, hash: Hash) -> Result<Bytes> {
    let stored = pack.get(place.from as usize..).and_then(|rest| rest.get(..place.bytes as usize));
    let block = stored.and_then(|stored| decompress(stored, BLOCK_BYTES_MAX));
    let block = block.with_context(|| format!("cannot decompress block {hash}"))?;
    ensure!(Hash::of(&block) == hash, "block {hash} does not match its hash");
    Ok(block.into())
}
