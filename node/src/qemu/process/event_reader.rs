//! Decodes the bytes in the tap's ring into events, and assigns each event the role of the thread that wrote
//! it. Both live recording and crash recovery use this module.

use crate::qemu::process::ring::Ring;
use anyhow::{Context, Result};
use heddle_proto::event::output::Output;
use heddle_proto::qemu::RoleSource;
use heddle_proto::{Body, Event, Position, QemuEvent, Role};
use heddle_qemu::log::{Decoder, HEADER_BYTES, Located};
use heddle_qemu::roles::{ThreadOffsets, infer_role};
use heddle_qemu::semihosting::HostCall;
use std::collections::VecDeque;
use std::path::Path;

/// The number of events after which a batch ends. A full ring can hold 32 million, which would take gigabytes once decoded.
const BATCH_EVENTS: usize = 4096;

/// Turns the bytes in the ring into events.
pub(crate) struct EventReader {
    decoder: Decoder,
    marks: ThreadOffsets,
    read: u64,
    /// Trailing async events, which are held back because a chunk must not end with an async event.
    group: Vec<Event>,
    /// The end of the log, which is held back because the final state and the exit code arrive later, but belong before it.
    closing: Vec<Event>,
    events: u64,
    pub(crate) icount: u64,
    /// For each event that may not be in the outbox yet, the log offset at which the event ends and the
    /// position after it.
    ends: VecDeque<(u64, Position)>,
    pub(crate) has_shutdown: bool,
    /// The total number of input bytes delivered to character devices or read through semihosting.
    pub(crate) char_bytes: u64,
    /// The previous event. If QEMU runs without the tap library, it is used to infer which thread handled the
    /// next event.
    previous: Option<Event>,
    roles: RoleSource,
}

impl EventReader {
    pub(crate) fn new(decoder: Decoder, from: u64, position: Position, roles: RoleSource) -> EventReader {
        EventReader {
            decoder,
            marks: ThreadOffsets::default(),
            read: from,
            group: vec![],
            closing: vec![],
            events: position.event,
            icount: position.icount,
            ends: VecDeque::new(),
            has_shutdown: false,
            char_bytes: 0,
            previous: None,
            roles,
        }
    }

    fn event(&mut self, located: Located, default_role: Role) -> Event {
        let role = match self.roles {
            RoleSource::Tap => {
                self.marks.at(located.start).and_then(|thread| thread.role()).unwrap_or(default_role)
            }
            RoleSource::ByRule => infer_role(self.previous.as_ref(), &located.body),
        };
        let event = Event { icount: located.icount, role, body: located.body };
        if self.roles == RoleSource::ByRule {
            self.previous = Some(event.clone());
        }
        event
    }

    /// Reads new bytes from the ring, and returns all of their batches as one.
    pub(crate) fn take(&mut self, ring: &mut Ring) -> Result<Vec<Event>> {
        self.read_from(ring)?;
        Ok(std::iter::from_fn(|| self.next_batch()).flatten().collect())
    }

    /// Reads new bytes from the ring, for [`Self::next_batch`] to decode.
    pub(crate) fn read_from(&mut self, ring: &mut Ring) -> Result<()> {
        let bytes = ring.read(self.read)?;
        for (offset, thread) in ring.take_marks()? {
            self.marks.push(offset, thread);
        }
        self.read += bytes.len() as u64;
        self.decoder.push(&bytes);
        Ok(())
    }

    /// Decodes the next events, the last of which is not async. Returns `None` if that needs more bytes.
    pub(crate) fn next_batch(&mut self) -> Option<Vec<Event>> {
        let mut complete = vec![];
        while complete.len() < BATCH_EVENTS
            && let Some(located) = self.decoder.next_event()
        {
            self.events += 1;
            self.icount = located.icount;
            self.has_shutdown |= matches!(located.body, Body::Qemu(QemuEvent::Shutdown { .. }));
            if let Body::Qemu(QemuEvent::CharRead { data, .. }) = &located.body {
                self.char_bytes += data.len() as u64;
            }
            if let Some(HostCall::Input(bytes)) = HostCall::from_event(&located.body) {
                self.char_bytes = self.char_bytes.saturating_add(bytes);
            }
            let position = Position { icount: located.icount, event: self.events };
            self.ends.push_back((located.end, position));
            let is_async = located.body.is_async();
            let event = self.event(located, Role::Iothread);
            if event.body == Body::End || !self.closing.is_empty() {
                self.closing.insert(self.closing.len().saturating_sub(1), event);
                continue;
            }
            self.group.push(event);
            if !is_async {
                complete.append(&mut self.group);
            }
        }
        (!complete.is_empty()).then_some(complete)
    }

