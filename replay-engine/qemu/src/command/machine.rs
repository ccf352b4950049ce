//! The machine itself: its type, its memory, and its clocks.

use super::{Live, Planner, Refused, TCG, join, pairs, refuse, take};
use crate::options::MACHINE_FILES;

impl Planner<'_> {
    pub(super) fn machine(&mut self, value: &str) -> Result<(), Refused> {
        let mut given = pairs(value);
        if let Some(accel) = take(&mut given, "accel").filter(|accel| accel != "tcg") {
            self.change(format!("-machine accel={accel}"), TCG)?;
        }
        // KVM's alone.
        take(&mut given, "kernel_irqchip");
        let named = take(&mut given, "type");
        let first = given.first().filter(|(_, value)| value.is_empty()).map(|(key, _)| key.clone());
        if let Some(name) = named.clone().or(first) {
            self.plan.machine = name;
        }
        if let Some((key, _)) = given.iter().find(|(key, _)| MACHINE_FILES.contains(&key.as_str())) {
            return refuse(format!("-machine {key}="), "give the file as an option of its own");
        }
        if let Some(named) = named {
            given.insert(0, (named, String::new()));
        }
        if !given.is_empty() {
            self.push("machine", join(&given));
        }
        Ok(())
    }

    pub(super) fn icount(&mut self, value: &str) -> Result<(), Refused> {
        let mut given = pairs(value);
        if let Some((first, _)) = given.first().filter(|(_, value)| value.is_empty()).cloned() {
            given[0] = ("shift".into(), first);
        }
        if take(&mut given, "rr").is_some_and(|mode| mode != "record") {
            return refuse(
                format!("-icount {value}"),
                "a log that plain QEMU has recorded can't be replayed so",
            );
        }
        let own: Vec<String> = ["rrfile", "rrsnapshot"]
            .into_iter()
            .filter(|key| take(&mut given, key).is_some())
            .map(Into::into)
            .collect();
        if !own.is_empty() {
            let note = format!(
                "-icount {}=: the log and its snapshots go to the store; it may be left out",
                own.join("=, ")
            );
            self.plan.notes.push(note);
        }
        for (key, value) in &mut given {
            match (key.as_str(), value.as_str()) {
                ("shift", value)
                    if value == "auto" || value.parse::<u32>().is_ok_and(|shift| shift <= 10) => {}
                ("sleep", "on") | ("align", "off") => {}
                ("sleep", "off") => {
                    self.change(
                        "-icount sleep=off",
                        "disks, input and network never complete with it: idle time passes in real time",
                    )?;
                    *value = "on".into();
                }
                ("align", _) => *value = "off".into(),
                _ => {
                    return refuse(
                        format!("-icount {key}={value}"),
                        "a shift is auto or 0 to 10, and sleep and align are the only others",
                    );
                }
            }
        }
        self.icount = given;
        Ok(())
    }

    pub(super) fn rtc(&mut self, value: &str) -> Result<(), Refused> {
        let given = pairs(value);
        let of = |key: &str| given.iter().find(|(found, _)| found == key).map(|(_, value)| value.as_str());
        let (base, is_vm) = (of("base"), of("clock") == Some("vm"));
        if base == Some("localtime") {
            return refuse(format!("-rtc {value}"), "it differs from host to host; use base=utc or a date");
        }
        let is_date = base.is_some_and(|base| base != "utc");
        if self.target.dialect.is_10_or_later() && is_date != is_vm {
            return refuse(format!("-rtc {value}"), "QEMU 10 replays a date only together with clock=vm");
        }
        self.push("rtc", value);
        Ok(())
    }

    /// A pseries with a display gets a keyboard and a mouse on an xHCI, which QEMU does not load as it was saved.
    pub(super) fn leave_default_usb_out(&mut self) {
        let (machine, arguments) = (self.plan.machine.as_str(), &self.plan.arguments);
        let is_pseries =
            self.target.arch.starts_with("ppc64") && (machine.is_empty() || machine.starts_with("pseries"));
        let has_none = arguments.iter().any(|argument| argument == "-nodefaults")
            || arguments.windows(2).any(|pair| pair == ["-vga", "none"]);
        let is_wanted = arguments.iter().any(|argument| argument.starts_with("-usb"))
            || arguments.windows(2).any(|pair| pair[0] != "-append" && pair[1].contains("usb"))
            || self.plan.live.iter().any(|live| matches!(live, Live::Beside(option, _) if option == "vnc"));
        if is_pseries && !has_none && !is_wanted && !self.is_given() {
            self.push("machine", "usb=off");
            self.plan
                .notes
                .push("usb=off: snapshots with a pseries' USB keyboard don't replay; -usb keeps it".into());
        }
    }

    /// The PCs have one; a microvm has not, and not the option either.
    pub(super) fn has_hpet(&self) -> bool {
        let machine = self.plan.machine.as_str();
        machine.is_empty() || machine.starts_with("pc") || machine.contains("q35")
    }
}

pub(crate) fn is_one(key: &str, value: &str) -> bool {
    match (key, value) {
        (count, "") => count == "1",
        ("cpus" | "maxcpus" | "cores" | "threads" | "sockets", count) => count == "1",
        _ => false,
    }
}

/// A size as QEMU takes it, of one like 128MB, 128MiB or 0.5G.
pub(super) fn plain_size(value: &str) -> Option<String> {
    let lower = value.to_ascii_lowercase();
    let bare = lower.strip_suffix("ib").or_else(|| lower.strip_suffix('b')).unwrap_or(&lower);
    let (number, unit) =
        bare.strip_suffix('m').zip(Some(1.0)).or_else(|| bare.strip_suffix('g').zip(Some(1024.0)))?;
    let mib = number.parse::<f64>().ok()? * unit;
    (memory(value).is_none() && mib.fract() == 0.0).then(|| format!("{mib}M"))
}

/// QEMU's sizes: MiB without a suffix.
pub(crate) fn memory(value: &str) -> Option<u64> {
    let given = pairs(value);
    let size = given
        .iter()
        .find_map(|(key, value)| match (key.as_str(), value.as_str()) {
            ("size", size) => Some(size),
            (size, "") => Some(size),
            _ => None,
        })?
        .trim();
    let (digits, shift) = match size.chars().last()? {
        'k' | 'K' => (&size[..size.len() - 1], 10),
        'm' | 'M' => (&size[..size.len() - 1], 20),
        'g' | 'G' => (&size[..size.len() - 1], 30),
        _ => (size, 20),
    };
    digits.parse::<u64>().ok()?.checked_mul(1 << shift)
}
