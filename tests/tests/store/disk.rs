//! A disk that is full, or that fails: nothing acknowledged is lost, whoever can goes on,
//! and with the cause the trouble goes.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_proto::wire::RecordingState;
use heddle_proto::{AsyncEvent, Body, Chunk, ChunkBuilder, Event, RecordingId, Role, v1};
use heddle_store::{StoreClient, StoreError};
use heddle_tests::device::{Device, may_mount};
use heddle_tests::stores::{Store, free_port};
use heddle_tests::{Embedded, append_once, count, new_id, page, program, root, run, three_replicas, until};
use rand::RngCore;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use tonic::{Code, Status};

/// A small device, and what is taken away of it at first: what is left holds the segments
/// that a replica keeps ready, and fills up within seconds.
const DEVICE_BYTES: u64 = 640 << 20;
const BALLAST_BYTES: u64 = 384 << 20;
const ROOM_BYTES: u64 = DEVICE_BYTES - BALLAST_BYTES;
const CHUNK_BYTES: usize = 512 << 10;
const TOKEN: &[u8] = b"disk";
const MANIFEST: &[u8] = b"{}";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_disk_is_full_catches_up_once_it_is_not() {
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let home = home(&dir);
    let device = small_device(&dir, &home, 2);
    let mut cluster = LocalCluster::start(three_replicas(&home)).await.unwrap();
    let store = StoreClient::new(cluster.file().replicas);
    let mut recording = Recording::open(&store).await;
    // More than it has room for, unless it leads and refuses.
    let enough = ROOM_BYTES + (32 << 20);
    while recording.bytes() < enough && recording.append(&store).await.is_ok() {}
    eprintln!("{} MiB appended, {} MiB free", recording.bytes() >> 20, device.free_bytes() >> 20);
    if recording.bytes() < enough {
        // Nobody else may refuse for it.
        assert!(store.replicas().await.iter().all(|row| !row.full || row.id == 2));
    }
    recording.check(&store).await;
    all_go_on(&mut cluster);
    device.release();
    until("appends to be taken", async || recording.append(&store).await.ok()).await;
    recording.check_everywhere(&store).await;
    all_go_on(&mut cluster);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_store_refuses_and_goes_on_once_there_is_room() {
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
        let said = run(&mut heddle("record builtin --until round -o json"), b"").expect(0).json();
        said["id"].as_str().unwrap().to_string()
    });
    let store = StoreClient::new(cluster.file().replicas);
    let mut recording = Recording::open(&store).await;
    let refused = loop {
        assert!(recording.bytes() < ROOM_BYTES, "more was acknowledged than there is room for");
        if let Err(status) = recording.append(&store).await {
            break status;
        }
    };
    eprintln!("{} MiB appended, then: {}", recording.bytes() >> 20, refused.message());
    let mut replay = heddle(&format!("replay {warp} --timeout 120")).spawn().unwrap();
    // It is asked again and again, and what is refused leaves nothing behind.
    for _ in 0..count(20, 500) {
        let _ = recording.append(&store).await;
    }
    recording.check(&store).await;
    // The cure works, with a job that waits.
    run(&mut heddle(&format!("delete recording {weft}")), b"").expect(0);
    assert_eq!(store.list().await.unwrap().len(), 2);
    all_go_on(&mut cluster);
    devices.iter().for_each(Device::release);
    assert!(replay.wait().unwrap().success());
    until("appends to be taken", async || recording.append(&store).await.ok()).await;
    for _ in 0..20 {
        recording.append(&store).await.unwrap();
    }
    recording.check_everywhere(&store).await;
    all_go_on(&mut cluster);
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
    rand::thread_rng().fill_bytes(&mut random);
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
    all_go_on(&mut cluster);
    cluster.stop().await;
}

/// Both parts start on a disk without room for the catalog, or for a coordinator's signs of life.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_and_a_coordinator_start_on_a_full_disk_and_delete() {
    if !may_mount() {
        return;
    }
    let (dir, port, listen) = (TempDir::new().unwrap(), free_port(), format!("127.0.0.1:{}", free_port()));
    let device = Device::new(dir.path(), "small", ROOM_BYTES);
    let (address, url) = (format!("http://127.0.0.1:{port}"), format!("http://{listen}"));
    let start = async || {
        let replica = Store::start(&device.path().join("replica"), 1, &[port], &[], &[]);
        let mut command = Command::new(program());
        command.args(["serve", "coordinator", "--standby", "--listen", &listen, "--replica", &address]);
        let coordinator = Store { child: command.args(["--lease-ms", "800"]).spawn().unwrap() };
        until("it to lead", async || (page(&format!("{url}/readyz"), None).await.0 == 200).then_some(()))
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
    // Other files use up the reserve, so that the rows can only fill the current segment.
    device.fill(device.free_bytes() - (24 << 20));
    for bytes in [60 << 10, 1] {
        let row = v1::MetaRow { key: "ballast".into(), value: vec![7; bytes].into() };
        while store.meta_write(epoch, vec![row.clone()], vec![]).await.is_ok() {}
    }
    assert!(replica.stop().await.success());
    device.release();
    device.fill(device.free_bytes() - (1 << 20));
    let (mut replica, _coordinator) = start().await;
    // Nobody hears that it leads, so a recorder may show its life to another coordinator.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(store.get(recording.id).await.unwrap().state, RecordingState::Recording);
    recording.check(&store).await;
    heddle(&format!("delete recording {}", old["id"].as_str().unwrap())).expect(0);
    assert_eq!(store.list().await.unwrap().len(), 1);
    assert!(replica.stop().await.success());
    assert!(replica.said().contains("no disk space for the catalog"));
}

