//! Fetches and replays a span of a recording of the built-in machine.

use crate::builtin::execution::{Attempt, build_machine, replay_confirmed};
use crate::control::{Control, Replayed};
use crate::files::blocks::BlockCache;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_inspect::bounds::with_start_snapshot;
use heddle_link::boxed;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, Event, Hash, Manifest, Position, RecordingId, v1};
use heddle_replay_engine::io;
use heddle_replay_engine::machine::Execution;
use heddle_replay_engine::machine::loader::Images;
use heddle_replay_engine::{Build, Emulator, EventSource, LogEnd, Replayer, Snapshot};
use heddle_store::StoreClient;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The error for a span that matches its log, but ends in another state than the next span starts in.
pub(super) const INCONSISTENT: &str =
    "the recording is inconsistent: the log and the snapshot have different digests at the end of the span";

/// An event source that decodes a span's chunks one at a time, as the replay needs them.
struct ChunkSource {
    chunks: VecDeque<Chunk>,
    next_event: u64,
}

impl EventSource for ChunkSource {
    fn next_events(&mut self) -> Result<Option<Vec<Event>>, String> {
        let Some(chunk) = self.chunks.pop_front() else { return Ok(None) };
        let first = chunk.header.first_event;
        let skip = self
            .next_event
            .checked_sub(first)
            .ok_or_else(|| format!("the log has a gap: event {} is followed by {first}", self.next_event))?;
        let mut events = chunk.events().map_err(|e| format!("invalid chunk at event {first}: {e}"))?;
        events.drain(..(skip as usize).min(events.len()));
        self.next_event = chunk.header.end_event();
        Ok(Some(events))
    }
}

/// The downloaded manifest, guest files and log chunks that are needed to replay one span.
#[derive(Clone)]
pub struct Span {
    manifest: Manifest,
    pub(super) images: Images,
    /// Describes each of `images` that differs from the recorded file.
    pub(super) replaced: Vec<String>,
    chunks: Vec<Chunk>,
    pub(super) bounds: v1::SpanBounds,
    end: LogEnd,
    blocks: BlockCache,
}

impl Span {
    /// Fetches the span of recording `id` that `bounds` specifies.
    #[boxed]
    pub async fn fetch(
        store: &StoreClient,
        blocks: &BlockCache,
        id: RecordingId,
        bounds: v1::SpanBounds,
    ) -> Result<Span> {
        let row = store.get(id).await.context("cannot look up the recording")?;
        Span::fetch_for_row(blocks, row, bounds).await
    }

    /// Like [`Span::fetch`], for a caller that already has the recording's row.
    #[boxed]
    pub async fn fetch_for_row(
        blocks: &BlockCache,
        row: v1::RecordingRow,
        bounds: v1::SpanBounds,
    ) -> Result<Span> {
        let manifest = Manifest::decode(&row.manifest)?;
        let bounds = with_start_snapshot(&manifest, &row, bounds)?;
        let id = manifest.id;
        let blocks = blocks.for_row(id, &row);
        let (machine, _) =
            manifest.builtin().context("the recording was made with QEMU, not with the built-in machine")?;
        let images = blocks.images(machine).await?;
        let chunks = blocks.log(id, bounds.from_event, bounds.to_event).await?;
        let end = match bounds.to_event {
            0 if row.state == RecordingState::Sealed => LogEnd::Complete,
            0 => LogEnd::Truncated,
            event => LogEnd::Before(event),
        };
        Ok(Span { manifest, images, replaced: vec![], chunks, bounds, end, blocks })
    }

    /// Returns the recording's manifest.
    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the emulator version that made the recording.
    pub fn build(&self) -> &str {
        &self.manifest.build
    }

    /// Returns the cache from which the recording's snapshots and disks are read.
    pub(crate) fn blocks(&self) -> BlockCache {
        self.blocks.clone()
    }

    /// Creates an emulator in its power-on state whose log starts at `from`, a position within the span.
    /// Unless `from` is power-on, the caller must restore the snapshot at that position before replaying.
    pub(crate) fn emulator_from(&self, build: Build, from: Position) -> Result<Emulator, String> {
        let (spec, positions) = self
            .manifest
            .builtin()
            .ok_or("the recording was made with QEMU, not with the built-in machine")?;
        let machine = build_machine(build.machine, spec, &self.images).map_err(|e| e.to_string())?;
        let is_needed = |chunk: &&Chunk| chunk.header.end_event() > from.event;
        let chunks = self.chunks.iter().filter(is_needed).cloned().collect();
        let source = ChunkSource { chunks, next_event: from.event };
        let mut replayer = Replayer::new(Box::new(source), from, self.end);
        if !self.replaced.is_empty() {
            replayer.ignore_digests();
        }
        Ok(Emulator::replay(machine, replayer, positions.clone(), spec.sleep, build))
    }

