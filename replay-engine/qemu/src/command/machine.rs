//! Converts the options for the machine type, memory size and clocks into a recordable form.

use super::boolean::is_on;
use super::{HostArgument, Plan, PlanMode, Planner, Refused, TCG, join, pairs, refuse, take};
use crate::capabilities::Quirk;
use crate::options::MACHINE_FILES;

/// The redundant option that marks a recording in which the tap fixes the seed of Arm's memory tags. A recording of an earlier
/// release may have that seed in its log.
const TAG_SEED_MARK: [&str; 2] = ["-machine", "mte=on,mte=on"];

/// The redundant option that marks a board from which Heddle hides its own drives. In QEMU 7, `sifive_u` reads its fuses from
/// the first drive with `if=none`, and it must go on doing so for the recordings of earlier releases.
const FUSES_MARK: [&str; 2] = ["-machine", "usb=off,usb=off"];

/// Returns the arguments for starting QEMU, with Heddle's own drives on units where the board does not look for them.
pub fn hide_own_drives(mut arguments: Vec<String>) -> Vec<String> {
    if arguments.windows(2).any(|pair| pair == FUSES_MARK) {
        for at in 1..arguments.len() {
            let has = |key: &str, value: &str| pairs(&arguments[at]).contains(&(key.into(), value.into()));
            // Only Heddle's own drives have a cache mode.
            if arguments[at - 1] == "-drive" && has("if", "none") && has("cache", "unsafe") {
                arguments[at].push_str(&format!(",unit={at}"));
            }
        }
    }
    arguments
}

/// Returns whether the tap must fix the seed of the memory tags for a recorded command line.
pub fn has_fixed_tag_seed(arguments: &[String]) -> bool {
    arguments.windows(2).any(|pair| pair == TAG_SEED_MARK)
}

impl Plan {
    /// Returns the properties of all `-machine` options, in order.
    pub fn machine_properties(&self) -> impl Iterator<Item = (String, String)> {
        self.arguments.windows(2).filter(|pair| pair[0] == "-machine").flat_map(|pair| pairs(&pair[1]))
    }

    /// Removes an HPET that keeps snapshots from replaying, unless the command line or its saved state needs it.
    pub(super) fn remove_default_hpet(&mut self) {
        if !self.has_faulty_hpet || self.machine_switch("hpet").is_some() || self.start_state.is_some() {
            return;
        }
        self.has_faulty_hpet = false;
        match self.arguments.iter().position(|argument| argument == "-machine") {
            Some(at) => self.arguments[at + 1].push_str(",hpet=off"),
            None => self.arguments.extend(["-machine".into(), "hpet=off".into()]),
        }
        let note = "added hpet=off, because this QEMU cannot replay from a snapshot once the guest has used the HPET; \
                    pass -machine hpet=on to keep it";
        self.notes.push(note.into());
    }

    /// Returns the setting of a machine's Boolean property, if the command line has one.
    fn machine_switch(&self, name: &str) -> Option<bool> {
        self.machine_properties().filter(|(key, _)| key == name).last().map(|(_, value)| is_on(&value))
    }
}

