//! Compares the bytes that a replaying guest writes with those of its recording.
//!
//! QEMU checks only that a write happens at its recorded icount. The tap reports the bytes, together with the log offset
//! that identifies the write's event.

use crate::qemu::process::ring::Report;
use crate::qemu::replay::gaps::Gap;
use crate::qemu::span::ending::Writes;
use heddle_proto::event::output::{Destination, Output, Write};
use heddle_proto::verdict::{Comparison, Side};
use heddle_proto::{Body, Divergence, DivergenceKind, Event, Position, QemuEvent, Role};
use heddle_qemu::semihosting::HostCall;
use std::collections::{BTreeSet, VecDeque};

/// The most bytes that a divergence shows on each side of the first wrong one.
const CONTEXT_BYTES: usize = 60;
/// The only descriptor that a recorded port is sure to keep in a replay.
const STDOUT: u8 = 1;

/// Returns whether `event` logs a write of the guest.
pub(crate) fn is_write(event: &Event) -> bool {
    matches!(event.body, Body::Qemu(QemuEvent::CharWrite { written: 1.., .. }))
        || matches!(
            HostCall::from_event(&event.body),
            Some(HostCall::Print(_) | HostCall::Write | HostCall::HostAccess { .. })
        )
}

/// The event of a write, which QEMU has read.
pub(super) struct Logged {
    pub(super) position: Position,
    pub(super) role: Role,
    pub(super) is_to_port: bool,
    /// The log offset just past the event.
    pub(super) end: u64,
    pub(super) last_good: Position,
    /// The encoded record with the expected bytes.
    pub(super) expected: Option<Vec<u8>>,
}

/// The comparison of one replay's writes.
#[derive(Default)]
pub(super) struct OutputCheck {
    /// Whether the guest has character devices whose writes are not in the log.
    has_unlogged_ports: bool,
    /// The reported writes that belong to no event yet.
    reports: VecDeque<Report>,
    /// The latest write, whose report may still be on its way.
    pending: Option<Logged>,
    channels: Vec<Channel>,
    mismatch: Option<Mismatch>,
    /// The writes for which the recording has no bytes.
    pub(super) unrecorded: Writes,
    /// The text of the replay's [`Output::FinalState`], once QEMU has closed its log.
    pub(super) final_state: Option<String>,
    pub(super) gaps: BTreeSet<Gap>,
}

/// A port, a stream, a file, or the guest's requests.
struct Channel {
    destination: Destination,
    /// The descriptors in the recording and in the replay.
    recorded: u8,
    replayed: u8,
    /// The end of the current line.
    line: Vec<u8>,
}

/// The first wrong write.
struct Mismatch {
    logged: Logged,
    /// The index in [`OutputCheck::channels`].
    channel: usize,
    expected: Excerpt,
    found: Excerpt,
}

/// The rest of a line, from its first wrong byte on.
#[derive(Default)]
struct Excerpt {
    bytes: Vec<u8>,
    /// What else distinguishes the write.
    remark: String,
}

impl OutputCheck {
    pub(super) fn new(has_unlogged_ports: bool) -> OutputCheck {
        let gaps = has_unlogged_ports.then_some(Gap::UnloggedPorts).into_iter().collect();
        OutputCheck { has_unlogged_ports, gaps, ..OutputCheck::default() }
    }

    /// Adds the tap's next reports.
    pub(super) fn add_reports(&mut self, reports: impl IntoIterator<Item = Report>) {
        for report in reports {
            match Output::decode(&report.record) {
                Some(Output::FinalState(text)) => {
                    self.final_state = Some(String::from_utf8_lossy(text).into())
                }
                // Only the first and the last write between two events can be a logged one.
                _ if self
                    .reports
                    .iter()
                    .nth_back(1)
                    .is_some_and(|earlier| earlier.offset == report.offset) =>
                {
                    self.reports.pop_back();
                    self.reports.push_back(report);
                }
                _ => self.reports.push_back(report),
            }
        }
    }

