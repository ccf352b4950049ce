//! Fetches everything needed to replay a span of a QEMU recording, and starts the replay.

use crate::blocks::BlockCache;
use crate::bounds::with_start_snapshot;
use crate::qemu::install::builds::{QemuBuild, dialect_for_version};
use crate::qemu::process::ring::Mode;
use crate::qemu::process::sandbox::SandboxPolicy;
use crate::qemu::process::scratch::{Contents, Scratch};
use crate::qemu::process::{Launch, Process};
use crate::qemu::snapshot::difference::difference;
use crate::qemu::snapshot::{Captured, Root, VM_STATE, read_root};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use heddle_proto::verdict::Overrides;
use heddle_proto::{Body, Event, Hash, Manifest, Position, QemuEvent, RecordingId, v1};
use heddle_qemu::allowlist;
use heddle_qemu::feed::{Feed, FeedBounds, feed, header, saving_reads, stray_reads, with_second_reset};
use heddle_qemu::log::{self, HEADER_BYTES};
use heddle_qemu::recorded;
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::StoreClient;
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// The size of the log prefix that QEMU may read before it loads a snapshot. The prefix covers machine
/// startup and one event of read-ahead.
const PROLOGUE_BYTES: usize = 4096;
/// An upper bound on the number of events that QEMU reads before it loads a snapshot.
pub(crate) const PROLOGUE_EVENTS: u64 = 256;
/// An upper bound on the number of clock reads that devices make while a snapshot is saved.
const SAVING_READS_MAX: u64 = 32;
/// The maximum number of differences that a divergence lists.
const DIFFERENCES_SHOWN: usize = 8;

/// A span of a QEMU recording, with the data needed to replay it.
#[derive(Clone)]
pub struct QemuSpan {
    /// The recording's manifest.
    pub manifest: Manifest,
    /// The contents of the recording's files and disks.
    pub contents: Contents,
    /// The events from the start of the span to its end.
    pub events: Vec<Event>,
    prologue: Vec<u8>,
    /// The indexes of events that were caused only by saving a snapshot, and that the replay must omit.
    skipped: BTreeSet<u64>,
    /// The clock-read events that QEMU logged while it saved the snapshot at which the span ends.
    reads: Vec<Event>,
    /// The snapshot at the start of the span, if there is one.
    pub start: Option<Root>,
    /// The position at which the span starts.
    pub from: Position,
    /// The position at which the span ends.
    pub to: Position,
    /// The expected digest at the end of the span.
    pub digest: Option<Hash>,
    /// The root hash of the snapshot at the end of the span.
    pub end: Option<Hash>,
    /// Whether the span reaches the end of the recording.
    pub is_last: bool,
    blocks: BlockCache,
}

