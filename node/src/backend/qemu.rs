//! The backend for QEMU.
//!
//! A task waits for one of the node's execution slots before it fetches the part of the recording to replay.
//! In traces, the time for fetching therefore counts as part of the task's `run` span.

use super::other_release::or_unadaptable;
use super::{Backend, Comparison, Recording, Rerun, SpanRequest, TaskContext, rerun};
use crate::control::console::{Console, Watermarks};
use crate::control::gdb_server::{DebugOptions, GdbServer};
use crate::control::{Control, Replayed};
use crate::delivery::Recorded;
use crate::delivery::snapshots::NewSnapshot;
use crate::error::{BackendError, Unsupported};
use crate::qemu::compare::{self, Found, Limits, Side};
use crate::qemu::doctor::SEVERAL_CPUS;
use crate::qemu::doctor::first_use;
use crate::qemu::install::builds::{QemuBuild, UnknownMachine};
use crate::qemu::install::firmware::MachineError;
use crate::qemu::paused::{self, Paused};
use crate::qemu::plugin::Plugin;
use crate::qemu::snapshot::read_root;
use crate::qemu::span::{Overlay, QemuSpan};
use crate::qemu::target::has_quirk;
use crate::qemu::target::target;
use crate::qemu::{debug, index, observe, record, replay, stop, timeline};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_inspect::bounds::{bounds_before, or_from_power_on};
use heddle_inspect::error::{BrokenSnapshot, QueryError};
use heddle_inspect::probe::Probe;
use heddle_inspect::replayer::{Observed, Visitor};
use heddle_link::telemetry::part_of_trace;
use heddle_observe::job::Job;
use heddle_proto::clock::GuestClock;
use heddle_proto::qemu::{MISSING_BUILD_REMEDY, QemuSpec, is_other_release};
use heddle_proto::v1::SpanBounds;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Hash, RecordingId, Verdict};
use heddle_qemu::capabilities::Quirk;
use heddle_store::log::LogReader;
use heddle_symbols::Kallsyms;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tracing::{Instrument, info_span};

/// The default number of instructions after each of which a hunt compares the registers.
const DEFAULT_HUNT_BUDGET: u32 = 2_000_000;

pub(super) struct QemuBackend;

#[tonic::async_trait]
impl Backend for QemuBackend {
    async fn record(
        &self,
        template: &Recording,
        rerun: &Rerun<'_>,
        console: Console,
        watermarks: Watermarks,
    ) -> Result<Recorded, BackendError> {
        let TaskContext { store, blocks, coordinator_address, .. } = &template.context;
        let name = &template.manifest.build;
        let candidate = rerun.against.filter(|_| !rerun.is_control);
        let build = match candidate {
            Some(against) => template.context.installed_qemu(against).await,
            // The candidate may have been built in the place of the original, and must not be its own control.
            None if rerun.against.is_some() => template.own_qemu().await.ok().filter(|own| !own.is_uploaded),
            None => {
                // Only the user of a plain `rerun` has not chosen the QEMU.
                let allows_substitute = !rerun.plan.is_template && !rerun.plan.is_repeated;
                template.qemu_for_rerun().await.filter(|build| allows_substitute || build.has_name(name))
            }
        };
        let build = build.ok_or_else(|| {
            let name = candidate.unwrap_or(name);
            anyhow!(Unsupported(format!(
                "{name} is not installed on this node; an uploaded, imported or archived emulator can only replay"
            )))
        })?;
        let (request, _disks) =
            rerun::qemu(blocks, &template.manifest, spec(template)?, &build, rerun).await?;
        match record::record(store, Some(coordinator_address.clone()), request, console, watermarks).await {
            Err(error)
                if !build.has_name(name) && (error.is::<UnknownMachine>() || error.is::<MachineError>()) =>
            {
                let reason = match rerun.against {
                    Some(against) => format!("{against} cannot create the recorded machine: {error:#}"),
                    None => format!("the guest needs {name}, which is not installed: {error:#}"),
                };
                Err(anyhow!(Unsupported(reason)).into())
            }
            recorded => Ok(recorded?),
        }
    }

