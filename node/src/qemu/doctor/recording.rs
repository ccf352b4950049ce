//! Records a self-test guest in memory, and replays it.

use crate::control::Control;
use crate::error::Inconclusive;
use crate::files::blocks::BlockCache;
use crate::files::disk_image::DiskImage;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::device_log::with_mark_for;
use crate::qemu::process::event_reader::EventReader;
use crate::qemu::process::heap::with_zeroed_slack;
use crate::qemu::process::qmp::Qmp;
use crate::qemu::process::scratch::{Contents, Scratch};
use crate::qemu::process::{ExitedEarly, Launch, Process};
use crate::qemu::replay::replay;
use crate::qemu::self_test::{SelfTest, TYPED};
use crate::qemu::snapshot::{Tracker, capture};
use crate::qemu::span::QemuSpan;
use anyhow::{Result, bail, ensure};
use heddle_proto::manifest::{Image, MANIFEST_VERSION};
use heddle_proto::qemu::{QemuDisk, QemuSpec};
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Body, EmulatorSpec, Event, Hash, Manifest, Position, QemuEvent, RecordingId, Verdict};
use heddle_qemu::command::{PlanMode, Target, plan};
use heddle_qemu::log::{Decoder, HEADER_BYTES};
use heddle_store::StoreClient;
use serde_json::json;
use std::io::Write;
use std::time::Duration;

/// A store address at which nothing listens. The self-test keeps all of its blocks in memory.
const NO_STORE: &str = "http://127.0.0.1:1";
/// The time allowed for recording the guest, in QEMU's own time.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(4);
/// The stall timeout of the self-test, which is shorter than that of a real replay.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The error for a QEMU that does not accept the guest's command line, for example because it lacks a board or a device.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct CannotStart(String);

/// A short in-memory recording of a self-test guest.
pub(super) struct TestRecording {
    pub(super) span: QemuSpan,
    /// The span from a snapshot in the middle to the end, or the reason why QEMU cannot save snapshots.
    pub(super) from_snapshot: Result<QemuSpan, String>,
    /// Whether the tap has kept the waiting network packets across pauses.
    pub(super) keeps_packets: bool,
}

/// Returns the settings for a replay of a self-test guest.
pub(super) fn control() -> Control {
    Control { stall_timeout: Some(STALL_TIMEOUT), ..Control::default() }
}

/// Replays `span`, and fails unless it matches.
pub(super) fn verify(span: &QemuSpan, build: &QemuBuild) -> Result<Verdict> {
    let TaskResult::Replay(verdict) = replay(span, build, &control())?.result else {
        bail!("the replay gave no verdict")
    };
    ensure!(verdict.is_match(), "{}", verdict.divergence().map_or_else(String::new, ToString::to_string));
    ensure!(
        verdict.role_checked > 0,
        "Heddle's tap library, which is preloaded into QEMU, observed no event during the replay"
    );
    Ok(verdict)
}

/// Starts QEMU, and waits until it has created the machine.
fn start(launch: Launch) -> Result<(Process, Qmp)> {
    let program = launch.program;
    let started = Process::start(launch).and_then(|mut process| {
        let qmp = process.wait_for_machine(program)?;
        Ok((process, qmp))
    });
    started.map_err(|error| match error.downcast::<ExitedEarly>() {
        Ok(ExitedEarly { status, stderr, .. }) if status.code() == Some(1) => CannotStart(stderr).into(),
        Ok(crash) => crash.into(),
        Err(error) => error,
    })
}

/// Appends the events that QEMU has logged since the last call.
fn read(reader: &mut EventReader, process: &mut Process, events: &mut Vec<Event>) -> Result<()> {
    process.tail()?;
    events.extend(reader.take(&mut process.ring)?);
    ensure!(!reader.is_raw(), "Heddle cannot decode the log after event {}", events.len());
    Ok(())
}

