//! Reads from the last events of a log how its guest ended, and extends a span through that ending.

use super::actions::Actions;
use super::{QemuSpan, read_events};
use crate::files::blocks::BlockCache;
use crate::qemu::snapshot::read_root;
use crate::qemu::target::has_quirk;
use crate::qemu::target::is_cortex_m;
use anyhow::{Context, Result};
use heddle_proto::event::output::Output;
use heddle_proto::qemu::{QemuSpec, RoleSource};
use heddle_proto::{Body, Event, Manifest, Position, QemuEvent, Role, v1};
use heddle_qemu::capabilities::Quirk;
use heddle_qemu::feed::{Feed, is_action, is_closing, is_output};
use heddle_qemu::semihosting::{self, HostCall};
use std::collections::BTreeMap;

/// The number of events at the end of a log that show how it ended.
const TAIL_EVENTS: u64 = 64;

/// The end of a log.
#[derive(Clone, Debug)]
pub(crate) struct Ending {
    /// The position after everything that the guest did.
    to: Position,
    /// The last events before `to`.
    events: Vec<Event>,
    /// The last position at which a replay can pause without making QEMU exit again.
    pub(super) before_exit: Position,
    pub(crate) cause: Cause,
    /// The text of [`Output::FinalState`]. Recordings of releases before 0.8.0 have none.
    pub(crate) state: Option<String>,
    pub(crate) exit_code: Option<u16>,
}

/// What made QEMU exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// QEMU was told to quit, after the guest had shut down or was stopped.
    Quit,
    /// A semihosting request, or a fault that locked up a Cortex-M.
    Exception,
    /// A write to an exit device, which ends QEMU in the middle of the instruction.
    Device,
    /// The recording does not say which thread closed the log.
    Unknown,
    /// The log is open or truncated.
    NotClosed,
}

/// Encoded [`Output::Write`] records, by the index of the event that logs the write.
pub(crate) type Writes = BTreeMap<u64, Vec<u8>>;

/// What a replaying guest produced, apart from the writes and actions that its recording holds.
pub(crate) struct Produced {
    pub(crate) writes: Writes,
    pub(crate) actions: Actions,
    pub(crate) state: Option<String>,
    pub(crate) exit_code: Option<u16>,
}

impl Ending {
    /// Reads the ending of a recording.
    pub(crate) async fn fetch(
        blocks: &BlockCache,
        manifest: &Manifest,
        row: &v1::RecordingRow,
    ) -> Result<Ending> {
        let whole = Position { icount: row.committed_icount, event: row.committed_events };
        let tail =
            read_events(blocks, manifest.id, whole.event.saturating_sub(TAIL_EVENTS), whole.event).await?;
        Ok(Ending::new(manifest.qemu().context("the recording was not made with QEMU")?, tail, whole))
    }

    /// Interprets `tail`, the last events of a log that ends at `whole`.
    fn new(spec: &QemuSpec, mut tail: Vec<Event>, whole: Position) -> Ending {
        let closed_by = tail.last().filter(|last| last.body == Body::End).map(|end| end.role);
        let mut to = whole;
        let mut state = None;
        let mut exit_code = None;
        while let Some(closing) = tail.pop_if(|event| closed_by.is_some() && is_closing(event)) {
            to.event -= 1;
            match Output::from_event(&closing.body) {
                Some(Output::FinalState(text)) => state = Some(String::from_utf8_lossy(text).into()),
                Some(Output::Exit(code)) => exit_code = Some(code),
                _ => {}
            }
        }
        // A final exception may also be a semihosting request whose answer never came. The tap logs QEMU's message about a
        // lockup as if the guest had printed it, and looks at the timers once more when QEMU exits.
        let is_message = |event: &&Event| {
            closed_by.is_some()
                && (is_action(event) || matches!(HostCall::from_event(&event.body), Some(HostCall::Print(_))))
        };
        let messages = tail.iter().rev().take_while(is_message).count();
        let is_final =
            |event: &Event| event.icount == to.icount && event.body == Body::Qemu(QemuEvent::Exception);
        let may_be_fatal = (semihosting::is_enabled(&spec.arguments) || is_cortex_m(spec))
            && tail.iter().rev().nth(messages).is_some_and(is_final);
        let fatal = if may_be_fatal { messages + 1 } else { 0 };
        let last_icount = tail.iter().rev().nth(fatal).map_or(0, |last| last.icount);
        let event = to.event - fatal as u64;
        let before_exit = match event == whole.event {
            true => whole,
            false => Position { icount: to.icount.saturating_sub(1).max(last_icount), event },
        };
        let cause = match closed_by {
            None => Cause::NotClosed,
            _ if spec.roles != RoleSource::Tap => Cause::Unknown,
            Some(Role::Iothread) => Cause::Quit,
            Some(Role::Vcpu) if may_be_fatal => Cause::Exception,
            Some(Role::Vcpu) => Cause::Device,
        };
        Ending { to, events: tail, before_exit, cause, state, exit_code }
    }

    /// Returns whether the guest made QEMU exit at once, as it does again in a replay.
    pub(crate) fn is_abrupt(&self) -> bool {
        matches!(self.cause, Cause::Exception | Cause::Device)
    }
}