    /// Notes that QEMU has read the event that ends at log offset `end`, and so has made all earlier writes. `logged`
    /// describes that event if it is a write.
    pub(super) fn pass_event(&mut self, end: u64, logged: Option<Logged>) {
        if let Some(previous) = std::mem::replace(&mut self.pending, logged) {
            let before = self.take_report(previous.end);
            let found = self
                .reports
                .front()
                .filter(|report| report.offset <= end)
                .map(|report| report.record.clone());
            self.compare(previous, before, found);
        }
        // Keep the last write before this event, for the next comparison.
        while self.reports.get(1).is_some_and(|report| report.offset <= end) {
            self.reports.pop_front();
        }
    }

    /// Continues the expected text with a write that the replay has not reached.
    pub(super) fn add_unreached(&mut self, expected: &[u8]) {
        self.extend_mismatch(decode(expected), None);
    }

    /// Returns whether a write was wrong, and the rest of its line is known.
    pub(super) fn has_wrong_line(&self) -> bool {
        self.mismatch.as_ref().is_some_and(|mismatch| mismatch.expected.is_complete())
    }

    /// Returns the divergence at the first wrong write.
    pub(super) fn divergence(&self) -> Option<Box<Divergence>> {
        let Mismatch { logged, channel, expected, found } = self.mismatch.as_ref()?;
        let channel = &self.channels[*channel];
        let name = match channel.destination {
            Destination::HostFile => "file data",
            Destination::Request => "request",
            _ => "output",
        };
        let side = |Excerpt { bytes, remark }: &Excerpt| Side {
            what: format!("{name} \"{}{}\"{remark}", channel.line.escape_ascii(), bytes.escape_ascii()),
            role: Some(logged.role),
            icount: logged.position.icount,
        };
        Some(Box::new(Divergence {
            kind: DivergenceKind::Output,
            position: logged.position,
            expected: side(expected),
            found: side(found),
            last_good: logged.last_good,
            pc: 0,
            hart: None,
            device: None,
        }))
    }

    /// Removes the oldest report if it was made no later than at log offset `end`.
    fn take_report(&mut self, end: u64) -> Option<Report> {
        self.reports.front().filter(|report| report.offset <= end)?;
        self.reports.pop_front()
    }

    /// Compares the write that the replay made after reading the event `logged`. `before` is the write before that.
    fn compare(&mut self, mut logged: Logged, before: Option<Report>, found: Option<Vec<u8>>) {
        let record = logged.expected.take();
        let Some(expected) = record.as_deref().and_then(decode) else {
            match found {
                Some(found) => {
                    self.gaps.insert(Gap::Of(Comparison::Output));
                    self.unrecorded.insert(logged.position.event, found);
                }
                // A print without a report is one of QEMU's own messages.
                None => self.gaps.extend(logged.is_to_port.then_some(Gap::DiscardedOutput)),
            }
            return;
        };
        let found = found.as_deref().and_then(decode);
        if self.mismatch.is_some() {
            return self.extend_mismatch(Some(expected), found);
        }
        if !self.accept(expected, found, before) {
            self.mismatch = Some(self.describe(logged, expected, found));
        }
    }

    /// Returns whether `found` is the expected write, and if so adds it to its line.
    fn accept(&mut self, expected: Write, found: Option<Write>, before: Option<Report>) -> bool {
        // If a write to a port without a backend directly follows one to an unlogged port, the recording has the earlier
        // write's bytes. A replay makes that write before it reads the event.
        let before =
            before.as_ref().filter(|_| self.has_unlogged_ports).and_then(|report| decode(&report.record));
        let is_expected = |write: &Write| {
            write.bytes == expected.bytes
                && write.whole == expected.whole
                && self.is_same_channel(&expected, write)
        };
        let descriptor = match (found.filter(is_expected), before.filter(is_expected)) {
            (Some(found), before) if before.is_none_or(|before| before.descriptor != found.descriptor) => {
                // The next event must not take this write for an unlogged one.
                self.reports.pop_front();
                found.descriptor
            }
            (_, Some(before)) => before.descriptor,
            (_, None) => return false,
        };
        let channel = self.channel(&expected, descriptor);
        self.channels[channel].push(if expected.whole.is_some() { b"\n" } else { expected.bytes });
        true
    }

