//! Replays a span of a QEMU recording with a plugin: Heddle's own (`node/plugin`), or a user's.

use crate::control::Control;
use crate::error::{Inconclusive, Unsupported};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::plugin::{Plugin, api_version, explain_no_plugins, explain_refusal};
use crate::qemu::probe::link::{Closing, Link};
use crate::qemu::probe::serve;
use crate::qemu::registers::parse_pc;
use crate::qemu::replay::replay_and_keep;
use crate::qemu::span::QemuSpan;
use crate::qemu::span::launch::RunningReplay;
use crate::qemu::target::{BIG_ENDIAN, can_translate, instruction_set, is_cortex_m};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_inspect::error::QueryError;
use heddle_inspect::probe::Probe;
use heddle_inspect::replayer::Observed;
use heddle_observe::counts::SpanCounts;
use heddle_observe::instructions::InstructionSet;
use heddle_observe::job::{Goal, Job, SpanFacts};
use heddle_observe::summary::Summary;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Body, Event, QemuEvent, Verdict};
use heddle_qemu::capabilities::Quirk;
use heddle_qemu::feed::EventRange;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

/// The time that QEMU may take to exit, during which a plugin writes its results.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Replays `span` and collects what `job` describes. A probe gets the hits. This call blocks until the replay ends.
pub(crate) fn observe(
    span: QemuSpan,
    build: &QemuBuild,
    job: &Job,
    probe: Option<Probe>,
    control: &Control,
) -> Result<(Observed, Option<Probe>)> {
    let Some(probe) = probe else { return Ok((run_job(span, build, job, None, control)?, None)) };
    let link = Arc::new(Link::new()?);
    let manifest = span.manifest.clone();
    std::thread::scope(|scope| {
        let server = scope.spawn(|| serve(Closing(&link).0, probe, &manifest));
        let closing = Closing(&link);
        let observed = run_job(span, build, job, Some(link.clone()), control);
        drop(closing);
        let probe =
            server.join().map_err(|_| anyhow!("the thread that evaluates expressions panicked"))??;
        Ok((observed?, Some(probe)))
    })
}

fn run_job(
    mut span: QemuSpan,
    build: &QemuBuild,
    job: &Job,
    link: Option<Arc<Link>>,
    control: &Control,
) -> Result<Observed> {
    span.ensure_restorable(build)?;
    let spec = span.spec()?;
    let logs_traps = match job.goal {
        Goal::Accesses(_) | Goal::Points(_) | Goal::Loads if !job.follows_calls() => false,
        Goal::Traps | Goal::Exceptions => instruction_set(&span.manifest) != InstructionSet::Other,
        // On these two, not every trap of the replay log enters a handler.
        _ => is_cortex_m(spec) || instruction_set(&span.manifest) == InstructionSet::X86,
    };
    let may_read_devices = link.is_some() && !build.has_symbols && !build.is_uploaded;
    let job = job.encode(&span_facts(&span, build)?);
    span.plugin = Some(Plugin::observer(job.into(), logs_traps, link));
    let (verdict, mut replay) = run(&span, build, control).map_err(|error| match load_failure(&error) {
        Some(reason) => {
            anyhow!(Unsupported(format!(
                "{} cannot run queries or profiles: {}",
                build.name,
                explain_refusal(&reason)
            )))
        }
        None => error,
    })?;
    // After a divergence from a snapshot, the caller tries again from power-on.
    if let Some(divergence) = verdict.divergence().filter(|_| may_read_devices && span.start.is_none()) {
        bail!(QueryError::Diverged(format!(
            "the replay diverged, perhaps because a value was read from a device, which a QEMU without symbols \
             cannot prevent; ask for no values, or configure QEMU with --enable-modules: {divergence}"
        )));
    }
    if !verdict.is_match() {
        return Ok(Observed::diverged(verdict));
    }
    quit(&mut replay, span.is_last)?;
    let dir = replay.scratch.path();
    let counts = std::fs::read(dir.join("observer-counts")).ok().and_then(|bytes| SpanCounts::decode(&bytes));
    let Some(counts) = counts else {
        let printed = replay.process.read_stderr();
        ensure!(!printed.contains("--enable-modules"), Unsupported(printed));
        bail!("the plugin wrote no results: {printed}");
    };
    let hits = File::open(dir.join("observer-hits")).context("cannot open the plugin's hits")?;
    let summary = std::fs::read(dir.join("observer-summary")).ok().and_then(|bytes| Summary::decode(&bytes));
    Ok(Observed { verdict, hits: Some(hits), counts, summary })
}