    async fn replay(
        &self,
        recording: &Recording,
        request: SpanRequest,
        control: Control,
    ) -> Result<Replayed, BackendError> {
        let request = &request;
        let control = &control;
        let is_adapted = is_other_release(&recording.manifest.build, request.build_name(recording));
        let run = |bounds| async move {
            let is_own = request.build_name(recording) == recording.manifest.build;
            // A replay with the recorded inputs checks a substitute by itself.
            let build = match is_own && request.overrides.is_empty() {
                true => recording.own_or_closest_qemu().await?,
                false => requested_build(recording, request, control).await?,
            };
            let substitute =
                (is_own && !build.has_name(&recording.manifest.build)).then(|| build.name.clone());
            let needs_trial = is_own && recording.needs_trial(&build);
            let mut span = fetch_restorable(recording, &build, bounds).await?;
            if build.is_tapped {
                if !is_own {
                    recording.add_own_output(&mut span, &build, control).await?;
                }
                span.include_ending();
            }
            let span = span.with_overrides(&recording.context.store, &request.overrides).await?;
            // A replay checks its final state, so it may try a QEMU that is newer than those known to stall.
            if (is_own || is_adapted) && has_quirk(&recording.manifest, Quirk::OmitsTimer) {
                span.ensure_restorable(&build)?;
            }
            if is_adapted {
                return recording.replay_adapted(Side { span, build }, &request.overrides, control).await;
            }
            let own_control = control.clone();
            let mut replayed = spawn_blocking(move || replay::replay(&span, &build, &own_control)).await?;
            if needs_trial {
                let mut has_matched = false;
                if let Ok(Replayed { result: TaskResult::Replay(verdict), .. }) = &mut replayed {
                    substitute.iter().for_each(|name| verdict.set_substitute(name));
                    has_matched = verdict.is_match();
                }
                if !has_matched {
                    recording.faithful_qemu(control).await?;
                }
            }
            replayed
        };
        if is_adapted {
            return Ok(in_slot(control.clone(), or_unadaptable(&request.bounds, run)).await?);
        }
        Ok(in_slot(control.clone(), or_from_power_on(&recording.manifest, &request.bounds, run)).await?)
    }

    async fn index(
        &self,
        recording: &Recording,
        request: SpanRequest,
        count: u32,
        control: Control,
    ) -> Result<Vec<u64>, BackendError> {
        Ok(in_slot(control.clone(), async {
            // Snapshots stay with the recording, so they must be those that its own emulator would make.
            let own = recording.context.qemu_build(request.build_name(recording)).await;
            own.context("only the QEMU that made a recording can add snapshots to it")?;
            let build = requested_build(recording, &request, &control).await?;
            if build.replays_with_other_options(&recording.manifest) && !recording.has_final_digest().await {
                return Err(
                    recording.needs_own_build(&build, "the recording has no final digest to check it")
                );
            }
            let span = fetch(recording, &build, request.bounds.clone()).await?;
            index::index(&recording.context.store, span, build, count, control).await
        })
        .await?)
    }

    async fn snapshot(
        &self,
        recording: &Recording,
        bounds: SpanBounds,
        icount: u64,
        control: Control,
    ) -> Result<Option<NewSnapshot>, BackendError> {
        if has_quirk(&recording.manifest, Quirk::CrashesWhenSaving) {
            return Ok(None);
        }
        let control = &control;
        let run = |bounds| async move {
            let (span, build) = fetch_to_inspect(recording, bounds, control).await?;
            let row = recording.row.clone();
            let control = control.clone();
            spawn_blocking(move || index::snapshot_from(&span, &build, &row, icount, &control)).await?
        };
        Ok(in_slot(control.clone(), or_from_power_on(&recording.manifest, &bounds, run)).await?)
    }

