//! Finds the character devices of a command line, and the guest ports and monitors that use each of them.

use super::backend::{Spec, take_flag};
use super::stored::{Argument, PORT_OPTIONS, options, references};
use crate::command::{Refused, pairs, take};

/// The options that add a monitor.
pub(super) const MONITOR_OPTIONS: [&str; 4] = ["monitor", "qmp", "qmp-pretty", "mon"];

/// A character device and its users.
pub(super) struct Chardev {
    /// QEMU's name for the device.
    pub(super) label: String,
    /// The option that defines the device, for messages.
    pub(super) option: String,
    /// The index of the host-only option that defines the device, or `None` if a port's option defines it.
    pub(super) defined_at: Option<usize>,
    pub(super) spec: Spec,
    /// The guest's ports, in the order in which QEMU connects them.
    pub(super) guests: Vec<Guest>,
    pub(super) monitors: Vec<Monitor>,
}

/// A port of the guest that uses a character device.
pub(super) enum Guest {
    /// The serial port that `-nographic` implies.
    Implied,
    /// The port of a `-serial`, `-parallel` or `-debugcon` option, whose value is the argument `at`.
    Port { at: usize, option: &'static str, number: usize },
    /// A device or semihosting, whose property `key` in the argument `at` names the character device.
    Device { at: usize, key: String, has_input: bool },
}

impl Guest {
    pub(super) fn has_input(&self) -> bool {
        match self {
            Guest::Implied => true,
            Guest::Port { option, .. } => *option == "serial",
            Guest::Device { has_input, .. } => *has_input,
        }
    }
}

/// A monitor that uses a character device.
pub(super) struct Monitor {
    /// The option that creates a monitor of this kind: `monitor`, `qmp` or `qmp-pretty`.
    pub(super) option: &'static str,
    /// The index of the user's host-only option, or `None` for the monitor that `mon:` implies.
    pub(super) at: Option<usize>,
}

/// The character devices of a command line.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) chardevs: Vec<Chardev>,
    pub(super) refused: Vec<Refused>,
}

impl Survey {
    /// Adds the character devices and monitors of the host-only options.
    pub(super) fn add_host_options(&mut self, host: &[(String, String)]) {
        for (at, (name, value)) in host.iter().enumerate().filter(|(_, (name, _))| name == "chardev") {
            let id = take(&mut pairs(value), "id").unwrap_or_default();
            self.define(id, format!("-{name} {value}"), Spec::from_chardev(value)).defined_at = Some(at);
        }
        for (at, (name, value)) in host.iter().enumerate() {
            let text = format!("-{name} {value}");
            let Some(mut option) = MONITOR_OPTIONS.into_iter().find(|option| option == name) else {
                continue;
            };
            let chardev = if option == "mon" {
                let mut properties = pairs(value);
                let is_pretty = take_flag(&mut properties, "pretty") == Some(true);
                option = match take(&mut properties, "mode").as_deref() {
                    Some("control") if is_pretty => "qmp-pretty",
                    Some("control") => "qmp",
                    _ => "monitor",
                };
                let id = take(&mut properties, "chardev").or(properties.first().map(|(id, _)| id.clone()));
                self.find(&id.unwrap_or_default(), text)
            } else if let Some(id) = value.strip_prefix("chardev:") {
                self.find(id, text)
            } else {
                let chardev = self.define(String::new(), text, Spec::from_short_form(value));
                chardev.defined_at = Some(at);
                Some(chardev)
            };
            if let Some(chardev) = chardev {
                chardev.monitors.push(Monitor { option, at: Some(at) });
            }
        }
    }

    /// Adds the guest's ports. An argument that names a missing character device is replaced, so that the allowlist
    /// does not reject it a second time.
    pub(super) fn add_guests(&mut self, arguments: &mut [String]) {
        let given = arguments.to_vec();
        let options = options(&given);
        self.add_devices(&options, "semihosting-config");
        for option in PORT_OPTIONS {
            for (number, &Argument { at, value, .. }) in
                options.iter().filter(|found| found.name == option).enumerate()
            {
                if ["none", "null", "vc"].contains(&value) {
                    continue;
                }
                arguments[at] = "null".into();
                let text = format!("-{option} {value}");
                let chardev = match value.strip_prefix("chardev:") {
                    Some(id) => self.find(id, text),
                    None => Some(self.define_port(format!("{option}{number}"), text, value)),
                };
                if let Some(chardev) = chardev {
                    chardev.guests.push(Guest::Port { at, option, number });
                }
            }
        }
        self.add_devices(&options, "device");
    }

    /// Adds the serial port that `-nographic` puts on standard input and output.
    pub(super) fn add_implied_serial(&mut self, value: &str) {
        self.define_port("serial0".into(), "-nographic".into(), value).guests.push(Guest::Implied);
    }

    fn add_devices(&mut self, options: &[Argument], option: &str) {
        for &Argument { at, name, value } in options.iter().filter(|found| found.name == option) {
            let has_input = !value.starts_with("isa-debugcon") && !value.starts_with("isa-parallel");
            for (key, id) in references(name, value) {
                if let Some(chardev) = self.find(&id, format!("-{name} {value}")) {
                    chardev.guests.push(Guest::Device { at, key, has_input });
                }
            }
        }
    }

    fn define_port(&mut self, label: String, option: String, value: &str) -> &mut Chardev {
        let chardev = self.define(label, option, Spec::from_short_form(value));
        chardev.monitors.extend(value.starts_with("mon:").then_some(Monitor { option: "monitor", at: None }));
        chardev
    }

    fn define(&mut self, label: String, option: String, spec: Spec) -> &mut Chardev {
        self.chardevs.push(Chardev {
            label,
            option,
            defined_at: None,
            spec,
            guests: vec![],
            monitors: vec![],
        });
        self.chardevs.last_mut().expect("a character device was just added")
    }

    /// Returns the `-chardev` with this id, or rejects `option`, which names it.
    fn find(&mut self, id: &str, option: String) -> Option<&mut Chardev> {
        let is_match = |chardev: &&mut Chardev| chardev.defined_at.is_some() && chardev.label == id;
        let found = self.chardevs.iter_mut().find(is_match);
        if found.is_none() {
            let reason = format!("no character device has the id {id}; define it with -chardev");
            self.refused.push(Refused { option, reason });
        }
        found
    }
}