impl QemuSpan {
    /// Makes a replay run through the recording's ending, if there is something to compare it with. This needs the tap.
    pub(crate) fn include_ending(&mut self) {
        if self.ending.as_ref().is_some_and(|ending| ending.state.is_some()) {
            self.include_any_ending();
        }
    }

    /// Returns whether the span reaches an ending through which a replay can run.
    pub(crate) fn can_include_ending(&self) -> bool {
        self.ending.as_ref().is_some_and(|ending| !matches!(ending.cause, Cause::Unknown | Cause::NotClosed))
    }

    /// Returns whether the span has any of the records of output, which exist since release 0.8.0.
    pub(crate) fn has_output(&self) -> bool {
        self.ending.as_ref().is_some_and(|ending| ending.state.is_some()) || self.events.iter().any(is_output)
    }

    /// Returns whether the recording stopped exactly where the span ends, so that it has all actions at the last icount.
    pub(crate) fn has_exact_end(&self) -> bool {
        self.digest.is_some() || self.included_ending().is_some_and(Ending::is_abrupt)
    }

    /// Returns the span's last icount if the recording dropped the waiting packets there, as all did before 0.8.0. QEMU first offers
    /// them to the network card, so a replay must do the same to reach that state.
    pub(crate) fn drops_packets_at(&self) -> Option<u64> {
        let Some(end) = self.end else {
            return (self.digest.is_some() && !self.has_output()).then_some(self.to.icount);
        };
        let root = read_root(end, &mut self.blocks.clone()).ok()?;
        root.packets.is_none().then_some(root.position.icount)
    }

    /// Makes a replay run through the recording's ending, if that is possible.
    pub(crate) fn include_any_ending(&mut self) {
        let Some(ending) = self.ending.as_ref().filter(|_| self.can_include_ending()) else {
            return;
        };
        // A snapshot at the icount of an abrupt exit precedes the fatal exception.
        if self.digest.is_none() || ending.is_abrupt() {
            let missing = ending.to.event.checked_sub(self.to.event);
            let Some(first) = missing.and_then(|count| ending.events.len().checked_sub(count as usize))
            else {
                return;
            };
            self.events.extend_from_slice(&ending.events[first..]);
            self.skipped.extend((self.to.event..).take(std::mem::take(&mut self.reads).len()));
            self.to = ending.to;
            self.digest = None;
            self.end = None;
        }
        self.includes_ending = true;
    }

    /// Makes a replay expect the writes and the ending that the recording's own emulator has produced for this span.
    pub(crate) fn expect(&mut self, own: Produced) {
        self.own_writes = Some(own.writes.into());
        if let Some(ending) = &mut self.ending {
            ending.state = own.state;
            ending.exit_code = own.exit_code;
        }
    }

    /// Returns the ending through which a replay runs.
    pub(crate) fn included_ending(&self) -> Option<&Ending> {
        self.ending.as_ref().filter(|_| self.includes_ending)
    }

    /// Prepares the last part of the span's feed for a guest that makes QEMU exit.
    pub(crate) fn prepare_exit(&self, feed: &mut Feed) {
        if self.included_ending().is_some_and(Ending::is_abrupt) {
            feed.isolate_last_instruction();
        }
    }

    /// Returns whether the guest may have chosen an exit code at the end of the span. `has_shut_down` says whether the span
    /// has its request for a shutdown.
    pub(crate) fn has_exit_code(&self, has_shut_down: bool) -> bool {
        let Some(ending) = &self.ending else { return false };
        let shutdown_has_code = has_quirk(&self.manifest, Quirk::ShutdownHasCode);
        ending.is_abrupt()
            || (ending.cause == Cause::Unknown && self.digest.is_none())
            || (shutdown_has_code && (has_shut_down || ending.exit_code.is_some()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspection_stops_before_whatever_ends_qemu() {
        let spec = serde_json::json!({
            "version": "7.2.0", "program": "", "machine_type": "", "files": [], "disks": [], "icount": "", "roles": "tap",
            "arguments": ["-semihosting-config", "enable=on"], "memory_bytes": 0,
        });
        let spec = serde_json::from_value(spec).unwrap();
        let event = |icount, body| Event { icount, role: Role::Vcpu, body };
        let exception = || Body::Qemu(QemuEvent::Exception);
        for (last, cause, [icount, index]) in [
            (vec![exception(), Output::Exit(1).to_event(), Body::End], Cause::Exception, [8, 1]),
            (vec![Body::End], Cause::Device, [8, 1]),
            (vec![exception()], Cause::NotClosed, [8, 1]),
            (vec![Body::Qemu(QemuEvent::Interrupt)], Cause::NotClosed, [9, 2]),
        ] {
            let mut tail = vec![event(5, exception())];
            tail.extend(last.into_iter().map(|body| event(9, body)));
            let whole = Position { icount: 9, event: tail.len() as u64 };
            let ending = Ending::new(&spec, tail, whole);
            assert_eq!((ending.cause, ending.before_exit), (cause, Position { icount, event: index }));
        }
    }
}
