//! The backend for the built-in machine.
//!
//! A task must hold one of the node's slots to run an emulator. This backend downloads a span's files, log and
//! snapshot before it waits for a slot. Only the blocks of disks are fetched while the guest runs.

use super::{Backend, Comparison, Recording, Rerun, SpanRequest, TaskContext, rerun};
use crate::builtin::debug::RecordingOrigin;
use crate::builtin::paused::Paused;
use crate::builtin::range::note_unchecked_end;
use crate::builtin::replay::Span;
use crate::builtin::{compare, debug, index, observe, paused, record, replay};
use crate::control::console::{Console, Watermarks};
use crate::control::gdb_server::{DebugOptions, GdbServer};
use crate::control::{Control, Replayed};
use crate::delivery::Recorded;
use crate::delivery::snapshots::NewSnapshot;
use crate::error::BackendError;
use crate::files::blocks::BlockCache;
use anyhow::Result;
use heddle_inspect::bounds::bounds_before;
use heddle_inspect::probe::Probe;
use heddle_inspect::replayer::{Observed, Visitor};
use heddle_link::telemetry::part_of_trace;
use heddle_observe::job::Job;
use heddle_proto::v1::SpanBounds;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::RecordingState;
use heddle_replay_engine::Build;
use heddle_symbols::Kallsyms;
use std::sync::Arc;
use std::time::Duration;
use tracing::{Instrument, info_span};

pub(super) struct BuiltinBackend;

#[tonic::async_trait]
impl Backend for BuiltinBackend {
    async fn record(
        &self,
        template: &Recording,
        rerun: &Rerun<'_>,
        console: Console,
        watermarks: Watermarks,
    ) -> Result<Recorded, BackendError> {
        let TaskContext { store, blocks, coordinator_address, .. } = &template.context;
        let request = rerun::builtin(blocks, &template.manifest, rerun).await?;
        Ok(record::record(
            store,
            Some(coordinator_address.clone()),
            request,
            console,
            watermarks,
            &mut |_| {},
        )
        .await?)
    }

    async fn replay(
        &self,
        recording: &Recording,
        request: SpanRequest,
        mut control: Control,
    ) -> Result<Replayed, BackendError> {
        let (span, build) = fetch(recording, &request).await?;
        let blocks = span.blocks();
        let span = blocks.unless_disk_failed(compare::with_overrides(span, &request.overrides).await)?;
        if !request.overrides.is_empty() {
            // Never hand this replay off. The rest of the hunt would start at the snapshot of the handoff,
            // which a machine with the recorded files cannot restore.
            control.handoff = Arc::default();
        }
        // Restore the snapshot before waiting for a slot, because restoring it downloads its blocks.
        let ready = replay::prepare(span, build).await?;
        let _slot = control.acquire_slot().await;
        let mut replayed = run(blocks, ready.replay(control)).await?;
        if let (TaskResult::Replay(verdict), Some((_, positions))) =
            (&mut replayed.result, recording.manifest.builtin())
            && recording.row.state == RecordingState::Cut
            && verdict.to.event == recording.row.committed_events
        {
            note_unchecked_end(verdict, positions);
        }
        Ok(replayed)
    }

    async fn index(
        &self,
        recording: &Recording,
        span: SpanRequest,
        count: u32,
        control: Control,
    ) -> Result<Vec<u64>, BackendError> {
        let (span, build) = fetch(recording, &span).await?;
        let _slot = control.acquire_slot().await;
        Ok(run(span.blocks(), index::index(&recording.context.store, span, build, count, control)).await?)
    }

    async fn snapshot(
        &self,
        recording: &Recording,
        bounds: SpanBounds,
        icount: u64,
        control: Control,
    ) -> Result<Option<NewSnapshot>, BackendError> {
        let (span, build) = fetch(recording, &SpanRequest { bounds, ..SpanRequest::default() }).await?;
        let _slot = control.acquire_slot().await;
        Ok(run(span.blocks(), index::snapshot_at(span, build, icount, control)).await?)
    }

