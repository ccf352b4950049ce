//! Replays the growing log of a QEMU recording. The node passes the feed to the tap in parts, and the tap blocks
//! QEMU when it has read them all.
//!
//! The feed omits the clock reads that saving a snapshot left in the log, but a snapshot is stored later than the
//! events around it. The first attempt does not wait for snapshots, because the rule for stray reads omits almost
//! all of those reads anyway. If it diverges and a snapshot may be the cause, a second attempt feeds the log only
//! up to the newest stored snapshot.

use crate::backend::Recording;
use crate::control::{Control, Replayed};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::replay::tracer::Tracer;
use crate::qemu::replay::watch::Watch;
use crate::qemu::replay::{CONSOLE_BYTES_MAX, conclude};
use crate::qemu::shared_folder::join_next;
use crate::qemu::span::launch::RunningReplay;
use crate::qemu::span::{QemuSpan, ensure_decoded};
use crate::verify::live_log::LiveLog;
use anyhow::{Context, Result};
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Body, Position, Role};
use heddle_qemu::feed::growing::{FeedPart, GrowingFeed};
use heddle_qemu::feed::{Piece, header};
use std::collections::VecDeque;
use tokio::task::spawn_blocking;

/// No more events are read while QEMU has this many to replay.
const BACKLOG_EVENTS_MAX: u64 = 1 << 16;
/// No more events are read while this many are held back, until the recording ends. Events are held back for long
/// only if the guest executes no instructions, or if the second attempt waits for a snapshot.
const HELD_BACK_EVENTS_MAX: usize = 1 << 20;

/// Replays `log` from power-on until the recording ends or the replay diverges.
pub(super) async fn follow(recording: &Recording, log: LiveLog, control: Control) -> Result<Replayed> {
    let Recording { context, manifest, .. } = recording;
    let build = recording.own_qemu().await?;
    context.require_check(&build, "replay")?;
    let span = QemuSpan::fetch_without_log(&context.blocks, manifest).await?;
    let attempt = |log, waits_for_snapshots| {
        let feeder = Feeder::new(span.clone(), log, waits_for_snapshots);
        let build = build.clone();
        let control = control.clone();
        spawn_blocking(move || replay(feeder, &build, &control))
    };
    let (mut replayed, is_certain) = attempt(log, false).await??;
    if !is_certain {
        tracing::debug!("a snapshot may have caused the divergence, so the replay starts again");
        replayed = attempt(LiveLog::open(recording, &control).await?, true).await??.0;
    }
    if let TaskResult::Replay(verdict) = &replayed.result
        && let Some(found) = verdict.divergence().filter(|_| recording.needs_trial(&build))
    {
        return Err(recording.needs_own_build(&build, &found.to_string()));
    }
    Ok(replayed)
}

/// Makes one attempt. Returns its result, and whether no snapshot can have affected that result.
fn replay(mut feeder: Feeder, build: &QemuBuild, control: &Control) -> Result<(Replayed, bool)> {
    feeder.log.take_slot()?;
    let mut started = feeder.span.start_following(build)?;
    feeder.unsent.extend(header(build.dialect()?));
    let mut tracer = Tracer::new(&feeder.span);
    let mut watch = Watch::new(&mut started.process, None, build, control);
    let end = loop {
        feeder.feed(&mut started, &mut tracer)?;
        // Read the offset first, so that the last poll before a wait sees all of QEMU's progress.
        let is_waiting = tracer.is_waiting(started.process.ring.offset()?);
        match watch.poll(&mut started.process, &mut tracer)? {
            Some(end) => break end,
            None if is_waiting && !feeder.can_read() => feeder.log.wait()?,
            None => watch.sleep(&started.process),
        }
    };
    // QEMU stalls at a clock read of a snapshot that is not stored yet.
    let is_at_read = tracer
        .next_event()
        .is_some_and(|(_, event)| event.role == Role::Iothread && matches!(event.body, Body::Clock { .. }));
    let (replayed, _) = conclude(&feeder.span, build, &mut started, tracer, watch, end)?;
    if matches!(&replayed.result, TaskResult::Replay(verdict) if verdict.is_match()) {
        return Ok((replayed, true));
    }
    feeder.log.refresh()?;
    let may_miss_snapshot = is_at_read && !feeder.log.has_ended();
    Ok((replayed, !may_miss_snapshot && !feeder.has_missed_snapshot()))
}

/// Passes a growing log to one QEMU.
struct Feeder {
    /// The guest's files. The span's end is set once the recording has ended.
    span: QemuSpan,
    log: LiveLog,
    waits_for_snapshots: bool,
    feed: GrowingFeed,
    /// The bytes that did not fit into the tap's ring yet.
    unsent: VecDeque<u8>,
    /// The pieces that follow `unsent`.
    pieces: VecDeque<Piece>,
    /// The number of snapshots that were known when the events at their positions were fed.
    known_snapshots: usize,
    /// The number of stored snapshots at the last attempt to take a part of the feed.
    stored_snapshots: usize,
    is_finished: bool,
}

