//! Tracks which events a replaying QEMU has handled, and checks their threads and output. These facts come from
//! the tap, the library that Heddle preloads into QEMU.

use crate::qemu::process::device_log::logs_devices;
use crate::qemu::process::ring::Ring;
use crate::qemu::replay::actions::{ActionCheck, Mismatch};
use crate::qemu::replay::output::{Logged, OutputCheck, is_write};
use crate::qemu::span::QemuSpan;
use crate::qemu::span::ending::Writes;
use anyhow::Result;
use heddle_proto::event::output::Output;
use heddle_proto::qemu::{RoleSource, SHUTDOWN_CAUSES};
use heddle_proto::verdict::Side;
use heddle_proto::{
    Body, CheckpointKind, ClockKind, Divergence, DivergenceKind, Event, Position, QemuEvent, Role,
};
use heddle_qemu::command::chardevs_to_register;
use heddle_qemu::feed::{EventRange, Feed, is_output};
use heddle_qemu::roles::{ThreadOffsets, is_pinned};
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The progress of a replay through its feed, the log that QEMU reads. The feed may be added in parts.
pub(crate) struct Tracer<'a> {
    /// The parts that QEMU has not finished. The newest part stays even if QEMU has finished it.
    parts: VecDeque<Part<'a>>,
    /// The number of events of the first part that QEMU has handled.
    slot: usize,
    /// The log offset at which the feed starts.
    first_offset: Option<u64>,
    /// The log offset up to which the feed has been added.
    fed_offset: u64,
    /// The log offset at which QEMU has replayed the whole feed. It is `None` until the last part is added.
    end_offset: Option<u64>,
    marks: ThreadOffsets,
    /// The start of the span.
    from: Position,
    /// The end of the span.
    pub(super) to: Position,
    /// Whether the tap observed each event's thread during recording. Threads that were only inferred from the
    /// log are not reliable enough to check.
    pub(super) has_observed_roles: bool,
    /// The number of events in the parts that have been added.
    fed: u64,
    /// The number of events that QEMU has handled.
    pub(super) handled: u64,
    /// The icount of the last event that QEMU has handled.
    pub(super) icount: u64,
    /// The position after the last event that the guest produced as it was recorded.
    pub(super) last_good: Position,
    pub(super) role_checked: u64,
    pub(super) role_mismatches: u64,
    /// The log offset after the latest clock warp that started on the wrong thread. Its clock read lies there.
    stolen_warp: Option<u64>,
    pub(super) checkpoints: BTreeMap<String, BTreeMap<String, u64>>,
    pub(super) output: OutputCheck,
    pub(super) actions: ActionCheck,
    /// The number of the recording's records of output that the replay has passed. They are not part of the feed.
    pub(super) output_records: u64,
    /// See [`QemuSpan::own_writes`].
    own_writes: Arc<Writes>,
    /// Whether the guest has asked for a shutdown.
    pub(super) has_shut_down: bool,
}

/// Consecutive events, and their places in the feed.
struct Part<'a> {
    first_event: u64,
    events: Cow<'a, [Event]>,
    /// The events' offsets in feed order. The list is not empty.
    ranges: Vec<EventRange>,
}

impl Part<'_> {
    fn event(&self, range: &EventRange) -> &Event {
        &self.events[(range.event - self.first_event) as usize]
    }

    fn events_after(&self, range: &EventRange) -> &[Event] {
        &self.events[(range.event - self.first_event) as usize + 1..]
    }

    /// Returns the record with the bytes of the write that an event logs.
    fn record_after(&self, range: &EventRange) -> Option<&Vec<u8>> {
        let Body::Qemu(QemuEvent::Raw { data }) = &self.events_after(range).first()?.body else {
            return None;
        };
        matches!(Output::decode(data)?, Output::Write(_)).then_some(data)
    }
}