impl QemuSpan {
    /// Fetches the span of recording `id` that `bounds` selects.
    #[boxed]
    pub async fn fetch(
        store: &StoreClient,
        blocks: &BlockCache,
        id: RecordingId,
        bounds: v1::SpanBounds,
    ) -> Result<QemuSpan> {
        let blocks = blocks.reading(id);
        let row = store.get(id).await.context("cannot look up the recording")?;
        let manifest = Manifest::decode(&row.manifest)?;
        let bounds = with_start_snapshot(&manifest, &row, bounds)?;
        let spec = manifest.qemu().context("the recording was not made with QEMU")?;
        allowlist::check(&spec.arguments)?;
        allowlist::check_icount(&spec.icount)?;
        let mut contents = Contents::default();
        for file in &spec.files {
            contents.files.push(blocks.image(file).await?);
        }
        for file in &spec.firmware {
            contents.firmware.push((file.name.clone(), blocks.image(file).await?));
        }
        if let Some(state) = &spec.state {
            contents.state = Some(blocks.image(state).await?);
        }
        for disk in &spec.disks {
            contents.disks.push(blocks.image(&disk.image).await?);
        }
        // If no instructions were executed after the last snapshot, that snapshot marks the end of the
        // recording.
        let last = row.snapshots.iter().max_by_key(|snapshot| (snapshot.icount, snapshot.event));
        let last =
            last.filter(|last| last.icount == row.committed_icount && last.event <= row.committed_events);
        let is_last = bounds.to_event == 0;
        let (to, digest) = match (is_last, last) {
            (false, _) => {
                let digest = (!bounds.to_digest.is_empty()).then(|| Hash::from_slice(&bounds.to_digest));
                (Position { icount: bounds.to_icount, event: bounds.to_event }, digest.transpose()?)
            }
            (true, Some(last)) => {
                (Position { icount: last.icount, event: last.event }, Some(Hash::from_slice(&last.digest)?))
            }
            (true, None) => (end_without_snapshot(store, id, &row).await?, None),
        };
        let end = row.snapshots.iter().find(|at| at.icount == to.icount && at.event == to.event);
        let end = end.map(|at| Hash::from_slice(&at.root)).transpose()?;
        let beyond = (to.event + SAVING_READS_MAX).min(row.committed_events);
        let mut events = read_events(store, id, bounds.from_event, beyond).await?;
        let mut skipped = BTreeSet::new();
        for snapshot in &row.snapshots {
            // Omit the clock reads that QEMU logged while saving each snapshot inside the span. The reads of
            // the snapshot at the start are kept, because loading that snapshot repeats them.
            if snapshot.event > bounds.from_event && snapshot.event < to.event {
                let at = (snapshot.event - bounds.from_event) as usize;
                let count = saving_reads(&events, at, snapshot.icount) as u64;
                skipped.extend(snapshot.event..snapshot.event + count);
            }
        }
        let span_events =
            to.event.checked_sub(bounds.from_event).context("the span ends before it begins")?;
        let span_events = span_events as usize;
        let count = if end.is_some() { saving_reads(&events, span_events, to.icount) } else { 0 };
        ensure!(events.len() >= span_events + count, "the log ends before the span does");
        let reads = events[span_events..span_events + count].to_vec();
        events.truncate(span_events);
        if spec.roles == RoleSource::Tap {
            let stray = stray_reads(&events, bounds.from_icount);
            skipped.extend(stray.into_iter().map(|at| bounds.from_event + at as u64));
        }
        let start = if bounds.snapshot_root.is_empty() {
            None
        } else {
            let hash = Hash::from_slice(&bounds.snapshot_root)?;
            let mut source = blocks.clone();
            Some(tokio::task::spawn_blocking(move || read_root(hash, &mut source)).await??)
        };
        let from = Position { icount: bounds.from_icount, event: bounds.from_event };
        ensure!(
            start.as_ref().is_none_or(|root| root.position == from),
            "the snapshot is not at the start of the span"
        );
        let first = if start.is_some() { bounds.from_event.min(PROLOGUE_EVENTS) } else { 0 };
        let prologue = prologue(&read_events(store, id, 0, first).await?)?;
        Ok(QemuSpan {
            manifest: manifest.clone(),
            contents,
            events,
            prologue,
            skipped,
            reads,
            start,
            from,
            to,
            digest,
            end,
            is_last,
            blocks: blocks.clone(),
        })
    }

    /// Builds a span from an in-memory recording. The span starts at the snapshot `start`, or else at
    /// power-on. It ends at the snapshot `end`, which must be in `blocks`, or else at the last event.
    pub fn from_parts(
        manifest: Manifest,
        contents: Contents,
        log: &[Event],
        start: Option<Root>,
        end: Option<Hash>,
        mut blocks: BlockCache,
    ) -> Result<QemuSpan> {
        let last = end.map(|end| read_root(end, &mut blocks)).transpose()?;
        let from = start.as_ref().map_or_else(Position::default, |root| root.position);
        let log_end =
            Position { icount: log.last().map_or(0, |event| event.icount), event: log.len() as u64 };
        let to = last.as_ref().map_or(log_end, |last| last.position);
        let all = to.event as usize..(to.event as usize + saving_reads(log, to.event as usize, to.icount));
        let prologue = prologue(&log[..from.event.min(PROLOGUE_EVENTS) as usize])?;
        Ok(QemuSpan {
            manifest,
            contents,
            events: log[from.event as usize..to.event as usize].to_vec(),
            prologue,
            skipped: BTreeSet::new(),
            reads: log[all].to_vec(),
            start,
            from,
            to,
            digest: last.map(|last| last.digest),
            end,
            is_last: true,
            blocks,
        })
    }

