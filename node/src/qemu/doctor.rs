//! A self-test of a QEMU build: record, replay, snapshot, restore, in seconds. Builds
//! differ, and some hang where others don't.

use crate::blocks::BlockCache;
use crate::control::Control;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::process::event_reader::Pump;
use crate::qemu::process::scratch::{Contents, Scratch};
use crate::qemu::process::{Launch, Process};
use crate::qemu::replay::replay;
use crate::qemu::self_test::SelfTest;
use crate::qemu::snapshot::{Tracker, capture};
use crate::qemu::span::QemuSpan;
use crate::xdg::{BaseDir, heddle_dir};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_proto::manifest::MANIFEST_VERSION;
use heddle_proto::qemu::QemuSpec;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{EmulatorSpec, Event, Hash, Manifest, Position, RecordingId};
use heddle_qemu::command::{Manner, Target, plan};
use heddle_qemu::log::{Decoder, HEADER_BYTES};
use heddle_store::StoreClient;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Nobody listens there: what is not held can't be had.
const NO_STORE: &str = "http://127.0.0.1:1";
const LIMIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(4);
/// A self-test waits less for a hang than a real replay.
const STALL: Duration = Duration::from_secs(4);

/// What one check came to.
#[derive(Clone, Debug)]
pub struct Check {
    /// `record` (with snapshots), `replay` or `restore`.
    pub name: &'static str,
    /// How long it took; why it failed.
    pub result: Result<Duration, String>,
}

/// Where results are kept, for the nodes of this user on this machine.
fn kept(build: &str) -> PathBuf {
    let dir = heddle_dir(BaseDir::State).unwrap_or_else(|| std::env::temp_dir().join("heddle"));
    dir.join("doctor").join(build)
}

/// Keeps what a test came to: what failed is off for that build until it is tested again.
pub fn remember(build: &str, checks: &[Check]) -> Result<()> {
    let path = kept(build);
    let failed: Vec<String> = checks
        .iter()
        .filter_map(|check| {
            Some(format!("{} {}", check.name, check.result.as_ref().err()?.replace('\n', " ")))
        })
        .collect();
    let dir = path.parent().context("it has a directory")?;
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    std::fs::write(&path, failed.join("\n")).with_context(|| format!("write {}", path.display()))
}

/// What is known to fail on builds that nobody has tested here.
const KNOWN: [(&str, &str, &str); 1] =
    [("qemu-riscv64-", "restore", "QEMU 7.2 and 10.0 do not restore the timer of riscv64")];

/// A build can't do what is asked of it: another one may.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unable(pub String);

/// Fails with the reason if a test has found that a build can't do this.
pub fn ensure_able(build: &str, check: &str) -> Result<(), Unable> {
    let Ok(failed) = std::fs::read_to_string(kept(build)) else {
        let known = KNOWN.iter().find(|(prefix, known, _)| build.starts_with(prefix) && *known == check);
        return match known {
            Some((_, _, why)) => {
                Err(Unable(format!("{check} is off for {build} until `heddle doctor` has tested it: {why}")))
            }
            None => Ok(()),
        };
    };
    let found = failed.lines().find_map(|line| line.strip_prefix(check)?.strip_prefix(' '));
    match found {
        Some(why) => Err(Unable(format!("{check} is off for {build}, as `heddle doctor` found: {why}"))),
        None => Ok(()),
    }
}

/// Whether there is a self-test guest for this architecture. A build of another one is neither
/// known to work nor known to fail.
pub fn has_guest(arch: &str) -> bool {
    SelfTest::of(arch).is_some()
}

/// What a short recording of the self-test guest came to, in memory.
struct Recorded {
    span: QemuSpan,
    /// From a snapshot in its middle to its end; or why QEMU saves none.
    second: Result<QemuSpan, String>,
}

/// Tests a build; what each step came to, in order. A step that fails ends the test.
pub fn examine(build: &QemuBuild) -> Vec<Check> {
    let mut checks = vec![];
    let mut run = |name: &'static str, step: &mut dyn FnMut() -> Result<()>| -> bool {
        let began = Instant::now();
        let result = step().map(|()| began.elapsed()).map_err(|error| format!("{error:#}"));
        let is_good = result.is_ok();
        checks.push(Check { name, result });
        is_good
    };
    let mut recorded = None;
    let is_recorded = run("record", &mut || {
        recorded = Some(record(build)?);
        Ok(())
    });
    let Some(recorded) = recorded.filter(|_| is_recorded) else { return checks };
    let judged = |span: &QemuSpan| -> Result<()> {
        let control = Control { stall_after: Some(STALL), ..Control::default() };
        let TaskResult::Replay(verdict) = replay(span, build, &control)?.result else { return Ok(()) };
        ensure!(verdict.is_match(), "{}", verdict.divergence().map_or_else(String::new, ToString::to_string));
        ensure!(verdict.role_checked > 0, "the tap saw no event handled");
        Ok(())
    };
    if run("replay", &mut || judged(&recorded.span)) {
        run("restore", &mut || {
            judged(recorded.second.as_ref().map_err(|why| anyhow!("QEMU saves no state: {why}"))?)
        });
    }
    checks
}