    async fn compare(
        &self,
        recording: &Recording,
        request: SpanRequest,
        every_instruction: bool,
        control: Control,
    ) -> Result<Comparison, BackendError> {
        let request = &request;
        let control = &control;
        let run = |bounds| async move {
            let context = &recording.context;
            let control = control.clone();
            let build = requested_build(recording, request, &control).await?;
            let span = fetch_restorable(recording, &build, bounds).await?;
            let end = match request.bounds.to_icount {
                0 => span.to.icount,
                icount => icount.min(span.to.icount),
            };
            let cancel = control.cancel.clone();
            let is_cancelled = move || cancel.load(Ordering::Relaxed);
            if request.overrides.is_empty() && request.build_name(recording) == recording.manifest.build {
                // There is no candidate, so the replay can be compared only with the log.
                let (finding, replayed_instructions) =
                    spawn_blocking(move || stop::locate(&span, &build, end, &is_cancelled)).await??;
                return Ok(Comparison { finding, replayed_instructions, explanation: None });
            }
            let candidate =
                Side { span: span.clone().with_overrides(&context.store, &request.overrides).await?, build };
            let candidate = recording.adapted(candidate, &request.overrides).await?;
            let baseline = Side { span, build: recording.faithful_qemu(&control).await? };
            // The candidate has matched the log, so only the recording's own build can say whether it differs elsewhere.
            let own = &recording.manifest.build;
            if every_instruction && request.build_name(recording) != own && !baseline.build.has_name(own) {
                bail!(Unsupported(format!(
                    "the candidate replays the recording to a match, but a closer comparison needs {own}, which is not \
                     installed; {MISSING_BUILD_REMEDY}"
                )));
            }
            let limits = Limits {
                to: end,
                recording: recording.first_icount()..recording.row.committed_icount,
                budget: if request.budget == 0 { DEFAULT_HUNT_BUDGET } else { request.budget }.into(),
                has_diverged: !every_instruction,
                has_other_inputs: !request.overrides.is_empty(),
                wants_reproducer: request.wants_reproducer,
            };
            let search = move || compare::first_difference(&baseline, &candidate, &limits, &is_cancelled);
            let Found { finding, explanation, replayed } = spawn_blocking(search).await??;
            Ok(Comparison { finding, replayed_instructions: replayed, explanation: Some(explanation) })
        };
        Ok(in_slot(control.clone(), or_from_power_on(&recording.manifest, &request.bounds, run)).await?)
    }

    async fn debug(
        &self,
        recording: &Recording,
        icount: u64,
        options: DebugOptions,
    ) -> Result<GdbServer, BackendError> {
        if options.listen.is_some() {
            let reason = "--listen works only with recordings of the built-in machine";
            return Err(anyhow!(QueryError::Invalid(reason.into())).into());
        }
        let build = recording.faithful_qemu(&Control::default()).await?;
        Ok(debug::serve(&recording.context.blocks, &recording.row, build, icount, options).await?)
    }

    async fn observe(
        &self,
        recording: &Recording,
        bounds: SpanBounds,
        job: Arc<Job>,
        probe: Option<Probe>,
        control: Control,
    ) -> Result<(Observed, Option<Probe>), BackendError> {
        Ok(in_slot(control.clone(), async {
            let (span, build) = fetch_to_inspect(recording, bounds, &control).await?;
            spawn_blocking(move || observe::observe(span, &build, &job, probe, &control)).await?
        })
        .await?)
    }

    async fn pause(
        &self,
        recording: &Recording,
        icount: u64,
        visit: Visitor,
        control: Control,
    ) -> Result<(), BackendError> {
        Ok(with_paused_qemu(recording, icount, control, move |paused| visit(paused)).await?)
    }

    async fn kernel_symbols(
        &self,
        recording: &Recording,
        instructions_max: u64,
        control: Control,
    ) -> Result<Option<Kallsyms>, BackendError> {
        let spec = spec(recording)?.clone();
        let Some(layout) = paused::linux_layout(target(&recording.manifest)) else {
            return Ok(None);
        };
        let mut blocks = recording.context.blocks.reading(recording.manifest.id);
        if let Some(last) = recording.row.snapshots.iter().max_by_key(|snapshot| snapshot.icount) {
            let root = Hash::from_slice(&last.root).map_err(anyhow::Error::from)?;
            let search =
                move || paused::kernel_symbols(&read_root(root, &mut blocks)?, &mut blocks, &spec, layout);
            return Ok(spawn_blocking(search).await.map_err(anyhow::Error::from)??);
        }
        if instructions_max == 0 {
            return Ok(None);
        }
        let search = move |paused: &mut Paused| {
            let captured = paused.stepper.capture_for_comparison()?.context("QEMU has queued events")?;
            let mut source = Overlay { blocks: captured.blocks.into_iter().collect(), below: blocks.clone() };
            paused::kernel_symbols(&captured.root, &mut source, &spec, layout)
        };
        Ok(with_paused_qemu(recording, instructions_max, control, search).await?)
    }

    async fn icount_at_time(
        &self,
        recording: &Recording,
        time: Duration,
    ) -> Result<Option<u64>, BackendError> {
        let clock = GuestClock::new(&recording.manifest, &recording.row.snapshots);
        Ok(timeline::icount_at_time(open_log(recording).await?, clock, time).await?)
    }

    async fn console_icounts(
        &self,
        recording: &Recording,
        replayed: &Replayed,
    ) -> Result<Vec<u64>, BackendError> {
        Ok(timeline::console_icounts(open_log(recording).await?, spec(recording)?, replayed.console.len())
            .await?)
    }
}

