//! Records a guest by running the user's QEMU command line and streaming its log to the store.

mod driver;
mod flatten;
mod initial_state;
mod input;
mod trap_loop;

pub use trap_loop::TrapLoopDetector;

use crate::blocks::put_image;
use crate::console::{AbortOnDrop, Console, Watermarks};
use crate::delivery::series::{SealedRecording, Series};
use crate::delivery::writer::KeepLength;
use crate::delivery::{Recorded, store_empty};
use crate::input_file;
use crate::qemu::doctor::ensure_supported;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::firmware;
use crate::qemu::process::heap::with_zeroed_slack;
use crate::qemu::process::sandbox::SandboxPolicy;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{Launch, Process};
use crate::qemu::record::driver::{Driver, NO_STOP, StartError};
use crate::qemu::record::flatten::flatten;
use crate::qemu::record::input::{InputProgress, forward_input};
use crate::qemu::snapshot::qcow2::Qcow2;
use crate::qemu::span::PROLOGUE_EVENTS;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_link::clock::unix_ms;
use heddle_link::temporary::Temporary;
use heddle_proto::manifest::{Image, MANIFEST_VERSION};
use heddle_proto::qemu::{QemuDisk, QemuSpec};
use heddle_proto::run::TEMPLATE;
use heddle_proto::{EmulatorSpec, Manifest, Position, RecordingId};
use heddle_qemu::allowlist;
use heddle_qemu::command::{self, Plan, PlanMode, StateSource, Target};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc as threads;

const CONSOLE_BYTES: usize = 16 << 10;

/// A request to record a QEMU guest.
pub struct QemuRequest {
    /// The recording's name. By default, the name is derived from the id.
    pub name: Option<String>,
    /// The recording's labels.
    pub labels: BTreeMap<String, String>,
    /// The user's command line, as parsed by [`plan`].
    pub planned: Planned,
    /// The number of instructions between snapshots, or 0 for no periodic snapshots.
    pub snapshot_every: u64,
    /// Whether to save a final snapshot. Without one, the end of the recording has no digest.
    pub last_snapshot: bool,
    /// The length of the final part of the run to keep, or `None` to keep the whole run.
    pub keep_last: Option<KeepLength>,
    /// The directory for the outbox and the ring file.
    pub outbox_dir: PathBuf,
    /// The maximum size of the outbox in bytes.
    pub outbox_bytes: u64,
    /// Whether the guest belongs to another user, so that QEMU must run in a sandbox.
    pub is_foreign: bool,
}

/// A parsed and validated command line, together with the QEMU build that it runs.
pub struct Planned {
    /// The QEMU build.
    pub build: QemuBuild,
    /// The parsed command line.
    pub plan: Plan,
    /// The temporary directory that holds any flattened disks and the extracted initial state.
    pub temp_dir: Option<Temporary>,
}

/// Parses and validates a QEMU command line, before the guest runs or anything is stored. `infer_roles`
/// allows a QEMU that does not load the tap, whose thread roles must be inferred from the log.
pub fn plan(command: &[String], infer_roles: bool, plan_mode: PlanMode) -> Result<Planned> {
    let (program, arguments) = command.split_first().context("the command line is empty")?;
    let build = QemuBuild::probe(Path::new(program))?;
    ensure_supported(&build.name, "record")?;
    ensure!(
        build.is_tapped || infer_roles,
        "{} does not load Heddle's tap library, so its thread roles cannot be observed; for a static, \
         musl or set-uid QEMU, pass --roles infer to infer them from the log",
        build.program.display()
    );
    let target = Target { arch: &build.arch, dialect: build.dialect()?, mode: plan_mode };
    let mut plan = command::plan(arguments, target)?;
    for (number, path) in plan.files.iter().enumerate() {
        let placeholder = format!("{{file:{number}}}");
        input_file::validate(path)?;
        if plan
            .arguments
            .windows(2)
            .any(|pair| pair == ["-kernel", &placeholder] || pair == ["-bios", &placeholder])
        {
            input_file::validate_program(path)?;
        }
    }
    let state = initial_state::load(&plan, plan_mode)?;
    let snapshot = plan.start_state.as_ref().and_then(|begin| match begin {
        StateSource::Snapshot(name) => Some(name.as_str()),
        StateSource::File(_) | StateSource::Command(_) => None,
    });
    let mut made = flatten(&mut plan.disks, snapshot)?;
    if let Some(state) = state {
        let dir = match &mut made {
            Some(dir) => dir,
            None => made.insert(
                Temporary::new("heddle-state-")
                    .context("cannot create a directory for the initial VM state")?,
            ),
        };
        let path = dir.path().join("state");
        std::fs::write(&path, state).with_context(|| format!("cannot write {}", path.display()))?;
        plan.start_state = Some(StateSource::File(path));
    }
    Ok(Planned { build, plan, temp_dir: made })
}

