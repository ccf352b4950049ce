//! Compares what the devices of a replay do with what they did in the recording.
//!
//! Each network, disk, shared folder and clock has its own sequence of actions. The sequences must be equal, but an action's
//! icount only says where they differ. A device may work in QEMU's main loop, at a moment that the log does not fix.

use crate::qemu::span::actions::{Actions, Placed};
use heddle_proto::event::action::{Action, Watched};
use heddle_proto::event::output::Output;
use heddle_proto::verdict::{Comparison, Side};
use heddle_proto::{Body, Event, QemuEvent};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The comparison of one replay's actions.
#[derive(Default)]
pub(super) struct ActionCheck {
    /// The kinds of action for which there are expected values.
    recorded: Watched,
    /// The kinds of action that the replay's tap watches, and the replay's actions of the kinds that `recorded` lacks.
    pub(super) unrecorded: Actions,
    sequences: BTreeMap<(Comparison, Vec<u8>), Sequence>,
    /// The kinds of action that one of the two runs is known to have.
    used: BTreeSet<Comparison>,
    is_closed: bool,
}

/// The actions of one device that have no counterpart yet. If neither list is empty, their first actions differ.
#[derive(Default)]
struct Sequence {
    expected: VecDeque<Placed>,
    found: VecDeque<Placed>,
}

/// An action that is wrong, missing or extra.
pub(super) struct Mismatch {
    pub(super) icount: u64,
    pub(super) device: String,
    pub(super) expected: Side,
    pub(super) found: Side,
    /// Whether the action is wrong or extra, and not missing. It then takes precedence over another divergence at its icount.
    pub(super) is_in_replay: bool,
    /// Whether both runs have an action there, so that it is neither missing nor extra.
    pub(super) has_counterpart: bool,
}

impl ActionCheck {
    /// Starts a comparison with the recording's actions, of which the `recorded` kinds follow through [`Self::add_events`].
    pub(super) fn new(recorded: Watched) -> ActionCheck {
        ActionCheck { recorded, ..ActionCheck::default() }
    }

    /// Starts a comparison with the actions of another replay.
    pub(super) fn against(own: &Actions) -> ActionCheck {
        let mut check = ActionCheck::new(own.watched);
        own.list.iter().for_each(|placed| check.add_expected(placed.clone()));
        check
    }

    /// Adds the recording's next events.
    pub(super) fn add_events(&mut self, events: &[Event]) {
        for event in events {
            match (&event.body, Output::from_event(&event.body)) {
                (_, Some(Output::Watched(watched))) => self.recorded = watched,
                (Body::Qemu(QemuEvent::Raw { data }), Some(Output::Action(_))) => {
                    self.add_expected(Placed { icount: event.icount, record: data.clone() });
                }
                _ => {}
            }
        }
    }

    /// Sets the kinds of action that the replay's tap watches.
    pub(super) fn set_observed(&mut self, watched: Watched) {
        self.unrecorded.watched = watched;
    }

    /// Adds the replay's next action.
    pub(super) fn add_found(&mut self, icount: u64, record: Vec<u8>) {
        let placed = Placed { icount, record };
        let Some(action) = placed.action().filter(|_| !self.is_closed) else { return };
        self.used.insert(Comparison::of(&action));
        if !Comparison::of(&action).is_among(self.recorded) {
            return self.unrecorded.list.push(placed);
        }
        let sequence = self.sequences.entry(sequence_of(&action)).or_default();
        if !sequence.has_wrong_action() {
            sequence.found.push_back(placed);
            sequence.remove_pairs();
        }
    }

    /// Ignores all further actions of the replay, because its span has ended.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Returns whether the replay has diverged, however it continues.
    pub(super) fn has_wrong_action(&self) -> bool {
        self.sequences.values().any(Sequence::has_wrong_action)
    }

