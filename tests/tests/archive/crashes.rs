//! Tests that recordings stay intact when components are killed during pushes, compactions, pulls and
//! deletions.

use bytes::Bytes;
use heddle_archive::Bucket;
use heddle_archive::entries;
use heddle_archive::format::object_name;
use heddle_cli::exit::NO_QUORUM;
use heddle_cli::local::wait_ready;
use heddle_proto::{Event, Hash, Manifest, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use heddle_tests::objects::ObjectStore;
use heddle_tests::{Processes, copy, count, run, seed};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};
use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

/// The number of groups of recordings. Each command selects one group by the label `lot`.
const LOTS: usize = 8;
/// The number of pages that are unique to each recording.
const OWN_PAGES: usize = 40;

/// A recording and the contents that it must have.
struct Expected {
    id: RecordingId,
    name: String,
    events: u64,
    pages: Vec<(Hash, Bytes)>,
}

impl Expected {
    async fn assert_intact(&self, store: &StoreClient) {
        let chunks = store.read(self.id, 0, 0).await.unwrap_or_else(|error| panic!("{}: {error}", self.name));
        let events = chunks.last().map_or(0, |last| last.header.end_event());
        assert_eq!(events, self.events, "{}", self.name);
        let hashes: Vec<Hash> = self.pages.iter().map(|(hash, _)| *hash).collect();
        let found = store.reading(self.id).get_blocks(&hashes).await;
        let found = found.unwrap_or_else(|error| panic!("pages of {}: {error}", self.name));
        assert!(found.iter().zip(&self.pages).all(|(found, (_, page))| found == page), "{}", self.name);
    }
}

/// Stores `count` copies of a recording. They share its files and snapshots, and each has some unique pages.
async fn recordings(p: &Processes, count: usize, random: &mut StdRng) -> Vec<Expected> {
    p.heddle(&["record", "builtin", "--name", "loom", "--snapshot-every", "50M"]).await.expect(0);
    let row = p.row("loom").await.unwrap();
    let id = RecordingId::from_slice(&row.recording).unwrap();
    let events: Vec<Event> = p
        .client
        .store
        .read(id, 0, 0)
        .await
        .unwrap()
        .iter()
        .flat_map(|chunk| chunk.events().unwrap())
        .collect();
    let mut all = vec![];
    for number in 0..count {
        let mut manifest = Manifest::decode(&row.manifest).unwrap();
        manifest.labels.insert("lot".into(), (number % LOTS).to_string());
        let row = v1::RecordingRow { manifest: manifest.encode().into(), ..row.clone() };
        let name = format!("copy-{number}");
        let id = copy(&p.client.store, &row, &name, &events, |event| event).await;
        let page = |_| {
            let mut bytes = vec![0; 4096];
            random.fill_bytes(&mut bytes[..1024]);
            (Hash::of(&bytes), Bytes::from(bytes))
        };
        let pages: Vec<(Hash, Bytes)> = (0..OWN_PAGES).map(page).collect();
        p.client.store.put_blocks(id, pages.clone()).await.unwrap();
        all.push(Expected { id, name, events: events.len() as u64, pages });
    }
    all
}

/// Returns the data objects in the archive, the objects that its entries refer to, and the number of archived
/// recordings.
async fn stored_and_referenced(bucket: &Bucket) -> (BTreeSet<String>, BTreeSet<String>, usize) {
    let mut referenced = BTreeSet::new();
    let mut entries = HashSet::new();
    for name in entries::all(bucket).await.unwrap() {
        let entry = entries::read_one(bucket, &name).await.unwrap();
        entries.insert(name.recording);
        referenced.extend(entry.packs.into_iter().map(|part| part.object));
        referenced.extend(entry.log.into_iter().map(|part| part.object));
    }
    let stored = [bucket.list("data").await.unwrap(), bucket.list("dense").await.unwrap()].concat();
    let stored = stored.iter().map(|object| object_name(object.name.object().unwrap())).collect();
    (stored, referenced, entries.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn recordings_stay_intact_when_components_are_killed() {
    let mut random = StdRng::seed_from_u64(seed());
    let objects = ObjectStore::directory();
    let mut p = Processes::with_environment(2, &[]).await;
    p.client.store = p.client.store.with_retry_timeout(Duration::from_secs(60));
    let mut kept = recordings(&p, count(24, 200) as usize, &mut random).await;
    p.heddle(&["archive", "set", &objects.url]).await.expect(0);

    let components = ["replica-1", "replica-2", "replica-3", "node-1", "node-2", "coordinator"];
    for round in 0..count(10, 60) {
        let lot = format!("lot={}", random.random_range(0..LOTS));
        let step = ["push", "push", "pull"][random.random_range(0..3)];
        let mut command = p.command();
        command.args(["archive", step, "-l", &lot]);
        let transfer = tokio::task::spawn_blocking(move || run(&mut command, b""));
        // Run a compaction, or a sweep without a grace period, at the same time.
        let mut command = p.command();
        command
            .arg("archive")
            .args([&["compact"][..], &["sweep", "--older-than", "0s"]][random.random_range(0..2)]);
        let cleanup = tokio::task::spawn_blocking(move || run(&mut command, b""));
        tokio::time::sleep(Duration::from_millis(random.random_range(0..900))).await;
        let component = components[random.random_range(0..components.len())];
        println!("round {round}: {step} {lot}, kill -9 {component}");
        p.cluster.kill(component).await.unwrap();
        if random.random_bool(0.3) {
            let gone = kept.swap_remove(random.random_range(0..kept.len()));
            match p.client.store.delete(gone.id).await {
                Ok(()) | Err(StoreError::NotFound(_)) => {}
                Err(error) => panic!("delete {}: {error}", gone.name),
            }
        }
        for _ in 0..3 {
            kept[random.random_range(0..kept.len())].assert_intact(&p.client.store).await;
        }
        p.cluster.start_component(component).unwrap();
        // Either command may fail, because components are being killed. A later round completes the
        // unfinished work.
        transfer.await.unwrap();
        cleanup.await.unwrap();
    }

    p.cluster.kill("coordinator").await.unwrap();
    let refused = p.heddle(&["archive", "push", "-l", "lot"]).await.expect(NO_QUORUM.into());
    assert!(refused.err.contains("the coordinator does not answer"), "{}", refused.err);
    p.cluster.start_component("coordinator").unwrap();
    wait_ready(&p.cluster.file(), 2, Duration::from_secs(60)).await.unwrap();

    p.heddle(&["archive", "push", "-l", "lot"]).await.expect(0);
    // If a recording is deleted after its upload was interrupted, no archive entry refers to the objects that
    // were already uploaded.
    p.heddle(&["archive", "sweep", "--older-than", "0s", "--remove-unreferenced"]).await.expect(0);
    p.heddle(&["archive", "verify", "-l", "lot"]).await.expect(0);
    for recording in &kept {
        recording.assert_intact(&p.client.store).await;
    }
    let (stored, referenced, entries) = stored_and_referenced(&Bucket::open(&objects.url).unwrap()).await;
    assert_eq!((stored, entries), (referenced, kept.len()));
    p.cluster.stop().await;
}
