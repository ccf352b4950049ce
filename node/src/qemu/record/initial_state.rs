//! The saved state in which a guest begins: taken from where the command line says.

use crate::input_file;
use crate::qemu::snapshot::qcow2::Qcow2;
use anyhow::{Context, Result, bail, ensure};
use heddle_qemu::command::{Begin, Disk, Manner, Plan, Refusals, Refused};
use heddle_qemu::saved_state::of_saved;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

/// The state that `plan` begins in.
pub(crate) fn saved(plan: &Plan, manner: Manner) -> Result<Option<Vec<u8>>, Refusals> {
    let Some(begin) = &plan.begin else { return Ok(None) };
    let (what, state) = match begin {
        Begin::Snapshot(name) => (format!("-loadvm {name}"), of_disks(name, &plan.disks)),
        Begin::File(path) => {
            let state = input_file::read(path).map_err(Into::into);
            (format!("-incoming file:{}", path.display()), state)
        }
        Begin::Output(command) => (format!("-incoming exec:{command}"), output_of(command)),
    };
    let state = state.and_then(|state| match manner {
        // The log that there is of it counts on from the state's own instructions.
        Manner::Recorded => Ok(state),
        Manner::Adapted | Manner::Strict => Ok(of_saved(state, shift_of(&plan.icount))?),
    });
    state.map(Some).map_err(|error| Refused { what, why: format!("{error:#}") }.into())
}

/// Of `-icount`'s options, if it is a number.
pub(super) fn shift_of(icount: &str) -> Option<u32> {
    icount.split(',').find_map(|option| option.strip_prefix("shift=")?.parse().ok())
}

/// `savevm` puts it into the first disk that can have it.
fn of_disks(name: &str, disks: &[Disk]) -> Result<Vec<u8>> {
    for disk in disks {
        let file = File::open(&disk.path).with_context(|| format!("read {}", disk.path.display()))?;
        let Ok(image) = Qcow2::open(&file) else { continue };
        if let Ok(snapshot) = image.snapshot(name)
            && snapshot.vm_state_bytes > 0
        {
            return image
                .vm_state(&snapshot)
                .with_context(|| format!("read {name} in {}", disk.path.display()));
        }
    }
    bail!(
        "no disk has a snapshot {name} of the whole machine; `qemu-img snapshot -l FILE` lists those of a disk"
    )
}

/// Whether `disk` has a snapshot of this name, whose contents the guest then begins with.
pub(crate) fn has_snapshot(disk: &Path, name: &str) -> bool {
    File::open(disk).is_ok_and(|file| Qcow2::open(&file).is_ok_and(|image| image.snapshot(name).is_ok()))
}

/// As QEMU runs it.
fn output_of(command: &str) -> Result<Vec<u8>> {
    let output = Command::new("/bin/sh").args(["-c", command]).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("run {command}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    let status = output.status;
    ensure!(status.success(), "the command ends with {status}: {}", said.trim());
    Ok(output.stdout)
}