/// Uploads the files that the command line refers to, and returns the recording's manifest.
pub(super) async fn prepare(
    store: &StoreClient,
    planned: &Planned,
    name: Option<String>,
    labels: BTreeMap<String, String>,
) -> Result<Manifest> {
    let Planned { build, plan, .. } = planned;
    let id = RecordingId(rand::random());
    let mut files = vec![];
    for path in &plan.files {
        files.push(store_file(store, id, path).await?.0);
    }
    let mut disks = vec![];
    for disk in &plan.disks {
        let (image, bytes) = store_file(store, id, &disk.path).await?;
        let is_qcow2 = bytes.starts_with(b"QFI\xfb");
        let format = disk.format.clone().unwrap_or_else(|| if is_qcow2 { "qcow2" } else { "raw" }.into());
        let guest_bytes = match format.as_str() {
            "raw" => bytes.len() as u64 / 512 * 512,
            "qcow2" => {
                let file = std::fs::File::open(&disk.path)?;
                let image =
                    Qcow2::open(&file).with_context(|| format!("cannot read {}", disk.path.display()))?;
                ensure!(
                    !image.has_backing,
                    "disk {} has a backing file; flatten it with `qemu-img convert`",
                    disk.path.display()
                );
                image.guest_bytes
            }
            other => {
                bail!("disk {} has the unsupported format {other}; use raw or qcow2", disk.path.display())
            }
        };
        disks.push(QemuDisk { image, format, guest_bytes });
    }
    let state = match &plan.start_state {
        Some(StateSource::File(path)) => Some(Box::new(store_file(store, id, path).await?.0)),
        _ => None,
    };
    let mut spec = QemuSpec {
        version: build.version.clone(),
        program: build.binary_name.clone(),
        machine_type: build.machine_type(&plan.machine)?,
        arguments: plan.arguments.clone(),
        files,
        firmware: vec![],
        disks,
        state,
        icount: with_zeroed_slack(&plan.icount),
        roles: build.roles(),
        memory_bytes: plan.memory_bytes,
    };
    // Apply the same allowlist as a replay does, so that any node can replay the recording.
    allowlist::check(&spec.arguments)?;
    let (probe_build, probe_plan, probe_spec) = (build.clone(), plan.clone(), spec.clone());
    let find_firmware =
        move || firmware::find_loaded(&probe_build, &probe_spec, create_scratch(&probe_spec, &probe_plan)?);
    for (name, bytes) in tokio::task::spawn_blocking(find_firmware).await?? {
        spec.firmware.push(put_image(store, id, &name, &bytes).await?);
    }
    let manifest = Manifest {
        version: MANIFEST_VERSION,
        id,
        name: name.unwrap_or_else(|| format!("qemu-{}", id.short())),
        labels,
        created_unix_ms: unix_ms(),
        build: build.name.clone(),
        emulator: EmulatorSpec::Qemu(spec),
        is_tail: false,
    };
    Ok(Manifest::decode(&manifest.encode())?)
}

