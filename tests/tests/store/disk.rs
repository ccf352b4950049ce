//! Tests full and failing disks: no acknowledged data is lost, the unaffected replicas continue, and the
//! store recovers when the disk does.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_link::backoff::Backoff;
use heddle_proto::wire::RecordingState;
use heddle_proto::{AsyncEvent, Body, Chunk, ChunkBuilder, Event, RecordingId, Role, v1};
use heddle_store::{StoreClient, StoreError};
use heddle_tests::device::{Device, may_mount};
use heddle_tests::stores::{Store, free_port};
use heddle_tests::{
    Child, Embedded, append_once, count, is_full, leave_out, new_id, page, program, root, run,
    three_replicas, until,
};
use rand::Rng;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use tonic::{Code, Status};

/// The size of a small device. A ballast file initially takes part of it. The remainder holds a replica's
/// preallocated segments, and fills up within seconds.
const DEVICE_BYTES: u64 = 640 << 20;
const BALLAST_BYTES: u64 = 384 << 20;
const FREE_BYTES: u64 = DEVICE_BYTES - BALLAST_BYTES;
const CHUNK_BYTES: usize = 512 << 10;
const TOKEN: &[u8] = b"disk";
const MANIFEST: &[u8] = b"{}";

#[tokio::test(flavor = "multi_thread")]
async fn replica_with_full_disk_catches_up_after_space_is_freed() {
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let home = home(&dir);
    let device = small_device(&dir, &home, 2);
    let mut cluster = LocalCluster::start(three_replicas(&home)).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    let mut recording = Recording::open(&store).await;
    // Append more data than fits on replica 2. Stop early if replica 2 is the leader and refuses an append.
    let enough = FREE_BYTES + (32 << 20);
    while recording.bytes() < enough && recording.append(&store).await.is_ok() {}
    eprintln!("{} MiB appended, {} MiB free", recording.bytes() >> 20, device.free_bytes() >> 20);
    if recording.bytes() < enough {
        // No other replica may report a full disk.
        assert!(store.replicas().await.iter().all(|row| !row.full || row.id == 2));
    }
    recording.check(&store).await;
    assert_all_running(&mut cluster);
    device.release();
    until("the store to accept appends", async || recording.append(&store).await.ok()).await;
    recording.check_everywhere(&store).await;
    assert_all_running(&mut cluster);
    cluster.stop().await;
}

