//! Converts drive options into a recordable form. Each drive becomes a copy-on-write overlay on its image,
//! with a `blkreplay` layer on top, and is attached to the bus that QEMU would choose.

mod spellings;
mod writes;

pub(super) use spellings::with_drives;
pub(super) use writes::WriteSettings;

use super::boolean::is_on;
use super::plan::{Drives, find_drives};
use super::{Disk, FlashFile, HostArgument, PlanMode, Planner, Refused, join, options, pairs, refuse, take};
use crate::capabilities::Quirk;
use std::path::PathBuf;

/// Drive properties that are dropped, because they affect only the host or are determined by the drive's
/// copy-on-write overlay. Each may also have the prefix `file.`.
const HOST_PROPERTIES: [&str; 16] = [
    "aio",
    "auto-read-only",
    "cache",
    "cache-clean-interval",
    "cache.direct",
    "cache.no-flush",
    "cache.writeback",
    "copy-on-read",
    "detect-zeroes",
    "discard",
    "force-share",
    "l2-cache-size",
    "lazy-refcounts",
    "node-name",
    "rerror",
    "werror",
];
/// The suffix that marks a `-drive` argument as read-only.
const READ_ONLY: &str = ",readonly=on";
/// The interfaces, and the prefixes of the devices, that wait for a disk request within one guest instruction.
const SYNCHRONOUS_INTERFACES: [&str; 2] = ["sd", "floppy"];
const SYNCHRONOUS_DEVICES: [&str; 4] = ["sd-card", "emmc", "floppy", "at24c-eeprom"];