    /// Returns the earliest action that has no equal counterpart. It counts only if the replay has got that far.
    pub(super) fn mismatch(&self) -> Option<Mismatch> {
        let observed =
            self.sequences.iter().filter(|((comparison, _), _)| comparison.is_among(self.unrecorded.watched));
        observed.filter_map(|(_, sequence)| sequence.mismatch()).min_by_key(|mismatch| mismatch.icount)
    }

    /// Returns the comparisons that were needed but impossible. `possible` are those for which the machine has a device.
    pub(super) fn gaps(&self, possible: &[Comparison]) -> impl Iterator<Item = Comparison> {
        possible.iter().copied().filter(|comparison| {
            match (comparison.is_among(self.recorded), comparison.is_among(self.unrecorded.watched)) {
                (true, true) => false,
                (false, false) => true,
                // An early timer would be an extra action, even in a recording that has none.
                (true, false) if *comparison == Comparison::Timers => true,
                // A dead device is silent too. The log itself shows that a guest has no 9p writes, and only punctual timers.
                (false, true) if matches!(comparison, Comparison::Packets | Comparison::Disks) => true,
                _ => self.used.contains(comparison),
            }
        })
    }

    fn add_expected(&mut self, placed: Placed) {
        let Some(action) = placed.action() else { return };
        self.used.insert(Comparison::of(&action));
        let sequence = self.sequences.entry(sequence_of(&action)).or_default();
        sequence.expected.push_back(placed);
        sequence.remove_pairs();
    }
}

impl Sequence {
    fn has_wrong_action(&self) -> bool {
        !self.expected.is_empty() && !self.found.is_empty()
    }

    fn remove_pairs(&mut self) {
        while let Some(expected) = self.expected.front().and_then(Placed::action)
            && self.found.front().and_then(Placed::action).is_some_and(|found| found.agrees_with(&expected))
        {
            self.expected.pop_front();
            self.found.pop_front();
        }
    }

    fn mismatch(&self) -> Option<Mismatch> {
        let fronts = [self.expected.front(), self.found.front()];
        let icount = fronts.iter().flatten().map(|placed| placed.icount).min()?;
        // A later action is probably the counterpart of another one.
        let [expected, found] = fronts.map(|front| front.filter(|placed| placed.icount == icount)?.action());
        let describe = |own: Option<Action>, other: Option<Action>| {
            let what = match own {
                Some(own) => own.describe_beside(&other.unwrap_or(own)),
                None => other?.describe_absence(),
            };
            Some(Side { what, role: None, icount })
        };
        Some(Mismatch {
            icount,
            device: found.or(expected)?.place(),
            expected: describe(expected, found)?,
            found: describe(found, expected)?,
            is_in_replay: found.is_some(),
            has_counterpart: expected.is_some() && found.is_some(),
        })
    }
}

