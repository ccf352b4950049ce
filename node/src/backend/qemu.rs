//! The backend for QEMU.
//!
//! A task waits for one of the node's execution slots before it fetches the part of the recording to replay.
//! In traces, the time for fetching therefore counts as part of the task's `run` span.

use super::{Backend, Comparison, Recording, Rerun, SpanRequest, TaskContext, rerun};
use crate::console::{Console, Watermarks};
use crate::control::{Control, Replayed};
use crate::delivery::Recorded;
use crate::error::QueryError;
use crate::gdb_server::{DebugOptions, GdbServer};
use crate::qemu::compare::{self, Side};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::span::{QemuSpan, or_from_power_on};
use crate::qemu::{debug, index, record, replay, stop, timeline};
use anyhow::{Context, Result, bail};
use heddle_link::telemetry::part_of_trace;
use heddle_proto::qemu::QemuSpec;
use heddle_proto::v1::SpanBounds;
use heddle_store::log::LogReader;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::task::spawn_blocking;
use tracing::{Instrument, info_span};

pub(super) struct QemuBackend;

#[tonic::async_trait]
impl Backend for QemuBackend {
    async fn record(
        &self,
        template: &Recording,
        rerun: &Rerun<'_>,
        console: Console,
        watermarks: Watermarks,
    ) -> Result<Recorded> {
        let TaskContext { store, blocks, coordinator_address, .. } = &template.context;
        let name = &template.manifest.build;
        let build = template.context.installed_qemu(name).await;
        let build = build.with_context(|| format!("this node does not offer {name}"))?;
        let (request, _disks) =
            rerun::qemu(blocks, &template.manifest, spec(template)?, &build, rerun).await?;
        record::record(store, Some(coordinator_address.clone()), request, console, watermarks).await
    }

    async fn replay(
        &self,
        recording: &Recording,
        request: SpanRequest,
        control: Control,
    ) -> Result<Replayed> {
        let (request, control) = (&request, &control);
        let run = |bounds| async move {
            let (span, build) = fetch(recording, request, bounds).await?;
            let span = span.with_overrides(&recording.context.store, &request.overrides).await?;
            let control = control.clone();
            spawn_blocking(move || replay::replay(&span, &build, &control)).await?
        };
        in_slot(control.clone(), or_from_power_on(&request.bounds, run)).await
    }

    async fn index(
        &self,
        recording: &Recording,
        request: SpanRequest,
        count: u32,
        control: Control,
    ) -> Result<Vec<u64>> {
        in_slot(control.clone(), async {
            let (span, build) = fetch(recording, &request, request.bounds.clone()).await?;
            index::index(&recording.context.store, span, build, count, control).await
        })
        .await
    }

    async fn compare(
        &self,
        recording: &Recording,
        request: SpanRequest,
        _every_instruction: bool,
        control: Control,
    ) -> Result<Comparison> {
        let (request, control) = (&request, &control);
        let run = |bounds| async move {
            let (context, control) = (&recording.context, control.clone());
            let (span, build) = fetch(recording, request, bounds).await?;
            let end = match request.bounds.to_icount {
                0 => span.to.icount,
                icount => icount.min(span.to.icount),
            };
            let is_cancelled = move || control.cancel.load(Ordering::Relaxed);
            if request.overrides.is_empty() && request.build_name(recording) == recording.manifest.build {
                // There is no candidate, so the replay can be compared only with the log.
                let (finding, replayed_instructions) =
                    spawn_blocking(move || stop::locate(&span, &build, end, &is_cancelled)).await??;
                return Ok(Comparison { finding, replayed_instructions });
            }
            let candidate =
                Side { span: span.clone().with_overrides(&context.store, &request.overrides).await?, build };
            let baseline = Side { span, build: context.qemu_build(&recording.manifest.build).await? };
            let (finding, replayed_instructions) =
                spawn_blocking(move || compare::first_effect(&baseline, &candidate, end, &is_cancelled))
                    .await??;
            Ok(Comparison { finding, replayed_instructions })
        };
        in_slot(control.clone(), or_from_power_on(&request.bounds, run)).await
    }

    async fn debug(&self, recording: &Recording, icount: u64, options: DebugOptions) -> Result<GdbServer> {
        if options.listen.is_some() {
            bail!(QueryError::Invalid("--listen works only with recordings of the built-in machine".into()));
        }
        let context = &recording.context;
        let build = context.qemu_build(&recording.manifest.build).await?;
        debug::serve(&context.store, &context.blocks, &recording.row, build, icount, options).await
    }

    async fn icount_at_time(&self, recording: &Recording, time: Duration) -> Result<Option<u64>> {
        let is_tail = recording.first_icount() > 0;
        timeline::icount_at_time(open_log(recording).await?, spec(recording)?, is_tail, time).await
    }

    async fn console_icounts(&self, recording: &Recording, replayed: &Replayed) -> Result<Vec<u64>> {
        timeline::console_icounts(open_log(recording).await?, spec(recording)?, replayed.console.len()).await
    }
}

/// Waits for a slot and runs `work` while holding it.
async fn in_slot<T>(control: Control, work: impl Future<Output = Result<T>>) -> Result<T> {
    let _slot = control.acquire_slot().await;
    work.instrument(part_of_trace(|| info_span!("run"))).await
}

/// Resolves the requested build, checks that it can run the span, and fetches the span's files and events.
async fn fetch(
    recording: &Recording,
    request: &SpanRequest,
    bounds: SpanBounds,
) -> Result<(QemuSpan, QemuBuild)> {
    let context = &recording.context;
    let build = context.qemu_build(request.build_name(recording)).await?;
    context.require_check(&build, "replay")?;
    if !bounds.snapshot_root.is_empty() {
        context.require_check(&build, "restore")?;
    }
    let started = Instant::now();
    let span = QemuSpan::fetch(&context.store, &context.blocks, recording.manifest.id, bounds).await?;
    tracing::debug!(fetched_ms = started.elapsed().as_millis() as u64, "fetched a span");
    Ok((span, build))
}

async fn open_log(recording: &Recording) -> Result<LogReader> {
    Ok(LogReader::open(&recording.context.store, recording.manifest.id).await?)
}

fn spec(recording: &Recording) -> Result<&QemuSpec> {
    recording.manifest.qemu().context("the recording was not made with QEMU")
}
