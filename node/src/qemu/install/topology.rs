//! Asks QEMU how many CPUs a board has, and whether it allows the `-smp` options that Heddle omits.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::cache;
use crate::qemu::install::questions::ask_monitor;
use crate::qemu::install::search::probe_command;
use anyhow::{Context, Result, ensure};
use heddle_proto::Hash;
use heddle_qemu::command::Plan;
use serde_json::json;
use std::path::PathBuf;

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
    let marker = cache_path(build, &arguments);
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

/// Returns the number of CPUs that the board of `plan` has without `-smp`, or `None` if QEMU does not tell. The answer is cached.
pub(crate) fn default_cpus(build: &QemuBuild, plan: &Plan) -> Option<u32> {
    let mut machine = build.machine_type(&plan.machine).ok()?;
    let topology = plan.machine_properties().filter(|(key, _)| key.starts_with("smp."));
    machine.extend(topology.map(|(key, value)| format!(",{key}={value}")));
    // With `-preconfig`, QEMU answers before it creates the machine.
    let arguments = ["-preconfig", "-machine", &machine];
    let path = cache_path(build, &arguments);
    if let Some(count) = path.as_deref().and_then(cache::read) {
        return Some(count);
    }
    let question = json!({ "execute": "qom-get", "arguments": { "path": "/machine", "property": "smp" } });
    let count = ask_monitor(&build.program, &arguments, question)?["cpus"].as_u64()?.try_into().ok()?;
    if let Some(path) = path {
        let _ = cache::write(&path, &count);
    }
    Some(count)
}

fn cache_path(build: &QemuBuild, arguments: &[&str]) -> Option<PathBuf> {
    let key = Hash::of(format!("{:?}", (&build.name, &build.program, arguments)).as_bytes());
    Some(cache::directory("qemu-topologies")?.join(key.to_string()))
}
