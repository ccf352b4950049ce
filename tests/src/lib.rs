//! Support code for the integration tests: local clusters, mocks, fault injection and simulations.
//!
//! Run tests with `./test NAME` (see `./test --help`). These environment variables apply:
//!
//! - `HEDDLE_FULL=1`, which `./test --full` sets, runs more seeds and repetitions.
//! - `HEDDLE_SEED=N` sets the seed of randomized tests.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used)]

pub mod assembler;
pub mod boot_sector;
pub mod child;
pub mod clock;
pub mod delay;
pub mod device;
pub mod formats;
pub mod gated_guest;
pub mod gdb;
pub mod google;
mod host;
pub mod http;
pub mod lan;
pub mod linearizability;
pub mod network;
pub mod objects;
pub mod qemu_copy;
pub mod recording_model;
pub mod sim;
pub mod stores;
pub mod surface;
pub mod tutorial;
pub mod workload;

pub use child::{Child, CommandOutput, is_installed, run};
pub use host::{is_full, leave_out, packaged, qemu_path, qemu_prefix, skip};

use bytes::Bytes;
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{DEFAULT_SHARDS, LocalCluster, LocalConfig};
use heddle_link::channel::is_transient;
use heddle_node::files::blocks::BlockCache;
use heddle_node::transfer::container::blocks_of;
use heddle_proto::{Chunk, ChunkBuilder, Event, Hash, Manifest, RecordingId, SnapshotPlace, v1};
use heddle_store::StoreClient;
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The log filter that [`CommandOutput::has_used_jit`] needs.
pub const JIT_LOG: &str = "warn,heddle_node::builtin::execution=debug";

/// Options with which Debian's Linux omits its self-tests and the setup of tracing, which take most of a boot.
pub const QUICK_BOOT: &str = "cryptomgr.notests \
    initcall_blacklist=cubictcp_register,ftrace_check_for_weak_functions,trace_eval_init,tracer_init_tracefs";

/// Returns [`QUICK_BOOT`], except with `--full`.
pub fn boot_options() -> &'static str {
    if is_full() { "" } else { QUICK_BOOT }
}

/// Returns the path of the `heddle` binary that was built together with the test.
pub fn program() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let mut candidates = test.ancestors().map(|dir| dir.join("heddle"));
    candidates.find(|program| program.is_file()).expect("heddle is not built: run ./test")
}

/// Returns the program of an earlier release. Reports a skipped test if it has not been built.
pub fn old_release(version: &str) -> Option<PathBuf> {
    let program = root().join("target/released").join(version).join("heddle");
    if !program.exists() {
        let why = format!("release {version} is not built: run tests/old-release");
        if is_full() {
            skip(why)
        } else {
            leave_out(why)
        }
        return None;
    }
    Some(program)
}

/// Returns `full` if `HEDDLE_FULL` is set, and `sample` otherwise.
pub fn count(sample: u64, full: u64) -> u64 {
    if is_full() { full } else { sample }
}

/// Prints and returns the seed for a randomized test. The seed is `HEDDLE_SEED` if that is set, random if
/// `HEDDLE_FULL` is set, and 1 otherwise.
pub fn seed() -> u64 {
    let given = std::env::var("HEDDLE_SEED").ok();
    let seed = given.map_or(count(1, rand::random()), |seed| seed.parse().unwrap());
    eprintln!("HEDDLE_SEED={seed}");
    seed
}

/// Runs `heddle` with an embedded cluster in a temporary directory.
pub struct Embedded {
    dir: TempDir,
}

impl Default for Embedded {
    fn default() -> Self {
        Embedded { dir: TempDir::new().unwrap() }
    }
}

/// Assembles x86 source that starts with a multiboot header into the kernel `dir/k.elf`.
pub fn multiboot(dir: &Path, source: &str) {
    std::fs::write(dir.join("k.s"), source).unwrap();
    for line in [
        "as --32 k.s -o k.o",
        "ld -m elf_i386 -Ttext 0x100000 -e _start -z max-page-size=0x1000 k.o -o k.elf",
    ] {
        let mut words = line.split(' ');
        let made = Child::spawn(Command::new(words.next().unwrap()).args(words).current_dir(dir)).wait();
        assert!(made.success(), "{line}");
    }
}

