//! Runs the benchmark guests on the baseline, QEMU's riscv64 `virt` machine.

use super::engine::Guest;
use crate::cost::{Cost, timed};
use anyhow::{Context, Result};
use heddle_node::builtin::record::NamedFile;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The name of the QEMU program.
pub const PROGRAM: &str = "qemu-system-riscv64";

/// Runs a guest on QEMU, with an optional `-icount` setting. Returns the cost of the process, including its
/// startup, and the guest's console output.
pub fn run(guest: &Guest, dir: &Path, icount: Option<&str>) -> Result<(Cost, String)> {
    let mut command = Command::new(PROGRAM);
    command.args(["-M", "virt", "-nographic", "-nic", "none", "-m"]);
    command.arg(format!("{}M", guest.memory_bytes >> 20));
    if let Some(icount) = icount {
        command.args(["-icount", icount]);
    }
    command.arg("-bios").arg(write(dir, &guest.bios)?);
    if let Some(kernel) = &guest.kernel {
        command.arg("-kernel").arg(write(dir, kernel)?);
        command.args(["-append", guest.append.as_str()]);
    }
    if let Some(initrd) = &guest.initrd {
        command.arg("-initrd").arg(write(dir, initrd)?);
    }
    let (cost, out) =
        timed(&mut command).with_context(|| format!("cannot run the {} on QEMU", guest.name))?;
    Ok((cost, String::from_utf8_lossy(&out).into_owned()))
}

/// Writes one of the guest's files to `dir` for QEMU to read, and returns its path.
fn write(dir: &Path, (name, bytes): &NamedFile) -> Result<PathBuf> {
    let path = dir.join(name);
    std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}