impl Planner<'_> {
    pub(super) fn machine(&mut self, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        if let Some(accel) =
            take(&mut properties, "accel").filter(|accel| accel.split(':').next() != Some("tcg"))
        {
            self.report_changed(format!("-machine accel={accel}"), TCG)?;
        }
        // Drop `kernel_irqchip`, which applies only to KVM.
        properties.retain(|(key, _)| key.replace('-', "_") != "kernel_irqchip");
        if let Some((_, version)) =
            properties.iter_mut().find(|(key, value)| key == "gic-version" && value == "host")
        {
            self.report_changed(
                "-machine gic-version=host",
                "the host's interrupt controller needs KVM, so recordings use gic-version=max",
            )?;
            *version = "max".into();
        }
        for (key, option) in
            [("kernel", "kernel"), ("initrd", "initrd"), ("dtb", "dtb"), ("firmware", "bios")]
        {
            if let Some(path) = take(&mut properties, key) {
                self.option(option, &path)?;
            }
        }
        let named = take(&mut properties, "type");
        let first = properties.first().filter(|(_, value)| value.is_empty()).map(|(key, _)| key.clone());
        if let Some(name) = named.clone().or(first) {
            self.plan.machine = name;
        }
        if let Some((key, _)) = properties.iter().find(|(key, _)| MACHINE_FILES.contains(&key.as_str())) {
            return refuse(
                format!("-machine {key}="),
                "this property names a host file that cannot be stored with the recording; remove it",
            );
        }
        if let Some(named) = named {
            properties.insert(0, (named, String::new()));
        }
        if !properties.is_empty() {
            self.push("machine", join(&properties));
        }
        Ok(())
    }

    /// Turns off the default USB controller of a pseries machine unless the user needs it. With a display,
    /// pseries adds a keyboard and mouse on an xHCI controller, whose state QEMU does not restore exactly.
    pub(super) fn disable_default_usb(&mut self) {
        let arguments = &self.plan.arguments;
        let has_no_display = arguments.iter().any(|argument| argument == "-nodefaults")
            || arguments.windows(2).any(|pair| pair == ["-vga", "none"]);
        let is_wanted = arguments.iter().any(|argument| argument.starts_with("-usb"))
            || arguments.windows(2).any(|pair| pair[0] != "-append" && pair[1].contains("usb"))
            || self
                .plan
                .live
                .iter()
                .any(|live| matches!(live, HostArgument::Append(option, _) if option == "vnc"));
        if self.qemu().has(Quirk::FaultyDefaultUsb)
            && !has_no_display
            && !is_wanted
            && !self.is_machine_fixed()
        {
            self.push("machine", "usb=off");
            self.plan
                .notes
                .push("added usb=off, because QEMU cannot replay from a snapshot with the pseries USB keyboard; pass -usb to keep USB".into());
        }
    }

    /// Removes a PC's HPET where it would keep snapshots from replaying, unless the user needs it.
    pub(super) fn disable_default_hpet(&mut self) {
        let is_off = self.plan.machine_switch("hpet") == Some(false);
        if is_off || !self.qemu().has(Quirk::FaultyHpet) || self.target.mode == PlanMode::ExistingLog {
            return;
        }
        self.plan.has_faulty_hpet = true;
        if self.target.mode != PlanMode::Strict {
            self.plan.remove_default_hpet();
        }
    }

    /// Adds the marks for the workarounds that the machine needs.
    pub(super) fn mark_machine(&mut self) -> Result<(), Refused> {
        if self.qemu().has(Quirk::FusesFromDrive) {
            if self.plan.arguments.iter().any(|argument| argument.starts_with("driver=blkreplay,if=none,")) {
                return refuse(
                    "-drive if=none",
                    "this board would wait for ever to read its fuses from the drive; use if=pflash",
                );
            }
            self.plan.arguments.extend(FUSES_MARK.map(String::from));
        }
        if self.plan.machine_switch("mte") == Some(true) && self.target.mode != PlanMode::ExistingLog {
            self.plan.arguments.extend(TAG_SEED_MARK.map(String::from));
        }
        Ok(())
    }
}

/// Converts a size such as 128MB, 128MiB or 0.5G to whole MiB in QEMU's syntax. Returns `None` if the size
/// needs no conversion or cannot be converted.
pub(super) fn normalize_size(value: &str) -> Option<String> {
    let lower = value.to_ascii_lowercase();
    let bare = lower.strip_suffix("ib").or_else(|| lower.strip_suffix('b')).unwrap_or(&lower);
    let (number, unit) =
        bare.strip_suffix('m').zip(Some(1.0)).or_else(|| bare.strip_suffix('g').zip(Some(1024.0)))?;
    let mib = number.parse::<f64>().ok()? * unit;
    (memory(value).is_none() && mib.fract() == 0.0).then(|| format!("{mib}M"))
}

/// Parses the value of `-m` into bytes. As in QEMU, a number without a suffix is in MiB.
pub(super) fn memory(value: &str) -> Option<u64> {
    let properties = pairs(value);
    let size = properties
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

/// Finds the machine type before the other options are processed. The type determines a drive's default bus,
/// and a drive may come before `-machine` on the command line.
pub(super) fn machine_type(arguments: &[String]) -> String {
    let mut machine = String::new();
    for pair in arguments.windows(2) {
        if ["-M", "-machine", "--machine"].contains(&pair[0].as_str()) {
            let properties = pairs(&pair[1]);
            let named = properties.iter().find(|(key, _)| key == "type").map(|(_, name)| name);
            let first = properties.first().filter(|(_, value)| value.is_empty()).map(|(name, _)| name);
            machine = named.or(first).cloned().unwrap_or(machine);
        }
    }
    machine
}