impl Embedded {
    /// Returns a `heddle` command for this cluster, without arguments.
    pub fn command(&self) -> Command {
        let mut command = Command::new(program());
        command.env("XDG_DATA_HOME", self.dir.path()).env_remove("HEDDLE_CLUSTER");
        // A stand-in would label its guest with the name of this test.
        command.env_remove("NEXTEST_TEST_NAME");
        command
    }

    /// Like [`Embedded::command`], but puts the directory of `qemu` first in `PATH`.
    pub fn command_with_qemu(&self, qemu: &Path) -> Command {
        let mut command = self.command();
        if let Some(first) = qemu.parent().filter(|dir| dir.is_absolute()) {
            command.env("PATH", format!("{}:{}", first.display(), std::env::var("PATH").unwrap()));
        }
        command
    }

    /// Runs `heddle` with `args`.
    pub fn heddle(&self, args: &[&str]) -> CommandOutput {
        run(self.command().args(args), b"")
    }

    /// Returns the data directory.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("heddle")
    }
}

/// Returns the configuration of a cluster in `dir` with three replicas, a coordinator and no worker nodes.
/// The heartbeat timeout is an hour, so the coordinator never truncates a recording because of missed
/// heartbeats.
pub fn three_replicas(dir: &Path) -> LocalConfig {
    LocalConfig {
        program: program(),
        dir: dir.to_path_buf(),
        replicas: 3,
        nodes: 0,
        slots: 1,
        lease_ms: 3_600_000,
        allows_fault_injection: true,
        emulators: None,
        qemu: vec![],
        shards: DEFAULT_SHARDS,
        tls: None,
        environment: BTreeMap::new(),
    }
}

/// A cluster of real processes in a temporary directory.
pub struct Processes {
    /// The cluster's processes.
    pub cluster: LocalCluster,
    /// A client of the cluster.
    pub client: Cluster,
    _dir: TempDir,
}

impl Processes {
    /// Starts three replicas, a coordinator and `nodes` worker nodes, and waits until all replicas are up.
    pub async fn start(nodes: u64, lease_ms: u64) -> Processes {
        Processes::with_qemu(nodes, lease_ms, vec![]).await
    }

    /// Like [`Processes::start`], but the worker nodes offer only the given QEMU binaries. An empty list
    /// means the installed ones.
    pub async fn with_qemu(nodes: u64, lease_ms: u64, qemu: Vec<PathBuf>) -> Processes {
        let dir = TempDir::new().unwrap();
        Processes::with_config(LocalConfig { nodes, lease_ms, qemu, ..three_replicas(dir.path()) }, dir).await
    }

    /// Like [`Processes::start`], but the worker nodes do not use the JIT. This is for tests that interrupt a task.
    pub async fn interpreting(nodes: u64, lease_ms: u64) -> Processes {
        let dir = TempDir::new().unwrap();
        let variables = vec![("HEDDLE_INTERPRET".to_string(), "1".to_string())];
        let environment = (1..=nodes).map(|number| (format!("node-{number}"), variables.clone())).collect();
        Processes::with_config(
            LocalConfig { nodes, lease_ms, environment, ..three_replicas(dir.path()) },
            dir,
        )
        .await
    }

    /// Starts a cluster in `dir`, and waits until all replicas are up.
    pub async fn with_config(config: LocalConfig, dir: TempDir) -> Processes {
        let cluster = LocalCluster::start(config).await.unwrap();
        let client = Cluster::in_dir(dir.path()).unwrap();
        // The cluster is ready as soon as a majority is up. Wait for all replicas, because a test may start
        // by killing one.
        until("all replicas to be up", async || {
            let rows = client.store.replicas().await;
            let up = rows.iter().filter(|row| row.role != "unreachable" && row.applied > 0);
            (up.count() >= 3).then_some(())
        })
        .await;
        Processes { cluster, client, _dir: dir }
    }