/// Returns what Heddle's plugin must know in order to observe `span` on `build`.
pub(super) fn span_facts(span: &QemuSpan, build: &QemuBuild) -> Result<SpanFacts> {
    let mut traps = vec![];
    let mut switches = vec![];
    for event in &span.events {
        match event.body {
            Body::Qemu(QemuEvent::Exception) => traps.push([event.icount, 0]),
            Body::Qemu(QemuEvent::Interrupt) => traps.push([event.icount, 1]),
            _ => switches.extend(event.body.next_cpu().map(|_| [traps.len() as u64])),
        }
    }
    let is_input = |event: &&Event| match event.body {
        Body::Qemu(QemuEvent::Instruction | QemuEvent::Interrupt | QemuEvent::Exception) => false,
        Body::Qemu(QemuEvent::CharWrite { .. } | QemuEvent::Raw { .. }) => false,
        _ => matches!(event.body, Body::Async(_) | Body::Qemu(_)) && event.body.next_cpu().is_none(),
    };
    let position =
        |range: &EventRange| [range.start, span.events[(range.event - span.from.event) as usize].icount];
    // Only a plugin that counts the instructions itself needs these, but an untested release may lack any function.
    let events = match build.has_symbols && build.capabilities().is_tested() {
        true => vec![],
        false => span.feed(build)?.event_ranges().iter().map(position).collect(),
    };
    Ok(SpanFacts {
        api_version: api_version(build),
        is_cortex_m: is_cortex_m(span.spec()?),
        has_riscv_cpu: build.arch.starts_with("riscv"),
        is_big_endian: BIG_ENDIAN.contains(&build.arch.as_str()),
        can_translate: can_translate(&span.manifest),
        is_qemu_7: build.capabilities().has(Quirk::KnownInternals),
        from: span.from.icount,
        to: span.to.icount,
        traps,
        first_cpu: span.first_cpu(),
        switches,
        inputs: span.events.iter().filter(is_input).map(|event| [event.icount]).collect(),
        events,
    })
}

/// Replays `span` with a user's plugin, which `build` must isolate. Returns the verdict, and a file with everything that
/// QEMU and the plugin have printed to standard error.
pub(crate) fn run_user_plugin(
    mut span: QemuSpan,
    build: &QemuBuild,
    plugin: Plugin,
    control: &Control,
) -> Result<(Verdict, File)> {
    ensure!(build.is_uploaded, "a user's plugin must run in the namespaces of an uploaded emulator");
    span.plugin = Some(plugin);
    let (verdict, mut replay) = run(&span, build, control).map_err(|error| match load_failure(&error) {
        Some(reason) => {
            anyhow!(QueryError::Invalid(format!(
                "{} cannot load the plugin: {}",
                build.name,
                explain_no_plugins(&reason)
            )))
        }
        None => error.context("the replay with the plugin failed"),
    })?;
    if verdict.is_match() {
        quit(&mut replay, span.is_last)?;
    }
    Ok((verdict, replay.process.stderr_file()?))
}

/// Returns QEMU's message if `error` means that QEMU has refused a plugin. QEMU may do so after it has opened its log.
pub(super) fn load_failure(error: &anyhow::Error) -> Option<String> {
    let text = format!("{error:#}");
    let is_refusal = ["Could not load plugin", "-plugin"].iter().any(|refusal| text.contains(refusal));
    (is_refusal && !error.is::<Inconclusive>())
        .then(|| text.trim_start_matches("QEMU exited during the replay: ").trim().into())
}

fn run(span: &QemuSpan, build: &QemuBuild, control: &Control) -> Result<(Verdict, RunningReplay)> {
    let (replayed, _, replay) = replay_and_keep(span, build, control)?;
    let TaskResult::Replay(verdict) = replayed.result else { bail!("the replay gave no verdict") };
    Ok((verdict, replay))
}

/// Ends QEMU in the regular way, so that its plugins write their results.
fn quit(replay: &mut RunningReplay, is_at_end: bool) -> Result<()> {
    let mut qmp = replay.process.qmp()?;
    let pc = parse_pc(&qmp.hmp_on(replay.process.ring.running_cpu()?.into(), "info registers")?);
    // A user's plugin may have put a link at this path.
    let file = File::create_new(replay.scratch.path().join("observer-pc"));
    std::io::Write::write_all(&mut file?, &pc.to_le_bytes())
        .context("cannot write the final pc for the plugin")?;
    // QEMU may close its monitor before it has answered.
    let _ = qmp.command("quit", serde_json::json!({}));
    let status = replay.process.wait(EXIT_TIMEOUT)?.context("QEMU did not exit after the replay")?;
    // A newer QEMU remembers the code that a guest has given to an exit device, and exits with it even after `quit`.
    let may_be_from_guest = is_at_end && status.code().is_some();
    ensure!(
        status.success() || may_be_from_guest,
        "QEMU failed when it exited ({status}): {}",
        replay.process.read_stderr()
    );
    Ok(())
}
