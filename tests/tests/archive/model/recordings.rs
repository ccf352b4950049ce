//! Small synthetic recordings, and checks that a copy of such a recording is intact.

use bytes::Bytes;
use heddle_archive::format::{Entry, PackPart, object_name};
use heddle_archive::objects::{Objects, PartialReader};
use heddle_archive::{Bucket, entries};
use heddle_proto::{Body, Chunk, Event, Hash, Pack, RecordingId, Role};
use heddle_store::StoreClient;
use heddle_tests::{append, chunks, pages};
use serde_json::json;
use std::collections::HashSet;

/// The number of pages in each pack.
const PAGES: usize = 8;

#[derive(Clone)]
pub struct Recording {
    pub id: RecordingId,
    pub name: String,
    guest: u64,
    events: Vec<Event>,
    pages: Vec<(Hash, Bytes)>,
}

fn text(error: impl std::fmt::Display) -> String {
    format!("{error:#}")
}

impl Recording {
    /// Stores a recording with two packs of pages. All recordings of the same guest share the first pack. The
    /// second is similar but unique to this recording.
    pub async fn record(store: &StoreClient, number: u8, guest: u64) -> Recording {
        let id = RecordingId([number; 16]);
        let name = format!("r{number}");
        let event = |at: u64| Event {
            icount: at,
            role: Role::Vcpu,
            body: Body::Check { value: at, output: number.into() },
        };
        let mut recording =
            Recording { id, name, guest, events: (0..40).map(event).collect(), pages: vec![] };
        let machine =
            json!({ "memory_bytes": 1 << 24, "shift": 3, "sleep": "on", "append": "", "drives": [] });
        let positions =
            json!({ "check_every": 1000, "digest_every": 10000, "snapshot_every": 0, "snapshots_at": [] });
        let manifest = json!({
            "version": 7, "id": id, "name": recording.name, "labels": {}, "created_unix_ms": 1, "build": "builtin-0.4.0",
            "emulator": { "builtin": { "machine": machine, "positions": positions } },
        });
        let epoch = store.open(id, b"model", manifest.to_string().as_bytes(), false).await.unwrap().epoch;
        recording.add_pack(store, pages(guest, PAGES)).await;
        recording.add_similar_pack(store).await;
        let chunks = chunks(id, &recording.events, 15);
        append(store, epoch, &chunks).await.unwrap();
        store
            .seal(id, epoch, recording.events.len() as u64, chunks.last().unwrap().id(), false)
            .await
            .unwrap();
        recording
    }

    /// Adds the guest's pages with two bytes changed, as a new snapshot would.
    pub async fn add_similar_pack(&mut self, store: &StoreClient) {
        let change = |(_, page): (Hash, Bytes)| {
            let page = Bytes::from([&[self.id.0[0], self.pages.len() as u8], &page[2..]].concat());
            (Hash::of(&page), page)
        };
        let similar = pages(self.guest, PAGES).into_iter().map(change).collect();
        self.add_pack(store, similar).await;
    }

    async fn add_pack(&mut self, store: &StoreClient, pages: Vec<(Hash, Bytes)>) {
        // Identical pages give an identical pack, which the store keeps once.
        store.put_blocks(self.id, pages.clone()).await.unwrap();
        self.pages.extend(pages);
    }

    fn check_events(&self, chunks: &[Chunk]) -> Result<(), String> {
        let events: Vec<Event> = chunks.iter().flat_map(|chunk| chunk.events().unwrap()).collect();
        (events == self.events).then_some(()).ok_or_else(|| "its events differ".into())
    }

    /// Reads the recording from a cluster.
    pub async fn read_from_store(&self, store: &StoreClient) -> Result<(), String> {
        self.check_events(&store.read(self.id, 0, 0).await.map_err(text)?)?;
        let (hashes, expected): (Vec<Hash>, Vec<Bytes>) = self.pages.iter().cloned().unzip();
        let found = store.reading(self.id).get_blocks(&hashes).await.map_err(text)?;
        (found == expected).then_some(()).ok_or_else(|| "its pages differ".into())
    }

    /// Reads the recording from an archive or a backup, as a restore would. Returns its newest entry.
    pub async fn read_from_bucket(&self, bucket: &Bucket, objects: &Objects) -> Result<Entry, String> {
        let names = entries::newest(bucket).await.map_err(text)?;
        let name = names.iter().find(|name| name.recording == self.id).ok_or("it has no entry")?;
        let entry = entries::read_one(bucket, name).await.map_err(text)?;
        let mut log = objects.log(&entry);
        let mut chunks = vec![];
        let mut blocks = HashSet::new();
        while let Some(more) = log.next().await.map_err(text)? {
            chunks.extend(more);
        }
        self.check_events(&chunks)?;
        for part in &entry.packs {
            let pack = Pack::parse(objects.pack(part).await.map_err(text)?).unwrap();
            blocks.extend(pack.blocks().map(|(hash, _)| hash));
        }
        let has_pages = self.pages.iter().all(|(hash, _)| blocks.contains(hash));
        has_pages.then_some(()).ok_or("pages are missing")?;
        read_as_a_node(bucket, &entry, &chunks, &blocks).await;
        Ok(entry)
    }

    /// Returns whether the archive has every pack that the cluster expects there. Reading through the cluster
    /// would not prove this, because the replicas may have cached a lost pack.
    pub async fn has_packs_in(&self, store: &StoreClient, objects: &Objects) -> bool {
        for pack in store.packs(self.id).await.unwrap().0.into_iter().filter(|pack| pack.shelved) {
            let name = Hash::from_slice(&pack.pack).unwrap();
            let part =
                PackPart { pack: name, object: object_name(pack.object), from: pack.from, bytes: pack.bytes };
            if objects.pack(&part).await.is_err() {
                return false;
            }
        }
        true
    }
}

/// Checks that a node finds the chunks and the blocks that a restore has found.
async fn read_as_a_node(bucket: &Bucket, entry: &Entry, chunks: &[Chunk], blocks: &HashSet<Hash>) {
    let reader = PartialReader::new(bucket.clone());
    for (at, chunk) in chunks.iter().enumerate() {
        let found = reader.log(entry, chunk.header.end_event() - 1..entry.events).await.unwrap();
        assert!(found == chunks[at..], "a node reads other chunks from chunk {at} on");
    }
    let mut listed = HashSet::new();
    for part in &entry.packs {
        listed.extend(reader.directory(part).await.unwrap().blocks().into_iter().map(|(hash, _)| hash));
    }
    assert!(listed == *blocks, "a node finds other blocks");
}
