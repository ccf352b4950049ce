//! Tests whether a QEMU build can record, replay and restore snapshots. The test takes a few seconds, and is
//! needed because some builds hang where others work.

use crate::blocks::BlockCache;
use crate::control::Control;
use crate::disk_image::DiskImage;
use crate::error::{Inconclusive, Unsupported};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::event_reader::EventReader;
use crate::qemu::process::heap::with_zeroed_slack;
use crate::qemu::process::scratch::{Contents, Scratch};
use crate::qemu::process::{Launch, Process};
use crate::qemu::replay::replay;
use crate::qemu::self_test::SelfTest;
use crate::qemu::snapshot::{Tracker, capture};
use crate::qemu::span::QemuSpan;
use crate::xdg::{BaseDir, heddle_dir};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_proto::manifest::{Image, MANIFEST_VERSION};
use heddle_proto::qemu::{QemuDisk, QemuSpec};
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Body, EmulatorSpec, Event, Hash, Manifest, Position, QemuEvent, RecordingId};
use heddle_qemu::command::{Cpus, PlanMode, Target, plan};
use heddle_qemu::log::{Decoder, HEADER_BYTES};
use heddle_store::StoreClient;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// A store address at which nothing listens. The self-test keeps all of its blocks in memory.
const NO_STORE: &str = "http://127.0.0.1:1";
/// The time allowed for recording the guest, in QEMU's own time.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(4);
/// The stall timeout of the self-test, which is shorter than that of a real replay.
const STALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The devices that the tap drives. Each has a check of the same name.
pub const DEVICES: [&str; 2] = ["9p", "nvme"];

/// The name of the check of a guest with two CPUs.
pub const SEVERAL_CPUS: &str = "smp";

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Check {
    /// The name of the check: `record` (which includes saving snapshots), `replay`, `restore`, [`SEVERAL_CPUS`], or one of [`DEVICES`].
    pub name: &'static str,
    /// The duration of the check, or the reason why it failed.
    pub result: Result<Duration, String>,
    /// Whether the check failed only because of the host, for example under load. It then says nothing about the
    /// build.
    pub is_inconclusive: bool,
}

/// Returns the file that stores a build's results. All of this user's nodes on this host read it.
fn results_path(build: &str) -> PathBuf {
    let dir = heddle_dir(BaseDir::State).unwrap_or_else(|| std::env::temp_dir().join("heddle"));
    dir.join("doctor").join(build)
}

/// Saves the results of a self-test. Each feature that failed stays disabled for this build until it passes a
/// later test. An inconclusive self-test leaves the earlier results in place.
pub fn save_results(build: &str, checks: &[Check]) -> Result<()> {
    if checks.iter().any(|check| check.is_inconclusive) {
        return Ok(());
    }
    let path = results_path(build);
    let failed: Vec<String> = checks
        .iter()
        .filter_map(|check| {
            Some(format!("{} {}", check.name, check.result.as_ref().err()?.replace('\n', " ")))
        })
        .collect();
    let dir = path.parent().context("the results file has no parent directory")?;
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    std::fs::write(&path, failed.join("\n")).with_context(|| format!("cannot write {}", path.display()))
}

/// The self-test checks that are assumed to fail for certain builds, until the build has been tested on this
/// host. Each entry holds a prefix of the affected build names, the name of the check, and the reason why it
/// fails.
const KNOWN_FAILURES: [(&str, &str, &str); 1] =
    [("qemu-riscv64-", "restore", "QEMU 7.2 and 10.0 do not restore the timer of riscv64 guests")];

/// Returns an error if `check` failed in this build's self-test, or if the build is untested and known to
/// fail it.
pub fn ensure_supported(build: &str, check: &str) -> Result<(), Unsupported> {
    let Ok(failed) = std::fs::read_to_string(results_path(build)) else {
        let known =
            KNOWN_FAILURES.iter().find(|(prefix, known, _)| build.starts_with(prefix) && *known == check);
        return match known {
            Some((_, _, reason)) => Err(Unsupported(format!(
                "{check} is disabled for {build} until it passes `heddle doctor`: {reason}"
            ))),
            None => Ok(()),
        };
    };
    let found = failed.lines().find_map(|line| line.strip_prefix(check)?.strip_prefix(' '));
    match found {
        Some(reason) => Err(Unsupported(format!(
            "{check} is disabled for {build} because it failed in `heddle doctor`: {reason}"
        ))),
        None => Ok(()),
    }
}

/// Returns whether there is a self-test guest for `arch`. Builds for other architectures cannot be tested.
pub fn has_guest(arch: &str) -> bool {
    SelfTest::for_arch(arch).is_some()
}

/// A short in-memory recording of the self-test guest.
struct TestRecording {
    span: QemuSpan,
    /// The span from a snapshot in the middle to the end, or the reason why QEMU cannot save snapshots.
    from_snapshot: Result<QemuSpan, String>,
}