    /// Starts a cluster whose replicas and worker nodes have additional environment variables.
    pub async fn with_environment(nodes: u64, variables: &[(String, String)]) -> Processes {
        let dir = TempDir::new().unwrap();
        let replicas = (1..=3).map(|number| format!("replica-{number}"));
        let components = replicas.chain((1..=nodes).map(|number| format!("node-{number}")));
        let environment = components.map(|component| (component, variables.to_vec())).collect();
        let config = LocalConfig { nodes, lease_ms: 3000, environment, ..three_replicas(dir.path()) };
        let cluster = LocalCluster::start(config).await.unwrap();
        let client = Cluster::in_dir(dir.path()).unwrap();
        Processes { cluster, client, _dir: dir }
    }

    /// Returns a `heddle` command for this cluster.
    pub fn command(&self) -> Command {
        let mut command = Command::new(program());
        command.arg("--cluster").arg(self.cluster.dir());
        command
    }

    /// Runs `heddle` with `args` on a blocking thread.
    pub async fn heddle(&self, args: &[&str]) -> CommandOutput {
        let mut command = self.command();
        command.args(args);
        tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
    }

    /// Waits for a leader and returns the name of that replica.
    pub async fn leader(&self) -> String {
        until("a leader", async || {
            let replicas = self.client.store.replicas().await;
            replicas.iter().find(|r| r.role == "leader").map(|r| format!("replica-{}", r.id))
        })
        .await
    }

    /// Returns the catalog row of the recording with this name.
    pub async fn row(&self, name: &str) -> Option<v1::RecordingRow> {
        let rows = self.client.store.list().await.ok()?;
        rows.into_iter().find(|row| Manifest::decode(&row.manifest).is_ok_and(|m| m.name == name))
    }

    /// Waits until at least `icount` instructions of the recording are committed.
    pub async fn committed(&self, name: &str, icount: u64) -> v1::RecordingRow {
        let row = until("the recording to be opened", async || self.row(name).await).await;
        let id = RecordingId::from_slice(&row.recording).unwrap();
        // Query only the recording's own shard, because other shards may temporarily have no leader.
        until("instructions to be committed", async || {
            self.client.store.get(id).await.ok().filter(|row| row.committed_icount >= icount)
        })
        .await
    }
}

/// Fetches a URL and returns the HTTP status and the body. `certificate` is a directory with a client
/// certificate and its key.
pub async fn page(url: &str, certificate: Option<&Path>) -> (u16, String) {
    let mut command = Command::new("curl");
    command.args(["-sk", "-w", "\n%{http_code}", url]);
    if let Some(dir) = certificate {
        command.arg("--cert").arg(dir.join("cert.pem")).arg("--key").arg(dir.join("key.pem"));
    }
    let output = tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap();
    let (text, status) = output.out.rsplit_once('\n').unwrap();
    (status.parse().unwrap(), text.to_string())
}

