//! Loads the saved VM state that `-loadvm` or `-incoming` specifies as the guest's starting point.

use crate::files::input_file;
use crate::qemu::snapshot::qcow2::Qcow2;
use anyhow::{Context, Result, bail, ensure};
use heddle_proto::clock::fixed_shift;
use heddle_qemu::command::{Disk, Plan, PlanMode, Refusals, Refused, StateSource};
use heddle_qemu::saved_state::reset_icount;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns the VM state from which `plan` starts, or `None` if it starts at power-on.
pub(crate) fn load(plan: &Plan, mode: PlanMode) -> Result<Option<Vec<u8>>, Refusals> {
    let Some(begin) = &plan.start_state else { return Ok(None) };
    let (what, state) = match begin {
        StateSource::Snapshot(name) => {
            let state =
                ensure_not_resized(name, &plan.disks).and_then(|()| read_from_disks(name, &plan.disks));
            (format!("-loadvm {name}"), state)
        }
        StateSource::File(path) => {
            let state = input_file::read(path).map_err(Into::into);
            (format!("-incoming file:{}", path.display()), state)
        }
        StateSource::Command(command) => (format!("-incoming exec:{command}"), run_command(command)),
    };
    let state = state.and_then(|state| match mode {
        // The log that QEMU has already written starts at the icount in this state, so do not reset that
        // icount.
        PlanMode::ExistingLog => Ok(state),
        PlanMode::Adaptive | PlanMode::StandIn | PlanMode::Strict => {
            Ok(reset_icount(state, fixed_shift(&plan.icount))?)
        }
    });
    state.map(Some).map_err(|error| Refused { option: what, reason: format!("{error:#}") }.into())
}

/// Fails unless the guest has a writable image and all such images have the snapshot of `-loadvm`, as QEMU requires.
pub(super) fn ensure_snapshot_in_writable_images(plan: &Plan) -> Result<()> {
    let Some(StateSource::Snapshot(name)) = &plan.start_state else { return Ok(()) };
    ensure!(!plan.writable_images.is_empty(), "-loadvm {name} needs a writable disk");
    for image in &plan.writable_images {
        ensure!(
            snapshot_id(&image.path, name).is_some(),
            "-loadvm {name} needs the snapshot in every writable disk, but {} does not have it",
            image.path.display()
        );
    }
    Ok(())
}

/// Fails if a disk was resized after snapshot `name`, because `qemu-img convert` would give the snapshot the new size.
fn ensure_not_resized(name: &str, disks: &[Disk]) -> Result<()> {
    for disk in disks.iter().filter(|disk| snapshot_id(&disk.path, name).is_some()) {
        let file = File::open(&disk.path).with_context(|| format!("cannot read {}", disk.path.display()))?;
        let image = Qcow2::open(&file)?;
        ensure!(
            image.snapshot(name)?.guest_bytes == image.guest_bytes,
            "{} was resized after snapshot {name}; revert it first with `qemu-img snapshot -a`",
            disk.path.display()
        );
    }
    Ok(())
}

/// Reads the VM state of snapshot `name`. `savevm` stores it in the first disk that supports snapshots.
fn read_from_disks(name: &str, disks: &[Disk]) -> Result<Vec<u8>> {
    for disk in disks {
        let file = File::open(&disk.path).with_context(|| format!("cannot read {}", disk.path.display()))?;
        let Ok(image) = Qcow2::open(&file) else { continue };
        if let Ok(snapshot) = image.snapshot(name)
            && snapshot.vm_state_bytes > 0
        {
            return image
                .vm_state(&snapshot)
                .with_context(|| format!("cannot read snapshot {name} in {}", disk.path.display()));
        }
    }
    bail!(
        "no disk has a snapshot {name} with a VM state; list a disk's snapshots with `qemu-img snapshot -l FILE`"
    )
}

/// Returns the ID of the snapshot called `name`, if `disk` is a qcow2 image that has one.
pub(crate) fn snapshot_id(disk: &Path, name: &str) -> Option<String> {
    let file = File::open(disk).ok()?;
    Qcow2::open(&file).and_then(|image| image.snapshot(name)).ok().map(|snapshot| snapshot.id)
}

/// Runs `command` in a shell, as QEMU does for `-incoming exec:`, and returns its output.
fn run_command(command: &str) -> Result<Vec<u8>> {
    let output = Command::new("/bin/sh").args(["-c", command]).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {command}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(status.success(), "the command failed ({status}): {}", stderr.trim());
    Ok(output.stdout)
}