/// Runs the checks on a build in order and returns their results. Stops if the build cannot record or replay.
pub fn run_checks(build: &QemuBuild) -> Vec<Check> {
    let mut checks = vec![];
    let mut run = |name: &'static str, step: &mut dyn FnMut() -> Result<()>| -> bool {
        let start_time = Instant::now();
        let result = step();
        let is_inconclusive = result.as_ref().is_err_and(|error| error.is::<Inconclusive>());
        let result = result.map(|()| start_time.elapsed()).map_err(|error| format!("{error:#}"));
        let is_ok = result.is_ok();
        checks.push(Check { name, result, is_inconclusive });
        is_ok
    };
    let mut recorded = None;
    let is_recorded = run("record", &mut || {
        let guest = SelfTest::for_arch(&build.arch);
        recorded = Some(record(
            build,
            guest.with_context(|| format!("there is no self-test guest for {}", build.arch))?,
        )?);
        Ok(())
    });
    let Some(recorded) = recorded.filter(|_| is_recorded) else { return checks };
    let verify = |span: &QemuSpan| -> Result<()> {
        let control = Control { stall_timeout: Some(STALL_TIMEOUT), ..Control::default() };
        let TaskResult::Replay(verdict) = replay(span, build, &control)?.result else { return Ok(()) };
        ensure!(verdict.is_match(), "{}", verdict.divergence().map_or_else(String::new, ToString::to_string));
        ensure!(
            verdict.role_checked > 0,
            "Heddle's tap library, which is preloaded into QEMU, observed no event during the replay"
        );
        Ok(())
    };
    let restore = |recorded: &TestRecording| {
        verify(
            recorded
                .from_snapshot
                .as_ref()
                .map_err(|reason| anyhow!("QEMU cannot save snapshots: {reason}"))?,
        )
    };
    if run("replay", &mut || verify(&recorded.span)) {
        let restores = run("restore", &mut || restore(&recorded));
        if let Some(guest) = SelfTest::with_two_cpus(&build.arch) {
            run(SEVERAL_CPUS, &mut || {
                let recorded = record(build, guest.clone())?;
                verify(&recorded.span)?;
                if restores { restore(&recorded) } else { Ok(()) }
            });
        }
        for device in DEVICES {
            let Some(guest) = SelfTest::for_device(&build.arch, device, &std::env::temp_dir()) else { break };
            run(device, &mut || verify(&record(build, guest.clone())?.span));
        }
    }
    checks
}

fn record(build: &QemuBuild, guest: SelfTest) -> Result<TestRecording> {
    let SelfTest { image, arguments, snapshot_icounts: places, ends_with_output } = guest;
    let line = [arguments, vec!["-nic".into(), "none".into()]].concat();
    let plan = plan(
        &line,
        Target { arch: &build.arch, dialect: build.dialect()?, mode: PlanMode::Strict, cpus: Cpus::AsGiven },
    )?;
    let file =
        Image { hash: Hash::of(&image), bytes: image.len() as u64, index: Hash::ZERO, name: "guest".into() };
    let disk = QemuDisk { image: file.clone(), format: "raw".into(), guest_bytes: file.bytes };
    let spec = QemuSpec {
        version: build.version.clone(),
        program: build.binary_name.clone(),
        machine_type: String::new(),
        arguments: plan.arguments.clone(),
        files: vec![file],
        firmware: vec![],
        disks: vec![disk; plan.disks.len()],
        state: None,
        icount: with_zeroed_slack(&plan.icount),
        roles: build.roles(),
        memory_bytes: plan.memory_bytes,
    };
    let disks = vec![DiskImage::from(image.clone()); plan.disks.len()];
    let contents = Contents { files: vec![image], disks, ..Contents::default() };
    // A shared folder needs its live form, but that of a disk would need a commit layer.
    let arguments = if plan.disks.is_empty() { plan.live_arguments() } else { plan.arguments };
    let live = QemuSpec { arguments, ..spec.clone() };
    let scratch = Scratch::for_replay(&spec, &contents, None)?;
    let dialect = build.dialect()?;
    let mut process =
        Process::start(Launch { stdin: Stdio::piped(), ..build.launch_for_recording(&live, &scratch)? })?;
    let mut qmp = process.qmp()?;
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
        process.tail()?;
        events.extend(reader.take(&mut process.ring)?);
        let is_output = |event: &Event| matches!(event.body, Body::Qemu(QemuEvent::CharWrite { .. }));
        if reader.position().icount > places[saved.len()]
            && (!ends_with_output || events.iter().any(is_output))
        {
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
                qmp.command("cont", serde_json::json!({}))?;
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
        let _ = qmp.command("quit", serde_json::json!({}));
        process.wait(TIMEOUT)?;
        process.tail()?;
    }
    events.extend(reader.take(&mut process.ring)?);
    let manifest = Manifest {
        version: MANIFEST_VERSION,
        id: RecordingId::default(),
        name: "doctor".into(),
        labels: Default::default(),
        created_unix_ms: 0,
        build: build.name.clone(),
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
        });
    }
    let mut middle = capture(&mut Tracker::default(), "middle", &scratch.vm_state(), &scratch.overlays)?;
    let end = capture(&mut Tracker::default(), "end", &scratch.vm_state(), &scratch.overlays)?;
    let _ = qmp.command("quit", serde_json::json!({}));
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
    if !middle.root.leaves.keys().any(|device| device.starts_with("cpu.")) {
        return Ok(TestRecording {
            span,
            from_snapshot: Err("the snapshot lacks the CPU's registers".into()),
        });
    }
    Ok(TestRecording { span, from_snapshot: Ok(make_span(Some(middle.root))?) })
}
