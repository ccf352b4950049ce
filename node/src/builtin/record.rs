//! Records a guest on the built-in machine and streams the recording to the cluster.

use crate::builtin::execution;
use crate::builtin::network::{Netdev, Network};
use crate::control::console::{AbortOnDrop, Console, Cutoff, GuestEnd, PanicWatch, Watermarks};
use crate::delivery::series::{SealedRecording, Series};
use crate::delivery::writer::{KeepLength, SeriesWriter};
use crate::delivery::{DeliveryOptions, OutagePolicy, Recorded, store_empty};
use crate::files::blocks::{IMAGE_BYTES_MAX, builtin_snapshot_blocks, put_image};
use crate::files::disk_image::DiskImage;
use crate::host::metrics::METRICS;
use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::{
    Device, Image, MANIFEST_VERSION, MachineSpec, Manifest, ManifestError, Positions, Sleep,
};
use heddle_proto::run::TEMPLATE;
use heddle_proto::{AsyncEvent, EmulatorSpec, Event, Hash, Position, RecordingId};
use heddle_replay_engine::io::{self, RecordControls, RecordSink};
use heddle_replay_engine::machine::loader::{Images, LoadError};
use heddle_replay_engine::machine::{BaseImage, Machine, MachineVersion};
use heddle_replay_engine::{AsyncQueue, Emulator, Snapshot};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// The maximum amount of console input to queue for the guest. Above this size, no more input is read.
const INPUT_BYTES_MAX: usize = 16 << 10;
/// The interval between checks for space in a full console input queue.
const INPUT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The name and contents of a guest file.
pub type NamedFile = (String, Bytes);

/// The guest to record and the settings for its recording.
pub struct RecordRequest {
    /// The recording's name. The default is derived from the recording's id.
    pub name: Option<String>,
    /// The recording's labels.
    pub labels: BTreeMap<String, String>,
    /// The number of harts.
    pub harts: u32,
    /// The size of the guest's RAM.
    pub memory_bytes: u64,
    /// The icount shift: each instruction takes 2^`shift` nanoseconds of virtual time.
    pub shift: u32,
    /// How virtual time advances while the guest is idle.
    pub sleep: Sleep,
    /// The firmware image.
    pub bios: Option<NamedFile>,
    /// The kernel image, or a bare-metal ELF program.
    pub kernel: Option<NamedFile>,
    /// The initial RAM disk.
    pub initrd: Option<NamedFile>,
    /// A device tree that replaces the generated one.
    pub dtb: Option<NamedFile>,
    /// The seed from which the generated device tree's `rng-seed` is derived. `None` omits that property.
    pub seed: Option<u64>,
    /// The kernel command line.
    pub append: String,
    /// The name and image of each disk.
    pub drives: Vec<(String, DiskImage)>,
    /// The version of the built-in machine.
    pub machine: MachineVersion,
    /// The sockets of the network device, if the guest has one.
    pub netdev: Option<Netdev>,
    /// Whether the guest has a virtio entropy device.
    pub has_rng: bool,
    /// Whether the guest has a virtio console. If so, console input goes to that device.
    pub has_virtio_console: bool,
    /// The icounts at which check events, digests and snapshots are recorded.
    pub positions: Positions,
    /// Whether to allocate all guest RAM before the guest starts. See [`Machine::preallocate`].
    pub is_preallocated: bool,
    /// The amount of recent execution to retain. `None` retains the whole run.
    pub keep_last: Option<KeepLength>,
    /// The chaos seed, the instruction limit and the scripted input.
    pub controls: RecordControls,
    /// The directory for the outbox file.
    pub outbox_dir: PathBuf,
    /// The maximum size of the outbox.
    pub outbox_bytes: u64,
}

/// An invalid guest configuration, which the user must correct. Nothing has been stored when this error is
/// returned.
#[derive(Debug, thiserror::Error)]
pub enum BadRequest {
    /// A value is out of range.
    #[error("{option} is {value}; expected {rule}")]
    Bound {
        /// The command-line option that sets the value.
        option: &'static str,
        /// The rejected value.
        value: u64,
        /// A description of the allowed values.
        rule: &'static str,
    },
    /// The manifest is invalid for another reason.
    #[error(transparent)]
    Manifest(ManifestError),
    /// The guest's files cannot be loaded into the machine.
    #[error(transparent)]
    Load(LoadError),
    /// A file is too large to store.
    #[error("{name} has {bytes} bytes; at most {IMAGE_BYTES_MAX} can be stored")]
    Large {
        /// The file's name.
        name: String,
        /// The file's size.
        bytes: u64,
    },
    /// Chaos scheduling was requested for a machine version that lacks it.
    #[error("machine {0} has no chaos scheduling; use --machine 3, or --no-chaos")]
    Chaos(u32),
    /// The host cannot allocate the guest's RAM.
    #[error("{0}; reduce --memory")]
    Memory(LoadError),
}

