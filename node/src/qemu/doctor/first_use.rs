//! Runs a check when a build first needs it, so that nothing depends on a previous `heddle doctor`.

use super::recording::CannotStart;
use super::results::{ensure_supported, first_use_directory};
use super::{Examination, SEVERAL_CPUS};
use crate::error::{Inconclusive, Unsupported};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::cache;
use anyhow::Result;
use heddle_proto::Hash;
use heddle_qemu::log::Dialect;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;

/// The time for which any outcome but a pass is remembered. The host may have caused it, but each guest of a test suite should
/// not wait for the same failure.
const DOUBT_LIFETIME: Duration = Duration::from_secs(600);

#[derive(Serialize, Deserialize)]
enum Outcome {
    Passed,
    Failed(String),
    /// The guest cannot run on this build for another reason, such as a missing board.
    Unproven,
}

/// Fails unless Heddle can read the logs of `build`. A build that is not a known release must first record a guest and
/// replay it. This call blocks.
pub fn admit(build: &QemuBuild) -> Result<()> {
    let dialect = build.dialect()?;
    if build.log_version.is_none() || build.is_uploaded {
        return Ok(());
    }
    let outcome = remembered(build, "admission", || {
        let mut examination = Examination::new(build);
        // Without the tap, the node sees the guest's output too late to answer it.
        let (first, second) = if build.is_tapped { ("replay", Some("input")) } else { ("record", None) };
        match examination.run(first) {
            Some(Ok(())) => match outcome(second.and_then(|name| examination.run(name)))? {
                Outcome::Unproven => Ok(Outcome::Passed),
                outcome => Ok(outcome),
            },
            result => outcome(result),
        }
    })?;
    let reason = match outcome {
        Outcome::Failed(reason) => format!("a trial recording does not replay: {reason}"),
        // A build for a few boards may lack that of the guest. The log's header is then the only evidence.
        Outcome::Unproven if !Dialect::ALL.contains(&dialect) => {
            "its log has a new format, and it cannot run the guest of a trial recording; see `heddle doctor`"
                .into()
        }
        Outcome::Passed | Outcome::Unproven => return Ok(()),
    };
    Err(Unsupported(format!("QEMU {} is not supported, because {reason}", build.version)).into())
}

/// Fails if the feature with the check `name` does not work on `build`. This call blocks.
pub(crate) fn ensure_works(build: &QemuBuild, name: &str) -> Result<(), Unsupported> {
    ensure_supported(build, name)?;
    let outcome = remembered(build, name, || {
        let mut examination = Examination::new(build);
        let found = match examination.run(name) {
            // That is how QEMU refuses several CPUs. If it lacks a device, the user's guest will get its message.
            Some(Err(error)) if error.is::<CannotStart>() && name == SEVERAL_CPUS => {
                Outcome::Failed(error.to_string())
            }
            result => outcome(result)?,
        };
        // A failure proves nothing if the simplest guest fails too, for example because a wrapper changes the board.
        match found {
            Outcome::Failed(_) if !matches!(outcome(examination.run("replay"))?, Outcome::Passed) => {
                Ok(Outcome::Unproven)
            }
            found => Ok(found),
        }
    });
    match outcome {
        Ok(Outcome::Failed(reason)) => {
            Err(Unsupported(format!("{} fails the check {name} of `heddle doctor`: {reason}", build.name)))
        }
        _ => Ok(()),
    }
}

/// Interprets the result of [`Examination::run`]. Fails if the host has prevented a result.
fn outcome(result: Option<Result<()>>) -> Result<Outcome> {
    match result {
        Some(Ok(())) => Ok(Outcome::Passed),
        Some(Err(error)) if error.is::<Inconclusive>() => Err(error),
        Some(Err(error)) if !error.is::<CannotStart>() => Ok(Outcome::Failed(format!("{error:#}"))),
        _ => Ok(Outcome::Unproven),
    }
}

/// Returns the outcome of an earlier check of this name, or else runs `check` and stores its outcome.
fn remembered(build: &QemuBuild, name: &str, check: impl FnOnce() -> Result<Outcome>) -> Result<Outcome> {
    let key = Hash::of(format!("{:?}", (env!("CARGO_PKG_VERSION"), &build.program, name)).as_bytes());
    let Some(path) = first_use_directory(&build.name).map(|dir| dir.join(key.to_string())) else {
        return check();
    };
    let age = || path.metadata().ok()?.modified().ok()?.elapsed().ok();
    let is_valid = |outcome: &Outcome| {
        matches!(outcome, Outcome::Passed) || age().is_some_and(|age| age < DOUBT_LIFETIME)
    };
    let stored = || cache::read(&path).filter(is_valid);
    if let Some(outcome) = stored() {
        return Ok(outcome);
    }
    // Many recorders may start at once, and only one needs to run the check.
    let _lock = cache::lock(Path::new(&build.name));
    if let Some(outcome) = stored() {
        return Ok(outcome);
    }
    let outcome = check()?;
    // Without the file, the next guest only repeats the check.
    let _ = cache::write(&path, &outcome);
    Ok(outcome)
}
