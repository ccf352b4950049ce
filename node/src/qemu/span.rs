//! Fetches everything needed to replay a span of a QEMU recording.

pub(crate) mod actions;
pub(crate) mod ending;
mod holds;
pub mod launch;
pub(crate) mod power_on;

use crate::files::blocks::BlockCache;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::discovery;
use crate::qemu::install::uploaded::imported;
use crate::qemu::plugin::Plugin;
use crate::qemu::process::scratch::Contents;
use crate::qemu::saved_fields::take_unshared_fields;
use crate::qemu::snapshot::difference::{
    Difference, difference, filled_vlan_filters, remove_pending_polls, shared_difference,
};
use crate::qemu::snapshot::{Captured, Root, read_root};
use crate::qemu::target::has_quirk;
use crate::qemu::turns::Turns;
use actions::Actions;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use ending::{Ending, Writes};
use heddle_inspect::bounds::with_start_snapshot;
use heddle_inspect::error::BrokenSnapshot;
use heddle_link::boxed;
use heddle_proto::qemu::{QemuSpec, RoleSource, is_other_release};
use heddle_proto::verdict::Overrides;
use heddle_proto::{Body, CheckpointKind, Event, Hash, Manifest, Position, QemuEvent, RecordingId, v1};
use heddle_qemu::adaptation::Adaptation;
use heddle_qemu::allowlist;
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_qemu::feed::{Feed, FeedBounds, feed, is_output, saving_reads, stray_reads};
use heddle_qemu::log::HEADER_BYTES;
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::StoreClient;
use power_on::PowerOn;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// An upper bound on the number of events that QEMU reads before it loads a snapshot.
pub(crate) const PROLOGUE_EVENTS: u64 = 256;
/// An upper bound on the number of clock reads that devices make while a snapshot is saved.
const SAVING_READS_MAX: u64 = 32;
/// The type of an Ethernet frame that belongs to a VLAN.
const VLAN_TAG: [u8; 2] = [0x81, 0];
/// The maximum number of differences that a divergence lists.
pub(crate) const DIFFERENCES_SHOWN: usize = 8;