    async fn compare(
        &self,
        recording: &Recording,
        request: SpanRequest,
        every_instruction: bool,
        control: Control,
    ) -> Result<Comparison, BackendError> {
        let (span, build) = fetch(recording, &request).await?;
        let _slot = control.acquire_slot().await;
        let (finding, replayed_instructions) = if request.overrides.is_empty() {
            run(span.blocks(), compare::compare(span, build, every_instruction, control)).await?
        } else {
            run(span.blocks(), compare::first_effect(span, build, &request.overrides, control)).await?
        };
        Ok(Comparison { finding, replayed_instructions, explanation: None })
    }

    async fn debug(
        &self,
        recording: &Recording,
        icount: u64,
        options: DebugOptions,
    ) -> Result<GdbServer, BackendError> {
        Ok(debug::serve(origin(recording).await?, icount, options).await?)
    }

    async fn observe(
        &self,
        recording: &Recording,
        bounds: SpanBounds,
        job: Arc<Job>,
        probe: Option<Probe>,
        control: Control,
    ) -> Result<(Observed, Option<Probe>), BackendError> {
        let (span, build) = fetch(recording, &SpanRequest { bounds, ..SpanRequest::default() }).await?;
        let _slot = control.acquire_slot().await;
        Ok(run(span.blocks(), observe::observe(span, build, job, probe, control)).await?)
    }

    async fn pause(
        &self,
        recording: &Recording,
        icount: u64,
        visit: Visitor,
        control: Control,
    ) -> Result<(), BackendError> {
        let origin = origin(recording).await?;
        let _slot = control.acquire_slot().await;
        Ok(origin
            .inspect(move |origin| visit(&mut Paused::new(origin.session_exactly_at(icount, &control)?)))
            .await?)
    }

    async fn kernel_symbols(
        &self,
        recording: &Recording,
        instructions_max: u64,
        control: Control,
    ) -> Result<Option<Kallsyms>, BackendError> {
        let end = recording.row.committed_icount;
        let icount = end.min(bounds_before(&recording.row, end).from_icount.saturating_add(instructions_max));
        if icount == 0 {
            return Ok(None);
        }
        let origin = origin(recording).await?;
        let _slot = control.acquire_slot().await;
        Ok(origin
            .inspect(move |origin| Ok(paused::kernel_symbols(origin.session_at(icount)?.machine())))
            .await?)
    }

    async fn icount_at_time(
        &self,
        recording: &Recording,
        time: Duration,
    ) -> Result<Option<u64>, BackendError> {
        let origin = origin(recording).await?;
        let end = recording.row.committed_icount;
        let time_ns = i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        Ok(origin.inspect(move |origin| debug::icount_at_time(origin, end, time_ns)).await?)
    }

    async fn console_icounts(&self, _: &Recording, replayed: &Replayed) -> Result<Vec<u64>, BackendError> {
        Ok(replayed.console_icounts.clone())
    }
}

/// Resolves the requested build and fetches the span's files and events.
async fn fetch(recording: &Recording, request: &SpanRequest) -> Result<(Span, Build)> {
    let context = &recording.context;
    let build = context.builtin_build(request.build_name(recording))?;
    let span = Span::fetch_for_row(&context.blocks, recording.row.clone(), request.bounds.clone());
    Ok((span.instrument(part_of_trace(|| info_span!("fetch"))).await?, build))
}

async fn origin(recording: &Recording) -> Result<RecordingOrigin> {
    RecordingOrigin::fetch(&recording.context.store, &recording.context.blocks, recording.manifest.id).await
}

/// Runs an emulator whose disks are read through `blocks`.
async fn run<T>(blocks: BlockCache, work: impl Future<Output = Result<T>>) -> Result<T> {
    blocks.unless_disk_failed(work.instrument(part_of_trace(|| info_span!("run"))).await)
}
