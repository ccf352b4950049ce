//! Recording a QEMU of the user's, live.

mod driver;
mod flatten;
mod initial_state;
mod input;

use crate::blocks::put_image;
use crate::console::{AbortOnDrop, Console, Watermarks};
use crate::delivery::series::{Kept, Series};
use crate::delivery::writer::Length;
use crate::delivery::{Recorded, store_empty};
use crate::input_file;
use crate::qemu::doctor::ensure_able;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::firmware;
use crate::qemu::process::sandbox::Room;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{Launch, Process};
use crate::qemu::record::driver::{Driver, NO_STOP, NeverRan};
use crate::qemu::record::flatten::flatten;
use crate::qemu::record::input::{Taken, type_all};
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
use heddle_qemu::command::{self, Begin, Manner, Plan, Target};
use heddle_store::StoreClient;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc as threads;

const CONSOLE_BYTES: usize = 16 << 10;

/// What to record.
pub struct QemuRequest {
    /// The recording's name; without one, it is called by its id.
    pub name: Option<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The user's command line, taken apart by [`plan`].
    pub planned: Planned,
    /// Instructions between snapshots, 0 for none but the last.
    pub snapshot_every: u64,
    /// Whether the last state is saved: without it the end has no digest.
    pub last_snapshot: bool,
    /// How much of the guest is kept, if not all.
    pub keep_last: Option<Length>,
    /// Where the outbox and the ring go.
    pub outbox_dir: PathBuf,
    /// How large the outbox may become.
    pub outbox_bytes: u64,
    /// Another user's guest: QEMU sees its own files alone.
    pub is_foreign: bool,
}

/// A command line that was taken apart and checked, and the build that it is for.
pub struct Planned {
    /// The build.
    pub build: QemuBuild,
    /// The command line.
    pub plan: Plan,
    /// Where disks are that were made for it.
    pub made: Option<Temporary>,
}

/// Checks the command line, before anything runs or is stored. `by_rule` allows a build
/// that does not load the tap, whose threads are told apart by rule.
pub fn plan(command: &[String], by_rule: bool, manner: Manner) -> Result<Planned> {
    let (program, arguments) = command.split_first().context("the command line is empty")?;
    let build = QemuBuild::probe(Path::new(program))?;
    ensure_able(&build.name, "record")?;
    ensure!(
        build.is_tapped || by_rule,
        "{} does not load the tap: a static, musl or set-uid build can't be recorded with its true thread \
         roles; --roles by-rule records it with the roles that the log's grammar implies",
        build.program.display()
    );
    let target = Target { arch: &build.arch, dialect: build.dialect()?, manner };
    let mut plan = command::plan(arguments, target)?;
    for (number, path) in plan.files.iter().enumerate() {
        let mark = format!("{{file:{number}}}");
        input_file::judge(path)?;
        if plan.arguments.windows(2).any(|pair| pair == ["-kernel", &mark] || pair == ["-bios", &mark]) {
            input_file::judge_program(path)?;
        }
    }
    let state = initial_state::saved(&plan, manner)?;
    let snapshot = plan.begin.as_ref().and_then(|begin| match begin {
        Begin::Snapshot(name) => Some(name.as_str()),
        Begin::File(_) | Begin::Output(_) => None,
    });
    let mut made = flatten(&mut plan.disks, snapshot)?;
    if let Some(state) = state {
        let dir = match &mut made {
            Some(dir) => dir,
            None => made.insert(Temporary::new("heddle-state-").context("make a directory for the state")?),
        };
        let path = dir.path().join("state");
        std::fs::write(&path, state).with_context(|| format!("write {}", path.display()))?;
        plan.begin = Some(Begin::File(path));
    }
    Ok(Planned { build, plan, made })
}

