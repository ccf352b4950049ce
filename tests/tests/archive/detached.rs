//! Tests evicted recordings whose entries in the archive have replaced their rows in the catalog.

use heddle_proto::{Chunk, RecordingId};
use heddle_tests::objects::ObjectStore;
use heddle_tests::{Processes, pages, until};
use serde_json::Value;
use std::path::{Path, PathBuf};

struct Site {
    p: Processes,
    objects: ObjectStore,
}

impl Site {
    async fn start() -> Site {
        let objects = ObjectStore::directory();
        let p = Processes::with_environment(1, &[("HEDDLE_TEST_HOT_ROWS".into(), "8".into())]).await;
        p.heddle(&["archive", "set", &objects.url]).await.expect(0);
        let disk = Vec::from_iter(pages(7, 512).into_iter().flat_map(|(_, page)| page));
        std::fs::write(p.cluster.dir().join("disk.img"), disk).unwrap();
        Site { p, objects }
    }

    fn path(&self, name: &str) -> String {
        self.p.cluster.dir().join(name).display().to_string()
    }

    fn folder(&self, name: &str) -> PathBuf {
        Path::new(self.objects.url.trim_start_matches("file:")).join(name)
    }

    async fn run(&self, line: &str) -> String {
        self.p.heddle(&Vec::from_iter(line.split(' '))).await.expect(0).out
    }

    /// Records a guest with a disk of 2 MiB that does not compress.
    async fn record(&self, name: &str) -> RecordingId {
        self.run(&format!(
            "record builtin --name {name} --snapshot-every 50M --drive {}",
            self.path("disk.img")
        ))
        .await;
        RecordingId::from_slice(&self.p.row(name).await.unwrap().recording).unwrap()
    }

    /// Evicts a recording and waits until it has no rows for packs. Returns the number of bytes uploaded.
    async fn evict(&self, id: RecordingId) -> u64 {
        let pushed = self.run(&format!("archive push {id} -o json")).await;
        until("the recording to be detached", async || {
            self.p.client.store.locate(id).await.ok().filter(|found| found.detached && found.packs.is_empty())
        })
        .await;
        serde_json::from_str::<Value>(pushed.lines().next().unwrap()).unwrap()["moved_bytes"]
            .as_u64()
            .unwrap()
    }

    /// Restarts the replicas, which empties their caches of the archive.
    async fn restart(&mut self) {
        for name in ["replica-1", "replica-2", "replica-3"] {
            self.p.cluster.kill(name).await.unwrap();
            self.p.cluster.start_component(name).unwrap();
        }
    }

    async fn log(&self, id: RecordingId, from: u64, to: u64) -> Vec<Chunk> {
        self.p.client.store.read(id, from, to).await.unwrap()
    }
}