/// The properties of a drive that the guest can observe.
struct Attachment {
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
        let mut properties = pairs(value);
        let option_text = || format!("-drive {value}");
        let driver = take(&mut properties, "driver");
        if driver.as_deref() == Some("blkreplay") {
            return self.blkreplay(properties, option_text());
        }
        let path = ["file", "file.filename", "filename"].iter().find_map(|key| take(&mut properties, key));
        let format = take(&mut properties, "format").or(driver);
        let format = format.map(|format| if format == "file" { "raw".into() } else { format });
        let attachment = self.take_attachment(&mut properties);
        let id = take(&mut properties, "id").or_else(|| take(&mut properties, "node-name"));
        let settings = WriteSettings::take(&mut properties, attachment.is_read_only || attachment.is_cdrom);
        properties.retain(|(key, value)| {
            let is_host_property = HOST_PROPERTIES.contains(&key.strip_prefix("file.").unwrap_or(key));
            !(is_host_property || (key == "file.driver" && value == "file"))
        });
        if let Some((key, _)) = properties.iter().find(|(key, _)| !key.is_empty()) {
            return refuse(option_text(), format!("the drive property {key} is not supported"));
        }
        if id.as_ref().is_some_and(|id| id.contains(',')) {
            return refuse(option_text(), "the drive id contains a comma, which is not supported");
        }
        let Some(path) = path.filter(|path| !path.is_empty()) else {
            if format.is_some_and(|format| format != "raw") {
                return refuse(option_text(), "the drive has no file= property");
            }
            self.empty_drive(id, attachment);
            return Ok(());
        };
        let is_supported = format.as_deref().is_none_or(|format| ["raw", "qcow2", "vvfat"].contains(&format));
        if !is_supported && self.target.mode == PlanMode::StandIn {
            return refuse(option_text(), "only raw and qcow2 images are supported");
        }
        let interface = attachment.interface.as_str();
        let unit = attachment.unit.clone().or(attachment.index.map(|index| index.to_string()));
        let unit = options(&[("unit", unit)]);
        if interface == "pflash" && attachment.is_read_only {
            match format.as_deref() {
                Some("raw") => {}
                None | Some("qcow2") => {
                    self.plan.flash_files.push(FlashFile { file: self.plan.files.len(), format })
                }
                _ => {
                    return refuse(
                        option_text(),
                        "read-only flash images must have format=raw or format=qcow2",
                    );
                }
            }
            let placeholder = self.file(&path);
            self.push("drive", format!("file={placeholder},if=pflash,format=raw,readonly=on{unit}"));
            return Ok(());
        }
        let number = self.plan.disks.len();
        let id =
            id.or_else(|| self.default_id(&attachment)).unwrap_or_else(|| format!("heddle-disk{number}"));
        self.write_settings.push(settings);
        self.plan.disks.push(Disk { path: PathBuf::from(path), format });
        if interface == "pflash" {
            // Flash needs no `blkreplay`, because its writes are synchronous and produce no log events.
            self.push("drive", format!("file={{disk:{number}}},if=pflash,format=qcow2,cache=unsafe{unit}"));
            return Ok(());
        }
        self.push("drive", format!("file={{disk:{number}}},if=none,format=qcow2,cache=unsafe,id={id}-image"));
        self.push("drive", "");
        self.attach(self.plan.arguments.len() - 1, &id, attachment);
        Ok(())
    }

    /// Returns the name that QEMU gives to a drive without an `id`, which a harness may use in monitor commands.
    fn default_id(&mut self, attachment: &Attachment) -> Option<String> {
        let id = match attachment.interface.as_str() {
            _ if self.target.mode != PlanMode::StandIn => return None,
            "virtio" => format!("virtio{}", attachment.index.unwrap_or(self.virtio_disks.len() as u32 / 2)),
            interface @ ("sd" | "floppy" | "mtd") => {
                let layer = format!("driver=blkreplay,if={interface},");
                let earlier = self.plan.arguments.iter().filter(|argument| argument.starts_with(&layer));
                let unit = attachment.index.or(attachment.unit.as_ref().and_then(|unit| unit.parse().ok()));
                format!("{interface}{}", unit.unwrap_or(earlier.count() as u32))
            }
            "ide" => {
                let taken = self.ide_taken.len();
                let (bus, unit) =
                    self.ide_slot(attachment.index, attachment.bus.clone(), attachment.unit.clone());
                self.ide_taken.truncate(taken);
                let medium = if attachment.is_cdrom { "cd" } else { "hd" };
                format!("ide{}-{medium}{}", bus?.strip_prefix("ide.")?, unit?)
            }
            _ => return None,
        };
        let image = format!("id={id}-image");
        (!self.plan.arguments.iter().any(|argument| argument.contains(&image))).then_some(id)
    }

    /// Adds a drive without a medium. It needs neither an overlay nor a `blkreplay` layer.
    fn empty_drive(&mut self, id: Option<String>, attachment: Attachment) {
        let Attachment { interface, mut index, mut bus, mut unit, is_cdrom, is_read_only, .. } = attachment;
        if interface == "ide" {
            // QEMU does not know the slots of the other IDE drives, because Heddle attaches them with `-device`.
            let taken = self.ide_taken.len();
            self.ide_slot(index, bus.clone(), unit.clone());
            if let Some(slot) = self.ide_taken.get(taken) {
                index = Some(*slot);
                bus = None;
                unit = None;
            }
        }
        let properties = options(&[
            ("id", id),
            ("index", index.map(|index| index.to_string())),
            ("bus", bus),
            ("unit", unit),
            ("media", is_cdrom.then(|| "cdrom".into())),
            ("readonly", is_read_only.then(|| "on".into())),
        ]);
        self.push("drive", format!("if={interface}{properties}"));
    }

    /// Removes the guest-visible properties from a drive's `properties`, and returns them.
    fn take_attachment(&self, properties: &mut Vec<(String, String)>) -> Attachment {
        let read_only = ["readonly", "read-only", "file.read-only"].map(|key| take(properties, key));
        Attachment {
            interface: take(properties, "if").unwrap_or_else(|| self.qemu().default_drive_interface().into()),
            index: take(properties, "index").and_then(|index| index.parse().ok()),
            bus: take(properties, "bus"),
            unit: take(properties, "unit"),
            serial: take(properties, "serial"),
            is_cdrom: take(properties, "media").as_deref() == Some("cdrom"),
            is_read_only: read_only.iter().flatten().any(|value| is_on(value)),
        }
    }

    /// Writes the `blkreplay` layer of drive `id` into the argument at index `at`, and adds the drive's
    /// device if QEMU does not create one.
    fn attach(&mut self, at: usize, id: &str, attachment: Attachment) {
        let Attachment { interface, index, bus, unit, serial, is_cdrom, is_read_only } = attachment;
        let read_only = if is_read_only { READ_ONLY } else { "" };
        let is_placed_by_qemu = !["none", "virtio", "ide"].contains(&interface.as_str());
        if is_placed_by_qemu {
            let index = index.map(|index| index.to_string());
            let location = options(&[("index", index), ("bus", bus), ("unit", unit)]);
            let media = if is_cdrom { ",media=cdrom" } else { "" };
            self.plan.arguments[at] = format!(
                "driver=blkreplay,if={interface},image={id}-image,id={id}{location}{media}{read_only}"
            );
            return;
        }
        self.plan.arguments[at] = format!("driver=blkreplay,if=none,image={id}-image,id={id}{read_only}");
        let serial = serial.map(|serial| serial.replace(',', ",,"));
        match interface.as_str() {
            "virtio" => {
                let device = format!("virtio-blk-{}", self.qemu().virtio_transport());
                let location = options(&[("serial", serial)]);
                self.virtio_disks.extend(["-device".into(), format!("{device},drive={id}{location}")]);
            }
            "ide" => {
                let device = if is_cdrom { "ide-cd" } else { "ide-hd" };
                let (bus, unit) = self.ide_slot(index, bus, unit);
                let location = options(&[("bus", bus), ("unit", unit), ("serial", serial)]);
                self.push("device", format!("{device},drive={id}{location}"));
            }
            _ => {}
        }
    }

    /// Removes `readonly=on` from IDE disks and SD cards, which QEMU cannot make read-only. The guest's
    /// writes go to the drive's overlay, so the image still stays unchanged. A stand-in leaves it to QEMU to
    /// reject such a drive.
    pub(super) fn keep_writable(&mut self) {
        if self.target.mode == PlanMode::StandIn {
            return;
        }
        let devices =
            self.plan.arguments.windows(2).filter(|pair| pair[0] == "-device").map(|pair| pairs(&pair[1]));
        let written = devices.filter(|properties| ["ide-hd", "sd-card"].contains(&properties[0].0.as_str()));
        let ids = written.filter_map(|mut properties| take(&mut properties, "drive"));
        let ends: Vec<String> = ids.map(|id| format!("-image,id={id}")).collect();
        for argument in &mut self.plan.arguments {
            let Some(drive) = argument.strip_suffix(READ_ONLY) else { continue };
            if drive.starts_with("driver=blkreplay,if=sd,") || ends.iter().any(|end| drive.ends_with(end)) {
                argument.truncate(drive.len());
            }
        }
    }

    /// Attaches each synchronous device directly to its overlay. A `blkreplay` layer completes a request only between two
    /// instructions, so such a device would wait for ever. Its requests need no log, because their timing is invisible.
    pub(super) fn remove_layers_of_synchronous_devices(&mut self) {
        let plan = &mut self.plan;
        for disk in 0..plan.disks.len() {
            let Some(Drives { overlay, layer: Some(layer) }) = find_drives(&plan.arguments, disk) else {
                continue;
            };
            let device = writes::find_device(&plan.arguments, &plan.arguments[layer]);
            let device = device.first().map_or("", |(name, _)| name.as_str());
            let mut properties = pairs(&plan.arguments[layer]);
            let interface = take(&mut properties, "if").unwrap_or_default();
            if !SYNCHRONOUS_INTERFACES.contains(&interface.as_str())
                && !SYNCHRONOUS_DEVICES.iter().any(|prefix| device.starts_with(prefix))
            {
                continue;
            }
            properties.retain(|(key, _)| key != "driver" && key != "image");
            plan.arguments[overlay] = format!(
                "file={{disk:{disk}}},if={interface},format=qcow2,cache=unsafe,{}",
                join(&properties)
            );
            plan.arguments.drain(overlay + 1..=layer);
            for live in &mut plan.live {
                if let HostArgument::Replace(at, _) = live
                    && *at > layer
                {
                    *at -= layer - overlay;
                }
            }
        }
    }

    /// Returns the bus and unit that QEMU would choose for an IDE `-drive`. Heddle attaches the drive with
    /// `-device` instead, and must specify both values. Otherwise QEMU would put the device on the last bus
    /// rather than in the first free slot.
    fn ide_slot(
        &mut self,
        index: Option<u32>,
        bus: Option<String>,
        unit: Option<String>,
    ) -> (Option<String>, Option<String>) {
        // A drive index counts units across all buses. An IDE bus has two units, and an AHCI bus has one.
        let units = if self.qemu().has(Quirk::Q35) { 1 } else { 2 };
        let number = |text: &Option<String>| text.as_deref().map_or(Ok(0), str::parse::<u8>).map(u32::from);
        let (Ok(bus_number), Ok(unit_number)) = (number(&bus), number(&unit)) else { return (bus, unit) };
        let mut free = bus_number * units + unit_number;
        while unit.is_none() && self.ide_taken.contains(&free) {
            free += 1;
        }
        let index = index.unwrap_or(free);
        self.ide_taken.push(index);
        (Some(format!("ide.{}", index / units)), Some((index % units).to_string()))
    }

    /// Handles a `blkreplay` drive that the user put on top of an earlier drive. Heddle has already added its
    /// own `blkreplay` layer to the earlier drive, so it gives that layer the id and properties of the user's
    /// drive instead of adding a second layer.
    fn blkreplay(
        &mut self,
        mut properties: Vec<(String, String)>,
        option_text: String,
    ) -> Result<(), Refused> {
        let Some(image) = take(&mut properties, "image") else {
            return refuse(option_text, "the drive has no image=ID property");
        };
        let id = take(&mut properties, "id").unwrap_or_else(|| image.clone());
        let ours = format!("driver=blkreplay,if=none,image={image}-image,id={image}");
        let is_ours = |argument: &String| argument.trim_end_matches(READ_ONLY) == ours;
        let Some(at) = self.plan.arguments.iter().position(is_ours) else {
            return refuse(option_text, "image= does not name an earlier drive that has if=none");
        };
        self.take_layer_snapshot(at, &mut properties);
        let attachment = self.take_attachment(&mut properties);
        self.attach(at, &id, attachment);
        let below = format!("id={image}-image");
        let below = self.plan.arguments.iter_mut().find(|argument| argument.ends_with(&below));
        if let Some(argument) = below {
            *argument = argument.replace(&format!("id={image}-image"), &format!("id={id}-image"));
        }
        self.plan.notes.push(
            "-drive driver=blkreplay: not needed, because heddle adds this layer to every drive".into(),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests;