    /// Omits the clock reads caused by saving a snapshot at `position`, because a replay that runs past the
    /// snapshot does not make them.
    pub fn skip_saving(&mut self, position: Position) {
        let at = position.event.saturating_sub(self.from.event) as usize;
        let count = saving_reads(&self.events, at, position.icount) as u64;
        self.skipped.extend(position.event..position.event + count);
    }

    /// Returns the recording's QEMU configuration.
    pub fn spec(&self) -> Result<&QemuSpec> {
        self.manifest.qemu().context("the recording was not made with QEMU")
    }

    /// Returns the span with some of its files, its disks or its log replaced.
    pub(crate) async fn with_overrides(
        mut self,
        store: &StoreClient,
        overrides: &Overrides,
    ) -> Result<QemuSpan> {
        for (number, image) in &overrides.files {
            let file = self.contents.files.get_mut(*number);
            *file.with_context(|| format!("the recording has no file {number}"))? =
                self.blocks.image(image).await?;
        }
        for (number, image) in &overrides.disks {
            let disk = self.contents.disks.get_mut(*number);
            let disk = disk.with_context(|| format!("the recording has no disk {number}"))?;
            ensure!(
                disk.len() as u64 == image.bytes,
                "the replacement for disk {number} has {} bytes, but the recorded disk has {}",
                image.bytes,
                disk.len()
            );
            *disk = self.blocks.image(image).await?;
        }
        if let Some(log) = overrides.log {
            self.replace_log(store, log).await?;
        }
        Ok(self)
    }

    /// Replaces the span's events with those of the recording `other`. The span's event indexes that lie
    /// after the first differing event are adjusted by the number of events that `other` has gained or lost.
    #[boxed]
    pub async fn replace_log(&mut self, store: &StoreClient, other: RecordingId) -> Result<()> {
        let (a, b) = (store.get(self.manifest.id).await?, store.get(other).await?);
        let shift = b.committed_events as i64 - a.committed_events as i64;
        let to = self.to.event;
        let read_to = to.saturating_add_signed(shift).max(to).min(b.committed_events);
        let own_events = read_events(store, self.manifest.id, 0, to).await?;
        let other_events = read_events(store, other, 0, read_to).await?;
        let same = own_events.iter().zip(&other_events).take_while(|(x, y)| x == y).count() as u64;
        let at = |event: u64| if same >= event { event } else { event.saturating_add_signed(shift) };
        let (from, to) = (at(self.from.event), at(to).min(other_events.len() as u64));
        self.skipped = self.skipped.iter().map(|event| at(*event)).collect();
        self.events = other_events.get(from as usize..to as usize).unwrap_or_default().to_vec();
        Ok(())
    }

    /// Returns the cache that provides the recording's blocks.
    pub fn blocks(&self) -> &BlockCache {
        &self.blocks
    }

    /// Describes how `captured` differs from the snapshot at the end of the span.
    pub(crate) fn differs_from_end(&self, captured: &Captured) -> Result<Vec<String>> {
        let mut source =
            Overlay { blocks: captured.blocks.iter().cloned().collect(), below: self.blocks.clone() };
        let end = read_root(self.end.context("the snapshot at the end is not known")?, &mut source)?;
        Ok(difference(&end, &captured.root, &mut source)?.lines(DIFFERENCES_SHOWN))
    }

