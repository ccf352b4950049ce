//! Converts `-device` and `-object` options into a recordable form. The files that they name are stored with
//! the recording, and devices that access the host are rejected.

use super::boolean::is_on;
use super::{PlanMode, Planner, Refused, join, pairs, refuse, take};
use crate::capabilities::Quirk;
use crate::options::{is_cpu_device, refused_device, unreplayable_device};

/// The directories in which `memory-backend-file` creates an empty, private file.
const MEMORY_DIRECTORIES: [&str; 4] = ["/dev/shm", "/dev/hugepages", "/mnt/huge", "/tmp"];
/// The properties of a memory backend that affect the guest or its saved state.
const MEMORY_PROPERTIES: [&str; 3] = ["id", "size", "x-use-canonical-path-for-ramblock-id"];

/// The option that marks a recording in which the tap drives the NVMe controllers. It sets a property to its default.
/// Recordings of earlier releases lack it, and must replay without the tap's help.
const NVME_MARK: [&str; 2] = ["-global", "nvme.aerl=3"];

/// The prefixes of the NVMe properties that the tap cannot support. An atomic write spins until another completes, and
/// virtual functions appear after the tap has looked for controllers.
pub(super) const NVME_REFUSED: [&str; 2] = ["atomic.", "sriov_"];
pub(super) const NVME_REASON: &str =
    "heddle cannot record NVMe's atomic writes or SR-IOV; remove these properties";

/// The unused object that marks a recording in which virtio-rng ignores resumes. The logs of earlier releases can have their requests.
const RNG_MARK: [&str; 2] = ["-object", "rng-builtin,id=heddle-mark"];

/// Returns whether a recorded command line has a virtio-rng that must ignore resumes.
pub fn has_entropy_source(arguments: &[String]) -> bool {
    arguments.windows(2).any(|pair| pair == RNG_MARK)
}

/// Returns whether a recorded command line connects the guest to a network.
pub fn has_network(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| argument == "-netdev")
}

/// Returns whether a recorded command line has NVMe controllers that the tap must drive.
pub fn has_nvme(arguments: &[String]) -> bool {
    arguments.windows(2).any(|pair| pair == NVME_MARK)
}

