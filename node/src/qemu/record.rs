//! Records a guest by running the user's QEMU command line and streaming its log to the store.

mod caller;
mod chardev;
mod driver;
mod ending;
mod flatten;
mod image_format;
mod initial_state;
mod input;
mod lock;
mod manifest;
mod outcome;
mod planned;
mod replies;
mod run;
mod run_state;
mod session;
mod source_locks;
mod trap_loop;
mod user_snapshots;
mod write_back;

pub use caller::{Caller, QemuExit};
pub use chardev::EarlySockets;
pub use image_format::format_warnings;
pub(super) use manifest::prepare;
pub use manifest::{NO_SHARED_FOLDERS, store_guest};
pub use planned::{MissingFile, PlanOptions, Planned, RejectedByQemu, plan};
pub use source_locks::SourceLocks;
pub use trap_loop::TrapLoopDetector;
pub use write_back::{PendingWriteBack, WriteBack, WriteBackError};

use crate::control::console::{AbortOnDrop, Console, Watermarks};
use crate::delivery::series::{SealedRecording, Series};
use crate::delivery::writer::KeepLength;
use crate::delivery::{DeliveryOptions, Recorded};
use crate::error::Unsupported;
use crate::qemu::record::chardev::Chardevs;
use crate::qemu::record::driver::{Driver, NO_STOP};
use crate::qemu::record::input::InputProgress;
use crate::qemu::record::manifest::prepare_request;
use crate::qemu::record::outcome::StartError;
use crate::qemu::record::replies::ReplyUploader;
use crate::qemu::record::run::PreparedRun;
use crate::qemu::record::run_state::ExitRules;
use crate::qemu::span::PROLOGUE_EVENTS;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_link::boxed;
use heddle_proto::Position;
use heddle_qemu::capabilities::Quirk;
use heddle_qemu::command::has_shared_folders;
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc as threads;
use tokio::sync::mpsc;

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
    if request.writes_back {
        request.planned.locks.release(&request.planned.plan.writable_images);
    }
    let write_back = request.writes_back.then(|| WriteBack::lock(&mut request.planned.plan)).transpose()?;
    let manifest = prepare_request(store, &request).await?;
    let build = request.planned.build.clone();
    if let Err(error) = tokio::task::spawn_blocking(move || super::install::copies::keep(&build)).await? {
        tracing::warn!(
            "cannot keep a copy of this QEMU, so the recording needs it to stay unchanged: {error:#}"
        );
    }
    write_back.as_ref().map(WriteBack::exclude_readers).transpose()?;
    // Open the user's connections last, because a caller may run plain QEMU instead after an earlier error.
    let chardevs = open_chardevs(&mut request).await?;
    let id = manifest.id;
    let name = manifest.name.clone();
    let options = DeliveryOptions {
        outbox_dir: request.outbox_dir.clone(),
        outbox_bytes: request.outbox_bytes,
        on_outage: request.caller.on_outage,
        coordinator,
        list_blocks: super::snapshot::list_blocks,
    };
    let mut series = Series::open(store, &manifest, options, &watermarks).await?;
    let _ = watermarks.recording.set(id);
    if let Some(length) = request.keep_last {
        series.keep_last(length, PROLOGUE_EVENTS as usize);
    }
    let stop = Arc::new(AtomicU16::new(NO_STOP));
    let Console { input, output, stop: stop_requests } = console;
    let (input, _input_task) = forward_requests(input, stop_requests, stop.clone());
    let has_shared_folders = has_shared_folders(&request.planned.plan.arguments);
    // With `--keep-last`, two recordings would have to own each block, so the replies stay in their logs.
    let stores_replies = has_shared_folders && request.keep_last.is_none();
    let replies = stores_replies.then(|| ReplyUploader::start(store.clone(), id, series.writer()));
    let ring = request.outbox_dir.join(format!("{id}.ring"));
    let driver = Driver {
        out: series.writer(),
        replies: replies.transpose()?,
        has_shared_folders,
        watermarks: watermarks.clone(),
        stop: stop.clone(),
        snapshot_every: request.snapshot_every,
        last_snapshot: request.last_snapshot,
        keeps_last: request.keep_last.is_some(),
        has_lazy_float_flags: request.planned.build.capabilities().has(Quirk::LazyFloatFlags),
        roles: request.planned.build.roles(),
        input_progress: InputProgress::new(request.caller.has_plain_input, ring.clone()),
        trap_loop: Mutex::default(),
        end_watch: Mutex::default(),
        signal: request.caller.signal.clone(),
        exit_rules: ExitRules::new(&request.planned.plan),
    };
    let run = PreparedRun {
        manifest,
        planned: request.planned,
        caller: request.caller,
        driver,
        write_back: write_back.map(WriteBack::into_pending),
        chardevs,
        input,
        output,
        ring: ring.clone(),
        is_tail: request.keep_last.is_some(),
        sandbox_dir: request.is_foreign.then_some(request.outbox_dir),
    };
    let mut guest = tokio::task::spawn_blocking(move || run.run());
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
        // QEMU has bypassed the tap. The rest of the ring may end within an event, but the events before it are valid.
        Err(error) if error.is::<Unsupported>() => {
            series.seal(true, || drop(std::fs::remove_file(&ring))).await?;
            return Err(error.context(format!("the recording {name} is truncated")));
        }
        Err(error) => return Err(error),
    };
    let sealed = series.seal(done.is_truncated, || drop(std::fs::remove_file(&ring))).await;
    let SealedRecording { id, token, from, truncation, is_pending } =
        sealed.map_err(|error| disk_writes.add_to(error))?;
    Ok(Recorded {
        id,
        token,
        name,
        from,
        end: Position { event: done.end.event - from.event, ..done.end },
        digest: done.digest,
        exit_code: done.exit_code,
        is_truncated: done.is_truncated,
        truncation,
        is_pending,
        guest_end: done.guest_end,
        has_crashed: done.has_crashed,
        cutoff: done.cutoff,
        snapshots: done.snapshots,
        qemu_cpu_seconds: done.cpu_seconds,
        stderr,
        disk_writes,
    })
}