    /// Encodes the span's events as the log that QEMU reads.
    pub fn feed(&self) -> Result<Feed> {
        let undecoded = self.events.iter().position(|e| matches!(e.body, Body::Qemu(QemuEvent::Raw { .. })));
        if let Some(at) = undecoded {
            bail!(
                "event {} could not be decoded when it was recorded, so the replay cannot continue past it",
                self.from.event + at as u64
            );
        }
        let bounds = FeedBounds {
            offset: self.start.as_ref().map_or(HEADER_BYTES, |root| root.log_offset),
            icount: self.start.as_ref().map_or(self.from.icount, |root| root.log_icount),
            first_event: self.from.event,
            to_icount: self.to.icount,
        };
        Ok(feed(&self.events, bounds, &|event| self.skipped.contains(&event), &self.reads)?)
    }

    fn write_log(&self, path: &Path, feed: &Feed) -> Result<()> {
        let context = || format!("cannot write {}", path.display());
        let file = File::create(path).with_context(context)?;
        let dialect = dialect_for_version(&self.spec()?.version)?;
        file.write_all_at(&header(dialect), 0).with_context(context)?;
        let before = feed.offset.saturating_sub(HEADER_BYTES).min(self.prologue.len() as u64);
        file.write_all_at(&self.prologue[..before as usize], HEADER_BYTES).with_context(context)?;
        file.write_all_at(&feed.bytes, feed.offset).with_context(context)
    }

    /// Writes the span's files to a scratch directory and starts QEMU there. This call blocks, so it must not
    /// run on an async thread.
    pub fn start(&self, build: &QemuBuild, run: RunOptions) -> Result<RunningReplay> {
        let spec = self.spec()?;
        let feed = self.feed()?;
        let mut source = self.blocks.clone();
        let root = self.start.as_ref().map(|root| (root, &mut source as &mut dyn BlockSource));
        let scratch = Scratch::for_replay(spec, &self.contents, root)?;
        let log = scratch.path().join("log");
        self.write_log(&log, &feed)?;
        let holds = Some(write_holds(&scratch, &feed, !run.is_stopped)?);
        let console = scratch.path().join("console");
        let process = Process::start(Launch {
            program: &build.program,
            arguments: recorded::isolated(scratch.arguments(spec)?),
            icount: &spec.icount,
            mode: Mode::Replay,
            log,
            snapshot: self.start.as_ref().map(|_| VM_STATE),
            loads_vm_state: self.start.is_none() && spec.state.is_some(),
            vm_state: scratch.vm_state(),
            scratch: scratch.path(),
            ring: scratch.path().join("ring"),
            dialect: build.dialect()?,
            memory_bytes: spec.memory_bytes,
            stdin: Stdio::piped(),
            stdout: Stdio::from(File::create(&console).context("cannot create the console's file")?),
            is_pinned: run.is_pinned,
            is_stopped: run.is_stopped,
            holds,
            sandbox: Some(SandboxPolicy {
                readable: build.readable.clone(),
                writable: vec![],
                scratch: scratch.path().to_path_buf(),
                has_own_files: build.is_uploaded,
            }),
            is_tapped: build.is_tapped,
        })?;
        Ok(RunningReplay { process, scratch, feed })
    }
}

/// A block source that looks in a freshly captured snapshot before it asks the store.
pub struct Overlay {
    /// The blocks of the captured snapshot.
    pub blocks: HashMap<Hash, Bytes>,
    /// The source of all other blocks.
    pub below: BlockCache,
}

impl BlockSource for Overlay {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        let missing: Vec<Hash> =
            hashes.iter().filter(|hash| !self.blocks.contains_key(hash)).copied().collect();
        let below: HashMap<Hash, Vec<u8>> = if missing.is_empty() {
            HashMap::new()
        } else {
            missing.iter().copied().zip(self.below.blocks(&missing)?).collect()
        };
        let one =
            |hash: &Hash| self.blocks.get(hash).map(|b| b.to_vec()).or_else(|| below.get(hash).cloned());
        hashes.iter().map(|hash| one(hash).ok_or_else(|| format!("block {hash} is missing"))).collect()
    }
}