impl Planner<'_> {
    pub(super) fn object(&mut self, value: &str) -> Result<(), Refused> {
        let option_text = || format!("-object {value}");
        let mut properties = pairs(value);
        let kind = take(&mut properties, "qom-type").unwrap_or_else(|| properties.remove(0).0);
        let is_anonymous = take(&mut properties, "mem-path")
            .is_some_and(|path| MEMORY_DIRECTORIES.contains(&path.trim_end_matches('/')));
        let as_kind = |kind: &str, keeps: &dyn Fn(&str) -> bool| {
            let kept = properties.iter().filter(|(key, _)| keeps(key)).cloned();
            join(&Vec::from_iter([(kind.into(), String::new())].into_iter().chain(kept)))
        };
        match kind.as_str() {
            "rng-builtin" | "memory-backend-ram" => {
                self.push("object", as_kind(&kind, &|_| true));
                Ok(())
            }
            "rng-random" => {
                self.report_changed(
                    "-object rng-random",
                    "QEMU does not record entropy that it reads from a file, so recordings use rng-builtin",
                )?;
                self.push("object", as_kind("rng-builtin", &|key| key == "id"));
                Ok(())
            }
            "memory-backend-file" if !is_anonymous => refuse(
                option_text(),
                "memory in a host file cannot be stored with the recording; use memory-backend-ram",
            ),
            "memory-backend-file" | "memory-backend-memfd" | "memory-backend-shm" => {
                self.push("object", as_kind("memory-backend-ram", &|key| MEMORY_PROPERTIES.contains(&key)));
                Ok(())
            }
            "iothread" => self.report_dropped(
                "-object iothread",
                "QEMU records only the I/O of its main thread, so all devices use that thread",
            ),
            "filter-dump" => {
                self.append_with_paths("object", value, &["file"]);
                Ok(())
            }
            // Drop the user's filter, because Heddle adds its own `filter-replay` to every network.
            "filter-replay" => {
                self.plan.notes.push(
                    "-object filter-replay: not needed, because heddle adds this filter to every network"
                        .into(),
                );
                Ok(())
            }
            "rng-egd" => {
                refuse(option_text(), "QEMU does not record entropy from this backend; use rng-builtin")
            }
            _ => refuse(option_text(), "this kind of object is not known to replay correctly; remove it"),
        }
    }

    pub(super) fn device(&mut self, value: &str) -> Result<(), Refused> {
        if value.starts_with('{') {
            return refuse(format!("-device {value}"), "heddle cannot convert this JSON; use NAME,key=value");
        }
        let mut properties = pairs(value);
        if let Some(driver) = take(&mut properties, "driver") {
            properties.insert(0, (driver, String::new()));
        }
        let name = properties.first().map(|(name, _)| name.clone()).unwrap_or_default();
        if let Some(reason) = refused_device(&name) {
            return refuse(format!("-device {name}"), reason);
        }
        if is_cpu_device(&name) {
            return self.cpu_device(&name);
        }
        super::console::check_device(&name, &properties)?;
        // The object that this property names is dropped, with a note.
        take(&mut properties, "iothread");
        for key in ["file", "romfile"] {
            match take(&mut properties, key) {
                // An empty value means "no file", whereas omitting the property selects the default.
                Some(path) if path.is_empty() => properties.push((key.into(), path)),
                Some(path) => {
                    let placeholder = self.file(&path);
                    properties.push((key.into(), placeholder));
                }
                None => {}
            }
        }
        if let Some((key, _)) =
            properties.iter().find(|(key, value)| value.starts_with('/') && key != "mount_tag")
        {
            return refuse(
                format!("-device {value}"),
                format!("the host file named by {key} cannot be stored with the recording"),
            );
        }
        self.check_replayable(&name, format!("-device {name}"))?;
        if name == "nvme" {
            if properties.iter().any(|(key, _)| NVME_REFUSED.iter().any(|refused| key.starts_with(refused))) {
                return refuse(format!("-device {value}"), NVME_REASON);
            }
            // The main loop would handle the doorbells. The guest cannot observe this property.
            properties.retain(|(key, value)| key != "ioeventfd" || !is_on(value));
            self.mark_nvme();
        }
        if name.starts_with("virtio-net") {
            self.adapt_virtio_net(&mut properties);
        }
        self.has_net |= properties.iter().any(|(key, _)| key == "netdev");
        self.push("device", join(&properties));
        Ok(())
    }

    fn mark_nvme(&mut self) {
        if self.target.mode == PlanMode::ExistingLog {
            let problem =
                "QEMU's own log does not replay once the guest or its firmware uses this controller";
            self.plan.warnings.push(format!("-device nvme: {problem}; record the guest with heddle"));
        } else if !has_nvme(&self.plan.arguments) {
            self.plan.arguments.extend(NVME_MARK.map(String::from));
        }
    }

    /// Marks virtio-rng, and gives it the longest period for its rate limit, 49 days, because a snapshot omits the timer that ends a
    /// period. The guest cannot observe this unless the user has set a limit.
    pub(super) fn adapt_virtio_rng(&mut self) {
        let arguments = &self.plan.arguments;
        let has_rng =
            arguments.windows(2).any(|pair| pair[0] == "-device" && pair[1].starts_with("virtio-rng"));
        let has_limit = arguments.iter().any(|argument| argument.contains("max-bytes"));
        if !has_rng || self.target.mode == PlanMode::ExistingLog {
            return;
        }
        if !has_entropy_source(arguments) {
            self.plan.arguments.extend(RNG_MARK.map(String::from));
        }
        if !has_limit {
            self.push("global", format!("virtio-rng-device.period={}", u32::MAX));
        }
    }

    /// Warns if `device`, which `option` adds, is known not to replay. Rejects the option in strict mode, and for a
    /// stand-in of a PC, whose firmware always uses the device.
    pub(super) fn check_replayable(&mut self, device: &str, option: String) -> Result<(), Refused> {
        let Some(reason) = unreplayable_device(device) else { return Ok(()) };
        if self.target.mode == PlanMode::Strict
            || (self.target.mode == PlanMode::StandIn && self.target.is_x86())
        {
            return refuse(option, reason);
        }
        let warning = format!("{option}: {reason}");
        if !self.plan.warnings.contains(&warning) {
            self.plan.warnings.push(warning);
        }
        Ok(())
    }

    /// Checks the USB controller that the board adds for `-usb` or `-machine usb=on`. On q35, it is an EHCI
    /// controller.
    pub(super) fn check_default_usb(&mut self) -> Result<(), Refused> {
        let mut has_usb = false;
        for (at, argument) in self.plan.arguments.iter().enumerate() {
            has_usb |= argument == "-usb";
            if let Some(value) = self.plan.arguments.get(at + 1).filter(|_| argument == "-machine")
                && let Some(usb) = take(&mut pairs(value), "usb")
            {
                has_usb = is_on(&usb);
            }
        }
        if has_usb && self.qemu().has(Quirk::Q35) {
            self.check_replayable("ich9-usb-ehci1", "-usb on q35 (an EHCI controller)".into())?;
        }
        Ok(())
    }
}