impl From<ManifestError> for BadRequest {
    fn from(error: ManifestError) -> BadRequest {
        match error {
            ManifestError::Bound { what, value, rule } => {
                BadRequest::Bound { option: option_for_field(what), value, rule }
            }
            other => BadRequest::Manifest(other),
        }
    }
}

impl From<LoadError> for BadRequest {
    fn from(error: LoadError) -> BadRequest {
        match error {
            LoadError::OutOfMemory(_) => BadRequest::Memory(error),
            other => BadRequest::Load(other),
        }
    }
}

/// Returns the command-line option that sets a manifest field, or the field's name if there is no such
/// option.
fn option_for_field(field: &'static str) -> &'static str {
    match field {
        "harts" => "--harts",
        "memory_bytes" => "--memory",
        "shift" => "--shift",
        "seed" => "--seed",
        "snapshot_every" => "--snapshot-every",
        "drives and devices" => {
            "the number of disks and devices (--drive, --netdev, --rng, --virtio-console)"
        }
        other => other,
    }
}

/// Records a guest and seals the recording. Calls `started` with the recording's id as soon as the recording
/// is open.
#[boxed]
pub async fn record(
    store: &StoreClient,
    coordinator: Option<String>,
    mut request: RecordRequest,
    console: Console,
    watermarks: Watermarks,
    started: &mut (dyn FnMut(RecordingId) + Send),
) -> Result<Recorded> {
    let id = RecordingId(rand::random());
    let mut spec = machine_spec(&request);
    let mut drives = vec![];
    for (_, image) in &request.drives {
        drives.push(image.for_recording(store, id).await?);
    }
    // Build the machine before storing anything, so that an invalid request leaves no data in the store.
    let machine = power_on(&request, id, &spec, drives)?;
    if request.is_preallocated {
        machine.preallocate();
    }
    let network = request.netdev.as_ref().map(Network::open).transpose()?;
    let queue = AsyncQueue::default();
    // Creating the emulator takes time, because it hashes the guest's initial RAM. Create it while the
    // guest's files are being uploaded.
    let emulator = tokio::task::spawn_blocking({
        let positions = request.positions.clone();
        let sleep = request.sleep;
        let queue = queue.clone();
        let controls = std::mem::take(&mut request.controls);
        move || {
            let mut emulator = Emulator::record(machine, positions, sleep, queue);
            emulator.set_controls(controls);
            emulator
        }
    });
    store_images(store, id, &request, &mut spec).await?;
    let manifest = build_manifest(&request, id, spec);
    // Release the files, because the machine already holds the data it needs.
    (request.bios, request.kernel, request.initrd, request.dtb, request.drives) = Default::default();
    let options = DeliveryOptions {
        outbox_dir: request.outbox_dir,
        outbox_bytes: request.outbox_bytes,
        on_outage: OutagePolicy::Wait,
        coordinator,
        list_blocks: builtin_snapshot_blocks,
    };
    let mut series = Series::open(store, &manifest, options, &watermarks).await?;
    if let Some(length) = request.keep_last {
        series.keep_last(length, 0);
    }
    let emulator = emulator.await?;
    started(id);
    let _ = watermarks.recording.set(id);

    let kick: Arc<Mutex<Option<io::Kick>>> = Arc::default();
    let stop = StopRequests {
        receiver: Arc::new(Mutex::new(console.stop)),
        queue: queue.clone(),
        kick: kick.clone(),
    };
    let panics = Arc::<Mutex<PanicWatch>>::default();
    let sink = Sink {
        stop: stop.clone(),
        out: series.writer(),
        output: console.output,
        panics: panics.clone(),
        network: network.as_ref().map(|network| Box::new(network.sender()) as Output),
        watermarks: watermarks.clone(),
    };
    let typing = tokio::spawn(forward_input(console.input, stop, queue.clone(), kick.clone()));
    let _typing = AbortOnDrop(typing.abort_handle());
    let _receiving = network.as_ref().map(|network| {
        let kick = kick.clone();
        let receiving = tokio::spawn(network.receive(queue.clone(), move || wake(&kick)));
        AbortOnDrop(receiving.abort_handle())
    });

    watermarks.is_running.store(true, Ordering::Relaxed);
    let kick_slot = kick.clone();
    let guest_queue = queue.clone();
    let mut guest = tokio::task::spawn_blocking(move || {
        io::record(emulator, guest_queue, Box::new(sink), |kick| {
            *kick_slot.lock() = Some(kick);
        })
    });
    let recording = tokio::select! {
        done = &mut guest => done?.map_err(|error| anyhow!(error))?,
        reason = series.run_until_failure() => {
            // Stop the guest, because its events can no longer be stored.
            queue.request_shutdown(1);
            wake(&kick);
            bail!(reason);
        }
    };
    watermarks.is_running.store(false, Ordering::Relaxed);
    execution::log_native_instructions(recording.native_instructions);
    let end = recording.position;
    let digest = recording.digest;
    let exit_code = recording.exit_code;
    let cutoff = recording.cutoff.map(|cutoff| match cutoff {
        io::Cutoff::InstructionLimit => Cutoff::InstructionLimit,
        io::Cutoff::TrapLoop(trap_loop) => Cutoff::TrapLoop(trap_loop.to_string()),
        io::Cutoff::Deadlock => Cutoff::Deadlock,
    });
    let was_stopped = cutoff.is_some() || queue.shutdown_requested().is_some();
    let guest_end = GuestEnd::of_builtin(&recording, was_stopped);
    // Dropping the sink releases its handle to the snapshot queue.
    drop(recording.sink);
    // Free the machine's memory concurrently with sealing, which mostly waits for the store.
    let machine = tokio::task::spawn_blocking(move || drop(recording.machine));
    let SealedRecording { id, token, from, truncation, is_pending } = series.seal(false, || {}).await?;
    machine.await?;
    let end = Position { event: end.event - from.event, ..end };
    Ok(Recorded {
        id,
        token,
        name: manifest.name,
        from,
        end,
        digest: Some(digest),
        exit_code,
        guest_end,
        has_crashed: guest_end == GuestEnd::Reset && panics.lock().has_panicked,
        cutoff,
        is_truncated: false,
        truncation,
        is_pending,
        snapshots: 0,
        qemu_cpu_seconds: 0.0,
        disk_writes: Default::default(),
        stderr: String::new(),
    })
}

/// Stores a guest template for worker nodes to run: a recording that has the guest's files and settings but
/// no events.
#[boxed]
pub async fn store_guest(store: &StoreClient, request: RecordRequest) -> Result<RecordingId> {
    let id = RecordingId(rand::random());
    let mut spec = machine_spec(&request);
    power_on(&request, id, &spec, vec![])?;
    store_images(store, id, &request, &mut spec).await?;
    let mut manifest = build_manifest(&request, id, spec);
    manifest.labels.insert(TEMPLATE.into(), "true".into());
    store_empty(store, &manifest).await?;
    Ok(id)
}

/// Returns the machine specification for `request`. The images are not stored yet, so their hashes are zero.
/// The loader ignores those hashes.
fn machine_spec(request: &RecordRequest) -> MachineSpec {
    fn image(name: &str, bytes: u64) -> Image {
        Image { hash: Hash::ZERO, bytes, index: Hash::ZERO, name: name.into() }
    }
    let unstored = |(name, bytes): &NamedFile| image(name, bytes.len() as u64);
    MachineSpec {
        harts: request.harts,
        memory_bytes: request.memory_bytes,
        shift: request.shift,
        sleep: request.sleep,
        bios: request.bios.as_ref().map(unstored),
        kernel: request.kernel.as_ref().map(unstored),
        initrd: request.initrd.as_ref().map(unstored),
        dtb: request.dtb.as_ref().map(unstored),
        seed: request.seed,
        append: request.append.clone(),
        drives: request.drives.iter().map(|(name, drive)| image(name, drive.bytes())).collect(),
        devices: devices(request),
    }
}

/// Validates the request and builds the machine in its power-on state.
fn power_on(
    request: &RecordRequest,
    id: RecordingId,
    spec: &MachineSpec,
    drives: Vec<BaseImage>,
) -> Result<Machine, BadRequest> {
    fn bytes((_, bytes): &NamedFile) -> Bytes {
        bytes.clone()
    }
    let mut files = [&spec.bios, &spec.kernel, &spec.initrd, &spec.dtb].into_iter().flatten();
    if let Some(image) = files.find(|image| image.bytes > IMAGE_BYTES_MAX) {
        return Err(BadRequest::Large { name: image.name.clone(), bytes: image.bytes });
    }
    if request.controls.chaos_seed.is_some() && !request.machine.has_chaos() {
        return Err(BadRequest::Chaos(request.machine.number()));
    }
    // Decode the manifest to apply the same validation as any later reader.
    Manifest::decode(&build_manifest(request, id, spec.clone()).encode())?;
    let images = Images {
        bios: request.bios.as_ref().map(bytes),
        kernel: request.kernel.as_ref().map(bytes),
        initrd: request.initrd.as_ref().map(bytes),
        dtb: request.dtb.as_ref().map(bytes),
        drives,
    };
    Ok(execution::build_machine(request.machine, spec, &images)?)
}

/// Stores the guest's files and updates the images in `spec` with their hashes.
async fn store_images(
    store: &StoreClient,
    id: RecordingId,
    request: &RecordRequest,
    spec: &mut MachineSpec,
) -> Result<()> {
    let files = [
        (&mut spec.bios, &request.bios),
        (&mut spec.kernel, &request.kernel),
        (&mut spec.initrd, &request.initrd),
        (&mut spec.dtb, &request.dtb),
    ];
    for (image, file) in files {
        if let Some((name, bytes)) = file {
            *image = Some(put_image(store, id, name, bytes).await?);
        }
    }
    for (image, (name, drive)) in spec.drives.iter_mut().zip(&request.drives) {
        *image = drive.store(store, id, name).await?;
    }
    Ok(())
}

fn build_manifest(request: &RecordRequest, id: RecordingId, spec: MachineSpec) -> Manifest {
    Manifest {
        version: MANIFEST_VERSION,
        id,
        name: request.name.clone().unwrap_or_else(|| format!("builtin-{}", id.short())),
        labels: request.labels.clone(),
        created_unix_ms: unix_ms(),
        build: request.machine.build().into(),
        emulator: EmulatorSpec::Builtin { machine: Box::new(spec), positions: request.positions.clone() },
        is_tail: false,
    }
}

/// Returns the requested virtio devices in slot order.
fn devices(request: &RecordRequest) -> Vec<Device> {
    let requested = [
        (request.netdev.is_some(), Device::Net),
        (request.has_rng, Device::Rng),
        (request.has_virtio_console, Device::Console),
    ];
    requested.into_iter().filter(|(is_requested, _)| *is_requested).map(|(_, device)| device).collect()
}

/// A callback that receives guest output: console bytes or a network frame.
type Output = Box<dyn FnMut(&[u8]) + Send>;

/// Receives the events, snapshots and guest output that the emulator's threads produce.
struct Sink {
    stop: StopRequests,
    out: SeriesWriter,
    output: Output,
    panics: Arc<Mutex<PanicWatch>>,
    network: Option<Output>,
    watermarks: Watermarks,
}

impl RecordSink for Sink {
    fn events(&mut self, events: Vec<Event>) {
        self.watermarks.recorded.fetch_add(events.len() as u64, Ordering::Relaxed);
        if let Some(last) = events.last() {
            self.watermarks.icount.store(last.icount, Ordering::Relaxed);
        }
        self.out.events(events);
    }

    fn snapshot(&mut self, snapshot: Snapshot) {
        self.out.snapshot(snapshot.position, &|event| snapshot.clone().at_event(event).into());
    }

    fn console(&mut self, bytes: &[u8]) {
        self.panics.lock().printed(bytes);
        (self.output)(bytes);
        // The output may have caused a stop request, as with `--until`. Forward it at once, so that it
        // precedes a cutoff if the guest hangs right after printing.
        self.stop.forward_pending();
    }

    fn frame(&mut self, frame: &[u8]) {
        if let Some(network) = &mut self.network {
            network(frame);
        }
    }

    fn is_full(&self) -> bool {
        self.out.is_full()
    }

    fn paused(&mut self, is_paused: bool) {
        self.watermarks.paused.store(is_paused, Ordering::Relaxed);
        METRICS.set_paused(is_paused);
    }
}

/// Passes the caller's stop requests on to the recorder. Each request is received and queued under one lock,
/// so that no request is in transit after `forward_pending` has returned.
#[derive(Clone)]
struct StopRequests {
    receiver: Arc<Mutex<mpsc::UnboundedReceiver<u16>>>,
    queue: AsyncQueue,
    kick: Arc<Mutex<Option<io::Kick>>>,
}

impl StopRequests {
    /// Waits for a request and forwards it. Returns `None` if no more requests can arrive.
    async fn forward_next(&self) -> Option<()> {
        std::future::poll_fn(|context| {
            let mut receiver = self.receiver.lock();
            receiver.poll_recv(context).map(|code| code.map(|code| self.queue.request_shutdown(code)))
        })
        .await
    }

    /// Forwards a request that has already been sent.
    fn forward_pending(&self) {
        let mut receiver = self.receiver.lock();
        if let Ok(code) = receiver.try_recv() {
            self.queue.request_shutdown(code);
            wake(&self.kick);
        }
    }
}

fn wake(kick: &Mutex<Option<io::Kick>>) {
    if let Some(kick) = &*kick.lock() {
        kick.kick();
    }
}

async fn forward_input(
    mut input: mpsc::Receiver<Vec<u8>>,
    stop: StopRequests,
    queue: AsyncQueue,
    kick: Arc<Mutex<Option<io::Kick>>>,
) {
    let mut is_open = true;
    loop {
        let is_full = queue.pending_console_bytes() >= INPUT_BYTES_MAX;
        tokio::select! {
            data = input.recv(), if is_open && !is_full => match data {
                Some(data) => queue.push(AsyncEvent::Char { data }),
                None => {
                    is_open = false;
                    queue.close_console();
                }
            },
            () = tokio::time::sleep(INPUT_POLL_INTERVAL), if is_full => {}
            Some(()) = stop.forward_next() => {}
            else => return,
        }
        wake(&kick);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a request for a guest with 4 MiB of RAM and a firmware of one instruction.
    fn request() -> RecordRequest {
        RecordRequest {
            name: None,
            labels: BTreeMap::new(),
            harts: 1,
            memory_bytes: 4 << 20,
            shift: 3,
            sleep: Sleep::Off,
            bios: Some(file(4)),
            kernel: None,
            initrd: None,
            dtb: None,
            seed: None,
            append: String::new(),
            drives: vec![],
            machine: MachineVersion::NEWEST,
            netdev: None,
            has_rng: false,
            has_virtio_console: false,
            positions: Positions {
                check_every: 1_000_000,
                digest_every: 10_000_000,
                snapshot_every: 0,
                snapshots_at: vec![],
            },
            is_preallocated: false,
            keep_last: None,
            controls: RecordControls::default(),
            outbox_dir: PathBuf::new(),
            outbox_bytes: 0,
        }
    }

    fn file(bytes: usize) -> NamedFile {
        ("file".into(), Bytes::from(vec![0; bytes]))
    }

    fn validation_error(request: &RecordRequest) -> Option<String> {
        let built = power_on(request, RecordingId([7; 16]), &machine_spec(request), vec![]);
        built.err().map(|error| error.to_string())
    }

    #[test]
    fn invalid_request_error_names_the_option() {
        assert_eq!(validation_error(&request()), None);
        let cases = [
            (
                RecordRequest { memory_bytes: 3 << 20, ..request() },
                "--memory is 3145728; expected a multiple of 2 MiB",
            ),
            (RecordRequest { shift: 11, ..request() }, "--shift is 11; expected at most 10"),
            (
                RecordRequest {
                    machine: MachineVersion::new(2).unwrap(),
                    controls: RecordControls { chaos_seed: Some(1), ..RecordControls::default() },
                    ..request()
                },
                "machine 2 has no chaos scheduling",
            ),
            (RecordRequest { harts: 9, ..request() }, "--harts is 9; expected from 1 to 8"),
            (
                RecordRequest {
                    drives: vec![("disk".into(), file(512).1.into()); 8],
                    has_rng: true,
                    ..request()
                },
                "--virtio-console) is 9; expected ",
            ),
            (RecordRequest { seed: Some(7), dtb: Some(file(64)), ..request() }, "--seed is 7; expected no"),
            (RecordRequest { dtb: Some(file(64)), ..request() }, "--dtb: not a valid device tree"),
            (
                RecordRequest { bios: None, kernel: Some(file(64)), ..request() },
                "use --bios to boot a raw image",
            ),
            (RecordRequest { initrd: Some(file(3 << 20)), ..request() }, "initrd does not fit"),
        ];
        for (request, expected) in cases {
            let message = validation_error(&request).unwrap();
            assert!(message.contains(expected), "{message}");
        }
        let mut spec = machine_spec(&request());
        spec.bios.as_mut().unwrap().bytes = IMAGE_BYTES_MAX + 1;
        let message = power_on(&request(), RecordingId([7; 16]), &spec, vec![]).err().unwrap().to_string();
        assert_eq!(message, "file has 4294967297 bytes; at most 4294967296 can be stored");
        let message = BadRequest::from(LoadError::OutOfMemory(4 << 30)).to_string();
        assert!(
            message.ends_with("4294967296 bytes of memory for the guest's RAM; reduce --memory"),
            "{message}"
        );
    }
}