    /// Creates an emulator at the start of the span. This blocks on the store, so do not call it on a Tokio
    /// worker thread.
    pub fn emulator(&self, build: Build) -> Result<Emulator, String> {
        let from = Position { icount: self.bounds.from_icount, event: self.bounds.from_event };
        let mut emulator = self.emulator_from(build, from)?;
        if !self.bounds.snapshot_root.is_empty() {
            let root = Hash::from_slice(&self.bounds.snapshot_root).map_err(|e| e.to_string())?;
            let found = emulator.restore(root, &mut self.blocks.clone())?;
            if found != from {
                return Err(format!("the snapshot is at {found}, but the span starts at {from}"));
            }
        }
        Ok(emulator)
    }

    /// Like [`Span::emulator`], but overrides this process's choice between the JIT and the interpreter.
    pub(super) fn emulator_with(&self, build: Build, execution: Execution) -> Result<Emulator, String> {
        let mut emulator = self.emulator(build)?;
        emulator.machine_mut().set_execution(execution);
        Ok(emulator)
    }
}

/// A prepared replay, whose machine is at the start of the span.
pub struct PreparedReplay {
    emulator: Emulator,
    span: Span,
    build: Build,
}

/// Prepares a replay: builds the machine and restores the span's start snapshot.
#[boxed]
pub async fn prepare(span: Span, build: Build) -> Result<PreparedReplay> {
    let prepared = tokio::task::spawn_blocking(move || {
        span.emulator(build).map(|emulator| PreparedReplay { emulator, span, build })
    });
    prepared.await?.map_err(|error| anyhow!(error))
}

/// Replays a span with the emulator version `build`, using a vCPU thread and an iothread.
#[boxed]
pub async fn replay(span: Span, build: Build, control: Control) -> Result<Replayed> {
    prepare(span, build).await?.replay(control).await
}

impl PreparedReplay {
    /// Runs the replay, using a vCPU thread and an iothread. The interpreter confirms a divergence.
    #[boxed]
    pub async fn replay(self, control: Control) -> Result<Replayed> {
        let PreparedReplay { emulator, span, build } = self;
        let id = span.manifest.id;
        let mut prepared = Some(emulator);
        let to_digest = match &span.bounds.to_digest[..] {
            [] => None,
            digest => Some(Hash::from_slice(digest)?),
        };
        let attempt = move |execution| {
            let prepared = prepared.take();
            let span = span.clone();
            let mut control = control.clone();
            if prepared.is_none() {
                // A handoff would end the confirmation with a match before it reaches the divergence.
                control.handoff = Arc::default();
            }
            let run = move || {
                let emulator = prepared.map_or_else(|| span.emulator_with(build, execution), Ok)?;
                run_once(emulator, to_digest, control)
            };
            async move { tokio::task::spawn_blocking(run).await?.map_err(|error| anyhow!(error)) }
        };
        let Finished { replay, handoff_snapshot, is_consistent } = replay_confirmed(id, attempt).await?;
        ensure!(is_consistent, INCONSISTENT);
        Ok(Replayed {
            result: TaskResult::Replay(replay.verdict),
            console: replay.console,
            console_icounts: replay.console_icounts,
            has_reset: replay.has_reset,
            handoff_snapshot,
        })
    }
}

/// A replay that has ended.
struct Finished {
    replay: io::Replay,
    handoff_snapshot: Option<Snapshot>,
    /// False if the replay matched the log, but ended in another state than the snapshot at the end of the span.
    is_consistent: bool,
}

/// Replays a span whose final state should have the digest `to_digest`. Blocks the thread.
fn run_once(
    emulator: Emulator,
    to_digest: Option<Hash>,
    control: Control,
) -> Result<Attempt<Finished>, String> {
    let options = control.options();
    let mut replay = io::replay(emulator, &options)?;
    let is_match = replay.verdict.is_match();
    let handoff_snapshot =
        replay.snapshots.pop().filter(|_| options.handoff.load(Ordering::Relaxed) && is_match);
    let is_at_end = is_match && handoff_snapshot.is_none();
    let is_consistent = !is_at_end || to_digest.is_none() || replay.verdict.digest == to_digest;
    Ok(Attempt {
        is_match: is_match && is_consistent,
        native_instructions: replay.native_instructions,
        result: Finished { replay, handoff_snapshot, is_consistent },
    })
}
