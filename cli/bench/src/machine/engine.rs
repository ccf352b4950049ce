//! Runs, records and replays guests on the built-in machine, inside this process.

use super::compute::Parameters;
use crate::cost::{Cost, Meter, cluster_cpu_seconds, wait_until_cluster_idle};
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use heddle_cli::cluster::Cluster;
use heddle_cli::commands::record::builtin::positions;
use heddle_node::builtin::record::{NamedFile, RecordRequest, record};
use heddle_node::builtin::replay::Span;
use heddle_node::control::console::{Console, Watermarks};
use heddle_node::files::blocks::BlockCache;
use heddle_proto::manifest::{MachineSpec, Sleep};
use heddle_proto::{RecordingId, v1};
use heddle_replay_engine::io::{self, ReplayOptions};
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::machine::{Machine, MachineVersion};
use heddle_replay_engine::standalone::{Standalone, StopReason};
use heddle_replay_engine::{Build, guest};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The RAM of the benchmark guest, which uses less than a tenth of it.
const OWN_MEMORY_BYTES: u64 = 16 << 20;
/// The RAM of the machine whose snapshots are measured.
const SNAPSHOT_MEMORY_BYTES: u64 = 256 << 20;
/// The RAM of the Linux guest.
const LINUX_MEMORY_BYTES: u64 = 256 << 20;
/// The default of `record --shift`: each instruction takes 2^3 nanoseconds of guest time.
const SHIFT: u32 = 3;
/// The default of `record --outbox-bytes`.
const OUTBOX_BYTES: u64 = 256 << 20;
/// The number of instructions that an unrecorded guest runs between two polls of its console.
const SLICE: u64 = 10_000_000;
/// The wall-clock time at which an unrecorded guest starts. The value is arbitrary, but fixed so that runs
/// repeat.
pub const EPOCH_NS: i64 = 1_700_000_000_000_000_000;
/// A kernel command line that runs the initramfs's init script, after deleting the script's line that starts
/// an interactive shell.
pub const LINUX_APPEND: &str = "console=ttyS0 quiet cryptomgr.notests rdinit=/bin/busybox -- sh -c \
\"/bin/busybox sed /cttyhack/d /init > /run.sh; exec /bin/busybox sh /run.sh\"";

/// A guest and the machine it runs on.
#[derive(Clone, Debug)]
pub struct Guest {
    /// The guest's name in the results.
    pub name: &'static str,
    /// The guest time per instruction, which is 2^shift nanoseconds.
    pub shift: u32,
    /// The size of the guest's RAM.
    pub memory_bytes: u64,
    /// The firmware, which runs first.
    pub bios: NamedFile,
    /// The kernel image.
    pub kernel: Option<NamedFile>,
    /// The initial RAM disk.
    pub initrd: Option<NamedFile>,
    /// The kernel command line.
    pub append: String,
    /// The text that the guest prints before it powers off after a successful run.
    pub success_text: &'static str,
}

impl Guest {
    /// Returns a guest that runs `iterations` iterations of integer arithmetic, at about 213,000 instructions
    /// each.
    pub fn compute(iterations: u64) -> Guest {
        Guest::bundled("compute guest", Parameters { iterations, ..Default::default() })
    }

    /// Returns a guest that sleeps for `naps` seconds.
    pub fn idle(naps: u64) -> Guest {
        Guest::bundled("idle guest", Parameters { naps, ..Default::default() })
    }

    /// Returns a guest that writes to `pages` pages in an endless loop. The caller must limit its
    /// instructions.
    pub fn writing(pages: u64) -> Guest {
        let guest = Guest::bundled("writing guest", Parameters { pages, ..Default::default() });
        Guest { memory_bytes: SNAPSHOT_MEMORY_BYTES, ..guest }
    }

    fn bundled(name: &'static str, parameters: Parameters) -> Guest {
        Guest {
            name,
            shift: SHIFT,
            memory_bytes: OWN_MEMORY_BYTES,
            bios: ("bench.bin".into(), Bytes::from(parameters.image())),
            kernel: None,
            initrd: None,
            append: String::new(),
            success_text: "checksum ",
        }
    }

    /// Returns a guest that boots Debian Linux and powers off, or `None` if its files are not in `dir`.
    pub fn linux(dir: &Path) -> Result<Option<Guest>> {
        if !dir.join("stamp").exists() {
            return Ok(None);
        }
        let file = |name: &str| -> Result<NamedFile> {
            let path = dir.join(name);
            let bytes = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            Ok((name.to_string(), Bytes::from(bytes)))
        };
        Ok(Some(Guest {
            name: "Linux boot",
            shift: SHIFT,
            memory_bytes: LINUX_MEMORY_BYTES,
            bios: file("fw_dynamic.bin")?,
            kernel: Some(file("Image")?),
            initrd: Some(file("initrd")?),
            append: LINUX_APPEND.into(),
            success_text: "heddle: ready",
        }))
    }