fn record(build: &QemuBuild) -> Result<Recorded> {
    let SelfTest { image, line, places } = SelfTest::of(&build.arch)
        .with_context(|| format!("there is no self-test guest for {}", build.arch))?;
    let line: Vec<String> =
        line.split(' ').chain(["-nographic", "-nic", "none"]).map(ToString::to_string).collect();
    let plan = plan(&line, Target { arch: &build.arch, dialect: build.dialect()?, manner: Manner::Strict })?;
    let spec = QemuSpec {
        version: build.version.clone(),
        program: build.binary_name.clone(),
        machine_type: String::new(),
        arguments: plan.arguments,
        files: vec![heddle_proto::manifest::Image {
            hash: Hash::of(&image),
            bytes: image.len() as u64,
            index: Hash::ZERO,
            name: "guest".into(),
        }],
        firmware: vec![],
        disks: vec![],
        state: None,
        icount: plan.icount,
        roles: build.roles(),
        memory_bytes: plan.memory_bytes,
    };
    let contents = Contents { files: vec![image], ..Contents::default() };
    let scratch = Scratch::of_store(&spec, &contents, None)?;
    let dialect = build.dialect()?;
    let mut process = Process::start(Launch { stdin: Stdio::piped(), ..build.recording(&spec, &scratch)? })?;
    let mut qmp = process.qmp()?;
    let blocked = qmp.blocked_reasons()?.join("; ");
    let mut pump =
        Pump::new(Decoder::new(dialect, HEADER_BYTES, 0), HEADER_BYTES, Position::default(), build.roles());
    let mut events: Vec<Event> = vec![];
    let mut saved: Vec<&str> = vec![];
    let began = Instant::now();
    while saved.len() < places.len() {
        process.tail()?;
        events.extend(pump.take(&mut process.ring)?);
        if pump.position().icount > places[saved.len()] {
            let name = ["middle", "end"][saved.len()];
            process.stop_guest(&mut qmp)?;
            if !blocked.is_empty() || qmp.try_save(name)? {
                saved.push(name);
            }
            if saved.len() < places.len() {
                qmp.command("cont", serde_json::json!({}))?;
            }
        }
        if process.try_wait()?.is_some() {
            bail!("the self-test guest ended before its state could be saved: {}", process.said());
        }
        ensure!(began.elapsed() < LIMIT, "the self-test guest has not come that far in {LIMIT:?}");
        std::thread::sleep(POLL);
    }
    if !build.is_tapped {
        // Its log is whole once it has ended.
        let _ = qmp.command("quit", serde_json::json!({}));
        process.wait(LIMIT)?;
        process.tail()?;
    }
    events.extend(pump.take(&mut process.ring)?);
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
    let part = |start, end, known| {
        let blocks = BlockCache::with(StoreClient::new(vec![NO_STORE.into()]), known);
        QemuSpan::of_parts(manifest.clone(), contents.clone(), &events, start, end, blocks)
    };
    if !blocked.is_empty() {
        return Ok(Recorded { span: part(None, None, Default::default())?, second: Err(blocked) });
    }
    let mut middle = capture(&mut Tracker::default(), "middle", &scratch.vm_state(), &[])?;
    let end = capture(&mut Tracker::default(), "end", &scratch.vm_state(), &[])?;
    let _ = qmp.command("quit", serde_json::json!({}));
    let end_event = pump.event_at(end.root.log_offset);
    let end = end.finish(end_event);
    // Everything a restore needs is in the capture: the store is never asked.
    let at_the_end = end.blocks.iter().filter_map(|(hash, block)| Some((*hash, block.plain()?)));
    let known: Vec<_> = middle.blocks.iter().cloned().chain(at_the_end).collect();
    let end = Hash::from_slice(&end.row.root)?;
    let part = |start| part(start, Some(end), known.clone());
    middle.root.position.event = pump.event_at(middle.root.log_offset);
    let mut span = part(None)?;
    span.skip_saving(middle.root.position);
    if !middle.root.leaves.keys().any(|device| device.starts_with("cpu.")) {
        return Ok(Recorded { span, second: Err("the CPU's registers are missing".into()) });
    }
    Ok(Recorded { span, second: Ok(part(Some(middle.root))?) })
}