/// Replays up to `icount` from the nearest snapshot, and calls `inspect` there on a blocking thread.
async fn with_paused_qemu<T: Send + 'static>(
    recording: &Recording,
    icount: u64,
    control: Control,
    inspect: impl Fn(&mut Paused) -> Result<T> + Send + Sync + 'static,
) -> Result<T> {
    let inspect = &Arc::new(inspect);
    let control = &control;
    let run = |bounds| async move {
        let cancel = control.cancel.clone();
        // The user may have moved on while this waited for a slot.
        ensure!(!cancel.load(Ordering::Relaxed), "the task was cancelled");
        let (span, build) = fetch_to_inspect(recording, bounds, control).await?;
        let inspect = inspect.clone();
        spawn_blocking(move || inspect(&mut Paused::at(&span, &build, icount, cancel)?)).await?
    };
    in_slot(
        control.clone(),
        or_from_power_on(&recording.manifest, &bounds_before(&recording.row, icount), run),
    )
    .await
}

/// Replays a span with the plugin that the recording `stored` holds. Returns the verdict and the plugin's output.
pub(super) async fn run_user_plugin(
    recording: &Recording,
    bounds: SpanBounds,
    stored: RecordingId,
    arguments: String,
    control: Control,
) -> Result<(Verdict, File)> {
    let context = &recording.context;
    let uploaded = context.uploaded().context("only a node runs plugins")?;
    let library = uploaded.plugin(&context.store, &context.blocks, stored).await?;
    in_slot(control.clone(), async {
        let build = recording.faithful_qemu(&control).await?;
        let span = fetch(recording, &build, bounds).await?;
        let build = uploaded.isolated(build).await?;
        spawn_blocking(move || {
            observe::run_user_plugin(span, &build, Plugin::from_user(library, arguments), &control)
        })
        .await?
    })
    .await
}

/// Waits for a slot and runs `work` while holding it.
async fn in_slot<T>(control: Control, work: impl Future<Output = Result<T>>) -> Result<T> {
    let _slot = control.acquire_slot().await;
    work.instrument(part_of_trace(|| info_span!("run"))).await
}

/// Returns the build that `request` names. Only the recording's own build can have a substitute.
async fn requested_build(
    recording: &Recording,
    request: &SpanRequest,
    control: &Control,
) -> Result<QemuBuild> {
    match request.build_name(recording) {
        name if name == recording.manifest.build => recording.faithful_qemu(control).await,
        name => recording.context.qemu_build(name).await,
    }
}

/// Checks that `build` can run a span, and fetches the span's files and events.
async fn fetch(recording: &Recording, build: &QemuBuild, bounds: SpanBounds) -> Result<QemuSpan> {
    let context = &recording.context;
    if !build.has_name(&recording.manifest.build) {
        let build = build.clone();
        spawn_blocking(move || first_use::admit(&build)).await??;
    }
    context.require_check(build, "replay")?;
    if recording.manifest.cpus() > 1 {
        context.require_check(build, SEVERAL_CPUS)?;
    }
    if !bounds.snapshot_root.is_empty() {
        context.require_check(build, "restore")?;
    }
    let started = Instant::now();
    let span = QemuSpan::fetch(&context.store, &context.blocks, recording.manifest.id, bounds).await?;
    tracing::debug!(fetched_ms = started.elapsed().as_millis() as u64, "fetched a span");
    Ok(span)
}

/// Like [`fetch`], but a build that cannot restore snapshots fails with [`BrokenSnapshot`], so that the caller starts at
/// power-on instead.
async fn fetch_restorable(recording: &Recording, build: &QemuBuild, bounds: SpanBounds) -> Result<QemuSpan> {
    if !bounds.snapshot_root.is_empty() {
        recording
            .context
            .require_check(build, "restore")
            .map_err(|error| BrokenSnapshot(error.to_string()))?;
    }
    fetch(recording, build, bounds).await
}

/// Fetches a span for the recorded build or its substitute.
async fn fetch_to_inspect(
    recording: &Recording,
    bounds: SpanBounds,
    control: &Control,
) -> Result<(QemuSpan, QemuBuild)> {
    let build = recording.faithful_qemu(control).await?;
    Ok((fetch_restorable(recording, &build, bounds).await?, build))
}

async fn open_log(recording: &Recording) -> Result<LogReader> {
    Ok(LogReader::open(&recording.context.store, recording.manifest.id).await?)
}

fn spec(recording: &Recording) -> Result<&QemuSpec> {
    recording.manifest.qemu().context("the recording was not made with QEMU")
}