    /// Returns whether two writes go to the same place. The first write to a port pairs its two descriptors.
    fn is_same_channel(&self, expected: &Write, found: &Write) -> bool {
        let mut ports = self.channels.iter().filter(|channel| channel.destination == Destination::Port);
        let agrees =
            |port: &Channel| (port.recorded == expected.descriptor) == (port.replayed == found.descriptor);
        match expected.destination {
            destination if destination != found.destination => false,
            Destination::Port => {
                (expected.descriptor != STDOUT || found.descriptor == STDOUT) && ports.all(agrees)
            }
            // Only a QEMU with symbols reports the handle.
            Destination::HostFile if expected.descriptor == 0 || found.descriptor == 0 => true,
            _ => expected.descriptor == found.descriptor,
        }
    }

    /// Returns the index of the channel of a recorded write. A new channel has the descriptor `replayed` in the replay.
    fn channel(&mut self, expected: &Write, replayed: u8) -> usize {
        self.channels.iter().position(|channel| channel.has(expected)).unwrap_or_else(|| {
            let Write { destination, descriptor: recorded, .. } = *expected;
            self.channels.push(Channel { destination, recorded, replayed, line: vec![] });
            self.channels.len() - 1
        })
    }

    fn describe(&mut self, logged: Logged, expected: Write, found: Option<Write>) -> Mismatch {
        let is_elsewhere = found.is_some_and(|found| !self.is_same_channel(&expected, &found));
        let found_bytes = found.map_or(&[][..], |found| found.bytes);
        let same =
            expected.bytes.iter().zip(found_bytes).take_while(|(a, b)| a == b && !is_elsewhere).count();
        let channel = self.channel(&expected, 0);
        self.channels[channel].push(&expected.bytes[..same]);
        let excerpt = |write: Write| {
            let mut excerpt = Excerpt::default();
            excerpt.push(&write.bytes[same..]);
            if let Some((bytes, hash)) = write.whole {
                excerpt.remark = format!(" in a write of {bytes} bytes with hash {hash:016x}");
            }
            excerpt
        };
        let mut found = found
            .map_or(Excerpt { bytes: vec![], remark: " and a missing or shorter write".into() }, excerpt);
        if is_elsewhere {
            found.remark += " with a write to another port or file";
        }
        Mismatch { logged, channel, expected: excerpt(expected), found }
    }

    fn extend_mismatch(&mut self, expected: Option<Write>, found: Option<Write>) {
        if let Some(mismatch) = self.mismatch.as_mut().filter(|mismatch| mismatch.expected.remark.is_empty())
            && let Some(expected) = expected.filter(|write| self.channels[mismatch.channel].has(write))
        {
            mismatch.expected.push(expected.bytes);
            mismatch.found.push(found.map_or(&[], |found| found.bytes));
        }
    }
}

impl Channel {
    fn has(&self, recorded: &Write) -> bool {
        self.destination == recorded.destination && self.recorded == recorded.descriptor
    }

    fn push(&mut self, bytes: &[u8]) {
        self.line.extend_from_slice(bytes);
        let start = self.line.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        self.line.drain(..start.max(self.line.len().saturating_sub(CONTEXT_BYTES)));
    }
}

impl Excerpt {
    fn is_complete(&self) -> bool {
        self.bytes.len() == CONTEXT_BYTES || self.bytes.ends_with(b"\n")
    }

    fn push(&mut self, bytes: &[u8]) {
        for byte in bytes {
            if self.is_complete() {
                break;
            }
            self.bytes.push(*byte);
        }
    }
}