    /// Builds the machine in its power-on state.
    pub fn machine(&self) -> Result<Machine> {
        let bytes = |file: &NamedFile| -> Bytes { file.1.clone() };
        let images = Images {
            bios: Some(bytes(&self.bios)),
            kernel: self.kernel.as_ref().map(bytes),
            initrd: self.initrd.as_ref().map(bytes),
            dtb: None,
            drives: vec![],
        };
        loader::build(MachineVersion::NEWEST, &self.spec(), &images)
            .with_context(|| format!("cannot build the machine for the {}", self.name))
    }

    /// Returns the machine settings for the loader. The names and hashes of the images are not set, because
    /// the loader ignores them.
    pub fn spec(&self) -> MachineSpec {
        let mut spec = guest::spec();
        spec.memory_bytes = self.memory_bytes;
        spec.shift = self.shift;
        spec.sleep = Sleep::Off;
        spec.kernel = None;
        spec.append.clone_from(&self.append);
        spec.drives = vec![];
        spec
    }

    fn has_printed_success(&self, console: &[u8]) -> bool {
        console.windows(self.success_text.len()).any(|printed| printed == self.success_text.as_bytes())
    }

    fn check(&self, console: &str, exit_code: u16) -> Result<()> {
        let has_succeeded = console.contains(self.success_text) && exit_code == 0;
        ensure!(
            has_succeeded,
            "the {} failed with exit code {exit_code} and this output:\n{console}",
            self.name
        );
        Ok(())
    }
}

/// The result of running a guest without recording it.
pub struct BareRun {
    /// The cost from power-on until the machine was dropped.
    pub cost: Cost,
    /// The number of executed instructions.
    pub instructions: u64,
    /// The guest's console output.
    pub console: String,
}

/// A point in a run at which a measured stage starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Milestone {
    /// The run starts to load or store the guest's files.
    Setup,
    /// The guest starts to execute.
    PowerOn,
    /// The guest has printed its success text and is about to power off.
    Finished,
}

/// Runs a guest without recording it, and skips its idle time.
pub fn bare(guest: &Guest, milestone: impl Fn(Milestone)) -> Result<BareRun> {
    let machine = guest.machine()?;
    machine.preallocate();
    let mut bare = Standalone::new(machine, EPOCH_NS);
    let mut console = vec![];
    milestone(Milestone::Setup);
    milestone(Milestone::PowerOn);
    let meter = Meter::start();
    loop {
        let pause = bare.run(bare.machine().icount().saturating_add(SLICE));
        let printed = bare.machine_mut().take_console();
        if !printed.is_empty() {
            console.extend(printed);
            if guest.has_printed_success(&console) {
                milestone(Milestone::Finished);
            }
        }
        match pause {
            StopReason::IcountReached => {}
            StopReason::PoweredOff => break,
            StopReason::Stuck => bail!("the {} is stuck waiting for an interrupt", guest.name),
        }
    }
    let instructions = bare.machine().icount();
    let exit_code = bare.machine().shutdown().unwrap_or(0);
    // Include the cost of dropping the machine, because the cost of a recording includes it too.
    drop(bare);
    let cost = meter.cost();
    let console = String::from_utf8_lossy(&console).into_owned();
    guest.check(&console, exit_code)?;
    Ok(BareRun { cost, instructions, console })
}

/// Records guests to the store and replays them, inside this process. `record` and `delete` wait for the
/// store to become idle, so that its background work does not affect the next measurement.
pub struct Recorder {
    client: Cluster,
    /// Whether to touch all of the guest's RAM before the guest runs, so that the measurement includes no
    /// page faults. If the benchmark itself runs in a virtual machine, the hypervisor may reclaim freed
    /// memory and must then provide it again on a page fault. The cost of page faults therefore varies by
    /// more than the overhead of recording.
    preallocates: bool,
}

/// The result of recording a guest.
pub struct Recorded {
    /// The recording's id.
    pub id: RecordingId,
    /// The final instruction count.
    pub icount: u64,
    /// The time that this process used from the guest's power-on until the recording was sealed (marked as
    /// complete). For a recording with many chunks, this includes compacting the recording.
    pub guest: Cost,
    /// Like `guest`, plus the time to open the recording and to store the guest's files.
    pub whole: Cost,
    /// The CPU seconds that the store's processes used until they were idle again.
    pub store_cpu: f64,
}

/// The cost of a replay that matched its recording.
pub struct Replayed {
    /// The time that the replay used from the guest's power-on to the end of the recording.
    pub engine: Cost,
    /// Like `engine`, plus the time to fetch the log and the guest's files from the store and to build the
    /// machine.
    pub whole: Cost,
}

impl Recorder {
    /// Creates a recorder for a cluster.
    pub fn new(client: Cluster) -> Recorder {
        Recorder { client, preallocates: false }
    }

    /// Creates a recorder that preallocates guest RAM, which reduces noise enough to measure differences of a
    /// few percent.
    pub fn preallocating(client: Cluster) -> Recorder {
        Recorder { client, preallocates: true }
    }