/// Records `guest` until it has done its work.
pub(super) fn record(build: &QemuBuild, guest: SelfTest) -> Result<TestRecording> {
    let SelfTest { image, arguments, snapshot_icounts: places, outputs, waits_for_input, .. } = guest;
    let line = [arguments, vec!["-nic".into(), "none".into()]].concat();
    let dialect = build.dialect()?;
    let plan = plan(&line, Target { mode: PlanMode::Strict, ..build.target() })
        .map_err(|refusals| CannotStart(refusals.to_string()))?;
    let file =
        Image { hash: Hash::of(&image), bytes: image.len() as u64, index: Hash::ZERO, name: "guest".into() };
    let disk = QemuDisk { image: file.clone(), format: "raw".into(), guest_bytes: file.bytes };
    let spec = QemuSpec {
        version: build.recorded_version(),
        program: build.binary_name.clone(),
        package: None,
        machine_type: String::new(),
        arguments: plan.arguments.clone(),
        files: vec![file],
        firmware: vec![],
        disks: vec![disk; plan.disks.len()],
        state: None,
        icount: with_zeroed_slack(&with_mark_for(
            build.capabilities(),
            build.has_symbols,
            &plan.icount,
            false,
        )),
        roles: build.roles(),
        memory_bytes: plan.memory_bytes,
    };
    let disks = vec![DiskImage::from(image.clone()); plan.disks.len()];
    let contents = Contents { files: vec![image], disks, ..Contents::default() };
    // A shared folder needs its live form, but that of a disk would need a commit layer.
    let arguments = if plan.disks.is_empty() { plan.live_arguments() } else { plan.arguments };
    let live = QemuSpec { arguments, ..spec.clone() };
    let scratch = Scratch::for_replay(&spec, &contents, None, false)?;
    let (stdin, mut console) = std::io::pipe()?;
    let (mut process, mut qmp) =
        start(Launch { stdin: stdin.into(), ..build.launch_for_recording(&live, &scratch)? })?;
    let mut must_type = waits_for_input;
    let blocked = qmp.blocked_reasons()?.join("; ");
    let mut reader = EventReader::new(
        Decoder::new(dialect, HEADER_BYTES, 0),
        HEADER_BYTES,
        Position::default(),
        build.roles(),
    );
    let mut events: Vec<Event> = vec![];
    let mut saved: Vec<&str> = vec![];
    let mut middle_cpu = None;
    let mut stopwatch = process.stopwatch();
    while saved.len() < places.len() {
        read(&mut reader, &mut process, &mut events)?;
        let is_output = |event: &&Event| matches!(event.body, Body::Qemu(QemuEvent::CharWrite { .. }));
        let printed = events.iter().filter(is_output).count();
        if printed > 0 && std::mem::take(&mut must_type) {
            // The format of key events has changed before. A board without a keyboard refuses this command.
            let key =
                json!({ "type": "key", "data": { "down": true, "key": { "type": "qcode", "data": "a" } } });
            let _refused = qmp.command("input-send-event", json!({ "events": [key] }));
            console.write_all(&[TYPED])?;
        }
        if reader.position().icount > places[saved.len()] && printed >= outputs {
            let name = ["middle", "end"][saved.len()];
            process.stopper()?.stop_guest(&mut qmp)?;
            if !blocked.is_empty() || qmp.try_save(name)? {
                saved.push(name);
                middle_cpu.get_or_insert(process.ring.running_cpu()?);
            }
            if saved.len() < places.len() {
                if qmp.status()? == "shutdown" {
                    bail!(Inconclusive(
                        "the self-test guest ended before Heddle could pause it; try again when the host is less busy"
                            .into()
                    ));
                }
                qmp.command("cont", json!({}))?;
            }
        }
        if let Some(status) = process.try_wait()? {
            process.ensure_not_killed(status)?;
            bail!("the self-test guest ended before its state could be saved: {}", process.read_stderr());
        }
        ensure!(
            stopwatch.elapsed()? < TIMEOUT,
            "the self-test guest did not reach its snapshot points within {TIMEOUT:?}"
        );
        std::thread::sleep(POLL);
    }
    if !build.is_tapped {
        // Make QEMU exit, because a QEMU without the tap library finishes writing its log file only on exit.
        let _ = qmp.command("quit", json!({}));
        process.wait(TIMEOUT)?;
    }
    read(&mut reader, &mut process, &mut events)?;
    let keeps_packets = process.ring.keeps_packets()?;
    let manifest = Manifest {
        version: MANIFEST_VERSION,
        id: RecordingId::default(),
        name: "doctor".into(),
        labels: Default::default(),
        created_unix_ms: 0,
        build: build.recorded_name().into(),
        emulator: EmulatorSpec::Qemu(spec),
        is_tail: false,
    };
    let make_span = |start, end, blocks_in_memory| {
        let blocks = BlockCache::with_blocks(StoreClient::new(vec![NO_STORE.into()]), blocks_in_memory);
        QemuSpan::from_parts(manifest.clone(), contents.clone(), &events, start, end, blocks)
    };
    if !blocked.is_empty() {
        return Ok(TestRecording {
            span: make_span(None, None, Default::default())?,
            from_snapshot: Err(blocked),
            keeps_packets,
        });
    }
    let mut middle = capture(&mut Tracker::default(), "middle", &scratch.vm_state(), &scratch.overlays)?;
    let end = capture(&mut Tracker::default(), "end", &scratch.vm_state(), &scratch.overlays)?;
    let _ = qmp.command("quit", json!({}));
    let end_event = reader.event_at(end.root.log_offset);
    let end = end.finish(end_event);
    // The captured snapshots contain every block that a restore needs, so the store is never contacted.
    let end_blocks = end.blocks.iter().filter_map(|(hash, block)| Some((*hash, block.plain()?)));
    let blocks_in_memory: Vec<_> = middle.blocks.iter().cloned().chain(end_blocks).collect();
    let end = Hash::from_slice(&end.row.root)?;
    let make_span = |start| make_span(start, Some(end), blocks_in_memory.clone());
    middle.root.position.event = reader.event_at(middle.root.log_offset);
    middle.root.running_cpu = middle_cpu.unwrap_or(0);
    let mut span = make_span(None)?;
    span.skip_saving(middle.root.position);
    let from_snapshot = match middle.root.leaves.keys().any(|device| device.starts_with("cpu.")) {
        true => Ok(make_span(Some(middle.root))?),
        false => Err("the snapshot lacks the CPU's registers".into()),
    };
    Ok(TestRecording { span, from_snapshot, keeps_packets })
}