async fn prepare_request(store: &StoreClient, request: &QemuRequest) -> Result<Manifest> {
    prepare(store, &request.planned, request.name.clone(), request.labels.clone()).await
}

/// Stores a guest's command line and files as a template, which is a recording without events. A worker node
/// can then record the guest from it.
#[boxed]
pub async fn store_guest(store: &StoreClient, request: &QemuRequest) -> Result<RecordingId> {
    let mut manifest = prepare_request(store, request).await?;
    manifest.labels.insert(TEMPLATE.into(), "true".into());
    store_empty(store, &manifest).await?;
    Ok(manifest.id)
}

/// Creates a scratch directory that links to the user's files.
fn create_scratch(spec: &QemuSpec, plan: &Plan) -> Result<Scratch> {
    let bases = plan.disks.iter().map(|disk| std::path::absolute(&disk.path));
    let files = plan.files.iter().map(std::path::absolute);
    let bases =
        bases.collect::<Result<Vec<_>, _>>().context("cannot determine the absolute path of a disk")?;
    let files =
        files.collect::<Result<Vec<_>, _>>().context("cannot determine the absolute path of a guest file")?;
    let state = match &plan.start_state {
        Some(StateSource::File(path)) => {
            Some(std::fs::read(path).context("cannot read the initial VM state")?)
        }
        _ => None,
    };
    Scratch::for_recording(spec, files, bases, state.as_deref())
}

async fn store_file(store: &StoreClient, id: RecordingId, path: &Path) -> Result<(Image, Bytes)> {
    let owned_path = path.to_path_buf();
    let bytes = Bytes::from(tokio::task::spawn_blocking(move || input_file::read(&owned_path)).await??);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok((put_image(store, id, &name, &bytes).await?, bytes))
}