    /// Records a guest with the default intervals for checks and digests, and measures the store's CPU time
    /// too.
    pub async fn record(
        &self,
        guest: &Guest,
        name: &str,
        sleep: Sleep,
        snapshot_every: u64,
    ) -> Result<Recorded> {
        let store_before = cluster_cpu_seconds();
        let mut made = self.record_without_waiting(guest, name, sleep, snapshot_every, |_| {}).await?;
        // Count the replicas' remaining background work towards this recording.
        wait_until_cluster_idle().await;
        made.store_cpu = cluster_cpu_seconds() - store_before;
        Ok(made)
    }

    /// Like [`Recorder::record`], but neither waits for the store to become idle nor measures its CPU time.
    pub async fn record_without_waiting(
        &self,
        guest: &Guest,
        name: &str,
        sleep: Sleep,
        snapshot_every: u64,
        milestone: impl Fn(Milestone) + Copy + Send + Sync + 'static,
    ) -> Result<Recorded> {
        // The guest gets no input, but keep the console channels open, as they would be with a terminal.
        let (_typed, input) = mpsc::channel(1);
        let (_stops, stop) = mpsc::unbounded_channel();
        let printed = Arc::new(Mutex::new(vec![]));
        let prints = printed.clone();
        let all = guest.clone();
        let output = Box::new(move |bytes: &[u8]| {
            let mut printed = prints.lock();
            printed.extend_from_slice(bytes);
            if all.has_printed_success(&printed) {
                milestone(Milestone::Finished);
            }
        });
        let console = Console { input, output, stop };
        let coordinator = Some(self.client.file.coordinator.clone());
        let request = self.request(guest, name, sleep, snapshot_every);
        let mut power_on = None;
        milestone(Milestone::Setup);
        let whole = Meter::start();
        let mut started = |_: RecordingId| {
            milestone(Milestone::PowerOn);
            power_on = Some(Meter::start());
        };
        let store = &self.client.store;
        let recorded =
            record(store, coordinator, request, console, Watermarks::default(), &mut started).await;
        let recorded = recorded.with_context(|| format!("cannot record the {}", guest.name))?;
        let whole = whole.cost();
        let guest_cost = power_on.context("the guest was not started")?.cost();
        let printed = printed.lock();
        guest.check(&String::from_utf8_lossy(&printed), recorded.exit_code)?;
        let id = recorded.id;
        let icount = recorded.end.icount;
        Ok(Recorded { id, icount, guest: guest_cost, whole, store_cpu: 0.0 })
    }

    fn request(&self, guest: &Guest, name: &str, sleep: Sleep, snapshot_every: u64) -> RecordRequest {
        RecordRequest {
            harts: 1,
            name: Some(name.into()),
            labels: BTreeMap::new(),
            memory_bytes: guest.memory_bytes,
            shift: guest.shift,
            sleep,
            bios: Some(guest.bios.clone()),
            kernel: guest.kernel.clone(),
            initrd: guest.initrd.clone(),
            dtb: None,
            seed: None,
            append: guest.append.clone(),
            drives: vec![],
            machine: MachineVersion::NEWEST,
            netdev: None,
            has_rng: false,
            has_virtio_console: false,
            positions: positions(snapshot_every),
            is_preallocated: self.preallocates,
            keep_last: None,
            controls: Default::default(),
            outbox_dir: self.client.outbox_dir.clone(),
            outbox_bytes: OUTBOX_BYTES,
        }
    }

    /// Replays a whole recording, and fails if the replay diverges.
    pub async fn replay(&self, id: RecordingId, milestone: impl Fn(Milestone)) -> Result<Replayed> {
        milestone(Milestone::Setup);
        let whole = Meter::start();
        let blocks = BlockCache::new(self.client.store.clone());
        let span = Span::fetch(&self.client.store, &blocks, id, v1::SpanBounds::default()).await?;
        let build: Build = span.build().parse()?;
        let emulator = tokio::task::spawn_blocking(move || span.emulator(build)).await?;
        let emulator = emulator.map_err(|error| anyhow!(error))?;
        if self.preallocates {
            emulator.machine().preallocate();
        }
        milestone(Milestone::PowerOn);
        let engine = Meter::start();
        let replay = tokio::task::spawn_blocking(move || io::replay(emulator, &ReplayOptions::default()));
        let replayed = replay.await?.map_err(|error| anyhow!(error))?;
        let engine = engine.cost();
        let whole = whole.cost();
        ensure!(replayed.verdict.is_match(), "recording {} does not match its log", id.short());
        Ok(Replayed { engine, whole })
    }

    /// Deletes a recording, so that the next one starts with the same free space.
    pub async fn delete(&self, id: RecordingId) -> Result<()> {
        self.client.store.delete(id).await.context("cannot delete a recording")?;
        wait_until_cluster_idle().await;
        Ok(())
    }
}