/// Stores the files that the command line names, and makes the manifest.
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
                let image = Qcow2::open(&file).with_context(|| format!("read {}", disk.path.display()))?;
                ensure!(
                    !image.has_backing,
                    "{} is an overlay over another file; flatten it: qemu-img convert",
                    disk.path.display()
                );
                image.guest_bytes
            }
            other => bail!("{} is {other}; raw and qcow2 can be recorded", disk.path.display()),
        };
        disks.push(QemuDisk { image, format, guest_bytes });
    }
    let state = match &plan.begin {
        Some(Begin::File(path)) => Some(Box::new(store_file(store, id, path).await?.0)),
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
        icount: plan.icount.clone(),
        roles: build.roles(),
        memory_bytes: plan.memory_bytes,
    };
    // A replay anywhere must be able to run it: the same checks as theirs.
    allowlist::check(&spec.arguments)?;
    let (watched, planned, shape) = (build.clone(), plan.clone(), spec.clone());
    let taken = move || firmware::taken(&watched, &shape, scratch_of(&shape, &planned)?);
    for (name, bytes) in tokio::task::spawn_blocking(taken).await?? {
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

async fn manifest_of(store: &StoreClient, request: &QemuRequest) -> Result<Manifest> {
    prepare(store, &request.planned, request.name.clone(), request.labels.clone()).await
}

/// Stores a guest that is to run elsewhere.
#[boxed]
pub async fn store_guest(store: &StoreClient, request: &QemuRequest) -> Result<RecordingId> {
    let mut manifest = manifest_of(store, request).await?;
    manifest.labels.insert(TEMPLATE.into(), "true".into());
    store_empty(store, &manifest).await?;
    Ok(manifest.id)
}

/// A run's directory with the user's own files.
fn scratch_of(spec: &QemuSpec, plan: &Plan) -> Result<Scratch> {
    let bases = plan.disks.iter().map(|disk| std::path::absolute(&disk.path));
    let files = plan.files.iter().map(std::path::absolute);
    let bases = bases.collect::<Result<Vec<_>, _>>().context("find the disks")?;
    let files = files.collect::<Result<Vec<_>, _>>().context("find the files")?;
    let state = match &plan.begin {
        Some(Begin::File(path)) => Some(std::fs::read(path).context("read the state to begin in")?),
        _ => None,
    };
    Scratch::of_user(spec, files, bases, state.as_deref())
}

async fn store_file(store: &StoreClient, id: RecordingId, path: &Path) -> Result<(Image, Bytes)> {
    let own = path.to_path_buf();
    let bytes = Bytes::from(tokio::task::spawn_blocking(move || input_file::read(&own)).await??);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok((put_image(store, id, &name, &bytes).await?, bytes))
}

/// Records, and seals the recording.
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
        "without the tap the place of a state in the log is not known while QEMU records; leave out \
         --snapshot-every and --keep-last, and let `heddle index` make snapshots afterwards"
    );
    let manifest = manifest_of(store, &request).await?;
    let (id, name) = (manifest.id, manifest.name.clone());
    let mut series =
        Series::open(store, &manifest, &request.outbox_dir, request.outbox_bytes, &watermarks).await?;
    if let Some(length) = request.keep_last {
        series.keep_last(length, PROLOGUE_EVENTS as usize);
    }
    let stop = Arc::new(AtomicU16::new(NO_STOP));
    if let Some(address) = coordinator {
        let stop = stop.clone();
        series.show_life(address, move || stop.store(1, Ordering::Relaxed));
    }
    let Console { mut input, mut output, stop: mut stop_asked } = console;
    let (type_sender, typed) = threads::sync_channel::<Vec<u8>>(16);
    let asked = stop.clone();
    let typing = tokio::spawn(async move {
        loop {
            tokio::select! {
                Some(data) = input.recv() => {
                    let sender = type_sender.clone();
                    // A guest that reads nothing makes the user wait, not the others.
                    let _ = tokio::task::spawn_blocking(move || sender.send(data)).await;
                }
                Some(code) = stop_asked.recv() => asked.store(code, Ordering::Relaxed),
                else => return,
            }
        }
    });
    let _typing = AbortOnDrop(typing.abort_handle());
    let driver = Driver {
        out: series.out(),
        watermarks: watermarks.clone(),
        stop: stop.clone(),
        snapshot_every: request.snapshot_every,
        last_snapshot: request.last_snapshot,
        has_fixed_shift: initial_state::shift_of(&request.planned.plan.icount).is_some(),
        roles: request.planned.build.roles(),
        taken: Taken { icount: watermarks.icount.clone(), ..Taken::default() },
    };
    let ring = request.outbox_dir.join(format!("{id}.ring"));
    let ring_path = ring.clone();
    let Planned { build, plan, made } = request.planned;
    let is_tail = request.keep_last.is_some();
    let own_dir = request.is_foreign.then(|| request.outbox_dir.clone());
    let mut guest = tokio::task::spawn_blocking(move || {
        let _made = made;
        let EmulatorSpec::Qemu(spec) = &manifest.emulator else { bail!("the manifest is not QEMU's") };
        let scratch = scratch_of(spec, &plan)?;
        // What is the host's alone is in no recording.
        let live = QemuSpec { arguments: plan.live_arguments(), ..spec.clone() };
        let room = own_dir.map(|dir| Room {
            readable: build.readable.clone(),
            writable: vec![dir],
            scratch: scratch.path().to_path_buf(),
            has_own_files: build.is_brought,
        });
        let mut process = Process::start(Launch {
            ring: ring_path.clone(),
            room,
            stdin: Stdio::piped(),
            stdout: Stdio::piped(),
            ..build.recording(&live, &scratch)?
        })?;
        if is_tail {
            // Who comes after a killed node would look in it for events that no recording has.
            let _ = std::fs::remove_file(&ring_path);
        }
        if let Some(stdin) = process.take_stdin() {
            let taken = driver.taken.clone();
            let writer = move || type_all(&typed, stdin, &taken);
            std::thread::Builder::new().name("typing".into()).spawn(writer).context("start a thread")?;
        }
        let printer = process.take_stdout().map(|mut stdout| {
            std::thread::spawn(move || {
                let mut buffer = vec![0; CONSOLE_BYTES];
                while let Ok(read @ 1..) = stdout.read(&mut buffer) {
                    output(&buffer[..read]);
                }
            })
        });
        let done = driver.run(&mut process, &scratch);
        let said = process.said();
        drop(process);
        if let Some(printer) = printer {
            let _ = printer.join();
        }
        done.map(|done| (done, said))
    });
    let done = tokio::select! {
        done = &mut guest => done?,
        why = series.refused() => {
            stop.store(1, Ordering::Relaxed);
            let _ = guest.await;
            bail!(why);
        }
    };
    let (done, said) = match done {
        Ok(done) => done,
        Err(error) if error.is::<NeverRan>() => {
            let Kept { id, token, .. } = series.seal(true, || drop(std::fs::remove_file(&ring))).await?;
            store.delete_as(id, &token).await.context("delete a recording of nothing")?;
            return Err(error);
        }
        Err(error) => return Err(error),
    };
    let Kept { id, token, from } = series.seal(done.is_cut, || drop(std::fs::remove_file(&ring))).await?;
    Ok(Recorded {
        id,
        token,
        name,
        from,
        end: Position { event: done.end.event - from.event, ..done.end },
        digest: done.digest,
        exit_code: done.exit_code,
        is_cut: done.is_cut,
        snapshots: done.snapshots,
        qemu_cpu_seconds: done.cpu_seconds,
        said,
    })
}