fn decode(record: &[u8]) -> Option<Write<'_>> {
    match Output::decode(record)? {
        Output::Write(write) => Some(write),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares writes such as `1ab`, which is "ab" on descriptor 1. Those after one event are joined by "+".
    fn check(has_unlogged_ports: bool, recorded: &[&str], replayed: &[&str]) -> OutputCheck {
        let encode = |text: &str| {
            let (&descriptor, bytes) = text.as_bytes().split_first()?;
            let write = Write { destination: Destination::Port, descriptor, bytes, whole: None };
            let Body::Qemu(QemuEvent::Raw { data }) = Output::Write(write).to_event() else { unreachable!() };
            Some(data)
        };
        let mut check = OutputCheck::new(has_unlogged_ports);
        for (event, (expected, found)) in (0..).zip(recorded.iter().zip(replayed)) {
            let position = Position { icount: event, event };
            let end = 14 * event;
            let expected = encode(expected);
            let logged =
                Logged { position, role: Role::Vcpu, is_to_port: true, end, last_good: position, expected };
            check.pass_event(end, Some(logged));
            let reports = found.split('+').filter_map(encode);
            check.add_reports(reports.map(|record| Report { offset: end + 5, icount: 0, record }));
        }
        check.pass_event(u64::MAX, None);
        check
    }

    fn describe(check: OutputCheck) -> String {
        check.divergence().map_or("match".into(), |found| {
            format!("{}: {} / {}", found.position.event, found.expected.what, found.found.what)
        })
    }

    #[test]
    fn shows_the_line_around_the_first_wrong_byte() {
        let recorded = ["1x\ntest ", "2other", "1PA", "2other", "1SS\nmore"];
        for (replayed, expected) in [
            (["7x\ntest ", "1other", "7PA", "1other", "7SS\nmore"], "match"),
            (
                ["7x\ntest ", "1other", "7FA", "1other", "7IL\nmore"],
                r#"2: output "test PASS\n" / output "test FAIL\n""#,
            ),
            (["7x\ntest ", "1other", "7PA", "1other", "7SS\nmoRe"], r#"4: output "more" / output "moRe""#),
            (
                ["7x\ntest ", "1other", "7PA", "7other", "7SS\nmore"],
                r#"3: output "otherother" / output "otherother" with a write to another port or file"#,
            ),
            (
                ["7x\ntest ", "1other", "7PA", "1other", ""],
                r#"4: output "test PASS\n" / output "test PA" and a missing or shorter write"#,
            ),
        ] {
            assert_eq!(describe(check(false, &recorded, &replayed)), expected);
        }
    }

    #[test]
    fn standard_output_pairs_only_with_itself() {
        assert_eq!(describe(check(false, &["\x01a"], &["\x01a"])), "match");
        assert!(describe(check(false, &["\x01a"], &["7a"])).ends_with("another port or file"));
    }

    #[test]
    fn names_the_writes_that_it_cannot_compare() {
        let old = check(false, &["", ""], &["1a", "1b"]);
        assert_eq!(old.gaps, [Gap::Of(Comparison::Output)].into());
        assert_eq!(decode(&old.unrecorded[&1]).unwrap().bytes, b"b");
        assert_eq!(check(false, &["", "1a"], &["", "1a"]).gaps, [Gap::DiscardedOutput].into());
    }

    #[test]
    fn unlogged_port_neither_causes_nor_hides_a_divergence() {
        assert_eq!(describe(check(true, &["1a", "2z", "1b"], &["1a+2x+2y+2z", "", "1b"])), "match");
        assert_eq!(describe(check(true, &["1a", "2z", "2z"], &["1a+2z", "2z", ""])), "match");
        assert_eq!(describe(check(true, &["1a", "1a"], &["1a", "1b"])), r#"1: output "aa" / output "ab""#);
        assert_eq!(describe(check(true, &["1a", "1b"], &["1a+2b", "1c"])), r#"1: output "ab" / output "ac""#);
    }
}
