//! Tests how much data a node fetches for a replay, and whether it uses its cache, the archive or a replica.

use heddle_node::control::Control;
use heddle_node::error::Inconclusive;
use heddle_node::files::blocks::BlockCache;
use heddle_node::files::disk_image::DiskImage;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::span::QemuSpan;
use heddle_node::qemu::stepper::Stepper;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{AsyncEvent, Body, Event, Hash, RecordingId};
use heddle_replay_engine::guest::LOOM_ELF;
use heddle_replay_engine::machine::ReadImage;
use heddle_store::StoreClient;
use heddle_tests::objects::ObjectStore;
use heddle_tests::{CommandOutput, Processes, boot_sector, new_id, page, run, skip, three_replicas, until};
use rand::{Rng, RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const DISK_BYTES: usize = 24 << 20;
const QEMU: &str = "record qemu --name t -- qemu-system-x86_64 -M pc -m 16 -no-reboot -display none -nic none \
                    -serial stdio -drive file=disk.img";
const BUILTIN: &str = "record builtin --name t --kernel loom.elf --memory 16M --until round --snapshot-every 1000G --drive disk.img";
const REPLICAS: [&str; 3] = ["replica-1", "replica-2", "replica-3"];

struct Site {
    p: Processes,
    /// The contents of `disk.img`: a boot sector, and then random bytes.
    disk: Vec<u8>,
}

/// The bytes that a node has read from each source.
#[derive(Debug, PartialEq, Eq)]
struct Read {
    cache: usize,
    archive: usize,
    replicas: usize,
}

impl Site {
    async fn start() -> Site {
        Site::with(Processes::start(1, 3000).await)
    }

    fn with(p: Processes) -> Site {
        boot_sector::write(p.cluster.dir());
        let path = p.cluster.dir().join("disk.img");
        let mut disk = fs::read(&path).unwrap();
        // QEMU reads the first block when it starts, so move the guest's accesses from sector 8 to sector 776.
        let packet = disk.windows(9).position(|bytes| bytes == [16, 0, 1, 0, 0, 0x80, 0, 0, 8]).unwrap();
        disk[packet + 9] = 3;
        disk.resize(DISK_BYTES, 0);
        rand::rngs::StdRng::seed_from_u64(1).fill_bytes(&mut disk[512..]);
        fs::write(path, &disk).unwrap();
        fs::write(p.cluster.dir().join("loom.elf"), LOOM_ELF).unwrap();
        Site { p, disk }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.p.cluster.dir().join(name)
    }

    fn run(&self, line: &str) -> CommandOutput {
        run(self.p.command().current_dir(self.p.cluster.dir()).args(line.split_whitespace()), b"")
    }

    async fn id(&self) -> RecordingId {
        RecordingId::from_slice(&self.p.row("t").await.unwrap().recording).unwrap()
    }

    fn evict(&self) {
        self.run(&format!("archive set file:{}", self.path("archive").display())).expect(0);
        self.run("archive push t").expect(0);
    }

    /// Kills the node and starts it again. Returns its URL.
    async fn restart_node(&mut self, keeps_cache: bool) -> String {
        let nodes = self.run("get nodes -o json").expect(0).json();
        let url = nodes[0]["address"].as_str().unwrap().to_string();
        self.p.cluster.kill("node-1").await.unwrap();
        if !keeps_cache {
            fs::remove_dir_all(self.path("cache")).unwrap();
        }
        self.p.cluster.start_component("node-1").unwrap();
        until("the node", async || (page(&format!("{url}/readyz"), None).await.0 == 200).then_some(())).await;
        url
    }

    /// Replays the recording to a match on a node that has just started.
    async fn replay_after_restart(&mut self, keeps_cache: bool) -> Read {
        let url = self.restart_node(keeps_cache).await;
        self.run("replay t --spans 2").expect(0);
        bytes_read(&url).await
    }

    /// Overwrites the archive's copy of the disk's bytes at offset `at`.
    fn damage_archived_disk(&self, at: usize) {
        let wanted = &self.disk[at..at + 32];
        let find = |entry: std::io::Result<fs::DirEntry>| {
            let path = entry.unwrap().path();
            let offset = fs::read(&path).unwrap().windows(wanted.len()).position(|found| found == wanted)?;
            Some((path, offset))
        };
        // Search the newest objects first, because the older ones hold the QEMU program.
        let mut objects = Vec::from_iter(fs::read_dir(self.path("archive/data")).unwrap());
        objects.sort_by_key(|entry| {
            std::cmp::Reverse(entry.as_ref().unwrap().metadata().unwrap().modified().unwrap())
        });
        let (path, offset) = objects.into_iter().find_map(find).unwrap();
        File::options().write(true).open(path).unwrap().write_all_at(&[0; 32], offset as u64).unwrap();
    }

    fn signal_replicas(&self, signal: Signal) {
        for name in REPLICAS {
            kill_process(Pid::from_raw(self.p.cluster.pid(name).unwrap() as i32).unwrap(), signal).unwrap();
        }
    }
}

async fn bytes_read(url: &str) -> Read {
    let metrics = page(&format!("{url}/metrics"), None).await.1;
    let bytes = |source: &str| {
        let name = format!(r#"heddle_node_read_bytes_total{{source="{source}"}} "#);
        metrics.lines().find_map(|line| line.strip_prefix(&name)).map_or(0, |value| value.parse().unwrap())
    };
    Read { cache: bytes("cache"), archive: bytes("archive"), replicas: bytes("replicas") }
}

async fn check_sources(record: &str) {
    let mut site = Site::start().await;
    site.run(record).expect(0);
    let cold = site.replay_after_restart(false).await;
    assert!(cold.archive == 0 && (1..DISK_BYTES / 3).contains(&cold.replicas), "{cold:?}");
    let warm = site.replay_after_restart(true).await;
    assert!(warm.cache > 0 && warm.archive + warm.replicas == 0, "{warm:?}");

    for segment in fs::read_dir(site.path("cache")).unwrap() {
        let segment = File::options().write(true).open(segment.unwrap().path()).unwrap();
        segment.write_all_at(&[0; 4096], segment.metadata().unwrap().len() - 4096).unwrap();
    }
    let damaged = site.replay_after_restart(true).await;
    assert!(damaged.cache > 0 && damaged.replicas > 0, "{damaged:?}");

    site.run("policy set check -l name=t --audit 100%").expect(0);
    site.run("policy run check --wait").expect(0);
    for audit in ["audit -l name=t", "policy run check --wait"] {
        let url = site.restart_node(true).await;
        site.run(audit).expect(0);
        let audited = bytes_read(&url).await;
        assert!(audited.cache == 0 && audited.replicas > 0, "{audit}: {audited:?}");
    }

    site.evict();
    let evicted = site.replay_after_restart(false).await;
    assert!(evicted.replicas == 0 && (1..DISK_BYTES / 3).contains(&evicted.archive), "{evicted:?}");
    let warm = site.replay_after_restart(true).await;
    assert_eq!(warm.archive + warm.replicas, 0);

    // The guest reads only the start of its disk.
    site.damage_archived_disk(DISK_BYTES - 1000);
    site.replay_after_restart(false).await;
    (0..8).for_each(|block| site.damage_archived_disk((block << 16) + 40_000));
    site.restart_node(false).await;
    for command in ["replay t", "hunt t"] {
        let failed = site.run(command).expect(8);
        let text = failed.out + &failed.err;
        assert!(text.contains("inconclusive") && text.contains("cannot fetch a part of disk.img"), "{text}");
    }
    site.run("audit -l name=t").expect(1);
    let state = site.run("state t --at end").expect(8);
    assert!(state.err.contains("cannot fetch a part of disk.img"), "{}", state.err);
}

#[tokio::test(flavor = "multi_thread")]
async fn builtin_replay_reads_little_and_from_the_nearest_source() {
    check_sources(BUILTIN).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_replay_reads_little_and_from_the_nearest_source() {
    check_sources(&format!("{QEMU},format=raw")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_reads_the_tables_of_a_qcow2_image_on_demand() {
    let mut site = Site::start().await;
    let mut convert = std::process::Command::new("qemu-img");
    convert.args("convert -O qcow2 -o cluster_size=4096 disk.img converted".split(' '));
    run(convert.current_dir(site.p.cluster.dir()), b"").expect(0);
    fs::rename(site.path("converted"), site.path("disk.img")).unwrap();
    site.run(&format!("{QEMU},format=qcow2")).expect(0);
    let cold = site.replay_after_restart(false).await;
    assert!(cold.replicas < DISK_BYTES / 3, "{cold:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_reads_a_compacted_archive() {
    let mut site = Site::start().await;
    site.run("record builtin --name t --snapshot-every 50M").expect(0);
    site.evict();
    site.run("archive compact").expect(0);
    site.run("archive sweep --older-than 0s").expect(0);
    assert!(fs::read_dir(site.path("archive/dense")).unwrap().count() > 0);
    let read = site.replay_after_restart(false).await;
    assert!(read.archive > 0 && read.replicas == 0, "{read:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_valid_credentials_reads_through_the_replicas() {
    let Some(objects) = ObjectStore::s3().await else { return skip("SeaweedFS is not installed") };
    let dir = tempfile::tempdir().unwrap();
    let mut config = three_replicas(dir.path());
    config.nodes = 2;
    for name in REPLICAS.into_iter().chain(["node-1", "node-2"]) {
        config.environment.insert(name.into(), objects.environment.clone());
    }
    config.environment.get_mut("node-1").unwrap().push(("AWS_SECRET_ACCESS_KEY".into(), "wrong".into()));
    let mut site = Site::with(Processes::with_config(config, dir).await);
    site.run(BUILTIN).expect(0);
    objects.heddle(site.p.cluster.dir(), &["archive", "set", &objects.url]).expect(0);
    objects.heddle(site.p.cluster.dir(), &["archive", "push", "t"]).expect(0);
    site.p.cluster.kill("node-2").await.unwrap();
    let read = site.replay_after_restart(false).await;
    assert!(read.archive == 0 && read.replicas > 0, "{read:?}");
    assert!(fs::read_to_string(site.path("node-1.log")).unwrap().contains("cannot read the archive"));
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_does_not_fetch_a_whole_disk_to_find_one_block() {
    let site = Site::start().await;
    site.run(BUILTIN).expect(0);
    site.evict();
    let bytes_of = |name: &str| -> usize {
        let counters = fs::read_to_string(format!("/proc/{}/io", site.p.cluster.pid(name).unwrap())).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap().parse().unwrap()
    };
    let before = bytes_of("replica-1");
    let store = StoreClient::new(site.p.client.file.replicas[..1].to_vec()).reading(site.id().await);
    let block = &site.disk[..64 << 10];
    assert!(store.get_blocks(&[Hash::of(block)]).await.unwrap()[0] == block);
    let read = bytes_of("replica-1") - before;
    assert!((block.len()..DISK_BYTES / 3).contains(&read), "{read}");
}

/// Fetches everything that a replay needs until its boot sector reads the disk.
async fn fetch_span(site: &Site, retry_timeout: Duration) -> QemuSpan {
    let store = site.p.client.store.with_retry_timeout(retry_timeout);
    let blocks = BlockCache::new(store.clone());
    let span = QemuSpan::fetch(&store, &blocks, site.id().await, Default::default()).await.unwrap();
    span.blocks().get(span.end.as_slice()).await.unwrap();
    let disk = span.blocks().disk_on_demand(&span.spec().unwrap().disks[0].image).await.unwrap();
    tokio::task::spawn_blocking(move || disk.head()).await.unwrap().unwrap();
    span
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_waits_for_a_block_without_stalling_and_an_outage_is_inconclusive() {
    const STALL_TIMEOUT: Duration = Duration::from_secs(2);
    let mut site = Site::start().await;
    site.run(&format!("{QEMU},format=raw")).expect(0);
    let start = |span, build| {
        let control = Control { stall_timeout: Some(STALL_TIMEOUT), ..Control::default() };
        tokio::task::spawn_blocking(move || heddle_node::qemu::replay::replay(&span, &build, &control))
    };
    let span = fetch_span(&site, Duration::from_secs(60)).await;
    let build = QemuBuild::probe("qemu-system-x86_64".as_ref()).unwrap();
    site.signal_replicas(Signal::STOP);
    let replay = start(span, build.clone());
    tokio::time::sleep(3 * STALL_TIMEOUT).await;
    assert!(!replay.is_finished(), "{:?}", replay.await.unwrap().map(|replayed| replayed.result));
    site.signal_replicas(Signal::CONT);
    let result = replay.await.unwrap().unwrap().result;
    assert!(matches!(&result, TaskResult::Replay(verdict) if verdict.is_match()), "{result:?}");

    let span = fetch_span(&site, Duration::from_secs(2)).await;
    for name in REPLICAS {
        site.p.cluster.kill(name).await.unwrap();
    }
    let error = start(span, build).await.unwrap().map(|replayed| replayed.result).unwrap_err();
    assert!(error.is::<Inconclusive>(), "{error:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_saves_no_state_while_a_read_waits_for_its_block() {
    let site = Site::start().await;
    site.run(&format!("{QEMU},format=raw")).expect(0);
    let span = fetch_span(&site, Duration::from_secs(60)).await;
    // The firmware polls for the completion of each request, so a read is in flight just before its event. The first
    // one loads the boot sector.
    let is_completion = |event: &&Event| matches!(event.body, Body::Async(AsyncEvent::Block { .. }));
    let icount = span.events.iter().filter(is_completion).nth(1).unwrap().icount - 1;
    site.signal_replicas(Signal::STOP);
    let capture = tokio::task::spawn_blocking(move || {
        let build = QemuBuild::probe("qemu-system-x86_64".as_ref()).unwrap();
        let mut stepper = Stepper::start(&span, &build, true).unwrap();
        stepper.advance(icount).unwrap();
        stepper.capture().unwrap().is_some()
    });
    tokio::time::sleep(Duration::from_secs(4)).await;
    site.signal_replicas(Signal::CONT);
    assert!(!capture.await.unwrap(), "QEMU has saved a state without the request");
}

/// Creates a sparse image with random data on both sides of the boundary between two index blocks.
fn sparse_image(path: &Path, bytes: u64, data: &[u8]) -> DiskImage {
    let file = File::create(path).unwrap();
    file.write_all_at(data, (512 << 20) - data.len() as u64 / 2).unwrap();
    file.write_all_at(b"end", bytes - 3).unwrap();
    DiskImage::open(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_on_demand_has_the_bytes_of_its_file() {
    let site = Site::start().await;
    let store = &site.p.client.store;
    let bytes = (5 << 30) + 777;
    let original = sparse_image(&site.path("sparse.img"), bytes, &site.disk[..6 << 20]);
    let id = new_id();
    store.open(id, b"test", b"{}", false).await.unwrap();
    let image = original.store(store, id, "sparse.img").await.unwrap();
    let stored = BlockCache::new(store.reading(id)).disk_on_demand(&image).await.unwrap();
    let compare = move || {
        let mut rng = rand::rngs::StdRng::seed_from_u64(2);
        let random = Vec::from_iter(
            (0..40).map(|_| (rng.random_range(508 << 20..516 << 20), rng.random_range(1..200_000))),
        );
        let sequential = (0..80).map(|step| ((508 << 20) + step * 100_000, 100_000));
        for (at, length) in
            random.into_iter().chain(sequential).chain([(3 << 30, 70_000), (bytes - 900, 900)])
        {
            let [ours, theirs] = [&stored, &original].map(|image| {
                let mut read = vec![0xaa; length];
                image.read_at(at, &mut read).unwrap();
                read
            });
            assert!(ours == theirs, "{length} bytes at {at}");
        }
    };
    tokio::task::spawn_blocking(compare).await.unwrap();
}