/// The replica has room for its outdated data and for the new data of one shard, but not for that of all shards.
#[tokio::test(flavor = "multi_thread")]
async fn returning_replica_replaces_its_data_one_shard_at_a_time() {
    const TOTAL_BYTES: u64 = 768 << 20;
    if !is_full() {
        return leave_out("HEDDLE_FULL is not set");
    }
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let home = home(&dir);
    let device = Device::new(dir.path(), "replica-2", 1408 << 20);
    std::fs::create_dir(device.path().join("data")).unwrap();
    std::os::unix::fs::symlink(device.path().join("data"), home.join("replica-2")).unwrap();
    let mut cluster = LocalCluster::start(LocalConfig { shards: 4, ..three_replicas(&home) }).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    let fill = async || {
        let mut recordings = vec![];
        for _ in 0..64 {
            let mut recording = Recording::open(&store).await;
            while recording.bytes() < TOTAL_BYTES / 64 {
                recording.append(&store).await.unwrap();
            }
            recordings.push(recording);
        }
        recordings
    };
    let outdated = fill().await;
    cluster.kill("replica-2").await.unwrap();
    let current = fill().await;
    for Recording { id, epoch, acked, .. } in outdated {
        store.seal(id, epoch, acked.len() as u64, acked.last().unwrap().id(), false).await.unwrap();
        store.delete(id).await.unwrap();
    }
    until("the leaders to truncate their logs", async || {
        store.replicas().await.iter().all(|row| row.journal_bytes < TOTAL_BYTES / 2 * 3).then_some(())
    })
    .await;
    assert!(device.free_bytes() < TOTAL_BYTES);

    cluster.start_component("replica-2").unwrap();
    // The leaders make one offer a minute to a replica that lacks space.
    let mut backoff =
        Backoff::new(Duration::from_secs(1), Duration::from_secs(1)).with_timeout(Duration::from_secs(480));
    let alone = StoreClient::new(vec![cluster.file().replicas[1].clone()]);
    loop {
        let rows = store.replicas().await;
        let applied = |replica: usize| Vec::from_iter(rows[replica].shards.iter().map(|shard| shard.applied));
        if !rows[1].full && !applied(1).is_empty() && applied(0) == applied(1) {
            break;
        }
        assert!(backoff.wait().await, "replica 2 has not caught up: {rows:?}");
    }
    for recording in &current {
        recording.check(&alone).await;
    }
    assert_all_running(&mut cluster);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_store_refuses_appends_until_space_is_freed() {
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let home = home(&dir);
    let devices = [1, 2, 3].map(|replica| small_device(&dir, &home, replica));
    let mut cluster = LocalCluster::start(LocalConfig { nodes: 1, ..three_replicas(&home) }).await.unwrap();
    let heddle = |line: &str| {
        let mut command = Command::new(program());
        command.arg("--cluster").arg(&home).args(line.split(' '));
        command
    };
    let [warp, weft] = [(); 2].map(|()| {
        let log = run(&mut heddle("record builtin --until round -o json"), b"").expect(0).json();
        log["id"].as_str().unwrap().to_string()
    });
    let store = StoreClient::new(cluster.file().replicas);
    let mut recording = Recording::open(&store).await;
    let refused = loop {
        assert!(recording.bytes() < FREE_BYTES, "the store acknowledged more data than fits on its disks");
        if let Err(status) = recording.append(&store).await {
            break status;
        }
    };
    eprintln!("{} MiB appended, then: {}", recording.bytes() >> 20, refused.message());
    let mut replay = Child::spawn(&mut heddle(&format!("replay {warp} --timeout 120")));
    // Repeated refused appends must leave no data behind.
    for _ in 0..count(20, 500) {
        let _ = recording.append(&store).await;
    }
    recording.check(&store).await;
    // Deleting a recording works on a full store, even while a job is waiting.
    run(&mut heddle(&format!("delete recording {weft}")), b"").expect(0);
    assert_eq!(store.list().await.unwrap().len(), 2);
    assert_all_running(&mut cluster);
    devices.iter().for_each(Device::release);
    assert!(replay.wait().success());
    until("the store to accept appends", async || recording.append(&store).await.ok()).await;
    for _ in 0..20 {
        recording.append(&store).await.unwrap();
    }
    recording.check_everywhere(&store).await;
    assert_all_running(&mut cluster);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn archiving_frees_a_full_disk() {
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let home = home(&dir);
    let device = small_device(&dir, &home, 1);
    let config = LocalConfig { replicas: 1, nodes: 1, ..three_replicas(&home) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let heddle =
        |line: &str| run(Command::new(program()).arg("--cluster").arg(&home).args(line.split(' ')), b"");
    let drive = dir.path().join("drive");
    let mut random = vec![0; 64 << 20];
    rand::rng().fill_bytes(&mut random);
    std::fs::write(&drive, random).unwrap();
    heddle(&format!("archive set file:{}", dir.path().join("archive").display())).expect(0);
    // The first three segments fit, and the fourth does not.
    device.release();
    device.fill(device.free_bytes() - (200 << 20));
    heddle(&format!("record builtin --name first --until round --drive {}", drive.display())).expect(0);
    let store = StoreClient::new(cluster.file().replicas);
    let mut filler = Recording::open(&store).await;
    while filler.append(&store).await.is_ok() {}
    heddle("archive push first").expect(0);
    until("the store to accept appends", async || filler.append(&store).await.ok()).await;
    filler.check(&store).await;
    heddle("replay first").expect(0);
    assert_all_running(&mut cluster);
    cluster.stop().await;
}

/// The disk has no space for the replica's catalog or for the coordinator's heartbeats.
#[tokio::test(flavor = "multi_thread")]
async fn replica_and_coordinator_start_on_a_full_disk_and_can_delete() {
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let port = free_port();
    let listen = format!("127.0.0.1:{}", free_port());
    let device = Device::new(dir.path(), "small", FREE_BYTES);
    let address = format!("http://127.0.0.1:{port}");
    let url = format!("http://{listen}");
    let start = async || {
        let replica = Store::start(&device.path().join("replica"), 1, &[port], &[], &[]);
        let mut command = Command::new(program());
        command.args(["serve", "coordinator", "--standby", "--listen", &listen, "--replica", &address]);
        let coordinator = Child::spawn(command.args(["--lease-ms", "800"]));
        until("the coordinator to become leader", async || {
            (page(&format!("{url}/readyz"), None).await.0 == 200).then_some(())
        })
        .await;
        (replica, coordinator)
    };
    let heddle =
        |line: &str| run(Embedded::default().command().args(["--cluster", &url]).args(line.split(' ')), b"");
    let (mut replica, coordinator) = start().await;
    let old = heddle("record builtin --until round -o json").expect(0).json();
    drop(coordinator);
    let store = StoreClient::new(vec![address.clone()]);
    let mut recording = Recording::open(&store).await;
    while recording.append(&store).await.is_ok() {}
    let epoch = store.meta_acquire("test").await.unwrap();
    // Fill the disk's reserved space with another file, so that the replica cannot create a new journal
    // segment. Then write rows until the current segment is full.
    device.fill(device.free_bytes() - (24 << 20));
    for bytes in [60 << 10, 1] {
        let row = v1::MetaRow { key: "ballast".into(), value: vec![7; bytes].into() };
        while store.meta_write(epoch, vec![row.clone()], vec![]).await.is_ok() {}
    }
    assert!(replica.stop().await.success());
    device.release();
    device.fill(device.free_bytes() - (1 << 20));
    let (mut replica, _coordinator) = start().await;
    // On a full store, the coordinator cannot record that it is the leader. Another coordinator may therefore
    // be receiving the recorder's heartbeats, so this one must not truncate the recording when it receives
    // none.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(store.get(recording.id).await.unwrap().state, RecordingState::Recording);
    recording.check(&store).await;
    heddle(&format!("delete recording {}", old["id"].as_str().unwrap())).expect(0);
    assert_eq!(store.list().await.unwrap().len(), 1);
    assert!(replica.stop().await.success());
    assert!(replica.stderr().contains("no disk space for the catalog"));
}

/// On btrfs, overwriting a file needs new space unless the file disables copy-on-write.
#[tokio::test(flavor = "multi_thread")]
async fn preallocated_segment_stays_writable_on_full_btrfs() {
    heddle_tests::only_if_full!();
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let device = Device::btrfs(dir.path(), "btrfs", 2 * DEVICE_BYTES);
    let port = free_port();
    let mut replica = Store::start(&device.path().join("replica"), 1, &[port], &[], &[]);
    let store = StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
    let mut first = Recording::open(&store).await;
    let mut recording = Recording::open(&store).await;
    first.append(&store).await.unwrap();
    // Another file takes all the remaining space.
    let mut ballast = std::fs::File::create(device.path().join("ballast")).unwrap();
    let mut random = vec![0; 1 << 20];
    rand::rng().fill_bytes(&mut random);
    for piece in [&random[..], &random[..4096]] {
        while std::io::Write::write_all(&mut ballast, piece).and_then(|()| ballast.sync_data()).is_ok() {}
    }
    // The catalog has no preallocated space, so the replica must move it to memory, even this soon after
    // starting.
    let epoch = store.meta_acquire("test").await.unwrap();
    let mut key = 0;
    until("the catalog to run out of space", async || {
        key += 1;
        let row = v1::MetaRow { key: format!("{key:0100}"), value: vec![7].into() };
        let _may_be_refused = store.meta_write(epoch, vec![row], vec![]).await;
        assert!(replica.child.try_wait().is_none(), "{}", replica.stderr());
        has_reexecuted(&replica)
    })
    .await;
    let refused = loop {
        if let Err(status) = recording.append(&store).await {
            break status;
        }
    };
    eprintln!("{} MiB appended, then: {}", recording.bytes() >> 20, refused.message());
    // Deletions still work, and the replica keeps running.
    let last = first.acked[0].id();
    store.seal(first.id, first.epoch, 1, last, false).await.unwrap();
    store.delete(first.id).await.unwrap();
    recording.check(&store).await;
    drop(ballast);
    device.release();
    until("the store to accept appends", async || recording.append(&store).await.ok()).await;
    recording.check(&store).await;
    assert!(replica.stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_write_or_sync_stops_only_that_replica() {
    let dir = TempDir::new().unwrap();
    let home = home(&dir);
    let library = faulty_disk(dir.path());
    let trigger = |name: &str| home.join(format!("{name}.fails"));
    let mut config = three_replicas(&home);
    for replica in 1..=3 {
        let name = format!("replica-{replica}");
        let variables = [
            ("LD_PRELOAD", library.clone()),
            ("FAULTY_DISK_DIR", home.join(&name)),
            ("FAULTY_DISK_TRIGGER", trigger(&name)),
        ];
        let variables = variables.map(|(key, path)| (key.to_string(), path.to_str().unwrap().to_string()));
        config.environment.insert(name, variables.to_vec());
    }
    let mut cluster = LocalCluster::start(config).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    let mut recording = Recording::open(&store).await;
    for (operation, leads) in [("sync", false), ("sync", true), ("write", false), ("write", true)] {
        recording.append(&store).await.unwrap();
        let victim = until("a replica of that role", async || {
            let replicas = store.replicas().await;
            let role = if leads { "leader" } else { "follower" };
            replicas.iter().find(|row| row.role == role).map(|row| format!("replica-{}", row.id))
        })
        .await;
        std::fs::write(trigger(&victim), operation).unwrap();
        let (ended, why) = until("the replica to stop", async || {
            recording.append(&store).await.unwrap();
            cluster.failed_component()
        })
        .await;
        assert_eq!(ended, victim, "{why}");
        let named = home.join(&victim).join("journal").display().to_string();
        for part in [named.as_str(), ".seg", "Input/output error"] {
            assert!(why.contains(part), "{operation}, leader: {leads}: no {part:?} in {why}");
        }
        for _ in 0..10 {
            recording.append(&store).await.unwrap();
        }
        recording.check(&store).await;
        std::fs::remove_file(trigger(&victim)).unwrap();
        cluster.start_component(&victim).unwrap();
        recording.check_everywhere(&store).await;
        assert_all_running(&mut cluster);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_catalog_is_rebuilt() {
    let dir = TempDir::new().unwrap();
    let port = free_port();
    let home = home(&dir);
    let trigger = dir.path().join("fails");
    let variables = [
        ("LD_PRELOAD", &faulty_disk(dir.path())),
        ("FAULTY_DISK_DIR", &home),
        ("FAULTY_DISK_TRIGGER", &trigger),
    ];
    let [library, below, when] = variables.map(|(key, path)| format!("{key}={}", path.display()));
    let start = || Store::start(&home, 1, &[port], &["env", &library, &below, &when], &[]);
    let mut replica = start();
    let store = StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
    let mut recording = Recording::open(&store).await;
    // The replica must delete the whole catalog directory, because opening the catalog again would not detect
    // every fault. This marker file disappears if the replica deletes the directory.
    let old = home.join("catalog/old");
    // Injects a fault, and triggers it by writing one small row.
    let fail = async |kind: &str| {
        std::fs::write(&old, "").unwrap();
        std::fs::write(&trigger, format!("catalog {kind}")).unwrap();
        let _may_have_ended =
            store.with_retry_timeout(Duration::ZERO).open(new_id(), TOKEN, MANIFEST, false).await;
    };
    // Imitate an exceeded disk quota: the disk reports free space, but writes to the catalog fail as if it
    // were full.
    fail("full").await;
    until("the replica to restart itself", async || has_reexecuted(&replica)).await;
    recording.append(&store).await.unwrap();
    assert!(replica.stop().await.success());
    assert!(replica.stderr().contains("keeping it in memory until the next start"));
    replica = start();
    // If the catalog has an I/O error shortly after the replica has started, the replica assumes that the
    // disk is faulty and exits.
    for kind in ["write", "range", "sync"] {
        recording.append(&store).await.unwrap();
        fail(kind).await;
        assert!(!replica.ended().await.success() && !old.exists(), "{kind}");
        let log = replica.stderr();
        assert!(log.contains("Input/output error"), "{kind}: {log}");
        replica = start();
        recording.check(&store).await;
    }
    if count(0, 1) == 1 {
        tokio::time::sleep(Duration::from_secs(31)).await;
        fail("sync").await;
        until("the replica to restart itself", async || has_reexecuted(&replica)).await;
        assert!(!old.exists());
    }
    recording.append(&store).await.unwrap();
    recording.check(&store).await;
    assert!(replica.stop().await.success());
}

/// Returns `Some` if the replica has restarted itself with `exec`.
fn has_reexecuted(replica: &Store) -> Option<()> {
    let line = std::fs::read(format!("/proc/{}/cmdline", replica.child.id())).ok()?;
    line.starts_with(b"/proc/self/exe").then_some(())
}

/// Creates the cluster's directory and returns its canonical path.
fn home(dir: &TempDir) -> PathBuf {
    let home = dir.path().join("cluster");
    std::fs::create_dir(&home).unwrap();
    home.canonicalize().unwrap()
}

/// Creates a small device and links a replica's directory to it.
fn small_device(dir: &TempDir, home: &Path, replica: u64) -> Device {
    let name = format!("replica-{replica}");
    let device = Device::new(dir.path(), &name, DEVICE_BYTES);
    let there = device.path().join("data");
    std::fs::create_dir(&there).unwrap();
    std::os::unix::fs::symlink(there, home.join(name)).unwrap();
    device.fill(BALLAST_BYTES);
    device
}

/// Compiles the preload library that injects disk faults, and returns its path.
fn faulty_disk(dir: &Path) -> PathBuf {
    let library = dir.join("faulty_disk.so");
    let mut command = Command::new("cc");
    command.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]).arg(&library);
    command.arg(root().join("tests/faulty_disk.c")).arg("-ldl");
    run(&mut command, b"").expect(0);
    library
}

fn assert_all_running(cluster: &mut LocalCluster) {
    if let Some((_, why)) = cluster.failed_component() {
        panic!("{why}");
    }
}

/// A recording that grows by large chunks.
struct Recording {
    id: RecordingId,
    epoch: u64,
    builder: ChunkBuilder,
    acked: Vec<Chunk>,
    /// The chunk that the store last refused, which the next append retries.
    refused: Option<Chunk>,
}

impl Recording {
    async fn open(store: &StoreClient) -> Recording {
        let id = new_id();
        let epoch = store.open(id, TOKEN, MANIFEST, false).await.unwrap().epoch;
        Recording { id, epoch, builder: ChunkBuilder::new(id), acked: vec![], refused: None }
    }

    /// Appends a chunk, retrying across leader changes. Returns an error if the store has no space for it.
    async fn append(&mut self, store: &StoreClient) -> Result<(), Status> {
        let chunk = match self.refused.take() {
            Some(chunk) => chunk,
            None => self.next_chunk(),
        };
        let id = self.id;
        let epoch = self.epoch;
        let result = until("an answer to an append", async || {
            let attempt = append_once(store, epoch, std::slice::from_ref(&chunk));
            match tokio::time::timeout(Duration::from_secs(5), attempt).await {
                Ok(Ok(_)) => return Some(Ok(())),
                Ok(Err(status)) if status.code() == Code::ResourceExhausted => return Some(Err(status)),
                Ok(Err(status)) => match StoreError::from(status) {
                    StoreError::Unavailable(_) => {}
                    other => panic!("the store refused a valid append: {other}"),
                },
                Err(_) => {}
            }
            // Reopening makes the client find the current leader.
            let _ = store.open(id, TOKEN, MANIFEST, false).await;
            None
        })
        .await;
        match result {
            Ok(()) => self.acked.push(chunk),
            Err(_) => self.refused = Some(chunk),
        }
        result
    }

    fn next_chunk(&mut self) -> Chunk {
        let mut data = vec![0; CHUNK_BYTES];
        rand::rng().fill_bytes(&mut data);
        let icount = 10 * self.acked.len() as u64;
        let body = Body::Async(AsyncEvent::Char { data });
        self.builder.push(&Event { icount, role: Role::Vcpu, body });
        self.builder.take().unwrap()
    }

    fn bytes(&self) -> u64 {
        self.acked.iter().map(|chunk| chunk.bytes.len() as u64).sum()
    }

    /// Checks that every acknowledged chunk can be read back.
    async fn check(&self, store: &StoreClient) {
        let found = until("the recording", async || match store.read(self.id, 0, 0).await {
            Err(StoreError::Unavailable(_)) => None,
            read => Some(read.unwrap()),
        })
        .await;
        let acked = self.acked.len();
        let stored = found.len();
        assert!(acked <= stored, "{acked} chunks were acknowledged, but only {stored} are stored");
        let mut both = found.iter().zip(&self.acked);
        assert!(
            both.all(|(found, acked)| found.bytes == acked.bytes),
            "a stored chunk differs from the acknowledged chunk"
        );
    }

    /// Checks that each replica on its own has every acknowledged chunk, once it has caught up.
    async fn check_everywhere(&self, store: &StoreClient) {
        for address in store.addresses() {
            self.check(&StoreClient::new(vec![address.clone()])).await;
        }
    }
}