fn zero_files(dir: &Path, min_bytes: u64) {
    for file in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let bytes = file.metadata().unwrap().len();
        if bytes >= min_bytes {
            std::fs::write(file.path(), vec![0; bytes as usize]).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn detached_recording_reads_as_before_and_a_pull_restores_its_rows() {
    let mut site = Site::start().await;
    let id = site.record("loom").await;
    let store = site.p.client.store.clone();
    let log = site.log(id, 0, 0).await;
    let middle = log[log.len() / 2].header.first_event + 1;
    let part = site.log(id, middle, middle + 1).await;
    let events = site.run("events loom --from 70M --to 90M").await;
    let pack_count = store.packs(id).await.unwrap().0.len();

    site.evict(id).await;
    site.run("archive sweep --older-than 0s").await;
    site.restart().await;
    assert!(site.log(id, 0, 0).await == log && site.log(id, middle, middle + 1).await == part);
    assert_eq!(site.run("events loom --from 70M --to 90M").await, events);
    assert_eq!(store.packs(id).await.unwrap().0.len(), pack_count);
    site.run("replay loom --spans 3").await;

    site.run("archive pull loom").await;
    let located = store.locate(id).await.unwrap();
    assert_eq!((located.detached, located.packs.len()), (false, pack_count));
    std::fs::remove_dir_all(site.folder("data")).unwrap();
    site.restart().await;
    assert!(site.log(id, 0, 0).await == log);
    site.run(&format!("export loom --to {}", site.path("loom.heddle"))).await;
    site.p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_disk_is_uploaded_once_and_repaired_from_a_later_recording() {
    let mut site = Site::start().await;
    let first = site.record("first").await;
    site.evict(first).await;
    let second = site.record("second").await;
    let added = site.evict(second).await;
    let packs = async |id| site.p.client.store.packs(id).await.unwrap().0;
    let earlier = packs(first).await;
    let mut shared = packs(second).await;
    shared.retain(|pack| earlier.contains(pack));
    let shared: u32 = shared.iter().map(|pack| pack.bytes).sum();
    assert!(shared >= 2 << 20 && added < 2 << 20, "{shared} bytes shared, {added} uploaded");

    site.run("delete recording first").await;
    site.run("archive sweep --older-than 0s").await;
    site.run("archive verify second").await;

    zero_files(&site.folder("data"), 2 << 20);
    let third = site.record("third").await;
    assert!(site.evict(third).await > 2 << 20, "the damaged disk was reused");
    site.restart().await;
    assert!(site.run("archive verify second").await.contains("; repaired "));
    site.run("replay second --spans 2").await;
    site.p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_entry_is_rebuilt_from_its_objects() {
    let mut site = Site::start().await;
    let id = site.record("loom").await;
    site.evict(id).await;
    site.run("archive compact").await;
    std::fs::remove_dir_all(site.folder("recordings")).unwrap();
    site.restart().await;
    assert!(
        site.p.heddle(&["replay", "loom"]).await.expect(1).err.contains("cannot read the archive's entry")
    );
    site.p.heddle(&["archive", "sweep", "--older-than", "0s"]).await;
    assert!(site.run("archive verify loom").await.contains("; repaired "));
    site.run("replay loom --spans 3").await;
    site.p.cluster.stop().await;
}

/// The backup and the replicas together have all data, although neither has all of it.
#[tokio::test(flavor = "multi_thread")]
async fn lost_archive_is_repaired_from_a_backup_that_lacks_a_new_snapshot() {
    let mut site = Site::start().await;
    let id = site.record("loom").await;
    site.evict(id).await;
    site.run(&format!("backup {}", site.path("backup"))).await;
    site.run("index loom --snapshots 7").await;
    for folder in ["recordings", "data"] {
        std::fs::remove_dir_all(site.folder(folder)).unwrap();
    }
    site.restart().await;
    assert!(site.run("archive verify loom").await.contains("; repaired "));
    site.evict(id).await;
    site.run(&format!("export loom --to {}", site.path("loom.heddle"))).await;

    // Now only the archive has the new snapshots.
    for folder in ["recordings", "data"] {
        std::fs::remove_dir_all(site.folder(folder)).unwrap();
    }
    let failure = site.p.heddle(&["archive", "verify", "loom"]).await.expect(1).out;
    assert!(failure.contains("cannot be repaired"), "{failure}");

    // A backup that has lost its data is no reason to delete the recording.
    let data = site.path("backup/data");
    let moved = site.path("moved");
    std::fs::rename(&data, &moved).unwrap();
    let without_advice = site.p.heddle(&["archive", "verify", "loom"]).await.expect(1).out;
    assert!(!without_advice.contains("delete the recording"), "{without_advice}");
    std::fs::rename(&moved, &data).unwrap();

    // The advice leads back to the backup's copy, which is not marked as damaged.
    let (_, advice) = failure.split_once("delete the recording, and run `heddle ").expect(&failure);
    site.run("get recordings -l archive_damage").await;
    site.run("delete recording loom").await;
    site.run(advice.split_once('`').unwrap().0).await;
    site.run("replay loom").await;
    site.p.heddle(&["get", "recordings", "-l", "archive_damage"]).await.expect(4);
    site.p.cluster.stop().await;
}