    /// Returns the thread that has closed the log, if the tap has also logged a final state.
    pub(crate) fn closed_by(&self) -> Option<Role> {
        self.closing.get(1).map(|end| end.role)
    }

    /// Adds the guest's exit code to a log that has been closed.
    pub(crate) fn add_exit_code(&mut self, code: u16) {
        if let Some(end) = self.closing.pop() {
            self.closing.extend([Event { body: Output::Exit(code).to_event(), ..end }, end]);
            self.events += 1;
        }
    }

    /// Returns the remaining events at the end of the log. A truncated last record is dropped, but
    /// undecodable bytes are kept as raw events.
    pub(crate) fn finish(&mut self) -> Vec<Event> {
        let mut rest = std::mem::take(&mut self.group);
        rest.append(&mut self.closing);
        let keeps_raw = self.decoder.is_raw();
        for located in self.decoder.finish() {
            if matches!(located.body, Body::Qemu(QemuEvent::Raw { .. })) && !keeps_raw {
                break;
            }
            self.events += 1;
            self.icount = located.icount;
            rest.push(self.event(located, Role::Vcpu));
        }
        rest
    }

    /// Returns the position after the last decoded event.
    pub(crate) fn position(&self) -> Position {
        Position { icount: self.icount, event: self.events }
    }

    /// Returns whether the log has a record that cannot be decoded.
    pub(crate) fn is_raw(&self) -> bool {
        self.decoder.is_raw()
    }

    /// Returns the number of events before log offset `offset`. The result is exact only if [`Self::release`]
    /// has not yet dropped the event at that offset.
    pub(crate) fn event_at(&self, offset: u64) -> u64 {
        match self.ends.iter().rev().find(|(end, _)| *end <= offset) {
            Some((_, position)) => position.event,
            None => self.ends.front().map_or(self.events, |(_, position)| position.event - 1),
        }
    }

    /// Stops tracking the first `written` events of the recording, which are safely in the outbox. Returns
    /// the log offset and position after the last event that this call dropped.
    pub(crate) fn release(&mut self, written: u64) -> Option<(u64, Position)> {
        let mut last = None;
        while self.ends.front().is_some_and(|(_, position)| position.event <= written) {
            last = self.ends.pop_front();
        }
        last
    }
}

/// Returns the complete events that a crashed node left in its ring file, starting at event index `from`.
pub(crate) fn recover_events(path: &Path, from: u64) -> Result<Vec<Event>> {
    let mut ring = Ring::open(path)?;
    let offset = ring.consumed();
    let position = ring.position()?;
    // The offset is 0 if the node had consumed nothing. The events then start after the log's header.
    let offset = offset.max(HEADER_BYTES);
    let decoder = Decoder::new(ring.dialect()?, offset, position.icount);
    let mut reader = EventReader::new(decoder, offset, position, ring.roles()?);
    for (offset, thread) in ring.all_marks()? {
        reader.marks.push(offset, thread);
    }
    let mut events = reader.take(&mut ring)?;
    events.extend(reader.finish());
    let already_stored = from.checked_sub(position.event);
    let already_stored = already_stored.with_context(|| {
        format!("cannot recover events from ring file {}: it no longer contains event {from}", path.display())
    })?;
    events.drain(..(already_stored as usize).min(events.len()));
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::qemu::process::ring::TapMode;
    use heddle_qemu::log::{Dialect, encode_body};

    #[test]
    fn recording_ring_needs_no_further_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ring");
        let _ring = Ring::create(&path, TapMode::Record, Dialect::ALL[0]).unwrap();
        let file = path.metadata().unwrap();
        assert!(std::os::unix::fs::MetadataExt::blocks(&file) * 512 >= file.len());
    }

    #[test]
    fn backlog_is_decoded_in_bounded_batches() {
        let dir = tempfile::tempdir().unwrap();
        let dialect = Dialect::ALL[0];
        let mut ring = Ring::create(&dir.path().join("ring"), TapMode::Record, dialect).unwrap();
        let mut exception = vec![];
        encode_body(&mut exception, &Body::Qemu(QemuEvent::Exception)).unwrap();
        ring.push(&exception.repeat(2 * BATCH_EVENTS + 5)).unwrap();
        let decoder = Decoder::new(dialect, HEADER_BYTES, 0);
        let mut reader = EventReader::new(decoder, HEADER_BYTES, Position::default(), RoleSource::ByRule);
        reader.read_from(&mut ring).unwrap();
        let lengths = Vec::from_iter(std::iter::from_fn(|| reader.next_batch()).map(|batch| batch.len()));
        assert_eq!(lengths, [BATCH_EVENTS, BATCH_EVENTS, 5]);
    }
}