/// What overwrites a file lies elsewhere on btrfs, but for files that say otherwise.
#[tokio::test(flavor = "multi_thread")]
async fn on_btrfs_a_segment_has_the_room_that_it_was_made_with() {
    if !may_mount() {
        return;
    }
    let dir = TempDir::new().unwrap();
    let device = Device::btrfs(dir.path(), "btrfs", 2 * DEVICE_BYTES);
    let port = free_port();
    let mut replica = Store::start(&device.path().join("replica"), 1, &[port], &[], &[]);
    let store = StoreClient::new(vec![format!("http://127.0.0.1:{port}")]);
    let (mut first, mut recording) = (Recording::open(&store).await, Recording::open(&store).await);
    first.append(&store).await.unwrap();
    // Somebody else takes all that is left.
    let mut ballast = std::fs::File::create(device.path().join("ballast")).unwrap();
    let mut random = vec![0; 1 << 20];
    rand::thread_rng().fill_bytes(&mut random);
    for piece in [&random[..], &random[..4096]] {
        while std::io::Write::write_all(&mut ballast, piece).and_then(|()| ballast.sync_data()).is_ok() {}
    }
    // The catalog has no room of its own, and goes to memory, however young the replica is.
    let (epoch, mut key) = (store.meta_acquire("test").await.unwrap(), 0);
    until("the catalog to find no room", async || {
        key += 1;
        let row = v1::MetaRow { key: format!("{key:0100}"), value: vec![7].into() };
        let _may_be_refused = store.meta_write(epoch, vec![row], vec![]).await;
        assert!(replica.child.try_wait().unwrap().is_none(), "{}", replica.said());
        has_started_again(&replica)
    })
    .await;
    let refused = loop {
        if let Err(status) = recording.append(&store).await {
            break status;
        }
    };
    eprintln!("{} MiB appended, then: {}", recording.bytes() >> 20, refused.message());
    // Deletions go on, and so does the replica.
    let last = first.acked[0].id();
    store.seal(first.id, first.epoch, 1, last, false).await.unwrap();
    store.delete(first.id).await.unwrap();
    recording.check(&store).await;
    drop(ballast);
    device.release();
    until("appends to be taken", async || recording.append(&store).await.ok()).await;
    recording.check(&store).await;
    assert!(replica.stop().await.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_write_or_sync_stops_that_replica_alone() {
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
    for (what, leads) in [("sync", false), ("sync", true), ("write", false), ("write", true)] {
        recording.append(&store).await.unwrap();
        let victim = until("a replica of that role", async || {
            let replicas = store.replicas().await;
            let role = if leads { "leader" } else { "follower" };
            replicas.iter().find(|row| row.role == role).map(|row| format!("replica-{}", row.id))
        })
        .await;
        std::fs::write(trigger(&victim), what).unwrap();
        let (ended, why) = until("the replica to stop", async || {
            recording.append(&store).await.unwrap();
            cluster.failed_component()
        })
        .await;
        assert_eq!(ended, victim, "{why}");
        let named = home.join(&victim).join("journal").display().to_string();
        for part in [named.as_str(), ".seg", "Input/output error"] {
            assert!(why.contains(part), "{what}, leader: {leads}: no {part:?} in {why}");
        }
        for _ in 0..10 {
            recording.append(&store).await.unwrap();
        }
        recording.check(&store).await;
        std::fs::remove_file(trigger(&victim)).unwrap();
        cluster.start_component(&victim).unwrap();
        recording.check_everywhere(&store).await;
        all_go_on(&mut cluster);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_that_fails_in_use_is_made_anew() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let (home, trigger) = (home(&dir), dir.path().join("fails"));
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
    // A start would not come upon every fault: nothing of the old catalog may stay.
    let old = home.join("catalog/old");
    // One small row is all the load there is.
    let fail = async |kind: &str| {
        std::fs::write(&old, "").unwrap();
        std::fs::write(&trigger, format!("catalog {kind}")).unwrap();
        let _may_have_ended =
            store.with_patience(Duration::ZERO).open(new_id(), TOKEN, MANIFEST, false).await;
    };
    // As under a quota: the disk says that it has room, and the catalog would fail again and again.
    fail("full").await;
    until("it to start again", async || has_started_again(&replica)).await;
    recording.append(&store).await.unwrap();
    assert!(replica.stop().await.success());
    assert!(replica.said().contains("keeping it in memory until the next start"));
    replica = start();
    // A replica whose catalog fails so soon blames the disk, and ends.
    for kind in ["write", "range", "sync"] {
        recording.append(&store).await.unwrap();
        fail(kind).await;
        assert!(!replica.ended().await.success() && !old.exists(), "{kind}");
        let said = replica.said();
        assert!(said.contains("Input/output error"), "{kind}: {said}");
        replica = start();
        recording.check(&store).await;
    }
    if count(0, 1) == 1 {
        tokio::time::sleep(Duration::from_secs(31)).await;
        fail("sync").await;
        until("it to start again", async || has_started_again(&replica)).await;
        assert!(!old.exists());
    }
    recording.append(&store).await.unwrap();
    recording.check(&store).await;
    assert!(replica.stop().await.success());
}

/// Whether it has put itself in its own place.
fn has_started_again(replica: &Store) -> Option<()> {
    let line = std::fs::read(format!("/proc/{}/cmdline", replica.child.id())).ok()?;
    line.starts_with(b"/proc/self/exe").then_some(())
}

/// Where the cluster is, by its real name.
fn home(dir: &TempDir) -> PathBuf {
    let home = dir.path().join("cluster");
    std::fs::create_dir(&home).unwrap();
    home.canonicalize().unwrap()
}

/// A small device that will have this replica's directory.
fn small_device(dir: &TempDir, home: &Path, replica: u64) -> Device {
    let name = format!("replica-{replica}");
    let device = Device::new(dir.path(), &name, DEVICE_BYTES);
    let there = device.path().join("data");
    std::fs::create_dir(&there).unwrap();
    std::os::unix::fs::symlink(there, home.join(name)).unwrap();
    device.fill(BALLAST_BYTES);
    device
}

/// The library that makes a disk fail, compiled.
fn faulty_disk(dir: &Path) -> PathBuf {
    let library = dir.join("faulty_disk.so");
    let mut command = Command::new("cc");
    command.args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"]).arg(&library);
    command.arg(root().join("tests/faulty_disk.c")).arg("-ldl");
    run(&mut command, b"").expect(0);
    library
}

fn all_go_on(cluster: &mut LocalCluster) {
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
    /// The one that was refused, to be tried next.
    refused: Option<Chunk>,
}

impl Recording {
    async fn open(store: &StoreClient) -> Recording {
        let id = new_id();
        let epoch = store.open(id, TOKEN, MANIFEST, false).await.unwrap().epoch;
        Recording { id, epoch, builder: ChunkBuilder::new(id), acked: vec![], refused: None }
    }

    /// Appends a chunk, whoever leads. An error: the store has no room for it.
    async fn append(&mut self, store: &StoreClient) -> Result<(), Status> {
        let chunk = match self.refused.take() {
            Some(chunk) => chunk,
            None => self.next_chunk(),
        };
        let (id, epoch) = (self.id, self.epoch);
        let said = until("an answer to an append", async || {
            let attempt = append_once(store, epoch, std::slice::from_ref(&chunk));
            match tokio::time::timeout(Duration::from_secs(5), attempt).await {
                Ok(Ok(_)) => return Some(Ok(())),
                Ok(Err(status)) if status.code() == Code::ResourceExhausted => return Some(Err(status)),
                Ok(Err(status)) => match StoreError::from(status) {
                    StoreError::Unavailable(_) => {}
                    other => panic!("the store refuses what it should take: {other}"),
                },
                Err(_) => {}
            }
            // This finds who leads now.
            let _ = store.open(id, TOKEN, MANIFEST, false).await;
            None
        })
        .await;
        match said {
            Ok(()) => self.acked.push(chunk),
            Err(_) => self.refused = Some(chunk),
        }
        said
    }

    fn next_chunk(&mut self) -> Chunk {
        let mut data = vec![0; CHUNK_BYTES];
        rand::thread_rng().fill_bytes(&mut data);
        let icount = 10 * self.acked.len() as u64;
        let body = Body::Async(AsyncEvent::Char { data });
        self.builder.push(&Event { icount, role: Role::Vcpu, body });
        self.builder.take().unwrap()
    }

    fn bytes(&self) -> u64 {
        self.acked.iter().map(|chunk| chunk.bytes.len() as u64).sum()
    }

    /// All that was acknowledged is read back.
    async fn check(&self, store: &StoreClient) {
        let found = until("the recording", async || match store.read(self.id, 0, 0).await {
            Err(StoreError::Unavailable(_)) => None,
            read => Some(read.unwrap()),
        })
        .await;
        let (acked, there) = (self.acked.len(), found.len());
        assert!(acked <= there, "{acked} chunks were acknowledged, {there} are there");
        let mut both = found.iter().zip(&self.acked);
        assert!(both.all(|(found, acked)| found.bytes == acked.bytes), "a chunk has other bytes");
    }

    /// The same, from each replica alone, once it has caught up.
    async fn check_everywhere(&self, store: &StoreClient) {
        for address in store.addresses() {
            self.check(&StoreClient::new(vec![address.clone()])).await;
        }
    }
}
