//! Keeps the snapshots that the user saved with `savevm`, which write-back does not copy to the images.
//!
//! QEMU saves the VM state in Heddle's own drive, and the state of each disk in its overlay. An overlay is valid only
//! until write-back changes its image, so each snapshot becomes a directory of images that depend on no other file.

use crate::qemu::process::scratch::Scratch;
use crate::qemu::snapshot::VM_STATE;
use crate::qemu::snapshot::qcow2::{self, Contents, NewSnapshot, Qcow2};
use anyhow::{Context, Result, ensure};
use heddle_qemu::command::Plan;
use heddle_qemu::saved_state::remove_log_position;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Copies the user's snapshots next to the scratch directory, and returns a warning for each. Call this after QEMU has
/// exited, and before write-back.
pub(super) fn keep(plan: &Plan, scratch: &Scratch) -> Vec<String> {
    // Without a writable image, plain QEMU would not keep a snapshot either.
    if plan.writable_images.is_empty() {
        return vec![];
    }
    let read_names = || Qcow2::open(&File::open(scratch.vm_state())?)?.snapshot_names();
    let mut names = match read_names() {
        Ok(names) => names,
        Err(error) => return vec![format!("cannot check for snapshots from savevm: {error:#}")],
    };
    let is_own = |name: &str| {
        name.strip_prefix("heddle-").is_some_and(|number| number.parse::<u32>().is_ok()) || name == VM_STATE
    };
    names.retain(|name| !is_own(name));
    let keep_one = |name: &String| {
        let dir = scratch.path().with_file_name(format!("heddle-snapshot-{:016x}", rand::random::<u64>()));
        let outcome = match export(plan, scratch, name, &dir) {
            Ok(pairs) => format!("to load it, pass -loadvm and use {}", pairs.join(", and ")),
            Err(error) => {
                let _ = std::fs::remove_dir_all(&dir);
                format!("cannot keep it in {} either: {error:#}", dir.display())
            }
        };
        format!("the snapshot {name} from savevm is not in the guest's images; {outcome}")
    };
    let mut warnings: Vec<String> = names.iter().map(keep_one).collect();
    for image in &plan.writable_images {
        let read_names = || Qcow2::open(&File::open(&scratch.overlays[image.disk])?)?.snapshot_names();
        for name in
            read_names().unwrap_or_default().iter().filter(|name| !is_own(name) && !names.contains(name))
        {
            warnings.push(format!(
                "the internal snapshot {name} is not kept in {}; use savevm to get a copy of a snapshot",
                image.path.display()
            ));
        }
    }
    warnings
}

/// Writes one qcow2 image with the snapshot `name` into `dir` for each writable image. Returns which replaces which.
fn export(plan: &Plan, scratch: &Scratch, name: &str, dir: &Path) -> Result<Vec<String>> {
    DirBuilder::new().mode(0o700).create(dir)?;
    let file = File::open(scratch.vm_state())?;
    let states = Qcow2::open(&file)?;
    let mut vm_state = states.vm_state(&states.snapshot(name)?)?;
    remove_log_position(&mut vm_state);
    let mut pairs = vec![];
    for image in &plan.writable_images {
        let base = format!("base{}.qcow2", image.disk);
        let path = dir.join(format!("disk{}.qcow2", image.disk));
        convert(&scratch.overlays[image.disk], name, &dir.join(&base))?;
        let guest_bytes = Qcow2::open(&File::open(dir.join(&base))?)?.guest_bytes;
        // QEMU reads the VM state from its first writable drive. An icount of all ones means that there is none.
        let vm_state = &std::mem::take(&mut vm_state);
        let snapshot = Some(NewSnapshot { name, icount: u64::MAX, clusters: vec![], vm_state });
        qcow2::write(&path, &Contents { guest_bytes, backing: Some((&base, "qcow2")), snapshot })?;
        pairs.push(format!("{} in place of {}", path.display(), image.path.display()));
    }
    Ok(pairs)
}

/// Copies the disk's contents in the snapshot `name` of `overlay` to a new qcow2 image.
fn convert(overlay: &Path, name: &str, to: &Path) -> Result<()> {
    let snapshot = format!("snapshot.name={}", name.replace(',', ",,"));
    let mut command = Command::new("qemu-img");
    // `-U` is needed because Heddle still holds the lock of the overlay's image.
    command.args(["convert", "-U", "-f", "qcow2", "-O", "qcow2", "-l", &snapshot]).args([overlay, to]);
    let output = command.stdin(Stdio::null()).process_group(0).output().context("cannot run `qemu-img`")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`qemu-img` failed ({}): {}", output.status, stderr.trim());
    Ok(())
}