/// Polls `condition` until it returns a value. Panics after 60 seconds with a message that includes
/// `description`.
pub async fn until<T>(description: &str, mut condition: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns `count` guest pages with their hashes. Each page is half random bytes and half zeros.
pub fn pages(seed: u64, count: usize) -> Vec<(Hash, Bytes)> {
    let mut random = StdRng::seed_from_u64(seed);
    let page = |_| {
        let mut bytes = vec![0; 4096];
        random.fill_bytes(&mut bytes[..2048]);
        (Hash::of(&bytes), Bytes::from(bytes))
    };
    (0..count).map(page).collect()
}

/// Splits `events` into chunks of about `each` events. Like a recorder, it never ends a chunk right before an
/// asynchronous event.
pub fn chunks(id: RecordingId, events: &[Event], each: usize) -> Vec<Chunk> {
    let mut builder = ChunkBuilder::new(id);
    let mut chunks = vec![];
    let mut is_due = false;
    for (i, event) in events.iter().enumerate() {
        builder.push(event);
        let next_is_async = events.get(i + 1).is_some_and(|next| next.body.is_async());
        is_due |= (i + 1) % each == 0;
        if is_due && !next_is_async {
            chunks.extend(builder.take());
            is_due = false;
        }
    }
    chunks.extend(builder.take());
    chunks
}

/// Stores a copy of a recording in which `events` replace the original events. The copy has valid hashes.
/// `shift` maps the index of an event in the original to its index in the copy.
pub async fn copy(
    store: &StoreClient,
    row: &v1::RecordingRow,
    name: &str,
    events: &[Event],
    shift: impl Fn(u64) -> u64,
) -> RecordingId {
    let mut manifest = Manifest::decode(&row.manifest).unwrap();
    manifest.id = RecordingId(rand::random());
    manifest.name = name.into();
    let id = manifest.id;
    let opened = store.open(id, b"copy", &manifest.encode(), false).await.unwrap();
    let places: Vec<SnapshotPlace> = row.snapshots.iter().map(|place| place.try_into().unwrap()).collect();
    let reads = RecordingId::from_slice(&row.recording).unwrap();
    let mut cache = BlockCache::new(store.reading(reads));
    let named = manifest.clone();
    let named = tokio::task::spawn_blocking(move || blocks_of(&named, &places, vec![], &mut cache).unwrap());
    let named = named.await.unwrap();
    let blocks = store.reading(reads).get_blocks(&named).await.unwrap();
    store.put_blocks(id, named.into_iter().zip(blocks)).await.unwrap();
    let chunks = chunks(id, events, 500);
    append(store, opened.epoch, &chunks).await.unwrap();
    for snapshot in &row.snapshots {
        let moved = v1::SnapshotRow { event: shift(snapshot.event), ..snapshot.clone() };
        store.add_snapshot(id, opened.epoch, moved).await.unwrap();
    }
    let last = chunks.last().unwrap().id();
    store.seal(id, opened.epoch, events.len() as u64, last, false).await.unwrap();
    id
}

/// Appends chunks, following leader changes, and waits until all are acknowledged. Returns the number of
/// committed events.
pub async fn append(store: &StoreClient, epoch: u64, chunks: &[Chunk]) -> Result<u64, tonic::Status> {
    let Some(first) = chunks.first() else { return Ok(0) };
    let id = first.header.recording;
    until("a leader to accept chunks", async || {
        let tried = store.tried(id);
        match append_once(store, epoch, chunks).await {
            Err(status) if is_transient(&status) => {
                store.redirect(id, tried, &status);
                None
            }
            done => Some(done),
        }
    })
    .await
}

/// Like [`append`], but makes a single attempt at the replica that the client believes to be the leader.
pub async fn append_once(store: &StoreClient, epoch: u64, chunks: &[Chunk]) -> Result<u64, tonic::Status> {
    let requests: Vec<v1::AppendRequest> = chunks
        .iter()
        .map(|chunk| v1::AppendRequest {
            recording: chunk.header.recording.to_vec().into(),
            epoch,
            chunk: chunk.bytes.clone(),
            rewrites: false,
            more: vec![],
        })
        .collect();
    let (Some(first), Some(last)) = (chunks.first(), chunks.last()) else { return Ok(0) };
    let mut client = store.leader(first.header.recording).unwrap();
    let mut replies = client.append(tokio_stream::iter(requests)).await?.into_inner();
    let mut committed = 0;
    while let Some(reply) = replies.message().await? {
        committed = reply.committed_events;
    }
    if committed < last.header.end_event() {
        return Err(tonic::Status::unavailable("the stream ended early"));
    }
    Ok(committed)
}

/// Returns a new random recording id.
pub fn new_id() -> RecordingId {
    RecordingId(rand::random())
}

/// Returns the root directory of the workspace.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_path_buf()
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::{AsyncEvent, Body, Role};

    #[test]
    fn chunk_ends_after_the_asynchronous_events_at_its_boundary() {
        let event = |icount| {
            let body = match icount {
                3 => Body::Async(AsyncEvent::BottomHalf { id: 1 }),
                _ => Body::Check { value: 0, output: 0 },
            };
            Event { icount, role: Role::Vcpu, body }
        };
        let chunks = chunks(RecordingId(rand::random()), &Vec::from_iter((0..5).map(event)), 3);
        assert_eq!(Vec::from_iter(chunks.iter().map(|chunk| chunk.header.end_event())), [4, 5]);
    }
}
