//! Records a guest by running the user's QEMU command line and streaming its log to the store.

mod caller;
mod chardev;
mod driver;
mod flatten;
mod initial_state;
mod input;
mod manifest;
mod planned;
mod trap_loop;
mod write_back;

pub use caller::{Caller, QemuExit};
pub(super) use manifest::prepare;
pub use manifest::store_guest;
pub use planned::{MissingFile, Planned, plan};
pub use trap_loop::TrapLoopDetector;
pub use write_back::{WriteBack, WriteBackError, unapplied_writes};

use crate::console::{AbortOnDrop, Console, Watermarks};
use crate::delivery::Recorded;
use crate::delivery::series::{SealedRecording, Series};
use crate::delivery::writer::KeepLength;
use crate::qemu::process::sandbox::SandboxPolicy;
use crate::qemu::process::{Launch, Process};
use crate::qemu::record::chardev::Chardevs;
use crate::qemu::record::driver::{Driver, NO_STOP, StartError};
use crate::qemu::record::input::InputProgress;
use crate::qemu::record::manifest::{create_scratch, prepare_request};
use crate::qemu::span::PROLOGUE_EVENTS;
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_link::boxed;
use heddle_proto::qemu::QemuSpec;
use heddle_proto::{EmulatorSpec, Position};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::Read;
use std::path::PathBuf;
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
    /// The parts of the QEMU process that the caller takes over.
    pub caller: Caller,
    /// Whether to copy the guest's disk and flash writes to the user's images when the guest ends. If an image is locked
    /// or cannot be written, [`record`] fails with a [`WriteBackError`] before the guest starts.
    pub writes_back: bool,
}

/// Records a guest until it exits or is stopped, and then seals the recording.
#[boxed]
pub async fn record(
    store: &StoreClient,
    coordinator: Option<String>,
    mut request: QemuRequest,
    console: Console,
    watermarks: Watermarks,
) -> Result<Recorded> {
    ensure!(
        request.planned.build.is_tapped || (request.snapshot_every == 0 && request.keep_last.is_none()),
        "cannot take snapshots while recording with a QEMU that does not load Heddle's tap library; omit \
         --snapshot-every and --keep-last, and add snapshots afterwards with `heddle index`"
    );
    let write_back = request.writes_back.then(|| WriteBack::lock(&mut request.planned.plan)).transpose()?;
    let chardevs = Chardevs::open(&request.planned.plan)?;
    for notice in chardevs.notices() {
        eprintln!("{}: {notice}", request.planned.build.binary_name);
    }
    let manifest = prepare_request(store, &request).await?;
    write_back.as_ref().map(WriteBack::exclude_readers).transpose()?;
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
    let Console { mut input, output, stop: mut stop_requests } = console;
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
        signal: request.caller.signal,
        outlives_guest: request.planned.plan.lifecycle.outlives_guest,
        fails_on_panic: request
            .planned
            .plan
            .arguments
            .iter()
            .any(|argument| argument.contains("panic=exit-failure")),
    };
    let Caller { stderr, on_ready, on_exit, .. } = request.caller;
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
        let (relay, stdin) =
            chardevs.start(scratch.path(), input_receiver, output, &driver.input_progress, &driver.stop)?;
        let mut process = Process::start(Launch {
            ring: ring_path.clone(),
            sandbox: policy,
            stdin,
            stdout: Stdio::piped(),
            stderr,
            is_stopped: plan.lifecycle.starts_paused,
            ..build.launch_for_recording(&live, &scratch)?
        })
        .context(StartError::Launch)?;
        if is_tail {
            // With `--keep-last`, unlink the ring file so that crash recovery cannot read events from it. The
            // ring counts events from the guest's start, but the recordings that `--keep-last` rotates
            // through do not, so the indexes would not match. The file stays usable while it is open.
            let _ = std::fs::remove_file(&ring_path);
        }
        let mut output = relay.attach(&process)?;
        let printer = process.take_stdout().map(|mut stdout| {
            std::thread::spawn(move || {
                let mut buffer = vec![0; CONSOLE_BYTES];
                while let Ok(read @ 1..) = stdout.read(&mut buffer) {
                    output(&buffer[..read]);
                }
            })
        });
        driver.watermarks.is_running.store(true, Ordering::Relaxed);
        let ran = driver.run(&mut process, &scratch, || on_ready.into_iter().for_each(|call| call()));
        driver.watermarks.is_running.store(false, Ordering::Relaxed);
        process.kill();
        if let Some(printer) = printer {
            let _ = printer.join();
        }
        drop(relay);
        let disk_writes = match write_back {
            Some(write_back) => {
                // The final snapshot includes the overlays, which write-back may change.
                if let (Ok((session, _)), false) = (&ran, plan.writable_images.is_empty()) {
                    session.wait_for_capture();
                }
                write_back.apply(&scratch.overlays)
            }
            None => unapplied_writes(&plan, &scratch.overlays),
        };
        if let Some(on_exit) = on_exit {
            on_exit(match &disk_writes.failures[..] {
                [] => driver.describe_exit(&ran),
                failures => QemuExit::Failed(failures.join("; ")),
            });
        }
        let done = ran.and_then(|(session, status)| driver.finish(session, &mut process, status));
        done.map_err(|error| disk_writes.add_to(error)).map(|done| (done, process.read_stderr(), disk_writes))
    });
    let done = tokio::select! {
        done = &mut guest => done?,
        reason = series.run_until_failure() => {
            stop.store(1, Ordering::Relaxed);
            return Err(match guest.await? {
                Ok((_, _, disk_writes)) => disk_writes.add_to(anyhow!(reason)),
                Err(error) => error.context(reason),
            });
        }
    };
    let (done, stderr, disk_writes) = match done {
        Ok(done) => done,
        Err(error) if error.is::<StartError>() => {
            let SealedRecording { id, token, .. } =
                series.seal(true, || drop(std::fs::remove_file(&ring))).await?;
            store.delete_as(id, &token).await.context("cannot delete the empty recording")?;
            return Err(error);
        }
        Err(error) => return Err(error),
    };
    let sealed = series.seal(done.is_truncated, || drop(std::fs::remove_file(&ring))).await;
    let SealedRecording { id, token, from } = sealed.map_err(|error| disk_writes.add_to(error))?;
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
        disk_writes,
    })
}
