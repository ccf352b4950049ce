//! Asks QEMU whether a board allows the `-smp` options that Heddle omits.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::cache;
use crate::qemu::install::search::probe_command;
use anyhow::{Context, Result, ensure};
use heddle_proto::Hash;

/// QEMU checks the CPU topology just before it chooses an accelerator. An unknown one makes it exit at that point,
/// before it creates the machine.
const NO_ACCELERATOR: &str = "accel=heddle-none";

/// Returns whether QEMU accepts these values of `-smp` for the `machine` type, which is empty for the default. Runs QEMU only
/// for a combination that it has not accepted before.
pub(crate) fn is_allowed(build: &QemuBuild, machine: &str, values: &[&str]) -> Result<bool> {
    if values.is_empty() {
        return Ok(true);
    }
    let machine =
        if machine.is_empty() { NO_ACCELERATOR.into() } else { format!("{machine},{NO_ACCELERATOR}") };
    let mut arguments = vec!["-nodefaults", "-display", "none", "-machine", &machine];
    arguments.extend(values.iter().flat_map(|value| ["-smp", *value]));
    let key = Hash::of(format!("{:?}", (&build.name, &build.program, &arguments)).as_bytes());
    let marker = cache::directory("qemu-topologies").map(|dir| dir.join(key.to_string()));
    if marker.as_ref().is_some_and(|marker| marker.exists()) {
        return Ok(true);
    }
    let output = probe_command(&build.program).args(&arguments).output();
    let output = output.with_context(|| format!("cannot start {}", build.program.display()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // If a wrapper adds its own `-accel`, QEMU complains about the conflict instead, at the same point.
    if !stderr.contains("accel") {
        ensure!(
            output.status.code() == Some(1),
            "cannot check -smp with QEMU ({}): {}",
            output.status,
            stderr.trim()
        );
        return Ok(false);
    }
    if let Some(marker) = marker {
        // Without the marker, the next guest only repeats the check.
        let _ = cache::write(&marker, &arguments);
    }
    Ok(true)
}