fn sequence_of(action: &Action) -> (Comparison, Vec<u8>) {
    let name = match action {
        Action::Transfer(transfer) => transfer.device.to_vec(),
        Action::Timer(timer) => vec![timer.is_on_host_clock.into()],
    };
    (Comparison::of(action), name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::Role;
    use heddle_proto::event::action::{Timer, Transfer, TransferKind};

    const ALL: Watched = Watched(15);

    /// Parses an action such as `5 write d0 abc`, which is a write of "abc" to the disk d0 at icount 5.
    fn parse(text: &str) -> Event {
        let [icount, kind, device, data] = Vec::from_iter(text.split(' '))[..] else { panic!("{text}") };
        let device = device.as_bytes();
        let transfer = |kind| {
            let hash = data.bytes().map(u64::from).sum();
            let start = &data.as_bytes()[..data.len().min(10)];
            Action::Transfer(Transfer { kind, device, offset: 512, bytes: data.len() as u64, hash, start })
        };
        let action = match kind {
            "packet" => transfer(TransferKind::Packet),
            "write" => transfer(TransferKind::Write),
            "flush" => transfer(TransferKind::Flush),
            _ => Action::Timer(Timer { is_on_host_clock: false, due_ns: data.parse().unwrap(), device }),
        };
        Event { icount: icount.parse().unwrap(), role: Role::Vcpu, body: Output::Action(action).to_event() }
    }

    fn replay(mut check: ActionCheck, observed: Watched, found: &[&str]) -> ActionCheck {
        check.set_observed(observed);
        for event in found.iter().map(|text| parse(text)) {
            let Body::Qemu(QemuEvent::Raw { data }) = event.body else { unreachable!() };
            check.add_found(event.icount, data);
        }
        check
    }

    fn recording(watched: Watched, actions: &[&str]) -> ActionCheck {
        let mut check = ActionCheck::new(watched);
        check.add_events(&Vec::from_iter(actions.iter().map(|text| parse(text))));
        check
    }

    fn describe(check: &ActionCheck) -> String {
        check
            .mismatch()
            .map_or("match".into(), |it| format!("{}: {} / {}", it.icount, it.expected.what, it.found.what))
    }

    #[test]
    fn names_the_first_wrong_missing_or_extra_action() {
        let recorded = ["1 packet n0 a", "2 write d0 0123456789ab", "3 flush d0 ", "4 timer  90"];
        let [packet, write, flush, timer] = recorded;
        let written = "write of 12 bytes at offset 0x200 of disk d0";
        for (found, expected) in [
            (&[write, "3 packet n0 a", flush, "4 timer apic 90"][..], "match".to_string()),
            (
                &[packet, "2 write d0 012345678_ab", flush],
                format!("2: {written} (from byte 8: 38 39) / {written} (from byte 8: 38 5f)"),
            ),
            (
                &[packet, "2 write d0 0123456789ac", flush, timer],
                format!(
                    "2: {written} that differs after byte 10 (hash 00000000000002d0) / \
                     {written} that differs after byte 10 (hash 00000000000002d1)"
                ),
            ),
            (&[packet, write, timer], "3: flush of disk d0 / no request to disk d0".into()),
            (
                &[write, flush, timer, "5 packet n0 b"],
                "1: packet of 1 bytes to network n0 (from byte 0: 61) / no packet to network n0".into(),
            ),
            (
                &[packet, write, flush, timer, "9 flush d1 "],
                "9: no request to disk d1 / flush of disk d1".into(),
            ),
            (
                &[packet, write, "2 timer apic 7", flush],
                "2: no timer that is due / timer of apic due at 7 ns of guest time".into(),
            ),
        ] {
            assert_eq!(describe(&replay(recording(ALL, &recorded), ALL, found)), expected);
        }
    }

    #[test]
    fn old_recording_is_compared_with_another_replay() {
        let own = replay(recording(Watched(0), &[]), ALL, &["3 flush d0 "]);
        assert_eq!(describe(&own), "match");
        let same = replay(ActionCheck::against(&own.unrecorded), ALL, &["3 flush d0 "]);
        assert_eq!((describe(&same), same.gaps(&Comparison::ALL[1..]).count()), ("match".into(), 0));
        let silent = replay(ActionCheck::against(&own.unrecorded), ALL, &[]);
        assert_eq!(describe(&silent), "3: flush of disk d0 / no request to disk d0");
    }

    #[test]
    fn names_only_the_gaps_that_may_hide_something() {
        use Comparison::*;
        let gaps = |check: ActionCheck| {
            assert_eq!(describe(&check), "match");
            Vec::from_iter(check.gaps(&[Packets, Disks, Folders, Timers]))
        };
        let flush = ["3 flush d0 "];
        assert_eq!(gaps(replay(recording(Watched(0), &[]), ALL, &[])), [Packets, Disks]);
        assert_eq!(gaps(replay(recording(ALL, &flush), Watched(0), &[])), [Disks, Timers]);
        assert_eq!(
            gaps(replay(recording(Watched(0), &[]), Watched(0), &[])),
            [Packets, Disks, Folders, Timers]
        );
        let late = replay(recording(Watched(0), &[]), ALL, &["3 timer apic 7"]);
        assert_eq!(gaps(late), [Packets, Disks, Timers]);
    }
}