/// A span of a QEMU recording, with the data needed to replay it.
#[derive(Clone)]
pub struct QemuSpan {
    /// The recording's manifest.
    pub manifest: Manifest,
    /// The contents of the recording's files and disks.
    pub contents: Contents,
    /// The events from the start of the span to its end.
    pub events: Vec<Event>,
    /// The recording's first events, if the span starts at a snapshot.
    first_events: Vec<Event>,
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
    /// How the recording ended, if the span reaches that end.
    ending: Option<Ending>,
    /// Whether a replay runs through that ending and compares it. Otherwise QEMU stays alive, to be inspected.
    includes_ending: bool,
    /// The writes of a replay on the recording's own emulator, if the recording does not have their bytes.
    pub(crate) own_writes: Option<Arc<Writes>>,
    /// The actions of such a replay, if the recording has none.
    pub(crate) own_actions: Option<Arc<Actions>>,
    /// How the machine differs at power-on, if the span is to replay on another release of QEMU.
    pub(crate) power_on: Option<Arc<PowerOn>>,
    /// The plugin that QEMU loads.
    pub(crate) plugin: Option<Plugin>,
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
        let row = store.get(id).await.context("cannot look up the recording")?;
        let blocks = blocks.for_row(id, &row);
        let manifest = Manifest::decode(&row.manifest)?;
        let bounds = with_start_snapshot(&manifest, &row, bounds)?;
        let spec = manifest.qemu().context("the recording was not made with QEMU")?;
        let mut span = QemuSpan::fetch_without_log(&blocks, &manifest).await?;
        span.is_last = bounds.to_event == 0;
        if span.is_last {
            span.find_end(&row).await?;
        } else {
            let digest = (!bounds.to_digest.is_empty()).then(|| Hash::from_slice(&bounds.to_digest));
            span.set_end(
                &row,
                Position { icount: bounds.to_icount, event: bounds.to_event },
                digest.transpose()?,
            )?;
        }
        let to = span.to;
        let end = span.end;
        let beyond = (to.event + SAVING_READS_MAX).min(row.committed_events);
        let mut events = read_events(&blocks, id, bounds.from_event, beyond).await?;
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
        let first_events = read_events(&blocks, id, 0, first).await?;
        Ok(QemuSpan { events, first_events, skipped, reads, start, from, ..span })
    }

    /// Fetches only the guest's files. The span starts at power-on, and has neither events nor an end yet.
    pub(crate) async fn fetch_without_log(blocks: &BlockCache, manifest: &Manifest) -> Result<QemuSpan> {
        let blocks = blocks.reading(manifest.id);
        let spec = manifest.qemu().context("the recording was not made with QEMU")?;
        allowlist::check(&spec.arguments)?;
        allowlist::check_icount(&spec.icount)?;
        let (files, firmware) =
            tokio::try_join!(blocks.each_image(&spec.files), blocks.each_image(&spec.firmware))?;
        let firmware = spec.firmware.iter().map(|file| file.name.clone()).zip(firmware).collect();
        let mut contents = Contents { files, firmware, ..Contents::default() };
        if let Some(state) = &spec.state {
            contents.state = Some(blocks.image(state).await?);
        }
        for disk in &spec.disks {
            contents.disks.push(blocks.disk_on_demand(&disk.image).await?);
        }
        Ok(QemuSpan::empty(manifest.clone(), contents, blocks))
    }

    fn empty(manifest: Manifest, contents: Contents, blocks: BlockCache) -> QemuSpan {
        QemuSpan {
            manifest,
            contents,
            events: vec![],
            first_events: vec![],
            skipped: BTreeSet::new(),
            reads: vec![],
            start: None,
            from: Position::default(),
            to: Position::default(),
            digest: None,
            end: None,
            is_last: true,
            ending: None,
            includes_ending: false,
            own_writes: None,
            own_actions: None,
            power_on: None,
            plugin: None,
            blocks,
        }
    }

    /// Makes the span end where the recording with this row ends. Does not fetch the span's events.
    pub(crate) async fn find_end(&mut self, row: &v1::RecordingRow) -> Result<()> {
        // If no instructions were executed after the last snapshot, that snapshot marks the end of the
        // recording.
        let last = row.snapshots.iter().max_by_key(|snapshot| (snapshot.icount, snapshot.event));
        let last =
            last.filter(|last| last.icount == row.committed_icount && last.event <= row.committed_events);
        let ending = self.ending.insert(Ending::fetch(&self.blocks, &self.manifest, row).await?);
        let (to, digest) = match last {
            Some(last) => {
                (Position { icount: last.icount, event: last.event }, Some(Hash::from_slice(&last.digest)?))
            }
            None => (ending.before_exit, None),
        };
        self.set_end(row, to, digest)
    }

    fn set_end(&mut self, row: &v1::RecordingRow, to: Position, digest: Option<Hash>) -> Result<()> {
        let end = row.snapshots.iter().find(|at| at.icount == to.icount && at.event == to.event);
        self.end = end.map(|at| Hash::from_slice(&at.root)).transpose()?;
        self.to = to;
        self.digest = digest;
        Ok(())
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
        Ok(QemuSpan {
            events: log[from.event as usize..to.event as usize].to_vec(),
            first_events: log[..from.event.min(PROLOGUE_EVENTS) as usize].to_vec(),
            reads: log[all].to_vec(),
            start,
            from,
            to,
            digest: last.map(|last| last.digest),
            end,
            ..QemuSpan::empty(manifest, contents, blocks)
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

    /// Returns the CPU that runs at the start of the span.
    pub(crate) fn first_cpu(&self) -> u8 {
        self.start.as_ref().map_or(0, |root| root.running_cpu)
    }

    /// Returns the order in which the CPUs run.
    pub(crate) fn turns(&self) -> Turns {
        Turns::new(self.manifest.cpus(), self.first_cpu(), &self.events)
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
            *disk = self.blocks.disk_on_demand(image).await?;
            if let heddle_proto::EmulatorSpec::Qemu(spec) = &mut self.manifest.emulator {
                let recorded = &mut spec.disks[*number];
                let head = self.blocks.image_start(image).await?;
                recorded.guest_bytes =
                    crate::files::replaced_file::disk_bytes(recorded, &image.name, image.bytes, &head)?;
            }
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
        let a = store.get(self.manifest.id).await?;
        let b = store.get(other).await?;
        let shift = b.committed_events as i64 - a.committed_events as i64;
        let to = self.to.event;
        let read_to = to.saturating_add_signed(shift).max(to).min(b.committed_events);
        let own_events = read_events(&self.blocks, self.manifest.id, 0, to).await?;
        let other_events = read_events(&self.blocks, other, 0, read_to).await?;
        let same = own_events.iter().zip(&other_events).take_while(|(x, y)| x == y).count() as u64;
        let at = |event: u64| if same >= event { event } else { event.saturating_add_signed(shift) };
        let from = at(self.from.event);
        let to = at(to).min(other_events.len() as u64);
        self.skipped = self.skipped.iter().map(|event| at(*event)).collect();
        self.events = other_events.get(from as usize..to as usize).unwrap_or_default().to_vec();
        Ok(())
    }

    /// Returns the cache that provides the recording's blocks.
    pub fn blocks(&self) -> &BlockCache {
        &self.blocks
    }

    /// Returns the snapshot at the end of the span, if there is one.
    pub(crate) fn end_root(&self) -> Result<Option<Root>> {
        self.end.map(|end| read_root(end, &mut self.blocks.clone())).transpose()
    }

    /// Describes how `captured` differs from the snapshot at the end of the span. Returns no lines if the guest
    /// cannot tell the two states apart. Adds the fields that only one of the two builds has to `unshared`.
    pub(crate) fn differs_from_end(
        &self,
        captured: &Captured,
        build: &QemuBuild,
        unshared: &mut BTreeSet<String>,
    ) -> Result<Vec<String>> {
        let mut source =
            Overlay { blocks: captured.blocks.iter().cloned().collect(), below: self.blocks.clone() };
        let end = read_root(self.end.context("the snapshot at the end is not known")?, &mut source)?;
        let mut found = match self.adaptation(build).is_some() {
            true => shared_difference(&end, &captured.root, &mut source, self.changed_defaults())?,
            false => difference(&end, &captured.root, &mut source)?,
        };
        let name = &self.manifest.build;
        if build.has_name(name) {
            remove_pending_polls(&mut found, &end, &captured.root, &mut source)?;
        } else {
            unshared.extend(take_unshared_fields(
                &mut found,
                || discovery::named(name).or_else(|| imported::find(name)),
                build,
            ));
        }
        // The guest cannot read that filter. It affects only tagged packets, and a driver resets it when it starts. Another
        // build may fill it because of a regression, which a replay from power-on then confirms.
        let is_tagged = |event: &Event| matches!(&event.body, Body::Qemu(QemuEvent::Net { data, .. }) if data.get(12..14) == Some(&VLAN_TAG));
        if self.start.is_some()
            && build.has_name(&self.manifest.build)
            && build.capabilities().has(Quirk::FillsVlanFilter)
            && !self.events.iter().any(is_tagged)
        {
            let filled = filled_vlan_filters(&end, &captured.root, &mut source)?;
            found.fields.retain(|(path, ..)| !filled.contains(path));
        }
        // After it has loaded a snapshot, QEMU writes all of a flash device's contents to the device's overlay, which
        // then has more clusters than in the recording. Those contents are also a RAM block, and are compared as such.
        let flash = self.flash_disks();
        let disks = found.disks.iter().filter(|disk| !flash.contains(disk)).cloned().collect();
        let is_equal = Difference { disks, ..found.clone() }.is_empty();
        tracing::debug!(differences = ?found.lines(usize::MAX), "compared the final state");
        Ok(if is_equal { vec![] } else { found.lines(DIFFERENCES_SHOWN) })
    }

    /// Returns the names that the writable flash devices' overlays have in a snapshot.
    pub(crate) fn flash_disks(&self) -> Vec<String> {
        let arguments = self.manifest.qemu().into_iter().flat_map(|spec| &spec.arguments);
        let flash =
            arguments.filter_map(|argument| argument.strip_prefix("file={disk:")?.split_once("},if=pflash,"));
        flash.map(|(number, _)| format!("disk{number}")).collect()
    }

    /// Marks `error`, which reports that QEMU has crashed or exited, as [`BrokenSnapshot`] if the span starts at a
    /// snapshot.
    pub(crate) fn blame_snapshot(&self, error: anyhow::Error) -> anyhow::Error {
        if self.start.is_some() { BrokenSnapshot(format!("{error:#}")).into() } else { error }
    }

    /// Fails with [`BrokenSnapshot`] if the replay is expected to stall. A RISC-V snapshot may lack its timers.
    pub(crate) fn ensure_restorable(&self, build: &QemuBuild) -> Result<()> {
        let is_timer = |event: &Event| event.body == Body::Checkpoint(CheckpointKind::ClockVirtual);
        // A recording without its start has no other snapshot to try.
        let has_power_on = self.start.is_some() && !self.manifest.is_tail;
        let has_timers = has_quirk(&self.manifest, Quirk::CompletedByTap)
            && self.start.as_ref().is_some_and(|root| !root.omitted.is_empty());
        let lacks_timers = build.capabilities().has(Quirk::InexactTimer) && !has_timers;
        let stalls = has_power_on && lacks_timers && self.events.iter().any(is_timer);
        if stalls {
            Err(BrokenSnapshot("QEMU does not restore the RISC-V timer".into()).into())
        } else {
            Ok(())
        }
    }

    /// Returns the [`adaptation`] of the span's recording to `build`.
    pub(crate) fn adaptation<'a>(&'a self, build: &'a QemuBuild) -> Option<Adaptation<'a>> {
        adaptation(&self.manifest, build)
    }

    /// Counts the events at the start of `log` that `build` would not read.
    fn omitted_events(&self, build: &QemuBuild, log: &[Event]) -> usize {
        self.adaptation(build)
            .zip(log.first())
            .is_some_and(|(adaptation, first)| adaptation.omits(first))
            .into()
    }

    /// Encodes the span's events as the log that `build` reads.
    pub fn feed(&self, build: &QemuBuild) -> Result<Feed> {
        ensure_decoded(&self.events, self.from.event)?;
        let bounds = FeedBounds {
            offset: self.start.as_ref().map_or(HEADER_BYTES, |root| root.log_offset),
            icount: self.start.as_ref().map_or(self.from.icount, |root| root.log_icount),
            first_event: self.from.event,
            to_icount: self.to.icount,
        };
        let omitted = if self.from.event == 0 { self.omitted_events(build, &self.events) as u64 } else { 0 };
        let is_skipped = |event| event < omitted || self.skipped.contains(&event);
        let mut feed = feed(&self.events, bounds, &is_skipped, &self.reads)?;
        self.prepare_exit(&mut feed);
        Ok(feed)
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

/// Returns how `recording` must be adapted to replay on `build`, if that is another release than the recording's.
pub(crate) fn adaptation<'a>(recording: &'a Manifest, build: &'a QemuBuild) -> Option<Adaptation<'a>> {
    let recorded = Capabilities::of_recording(recording)?;
    let candidate = build.capabilities().on_board(&recording.qemu()?.machine_type);
    is_other_release(&recording.build, &build.name).then_some(Adaptation { recorded, candidate })
}

/// Fails if one of `events`, of which the first has the index `first`, cannot be replayed because it is undecoded.
pub(crate) fn ensure_decoded(events: &[Event], first: u64) -> Result<()> {
    match events
        .iter()
        .position(|event| matches!(event.body, Body::Qemu(QemuEvent::Raw { .. })) && !is_output(event))
    {
        None => Ok(()),
        Some(at) => bail!(
            "event {} could not be decoded when it was recorded, so the replay cannot continue past it",
            first + at as u64
        ),
    }
}

async fn read_events(blocks: &BlockCache, id: RecordingId, from: u64, to: u64) -> Result<Vec<Event>> {
    if from >= to {
        return Ok(vec![]);
    }
    let chunks = blocks.log(id, from, to).await?;
    let stored: u64 = chunks.iter().map(|chunk| u64::from(chunk.header.events)).sum();
    let mut events = vec![];
    events.try_reserve(stored.min(to - from) as usize).context("the span has too many events")?;
    for chunk in &chunks {
        let first = chunk.header.first_event;
        chunk
            .append_events(from..to, &mut events)
            .with_context(|| format!("cannot decode the chunk at event {first}"))?;
    }
    ensure!(
        events.len() as u64 == to - from,
        "the store returned only {} of {} events",
        events.len(),
        to - from
    );
    Ok(events)
}
