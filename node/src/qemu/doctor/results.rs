//! Stores the failures that `heddle doctor` has found, for later commands and for this user's nodes on this host.

use super::Check;
use crate::error::Unsupported;
use crate::host::xdg::{BaseDir, heddle_dir};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::cache;
use anyhow::{Context, Result};
use std::path::PathBuf;

/// Returns the file that stores a build's results.
fn results_path(build: &str) -> PathBuf {
    let dir = heddle_dir(BaseDir::State).unwrap_or_else(|| std::env::temp_dir().join("heddle"));
    dir.join("doctor").join(build)
}

/// Returns the directory with the outcomes of the checks that have run on a build's first use.
pub(super) fn first_use_directory(build: &str) -> Option<PathBuf> {
    Some(cache::directory("qemu-checks")?.join(build))
}

/// Saves the results of a self-test, which replace those from the first use. Each feature that failed stays disabled for this build until it passes a
/// later test. A self-test that is inconclusive or cannot start leaves the earlier results in place.
pub fn save_results(build: &str, checks: &[Check]) -> Result<()> {
    if checks.iter().any(|check| check.is_inconclusive || check.has_no_guest) {
        return Ok(());
    }
    let _missing = first_use_directory(build).map(std::fs::remove_dir_all);
    let path = results_path(build);
    let failed: Vec<String> = checks
        .iter()
        .filter_map(|check| {
            Some(format!("{} {}", check.name, check.result.as_ref().err()?.replace('\n', " ")))
        })
        .collect();
    let dir = path.parent().context("the results file has no parent directory")?;
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    std::fs::write(&path, failed.join("\n")).with_context(|| format!("cannot write {}", path.display()))
}

/// Returns an error if `check` failed in this build's self-test.
pub fn ensure_supported(build: &QemuBuild, check: &str) -> Result<(), Unsupported> {
    let name = build.recorded_name();
    let Ok(failed) = std::fs::read_to_string(results_path(name)) else { return Ok(()) };
    let found = failed.lines().find_map(|line| line.strip_prefix(check)?.strip_prefix(' '));
    match found {
        Some(reason) => {
            Err(Unsupported(format!("{name} fails the check {check} of `heddle doctor`: {reason}")))
        }
        None => Ok(()),
    }
}