impl Feeder {
    fn new(span: QemuSpan, log: LiveLog, waits_for_snapshots: bool) -> Feeder {
        Feeder {
            span,
            log,
            waits_for_snapshots,
            feed: GrowingFeed::default(),
            unsent: VecDeque::new(),
            pieces: VecDeque::new(),
            known_snapshots: 0,
            stored_snapshots: 0,
            is_finished: false,
        }
    }

    /// Passes QEMU the next part of the log if it needs one, and if one is ready.
    fn feed(&mut self, started: &mut RunningReplay, tracer: &mut Tracer) -> Result<()> {
        self.log.refresh()?;
        if !self.is_finished
            && self.unsent.is_empty()
            && self.pieces.is_empty()
            && tracer.backlog() < BACKLOG_EVENTS_MAX
            && let Some(FeedPart { first_event, events, feed }) = self.next_part()?
        {
            self.log.take_slot()?;
            limit_console(started)?;
            started.announce(&feed)?;
            self.pieces = feed.pieces().into();
            if self.is_finished {
                started.process.ring.drop_packets_at(self.span.drops_packets_at())?;
                tracer.add_last(first_event, events.into(), feed, self.span.to);
            } else {
                tracer.add(first_event, events.into(), feed);
            }
        }
        if self.unsent.is_empty() {
            self.unsent = join_next(&mut self.pieces, self.span.blocks())?.into();
        }
        if !self.unsent.is_empty() {
            let sent = started.process.ring.feed(self.unsent.as_slices().0)?;
            self.unsent.drain(..sent);
        }
        Ok(())
    }

    /// Returns whether more of the log can be read without waiting for the recorder.
    fn can_read(&self) -> bool {
        let read = self.feed.next_event() + self.feed.held_back() as u64;
        self.log.has_ended()
            || (read < self.log.row().committed_events && self.feed.held_back() < HELD_BACK_EVENTS_MAX)
    }

    fn next_part(&mut self) -> Result<Option<FeedPart>> {
        let stored = self.log.row().snapshots.len();
        if !self.can_read() && stored == self.stored_snapshots {
            return Ok(None);
        }
        self.stored_snapshots = stored;
        let first = self.feed.next_event();
        if self.can_read() {
            let events = self.log.read()?;
            ensure_decoded(&events, first + self.feed.held_back() as u64)?;
            self.feed.push(events);
        }
        let snapshots: Vec<Position> = self.snapshots().collect();
        let (part, end) = if self.log.is_exhausted() {
            self.log.block_on(self.span.find_end(self.log.row()))??;
            self.is_finished = true;
            self.span.include_ending();
            // Only the feed has the events of a growing log.
            self.span.events.clear();
            let part = self.feed.finish(self.span.to, &snapshots)?;
            let mut part = part.context("the recording's last snapshot does not fit its log")?;
            self.span.prepare_exit(&mut part.feed);
            (Some(part), self.span.to.event)
        } else {
            // Snapshots are stored in order, so none can appear before the newest.
            let newest = snapshots.iter().map(|snapshot| snapshot.event).max().unwrap_or(0);
            let limit = if self.waits_for_snapshots && !self.log.has_ended() { newest } else { u64::MAX };
            (self.feed.take(limit, &snapshots)?, self.feed.next_event())
        };
        self.known_snapshots +=
            snapshots.iter().filter(|snapshot| (first..end).contains(&snapshot.event)).count();
        Ok(part)
    }

    /// Returns whether a snapshot was stored after the events at its position had been fed.
    fn has_missed_snapshot(&self) -> bool {
        let end = if self.is_finished { self.span.to.event } else { self.feed.next_event() };
        self.snapshots().filter(|snapshot| snapshot.event < end).count() > self.known_snapshots
    }

    fn snapshots(&self) -> impl Iterator<Item = Position> {
        self.log
            .row()
            .snapshots
            .iter()
            .map(|snapshot| Position { icount: snapshot.icount, event: snapshot.event })
    }
}

/// Frees the disk space of console output that the replay will not return. QEMU keeps writing at its own offset,
/// which leaves a hole in the file.
fn limit_console(started: &RunningReplay) -> Result<()> {
    let bytes = started.console.metadata().context("cannot inspect the console's file")?.len();
    if bytes > CONSOLE_BYTES_MAX {
        started.console.set_len(CONSOLE_BYTES_MAX).context("cannot truncate the console's file")?;
    }
    Ok(())
}
