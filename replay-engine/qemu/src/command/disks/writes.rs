//! Determines which images plain QEMU would write to, and how.

use super::{READ_ONLY, is_on};
use crate::command::plan::{Drives, StateSource, WritableImage, find_drives};
use crate::command::{PlanMode, Planner, Refused, pairs, refuse, take};

/// The properties of a drive that determine what happens to its image.
pub(in crate::command) struct WriteSettings {
    is_read_only: bool,
    /// The `snapshot=` property of the drive, and of any `blkreplay` drive that the user put on top of it. Each overrides
    /// `-snapshot` for its own drive.
    snapshots: Vec<Option<bool>>,
    uses_locks: bool,
    has_discards: bool,
}

impl WriteSettings {
    /// Removes the settings from a drive's `properties`, and returns them.
    pub(super) fn take(properties: &mut Vec<(String, String)>, is_read_only: bool) -> WriteSettings {
        let locking = [take(properties, "locking"), take(properties, "file.locking")];
        WriteSettings {
            is_read_only,
            snapshots: vec![take_snapshot(properties)],
            uses_locks: !locking.iter().flatten().any(|value| value == "off"),
            has_discards: take(properties, "discard").is_some_and(|value| value == "unmap" || value == "on"),
        }
    }
}

impl Planner<'_> {
    /// Applies the `snapshot=` property of a user's `blkreplay` drive to the disk whose layer is the argument `at`.
    pub(super) fn take_layer_snapshot(&mut self, at: usize, properties: &mut Vec<(String, String)>) {
        for (number, settings) in self.write_settings.iter_mut().enumerate() {
            if find_drives(&self.plan.arguments, number).is_some_and(|drives| drives.layer == Some(at)) {
                settings.snapshots.push(take_snapshot(properties));
            }
        }
    }

    /// Lists the writable images in the plan. This needs the whole command line, because `-snapshot` and a drive's
    /// device may follow the drive.
    pub(in crate::command) fn find_writable_images(&mut self) -> Result<(), Refused> {
        for (number, settings) in self.write_settings.iter().enumerate() {
            let plan = &mut self.plan;
            let Some(Drives { layer, .. }) = find_drives(&plan.arguments, number) else { continue };
            plan.live_disks.unlocked.extend((!settings.uses_locks).then_some(number));
            let layer = layer.map_or("", |at| plan.arguments[at].as_str());
            let device = find_device(&plan.arguments, layer);
            let is_cdrom =
                device.first().is_some_and(|(name, _)| ["ide-cd", "scsi-cd"].contains(&name.as_str()));
            let disk = &plan.disks[number];
            let path = disk.path.to_string_lossy();
            let is_directory = path.starts_with("fat:");
            let is_drive_read_only = settings.is_read_only
                || layer.ends_with(READ_ONLY)
                || (is_directory && !path.contains(":rw:"));
            let is_temporary = settings.snapshots.iter().any(|own| own.unwrap_or(self.has_snapshot_flag));
            if self.target.mode == PlanMode::StandIn
                && is_temporary
                && !is_drive_read_only
                && let Some(StateSource::Snapshot(name)) = &plan.start_state
            {
                return refuse(
                    format!("-loadvm {name}"),
                    format!("QEMU finds no snapshot in {path} if the drive has -snapshot or snapshot=on"),
                );
            }
            if is_drive_read_only || (is_temporary && is_directory) {
                continue;
            }
            plan.probed_images.extend((disk.format.is_none() && !is_temporary).then(|| disk.path.clone()));
            if is_cdrom {
                continue;
            }
            let is_shared = device.iter().any(|(key, value)| key == "share-rw" && is_on(value));
            if self.target.mode == PlanMode::StandIn && !is_temporary && (is_directory || is_shared) {
                let what = match is_directory {
                    true => {
                        "a fat:rw: directory; share it with -virtfs local, use a disk image, or add snapshot=on"
                    }
                    false => "an image that is shared with share-rw=on; make the drive read-only",
                };
                return refuse(
                    format!("the drive {path}"),
                    format!("heddle cannot copy the guest's writes to {what}"),
                );
            }
            plan.live_disks.committable.extend(is_temporary.then_some(number));
            let images = if is_temporary { &mut plan.snapshot_images } else { &mut plan.writable_images };
            images.push(WritableImage {
                disk: number,
                path: disk.path.clone(),
                format: disk.format.clone(),
                uses_locks: settings.uses_locks,
                start_snapshot: match &plan.start_state {
                    Some(StateSource::Snapshot(name)) => Some(name.clone()),
                    _ => None,
                },
            });
        }
        Ok(())
    }

    /// Makes QEMU carry out the discards of each drive that has asked for that, so that a replay can compare them.
    pub(in crate::command) fn pass_discards(&mut self) {
        let plan = &mut self.plan;
        for image in plan.writable_images.iter().chain(&plan.snapshot_images) {
            if self.write_settings[image.disk].has_discards
                && self.target.mode != PlanMode::ExistingLog
                && let Some(Drives { overlay, layer: Some(layer) }) = find_drives(&plan.arguments, image.disk)
            {
                plan.arguments[overlay].push_str(",discard=unmap");
                plan.arguments[layer].push_str(",discard=unmap");
            }
        }
    }
}

fn take_snapshot(properties: &mut Vec<(String, String)>) -> Option<bool> {
    take(properties, "snapshot").map(|value| is_on(&value))
}

/// Returns the properties of the `-device` that uses the drive `layer`, or none if there is no such device.
pub(super) fn find_device(arguments: &[String], layer: &str) -> Vec<(String, String)> {
    let Some(id) = take(&mut pairs(layer), "id") else { return vec![] };
    let mut devices = arguments.windows(2).filter(|pair| pair[0] == "-device").map(|pair| pairs(&pair[1]));
    devices
        .find(|device| device.iter().any(|(key, value)| key == "drive" && *value == id))
        .unwrap_or_default()
}
