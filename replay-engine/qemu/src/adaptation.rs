//! Adapts a recording's command line, log and snapshots to another release of QEMU.
//!
//! The [table of quirks](crate::capabilities) says how the two releases differ. Only the files of one replay are adapted,
//! never the stored recording.

pub mod fields;

use crate::capabilities::{Capabilities, Quirk, REMOVED_FLAGS};
use crate::command::pairs;
use crate::log::Dialect;
use crate::saved_state;
use fields::Fields;
use heddle_proto::qemu::QemuSpec;
use heddle_proto::{Body, CheckpointKind, ClockKind, Event, QemuEvent, Role};

/// The first bytes of a key's input event.
const KEY_INPUT: [u8; 4] = [0; 4];

/// The reason why a part of a recording cannot replay on another release.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0}")]
pub struct Unadaptable(pub String);

/// The differences between the QEMU that made a recording and the one that replays it.
#[derive(Clone, Copy, Debug)]
pub struct Adaptation<'a> {
    /// The QEMU that made the recording.
    pub recorded: Capabilities<'a>,
    /// The QEMU that replays it, with the same board.
    pub candidate: Capabilities<'a>,
}

impl Adaptation<'_> {
    /// Returns the arguments that create the recorded machine. An alias such as `pc` stands for another version of the
    /// machine type in each release.
    pub fn arguments(spec: &QemuSpec) -> Vec<String> {
        let mut arguments = vec![];
        for argument in &spec.arguments {
            let is_value = arguments.last().is_some_and(|option| option == "-append");
            match REMOVED_FLAGS.iter().find(|(flag, _)| flag == argument && !is_value) {
                Some((_, replacement)) => arguments.extend(replacement.split(' ').map(String::from)),
                None => arguments.push(argument.clone()),
            }
        }
        let machine = ["-machine".to_string(), spec.machine_type.clone()];
        if !spec.machine_type.is_empty() && !arguments.ends_with(&machine) {
            arguments.extend(machine);
        }
        arguments
    }

    /// Fails if the candidate has another target, would misread one of `events`, or give a guest with these `arguments` another date.
    pub fn check(&self, arguments: &[String], events: &[Event]) -> Result<(), Unadaptable> {
        let [recorded, candidate] = [self.recorded, self.candidate].map(|qemu| qemu.arch());
        if recorded != candidate {
            return Err(Unadaptable(format!("it emulates {candidate}, but the guest needs {recorded}")));
        }
        let differs = |first| {
            let [recorded, candidate] =
                [self.recorded, self.candidate].map(|qemu| qemu.dialect() >= Some(first));
            recorded != candidate
        };
        let [has_other_keys, has_other_audio] = [Dialect::Qemu11Linux, Dialect::Qemu11].map(differs);
        let misread = events.iter().find_map(|event| match &event.body {
            Body::Qemu(QemuEvent::Input { data }) if has_other_keys && data.starts_with(&KEY_INPUT) => {
                Some("keyboard")
            }
            Body::Qemu(QemuEvent::AudioIn { .. }) if has_other_audio => Some("audio"),
            _ => None,
        });
        if let Some(device) = misread {
            return Err(Unadaptable(format!("it logs {device} input in another format")));
        }
        let clocks = arguments.windows(2).filter(|pair| pair[0] == "-rtc");
        let clock = Vec::from_iter(clocks.flat_map(|pair| pairs(&pair[1])));
        let value =
            |key: &str| clock.iter().rfind(|(found, _)| found == key).map(|(_, value)| value.as_str());
        let needs_start_time =
            value("base").is_some_and(|base| base != "utc") != (value("clock") == Some("vm"));
        if needs_start_time && self.differs_in(Quirk::FaultyRtcBase) {
            return Err(Unadaptable("it cannot replay -rtc with only one of base=DATE and clock=vm".into()));
        }
        Ok(())
    }

    /// Returns whether the candidate would not read `first`, the first event of the log.
    pub fn omits(&self, first: &Event) -> bool {
        self.is_gone(Quirk::LogsStartTime) && matches!(first.body, Body::Clock { clock: ClockKind::Host, .. })
    }

    /// Gives the clock warps that the vCPU thread has started to the main loop, if only that starts them in the candidate.
    pub fn reassign_warps(&self, events: &mut [Event]) {
        if !self.is_gone(Quirk::WarpsWhenSettingTimers) {
            return;
        }
        let mut follows_start = false;
        for event in events {
            let is_start =
                event.role == Role::Vcpu && event.body == Body::Checkpoint(CheckpointKind::ClockWarpStart);
            if is_start
                || (follows_start && matches!(event.body, Body::Clock { clock: ClockKind::VirtualRt, .. }))
            {
                event.role = Role::Iothread;
            }
            follows_start = is_start;
        }
    }

    /// Returns whether the log may have checkpoints for timers that the candidate fires without one.
    pub fn has_surplus_checkpoints(&self) -> bool {
        self.is_new(Quirk::FiresDueTimersAtOnce)
    }

    /// Converts `sections`, the part of a snapshot after its RAM, so that the candidate can load it.
    pub fn convert(&self, sections: &mut Vec<u8>) {
        if self.is_new(Quirk::CountsEvents) {
            saved_state::add_event_count(sections);
        }
        self.omitted_devices().for_each(|name| saved_state::remove_device(sections, name));
    }

    /// Fails if [`Adaptation::convert`] would omit a device whose fields in `state` differ from those in `reset`.
    pub fn check_snapshot(&self, state: &Fields, reset: &Fields) -> Result<(), Unadaptable> {
        let is_used = |name: &&str| {
            state.iter().any(|(path, value)| path.starts_with(name) && reset.get(path) != Some(value))
        };
        match self.omitted_devices().find(is_used) {
            Some(name) => Err(Unadaptable(format!("it saves the state of {name} in another format"))),
            None => Ok(()),
        }
    }

    fn omitted_devices(&self) -> impl Iterator<Item = &'static str> {
        self.candidate.changed_sections().filter(|name| self.is_new(Quirk::ChangedSection(name)))
    }

    fn is_new(&self, quirk: Quirk) -> bool {
        self.candidate.has(quirk) && !self.recorded.has(quirk)
    }

    fn is_gone(&self, quirk: Quirk) -> bool {
        self.recorded.has(quirk) && !self.candidate.has(quirk)
    }

    fn differs_in(&self, quirk: Quirk) -> bool {
        self.candidate.has(quirk) != self.recorded.has(quirk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn between(recorded: &str, candidate: &str) -> Adaptation<'static> {
        let [recorded, candidate] = [recorded, candidate].map(|version| Capabilities::new(version, "x86_64"));
        Adaptation { recorded, candidate }
    }

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(String::from).collect()
    }

    #[test]
    fn names_the_recorded_machine_type_once() {
        let spec = serde_json::json!({
            "version": "7.2.0", "program": "", "machine_type": "pc-i440fx-7.2", "files": [], "disks": [], "icount": "",
            "roles": "tap", "arguments": words("-machine pc -no-hpet -append -no-acpi"), "memory_bytes": 0,
        });
        let mut spec: QemuSpec = serde_json::from_value(spec).unwrap();
        for _ in 0..2 {
            spec.arguments = Adaptation::arguments(&spec);
            assert_eq!(
                spec.arguments,
                words("-machine pc -machine hpet=off -append -no-acpi -machine pc-i440fx-7.2")
            );
        }
    }

    #[test]
    fn omits_a_changed_device_only_while_it_is_unused() {
        let state = |irq, timer| {
            Fields::from([("lan9118.0#irq".into(), vec![irq]), ("timer.0#n".into(), vec![timer])])
        };
        assert!(between("7.2.0", "10.0.2").check_snapshot(&state(0, 1), &state(0, 0)).is_ok());
        assert!(between("7.2.0", "10.0.2").check_snapshot(&state(1, 0), &state(0, 0)).is_err());
        assert!(between("10.0.2", "11.1.4").check_snapshot(&state(1, 0), &state(0, 0)).is_ok());
    }

    #[test]
    fn refuses_another_target() {
        let adaptation =
            Adaptation { candidate: Capabilities::new("11.1.4", "arm"), ..between("10.0.2", "") };
        assert_eq!(adaptation.check(&[], &[]).unwrap_err().0, "it emulates arm, but the guest needs x86_64");
    }

    #[test]
    fn refuses_only_what_the_candidate_would_misread() {
        let input = |kind| QemuEvent::Input { data: vec![0, 0, 0, kind, 0] };
        for (recorded, candidate, line, event, is_refused) in [
            ("10.0.2", "11.1.4", "", input(0), true),
            ("11.1.4", "10.0.2", "", input(0), true),
            ("7.2.0", "10.0.2", "", input(0), false),
            ("10.0.2", "11.1.4", "", input(2), false),
            ("10.0.2", "11.0.0", "", QemuEvent::AudioIn { position: 0 }, true),
            ("7.2.0", "10.0.2", "-rtc clock=vm", QemuEvent::Interrupt, true),
            ("7.2.0", "10.0.2", "-rtc base=2020-01-01", QemuEvent::Interrupt, true),
            ("7.2.0", "10.0.2", "-rtc clock=vm -rtc base=2020-01-01", QemuEvent::Interrupt, false),
            ("7.2.0", "8.0.0", "-rtc clock=vm", QemuEvent::Interrupt, false),
        ] {
            let events = [Event { icount: 1, role: Role::Vcpu, body: Body::Qemu(event) }];
            let checked = between(recorded, candidate).check(&words(line), &events);
            assert_eq!(checked.is_err(), is_refused, "{recorded} to {candidate}: {line} {events:?}");
        }
    }
}
