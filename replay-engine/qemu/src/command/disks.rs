//! Drives: each is an overlay over its image, behind `blkreplay`, on the bus where QEMU would put it.

use super::{Disk, Planner, Refused, options, pairs, refuse, take};
use std::path::PathBuf;

/// What is the host's alone, or the overlay's.
const OF_HOST: [&str; 8] =
    ["cache", "aio", "discard", "detect-zeroes", "werror", "rerror", "snapshot", "locking"];
/// The end of a drive that the guest can't write to.
const READ_ONLY: &str = ",readonly=on";

/// How the guest sees a drive.
struct Attached {
    interface: String,
    index: Option<u32>,
    bus: Option<String>,
    unit: Option<String>,
    serial: Option<String>,
    is_cdrom: bool,
    is_read_only: bool,
}

impl Planner<'_> {
    pub(super) fn drive(&mut self, value: &str) -> Result<(), Refused> {
        let mut given = pairs(value);
        let what = || format!("-drive {value}");
        if take(&mut given, "driver").is_some_and(|driver| driver == "blkreplay") {
            return self.blkreplay(given, what());
        }
        let Some(path) = take(&mut given, "file") else {
            return refuse(what(), "it names no file");
        };
        let attached = self.attached(&mut given);
        let (interface, format) = (attached.interface.as_str(), take(&mut given, "format"));
        if interface == "pflash" && format.as_ref().is_some_and(|format| format != "raw") {
            return refuse(what(), "flash is read as raw");
        }
        let unit = attached.unit.clone().or(attached.index.map(|index| index.to_string()));
        let unit = options(&[("unit", unit)]);
        if interface == "pflash" && attached.is_read_only {
            let mark = self.file(&path);
            self.push("drive", format!("file={mark},if=pflash,format=raw,readonly=on{unit}"));
            return Ok(());
        }
        let id = take(&mut given, "id");
        for key in OF_HOST {
            take(&mut given, key);
        }
        if let Some((key, _)) = given.first() {
            return refuse(what(), format!("heddle does not know {key} of a drive"));
        }
        let number = self.plan.disks.len();
        let id = id.unwrap_or_else(|| format!("heddle-disk{number}"));
        if id.contains(',') {
            return refuse(what(), "its id has a comma");
        }
        self.plan.disks.push(Disk { path: PathBuf::from(path), format });
        if interface == "pflash" {
            // Writes to flash are done at once, and nothing of them is in the log.
            self.push("drive", format!("file={{disk:{number}}},if=pflash,format=qcow2,cache=unsafe{unit}"));
            return Ok(());
        }
        self.push("drive", format!("file={{disk:{number}}},if=none,format=qcow2,cache=unsafe,id={id}-image"));
        self.push("drive", "");
        self.attach(self.plan.arguments.len() - 1, &id, attached);
        Ok(())
    }

    /// Takes the options of a drive that its guest can see.
    fn attached(&self, given: &mut Vec<(String, String)>) -> Attached {
        let read_only = [take(given, "readonly"), take(given, "read-only")];
        Attached {
            interface: take(given, "if").unwrap_or_else(|| self.default_interface().into()),
            index: take(given, "index").and_then(|index| index.parse().ok()),
            bus: take(given, "bus"),
            unit: take(given, "unit"),
            serial: take(given, "serial"),
            is_cdrom: take(given, "media").as_deref() == Some("cdrom"),
            is_read_only: read_only.iter().flatten().any(|value| ["", "on"].contains(&value.as_str())),
        }
    }

    /// Makes the argument `at` the `blkreplay` of a drive, and gives that its device.
    fn attach(&mut self, at: usize, id: &str, attached: Attached) {
        let Attached { interface, index, bus, unit, serial, is_cdrom, is_read_only } = attached;
        let read_only = if is_read_only { READ_ONLY } else { "" };
        let is_placed_by_qemu = !["none", "virtio", "ide"].contains(&interface.as_str());
        if is_placed_by_qemu {
            let index = index.map(|index| index.to_string());
            let place = options(&[("index", index), ("bus", bus), ("unit", unit)]);
            let media = if is_cdrom { ",media=cdrom" } else { "" };
            self.plan.arguments[at] =
                format!("driver=blkreplay,if={interface},image={id}-image,id={id}{place}{media}{read_only}");
            return;
        }
        self.plan.arguments[at] = format!("driver=blkreplay,if=none,image={id}-image,id={id}{read_only}");
        let serial = serial.map(|serial| serial.replace(',', ",,"));
        match interface.as_str() {
            "virtio" => {
                let device = self.virtio_block();
                let place = options(&[("serial", serial)]);
                self.virtio_disks.extend(["-device".into(), format!("{device},drive={id}{place}")]);
            }
            "ide" => {
                let device = if is_cdrom { "ide-cd" } else { "ide-hd" };
                let (bus, unit) = self.ide_place(index, bus, unit);
                let place = options(&[("bus", bus), ("unit", unit), ("serial", serial)]);
                self.push("device", format!("{device},drive={id}{place}"));
            }
            _ => {}
        }
    }

    /// An IDE disk or an SD card can't be read-only: the guest may write to its overlay.
    pub(super) fn keep_writable(&mut self) {
        let devices =
            self.plan.arguments.windows(2).filter(|pair| pair[0] == "-device").map(|pair| pairs(&pair[1]));
        let written = devices.filter(|given| ["ide-hd", "sd-card"].contains(&given[0].0.as_str()));
        let ids = written.filter_map(|mut given| take(&mut given, "drive"));
        let ends: Vec<String> = ids.map(|id| format!("-image,id={id}")).collect();
        for argument in &mut self.plan.arguments {
            let Some(drive) = argument.strip_suffix(READ_ONLY) else { continue };
            if drive.starts_with("driver=blkreplay,if=sd,") || ends.iter().any(|end| drive.ends_with(end)) {
                argument.truncate(drive.len());
            }
        }
    }

    /// Bus and unit of an IDE drive. QEMU gives a drive the first free place, and a device that names none the last bus.
    fn ide_place(
        &mut self,
        index: Option<u32>,
        bus: Option<String>,
        unit: Option<String>,
    ) -> (Option<String>, Option<String>) {
        // An index counts a bus's units. AHCI's buses have one.
        let units = if self.plan.machine.contains("q35") { 1 } else { 2 };
        let number = |text: &Option<String>| text.as_deref().map_or(Ok(0), str::parse::<u8>).map(u32::from);
        let (Ok(of_bus), Ok(of_unit)) = (number(&bus), number(&unit)) else { return (bus, unit) };
        let mut free = of_bus * units + of_unit;
        while unit.is_none() && self.ide_taken.contains(&free) {
            free += 1;
        }
        let index = index.unwrap_or(free);
        self.ide_taken.push(index);
        (Some(format!("ide.{}", index / units)), Some((index % units).to_string()))
    }

    /// One over a drive that was given before: its devices name the upper one. Each drive gets one anyway.
    fn blkreplay(&mut self, mut given: Vec<(String, String)>, what: String) -> Result<(), Refused> {
        let Some(image) = take(&mut given, "image") else { return refuse(what, "it names no image=ID") };
        let id = take(&mut given, "id").unwrap_or_else(|| image.clone());
        let ours = format!("driver=blkreplay,if=none,image={image}-image,id={image}");
        let is_ours = |argument: &String| argument.trim_end_matches(READ_ONLY) == ours;
        let Some(at) = self.plan.arguments.iter().position(is_ours) else {
            return refuse(what, "its image is no drive with if=none that was given before");
        };
        let attached = self.attached(&mut given);
        self.attach(at, &id, attached);
        let below = format!("id={image}-image");
        let below = self.plan.arguments.iter_mut().find(|argument| argument.ends_with(&below));
        if let Some(argument) = below {
            *argument = argument.replace(&format!("id={image}-image"), &format!("id={id}-image"));
        }
        self.plan
            .notes
            .push("-drive driver=blkreplay: each drive gets one anyway; it may be left out".into());
        Ok(())
    }

    /// Where the board puts a drive that says nothing else.
    fn default_interface(&self) -> &'static str {
        let machine = self.plan.machine.as_str();
        match self.target.arch {
            "x86_64" | "i386" if machine == "microvm" => "virtio",
            "aarch64" | "arm" if machine.starts_with("virt") || machine.starts_with("sbsa") => "virtio",
            "aarch64" | "arm" if machine.starts_with("versatile") || machine.starts_with("realview-eb") => {
                "scsi"
            }
            "aarch64" | "arm" => "sd",
            "riscv64" | "riscv32" | "s390x" | "loongarch64" => "virtio",
            "ppc64" | "ppc64le" if machine.is_empty() || machine.starts_with("pseries") => "scsi",
            "sparc" | "m68k" | "hppa" => "scsi",
            _ => "ide",
        }
    }

    fn virtio_block(&self) -> &'static str {
        match self.target.arch {
            "s390x" => "virtio-blk-ccw",
            _ if self.plan.machine == "microvm" => "virtio-blk-device",
            _ => "virtio-blk-pci",
        }
    }
}