/// Opens the host's side of the guest's character devices, and prints QEMU's notices about them.
async fn open_chardevs(request: &mut QemuRequest) -> Result<Chardevs> {
    let plan = request.planned.plan.clone();
    let early = std::mem::take(&mut request.planned.early_sockets);
    let chardevs = tokio::task::spawn_blocking(move || Chardevs::open(&plan, early)).await??;
    if let Some(mut stderr) = request.caller.stderr.as_ref() {
        for notice in chardevs.notices() {
            let _ = writeln!(stderr, "{}: {notice}", request.planned.build.binary_name);
        }
    }
    Ok(chardevs)
}

/// Passes the console's input and its requests to stop on to the threads that run QEMU.
fn forward_requests(
    mut input: mpsc::Receiver<Vec<u8>>,
    mut stop_requests: mpsc::UnboundedReceiver<u16>,
    stop: Arc<AtomicU16>,
) -> (threads::Receiver<Vec<u8>>, AbortOnDrop) {
    let (sender, receiver) = threads::sync_channel(16);
    let task = tokio::spawn(async move {
        // This block owns the sender, so that the receiver sees the end of the input.
        let typing = async move {
            while let Some(data) = input.recv().await {
                let sender = sender.clone();
                // Send on a blocking thread, so that a guest that reads no input does not stall other tasks.
                let _ = tokio::task::spawn_blocking(move || sender.send(data)).await;
            }
        };
        let stopping = async {
            while let Some(code) = stop_requests.recv().await {
                stop.store(code, Ordering::Relaxed);
            }
        };
        tokio::join!(typing, stopping);
    });
    (receiver, AbortOnDrop(task.abort_handle()))
}