/// Records a guest until it exits or is stopped, and then seals the recording.
#[boxed]
pub async fn record(
    store: &StoreClient,
    coordinator: Option<String>,
    request: QemuRequest,
    console: Console,
    watermarks: Watermarks,
) -> Result<Recorded> {
    ensure!(
        request.planned.build.is_tapped || (request.snapshot_every == 0 && request.keep_last.is_none()),
        "cannot take snapshots while recording with a QEMU that does not load Heddle's tap library; omit \
         --snapshot-every and --keep-last, and add snapshots afterwards with `heddle index`"
    );
    let manifest = prepare_request(store, &request).await?;
    let (id, name) = (manifest.id, manifest.name.clone());
    let mut series =
        Series::open(store, &manifest, &request.outbox_dir, request.outbox_bytes, &watermarks).await?;
    let _ = watermarks.recording.set(id);
    if let Some(length) = request.keep_last {
        series.keep_last(length, PROLOGUE_EVENTS as usize);
    }
    let stop = Arc::new(AtomicU16::new(NO_STOP));
    if let Some(address) = coordinator {
        let stop = stop.clone();
        series.start_heartbeat(address, move || stop.store(1, Ordering::Relaxed));
    }
    let Console { mut input, mut output, stop: mut stop_requests } = console;
    let (input_sender, input_receiver) = threads::sync_channel::<Vec<u8>>(16);
    let stop_code = stop.clone();
    let input_task = tokio::spawn(async move {
        let typing = async {
            while let Some(data) = input.recv().await {
                let sender = input_sender.clone();
                // Send on a blocking thread, so that a guest that reads no input does not stall other tasks.
                let _ = tokio::task::spawn_blocking(move || sender.send(data)).await;
            }
        };
        let stopping = async {
            while let Some(code) = stop_requests.recv().await {
                stop_code.store(code, Ordering::Relaxed);
            }
        };
        tokio::join!(typing, stopping);
    });
    let _input_task = AbortOnDrop(input_task.abort_handle());
    let driver = Driver {
        out: series.writer(),
        watermarks: watermarks.clone(),
        stop: stop.clone(),
        snapshot_every: request.snapshot_every,
        last_snapshot: request.last_snapshot,
        has_fixed_shift: initial_state::fixed_shift(&request.planned.plan.icount).is_some(),
        roles: request.planned.build.roles(),
        input_progress: InputProgress::default(),
        trap_loop: Mutex::default(),
    };
    let ring = request.outbox_dir.join(format!("{id}.ring"));
    let ring_path = ring.clone();
    let Planned { build, plan, temp_dir: made } = request.planned;
    let is_tail = request.keep_last.is_some();
    let writable_dir = request.is_foreign.then(|| request.outbox_dir.clone());
    let mut guest = tokio::task::spawn_blocking(move || {
        let _made = made;
        let EmulatorSpec::Qemu(spec) = &manifest.emulator else {
            bail!("the manifest does not describe a QEMU recording")
        };
        let scratch = create_scratch(spec, &plan)?;
        // Add the host-specific arguments, which are not stored in the recording.
        let live = QemuSpec { arguments: plan.live_arguments(), ..spec.clone() };
        let policy = writable_dir.map(|dir| SandboxPolicy {
            readable: build.readable.clone(),
            writable: vec![dir],
            scratch: scratch.path().to_path_buf(),
            has_own_files: build.is_uploaded,
        });
        let mut process = Process::start(Launch {
            ring: ring_path.clone(),
            sandbox: policy,
            stdin: Stdio::piped(),
            stdout: Stdio::piped(),
            ..build.launch_for_recording(&live, &scratch)?
        })?;
        if is_tail {
            // With `--keep-last`, unlink the ring file so that crash recovery cannot read events from it. The
            // ring counts events from the guest's start, but the recordings that `--keep-last` rotates
            // through do not, so the indexes would not match. The file stays usable while it is open.
            let _ = std::fs::remove_file(&ring_path);
        }
        if let Some(stdin) = process.take_stdin() {
            let taken = driver.input_progress.clone();
            let writer = move || forward_input(&input_receiver, stdin, &taken);
            std::thread::Builder::new()
                .name("typing".into())
                .spawn(writer)
                .context("cannot start a thread")?;
        }
        let printer = process.take_stdout().map(|mut stdout| {
            std::thread::spawn(move || {
                let mut buffer = vec![0; CONSOLE_BYTES];
                while let Ok(read @ 1..) = stdout.read(&mut buffer) {
                    output(&buffer[..read]);
                }
            })
        });
        driver.watermarks.is_running.store(true, Ordering::Relaxed);
        let done = driver.run(&mut process, &scratch);
        driver.watermarks.is_running.store(false, Ordering::Relaxed);
        driver.input_progress.has_ended.store(true, Ordering::Relaxed);
        let stderr = process.read_stderr();
        drop(process);
        if let Some(printer) = printer {
            let _ = printer.join();
        }
        done.map(|done| (done, stderr))
    });
    let done = tokio::select! {
        done = &mut guest => done?,
        reason = series.run_until_failure() => {
            stop.store(1, Ordering::Relaxed);
            let _ = guest.await;
            bail!(reason);
        }
    };
    let (done, stderr) = match done {
        Ok(done) => done,
        Err(error) if error.is::<StartError>() => {
            let SealedRecording { id, token, .. } =
                series.seal(true, || drop(std::fs::remove_file(&ring))).await?;
            store.delete_as(id, &token).await.context("cannot delete the empty recording")?;
            return Err(error);
        }
        Err(error) => return Err(error),
    };
    let SealedRecording { id, token, from } =
        series.seal(done.is_truncated, || drop(std::fs::remove_file(&ring))).await?;
    Ok(Recorded {
        id,
        token,
        name,
        from,
        end: Position { event: done.end.event - from.event, ..done.end },
        digest: done.digest,
        exit_code: done.exit_code,
        is_truncated: done.is_truncated,
        cutoff: done.cutoff,
        snapshots: done.snapshots,
        qemu_cpu_seconds: done.cpu_seconds,
        stderr,
    })
}