impl<'a> Tracer<'a> {
    /// Creates a tracer with an empty feed, at the start of `span`.
    pub(crate) fn new(span: &QemuSpan) -> Tracer<'a> {
        Tracer {
            parts: VecDeque::new(),
            slot: 0,
            first_offset: None,
            fed_offset: 0,
            end_offset: None,
            marks: ThreadOffsets::default(),
            from: span.from,
            to: span.to,
            has_observed_roles: span.spec().is_ok_and(|spec| spec.roles == RoleSource::Tap),
            fed: 0,
            handled: 0,
            icount: span.from.icount,
            last_good: span.from,
            role_checked: 0,
            role_mismatches: 0,
            stolen_warp: None,
            checkpoints: BTreeMap::new(),
            output: OutputCheck::new(
                span.spec().is_ok_and(|spec| {
                    !logs_devices(spec) && !chardevs_to_register(&spec.arguments).is_empty()
                }),
            ),
            actions: match &span.own_actions {
                Some(own) => ActionCheck::against(own),
                None => ActionCheck::new(span.watched_actions().unwrap_or_default()),
            },
            output_records: 0,
            own_writes: span.own_writes.clone().unwrap_or_default(),
            has_shut_down: false,
        }
    }

    /// Adds a part of the feed, which encodes `events`. The first of them has the index `first_event`.
    pub(crate) fn add(&mut self, first_event: u64, events: Cow<'a, [Event]>, feed: Feed) {
        self.first_offset.get_or_insert(feed.offset());
        self.fed_offset = feed.next_offset();
        self.actions.add_events(&events);
        self.output_records += count_output(&events);
        let ranges = feed.into_event_ranges();
        self.fed += ranges.len() as u64;
        if !ranges.is_empty() {
            self.parts.push_back(Part { first_event, events, ranges });
            self.drop_finished_part();
        }
    }

    /// Like [`Tracer::add`], for the part that ends the feed at position `to`.
    pub(crate) fn add_last(&mut self, first_event: u64, events: Cow<'a, [Event]>, feed: Feed, to: Position) {
        self.to = to;
        self.end_offset = Some(feed.end_offset());
        self.add(first_event, events, feed);
    }

    /// Returns the number of added events that QEMU has not handled yet.
    pub(crate) fn backlog(&self) -> u64 {
        self.fed - self.handled
    }

    /// Returns whether a QEMU at log offset `offset` is waiting for the next part of the feed.
    pub(crate) fn is_waiting(&self, offset: u64) -> bool {
        self.end_offset.is_none() && offset >= self.fed_offset
    }

    /// Returns whether a QEMU at log offset `offset` has replayed the whole feed.
    pub(super) fn is_finished(&self, offset: u64) -> bool {
        self.end_offset.is_some_and(|end| offset > end)
    }

    /// Returns whether a QEMU at log offset `offset` has handled all events, and read the last count of instructions.
    pub(super) fn has_reached_end(&self, offset: u64) -> bool {
        self.backlog() == 0 && self.end_offset.is_some_and(|end| offset >= end)
    }

    /// Returns the index of the event that QEMU must handle next, and that event. At the end of the feed,
    /// returns the last event.
    pub(crate) fn next_event(&self) -> Option<(u64, &Event)> {
        let part = self.parts.front()?;
        let range = part.ranges.get(self.slot).or(part.ranges.last())?;
        Some((range.event, part.event(range)))
    }

    /// Checks that each event up to log offset `offset` was handled by the same thread as in the recording, and
    /// returns a divergence for the first that was not.
    ///
    /// The thread that reads the byte after an event counts as the one that handled it.
    ///
    /// If the tap cannot enforce roles, a correct QEMU may start the main loop's clock warp on the vCPU thread (see `tap/pins.rs`).
    /// That counts as a mismatch, but the rest of the replay decides the verdict.
    pub(super) fn advance_to_offset(
        &mut self,
        ring: &mut Ring,
        offset: u64,
    ) -> Result<Option<Box<Divergence>>> {
        self.take_marks(ring)?;
        let mut mismatch = None;
        while let Some(part) = self.parts.front()
            && let Some(range) = part.ranges.get(self.slot).filter(|range| range.end < offset)
        {
            let event = part.event(range);
            if let Some(role) = self.marks.at(range.end).and_then(|thread| thread.role())
                && self.has_observed_roles
                && is_pinned(&event.body)
            {
                if let Body::Checkpoint(kind) = &event.body {
                    let roles = self.checkpoints.entry(format!("{kind:?}")).or_default();
                    *roles.entry(role.to_string()).or_default() += 1;
                }
                // A match reports the same count as in earlier releases, which omits the last event of a span.
                let is_last = self.end_offset.is_some() && self.backlog() == 1;
                self.role_checked += u64::from(!is_last || role != event.role);
                if role != event.role {
                    self.role_mismatches += 1;
                    let is_warp = match event.body {
                        Body::Checkpoint(CheckpointKind::ClockWarpStart) => {
                            self.stolen_warp = Some(range.end);
                            true
                        }
                        Body::Clock { clock: ClockKind::VirtualRt, .. } => {
                            self.stolen_warp == Some(range.start)
                        }
                        _ => false,
                    };
                    if !is_warp || role != Role::Vcpu || ring.enforces_roles()? {
                        let found =
                            Side { what: event.body.to_string(), role: Some(role), icount: event.icount };
                        mismatch.get_or_insert_with(|| self.divergence(DivergenceKind::WrongRole, found, 0));
                    }
                }
            }
            let record = part.record_after(range);
            self.output_records += count_output(part.events_after(range));
            let logged = is_write(event).then(|| Logged {
                position: Position { icount: event.icount, event: range.event },
                role: event.role,
                is_to_port: matches!(event.body, Body::Qemu(QemuEvent::CharWrite { .. })),
                end: range.end,
                last_good: self.last_good,
                expected: record.or_else(|| self.own_writes.get(&range.event)).cloned(),
            });
            self.output.pass_event(range.end, logged);
            self.pass_event();
        }
        Ok(mismatch)
    }

    /// Compares the last write of a guest that has stopped.
    pub(super) fn finish_output(&mut self, ring: &mut Ring) -> Result<()> {
        self.take_marks(ring)?;
        self.output.pass_event(u64::MAX, None);
        let Some(part) = self.parts.front() else { return Ok(()) };
        for range in &part.ranges[self.slot..] {
            if let Some(record) = part.record_after(range).or_else(|| self.own_writes.get(&range.event)) {
                self.output.add_unreached(record);
            }
        }
        Ok(())
    }

    /// Takes the tap's new marks and reports.
    pub(super) fn take_marks(&mut self, ring: &mut Ring) -> Result<()> {
        let mut reports = vec![];
        for (from, thread) in ring.take_marks_and_reports(&mut reports)? {
            if self.first_offset.is_some_and(|first| from >= first) {
                self.marks.push(from, thread);
            }
        }
        for report in reports {
            match Output::decode(&report.record) {
                Some(Output::Watched(watched)) => self.actions.set_observed(watched),
                Some(Output::Action(_)) => self.actions.add_found(report.icount, report.record),
                _ => self.output.add_reports([report]),
            }
        }
        Ok(())
    }

    /// Returns the divergence for an action. Its event is the first one at its icount or later.
    pub(super) fn action_divergence(&self, mismatch: Mismatch) -> Box<Divergence> {
        let Mismatch { icount, device, expected, found, .. } = mismatch;
        let first = self.parts.front().map_or(self.from.event, |part| part.first_event);
        let mut position = Position { icount, event: first };
        let mut last_good = self.from;
        for part in &self.parts {
            let earlier = part.events.iter().take_while(|event| event.icount < icount);
            for (after, event) in (part.first_event + 1..).zip(earlier) {
                position.event = after;
                if is_produced_by_guest(event, self.has_observed_roles) {
                    last_good = Position { icount: event.icount, event: after };
                }
            }
        }
        Box::new(Divergence {
            kind: DivergenceKind::Output,
            position,
            expected,
            found,
            last_good,
            pc: 0,
            hart: None,
            device: Some(device),
        })
    }

    /// Counts the events before `icount` as handled. This serves a QEMU without the tap.
    pub(super) fn advance_to_icount(&mut self, icount: u64) {
        while self.backlog() > 0 && self.next_event().is_some_and(|(_, event)| event.icount < icount) {
            self.pass_event();
        }
    }

    /// Returns a divergence in which `found` happened instead of the next event.
    pub(super) fn divergence(&self, kind: DivergenceKind, found: Side, pc: u64) -> Box<Divergence> {
        let (position, expected) = match self.next_event() {
            Some((index, event)) => (
                Position { icount: event.icount, event: index },
                Side { what: event.body.to_string(), role: Some(event.role), icount: event.icount },
            ),
            None => (self.to, Side { what: "the end of the log".into(), role: None, icount: self.to.icount }),
        };
        // At the end of the feed, `position` is that of the last event, which may itself have been good.
        let last_good = Position { event: self.last_good.event.min(position.event), ..self.last_good };
        Box::new(Divergence { kind, position, expected, found, last_good, pc, hart: None, device: None })
    }

    fn pass_event(&mut self) {
        let Some((index, event)) = self.next_event() else { return };
        let icount = event.icount;
        let is_shutdown = matches!(event.body, Body::Qemu(QemuEvent::Shutdown { cause })
            if matches!(SHUTDOWN_CAUSES.get(usize::from(cause)), Some(&("guest-shutdown" | "guest-panic"))));
        if is_produced_by_guest(event, self.has_observed_roles) {
            self.last_good = Position { icount, event: index + 1 };
        }
        self.has_shut_down |= is_shutdown;
        self.icount = icount;
        self.handled += 1;
        self.slot += 1;
        self.drop_finished_part();
    }

    fn drop_finished_part(&mut self) {
        if self.parts.len() > 1 && self.slot == self.parts[0].ranges.len() {
            self.parts.pop_front();
            self.slot = 0;
        }
    }
}

/// Counts the records of output at the start of `events`.
fn count_output(events: &[Event]) -> u64 {
    events.iter().take_while(|event| is_output(event)).count() as u64
}

/// Returns whether QEMU gets past `event` only if the guest causes it at its recorded icount. Checkpoints,
/// interrupts and input prove nothing, because QEMU applies them to whatever code the guest is running.
fn is_produced_by_guest(event: &Event, has_observed_roles: bool) -> bool {
    match event.body {
        Body::Qemu(QemuEvent::Exception) => true,
        Body::Qemu(QemuEvent::CharWrite { .. }) => event.role == Role::Vcpu,
        _ if event.body.next_cpu().is_some() => false,
        // The main loop logs these too, so only the observed thread shows that the guest asked.
        Body::Clock { clock: ClockKind::Host, .. } | Body::Qemu(QemuEvent::Random { .. }) => {
            has_observed_roles && event.role == Role::Vcpu
        }
        _ => false,
    }
}