/// The options for starting a replay.
#[derive(Clone, Copy, Default)]
pub struct RunOptions {
    /// Whether to pin QEMU to one core.
    pub is_pinned: bool,
    /// Whether QEMU starts with the guest paused.
    pub is_stopped: bool,
}

/// A running replay.
pub struct RunningReplay {
    /// The QEMU process.
    pub process: Process,
    /// QEMU's scratch directory.
    pub scratch: Scratch,
    /// The log that QEMU is replaying.
    pub feed: Feed,
}

/// Encodes the first events of a recording as the log prefix that QEMU reads before it loads a snapshot.
fn prologue(first: &[Event]) -> Result<Vec<u8>> {
    let mut bytes = vec![];
    log::encode(&mut bytes, &mut 0, &with_second_reset(first))?;
    bytes.truncate(PROLOGUE_BYTES);
    Ok(bytes)
}

/// Returns the position at which to end the replay of a recording that has no final snapshot.
///
/// If QEMU closed the log itself, the last instruction is the one that made QEMU exit. The replay stops just
/// before that instruction, so that QEMU does not exit again.
async fn end_without_snapshot(
    store: &StoreClient,
    id: RecordingId,
    row: &v1::RecordingRow,
) -> Result<Position> {
    let whole = Position { icount: row.committed_icount, event: row.committed_events };
    let tail = read_events(store, id, whole.event.saturating_sub(64), whole.event).await?;
    if tail.last().is_none_or(|last| last.body != Body::End) {
        return Ok(whole);
    }
    let is_closing = |event: &&Event| {
        matches!(event.body, Body::End | Body::Qemu(QemuEvent::Shutdown { .. } | QemuEvent::Instruction))
    };
    let closing = tail.iter().rev().take_while(is_closing).count();
    let before = tail.len().checked_sub(closing + 1).map_or(0, |last| tail[last].icount);
    let icount = whole.icount.saturating_sub(1).max(before);
    Ok(Position { icount, event: whole.event - closing as u64 })
}

/// A flag bit in the end offset of a log range. It tells the tap library to keep QEMU's main loop asleep
/// throughout that range, even if the host is slow.
const STRICT: u64 = 1 << 63;

/// Writes the file that lists the log ranges in which the tap may keep QEMU's main loop asleep. If
/// `is_strict` is true, the ranges that contain a shutdown get the [`STRICT`] flag. Pass true only if the
/// replay will not be paused midway.
fn write_holds(scratch: &Scratch, feed: &Feed, is_strict: bool) -> Result<PathBuf> {
    let path = scratch.path().join("holds");
    let bytes: Vec<u8> = feed
        .vcpu_only
        .iter()
        .flat_map(|range| {
            let flag = if range.has_shutdown && is_strict { STRICT } else { 0 };
            [range.from.to_ne_bytes(), (range.to | flag).to_ne_bytes()].concat()
        })
        .collect();
    std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

async fn read_events(store: &StoreClient, id: RecordingId, from: u64, to: u64) -> Result<Vec<Event>> {
    if from >= to {
        return Ok(vec![]);
    }
    let chunks = store.read(id, from, to).await.context("cannot read the log")?;
    let mut events = vec![];
    for chunk in &chunks {
        let first = chunk.header.first_event;
        let found = chunk.events().with_context(|| format!("cannot decode the chunk at event {first}"))?;
        let wanted = (from.saturating_sub(first) as usize).min(found.len())
            ..(to.saturating_sub(first) as usize).min(found.len());
        events.extend_from_slice(&found[wanted]);
    }
    ensure!(
        events.len() as u64 == to - from,
        "the store returned only {} of {} events",
        events.len(),
        to - from
    );
    Ok(events)
}
