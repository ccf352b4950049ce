//! Replays a recording on another QEMU build if the one that made it is missing.
//!
//! Such a *substitute* gives no result until it has passed a *trial*: a replay of the whole recording that matches. If the
//! trial fails, neither the recording nor a candidate is to blame, so the error only names the build that is needed.
//!
//! The recording's own build needs a trial too if a wrapper script gives it other options than it had in the recording.

use super::Recording;
use crate::control::Control;
use crate::error::{Inconclusive, Unsupported};
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::copies;
use crate::qemu::install::wrapper::recorded_options;
use crate::qemu::replay;
use crate::qemu::span::QemuSpan;
use anyhow::{Result, anyhow, bail};
use heddle_proto::qemu::MISSING_BUILD_REMEDY;
use heddle_proto::v1::SpanBounds;
use heddle_proto::verdict::{TaskResult, substitute_remark};
use heddle_qemu::capabilities::Capabilities;
use heddle_store::StoreError;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// The number of remembered trials. At this limit all of them are forgotten.
const TRIALS_MAX: usize = 1000;

/// The time for which a failed trial is remembered. An overloaded host may have caused the failure.
const FAILURE_LIFETIME: Duration = Duration::from_secs(60);

/// The reason why a trial failed, and when.
struct Failure {
    reason: String,
    at: Instant,
}

/// The result of a trial, which is `None` if it passed.
type Trial = Arc<OnceCell<Option<Failure>>>;

/// The results of this process's trials. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Trials(Arc<Mutex<HashMap<String, Trial>>>);

impl Recording {
    /// Returns the QEMU build that made the recording. Of several programs that start it, prefers the recorded package,
    /// and then one with the recorded options.
    pub(crate) async fn own_qemu(&self) -> Result<QemuBuild> {
        let first = self.context.qemu_build(&self.manifest.build).await?;
        if let Some(package) = self.manifest.qemu().and_then(|spec| spec.package.as_ref())
            && let Some(recorder) = self.context.offer().await.find_recorder(package, &first).await
        {
            return Ok(recorder);
        }
        let Some(options) =
            recorded_options(&self.manifest).filter(|options| *options != first.wrapper_options)
        else {
            return Ok(first);
        };
        let has_options = move |build: &QemuBuild| build.wrapper_options == options;
        Ok(self.context.offer().await.find_program(&self.manifest.build, has_options).await.unwrap_or(first))
    }

    /// Like [`Recording::own_qemu`], but returns `None` if that build is missing.
    pub(super) async fn own_qemu_if_available(&self) -> Result<Option<QemuBuild>> {
        match self.own_qemu().await {
            Err(error) if error.is::<Unsupported>() => Ok(None),
            own => own.map(Some),
        }
    }

    /// Returns the installed QEMU that runs the recording's guest again: its own build, or else the closest.
    pub(crate) async fn qemu_for_rerun(&self) -> Option<QemuBuild> {
        self.manifest.qemu()?;
        match self.context.installed_qemu(&self.manifest.build).await {
            // A user who has rebuilt QEMU in place wants to run the guest on the new build.
            Some(own) if copies::contains(&own.program) => {
                self.context.closest_qemu(&self.manifest).await.or(Some(own))
            }
            Some(rebuilt) => {
                let own = self.own_qemu().await.ok()?;
                Some(if copies::contains(&own.program) { rebuilt } else { own })
            }
            None => self.context.closest_qemu(&self.manifest).await,
        }
    }

    /// Returns the QEMU that made the recording, or else a substitute that has not failed its trial yet.
    pub(super) async fn own_or_closest_qemu(&self) -> Result<QemuBuild> {
        let missing = match self.own_qemu().await {
            Err(error) if error.is::<Unsupported>() => error,
            own => return own,
        };
        let build = self.context.closest_qemu(&self.manifest).await.ok_or(missing)?;
        // QEMU does not always notice a log of another format, and a trial would then wait for a stall.
        let recorded = Capabilities::of_recording(&self.manifest).and_then(|qemu| qemu.dialect());
        if build.dialect().ok() != recorded {
            return Err(self.needs_own_build(&build, "it has another log format"));
        }
        match self.trial(&build).get() {
            Some(Some(failure)) => Err(self.needs_own_build(&build, &failure.reason)),
            _ => Ok(build),
        }
    }

    /// Returns the QEMU that made the recording, or else a substitute that has passed its trial.
    pub(super) async fn faithful_qemu(&self, control: &Control) -> Result<QemuBuild> {
        let build = self.own_or_closest_qemu().await?;
        if self.needs_trial(&build)
            && let Some(failure) =
                self.trial(&build).get_or_try_init(|| self.run_trial(&build, control)).await?
        {
            return Err(self.needs_own_build(&build, &failure.reason));
        }
        Ok(build)
    }

    /// Returns whether `build` is a substitute or has other wrapper options. If it then fails, the recording may still be good.
    pub(crate) fn needs_trial(&self, build: &QemuBuild) -> bool {
        !build.has_name(&self.manifest.build) || build.has_other_options(&self.manifest)
    }

    /// Returns the place for the result of this recording's trial on `build`.
    fn trial(&self, build: &QemuBuild) -> Trial {
        let mut trials = self.context.trials.0.lock();
        if trials.len() >= TRIALS_MAX {
            trials.clear();
        }
        let key = format!(
            "{} {} {} {:?}",
            self.manifest.id, self.row.committed_events, build.name, build.wrapper_options
        );
        let trial = trials.entry(key).or_default();
        if matches!(trial.get(), Some(Some(failure)) if failure.at.elapsed() > FAILURE_LIFETIME) {
            *trial = Trial::default();
        }
        trial.clone()
    }

    /// Returns the error for a `substitute` that cannot replay the recording.
    pub(crate) fn needs_own_build(&self, substitute: &QemuBuild, failure: &str) -> anyhow::Error {
        if let Some(spec) = self.manifest.qemu().filter(|_| substitute.has_name(&self.manifest.build)) {
            return anyhow!(Unsupported(format!(
                "the recording was made with `{}`, and `{}` cannot replay it ({failure}); put the program that recorded \
                 it first on the PATH, or give it to a node with --qemu",
                spec.program.replace('\n', " "),
                substitute.recorded_program().replace('\n', " ")
            )));
        }
        anyhow!(Unsupported(format!(
            "the recording needs {}, which is not installed, and {} cannot replay it ({failure}); {MISSING_BUILD_REMEDY}",
            self.manifest.build, substitute.name
        )))
    }

    /// Replays the whole recording on `build`. Returns an error only if another attempt may give another result.
    async fn run_trial(&self, build: &QemuBuild, control: &Control) -> Result<Option<Failure>> {
        let context = &self.context;
        let mut span =
            QemuSpan::fetch(&context.store, &context.blocks, self.manifest.id, SpanBounds::default()).await?;
        if build.is_tapped {
            span.include_ending();
        }
        let build = build.clone();
        let own_control = control.for_side_replay();
        let replayed =
            tokio::task::spawn_blocking(move || replay::replay(&span, &build, &own_control)).await?;
        let failure = |reason: String| Failure { reason, at: Instant::now() };
        match replayed.map(|replayed| replayed.result) {
            _ if control.cancel.load(Ordering::Relaxed) => bail!("the task was cancelled"),
            Ok(TaskResult::Replay(verdict)) => {
                Ok(verdict.divergence().map(|found| failure(found.to_string())))
            }
            Ok(_) => bail!("the replay gave no verdict"),
            Err(error) if is_transient(&error) => Err(error),
            Err(error) => Ok(Some(failure(format!("{error:#}")))),
        }
    }

    /// Returns a name for the QEMU that replays this recording here, if there is one.
    pub(crate) async fn emulator_name(&self) -> Option<String> {
        self.manifest.qemu()?;
        let build = self.own_or_closest_qemu().await.ok()?;
        Some([vec![build.name], build.wrapper_options].concat().join(" "))
    }

    /// Returns the note for the user if a substitute replays this recording.
    pub async fn substitute_note(&self) -> Option<String> {
        self.manifest.qemu()?;
        let build = self.own_or_closest_qemu().await.ok()?;
        let remark = if !build.has_name(&self.manifest.build) {
            substitute_remark(&self.manifest.build, &build.name)
        } else if build.replays_with_other_options(&self.manifest) {
            build.other_options_remark()
        } else {
            return None;
        };
        let caveat = match self.has_final_digest().await {
            true => "",
            false => "; the recording has no final digest to check that build's state",
        };
        Some(remark + caveat)
    }

    /// Returns whether a trial compares the guest's final state.
    pub(super) async fn has_final_digest(&self) -> bool {
        self.row.snapshots.iter().any(|snapshot| snapshot.icount == self.row.committed_icount)
            || self.final_state().await.is_ok_and(|state| state.is_some_and(|text| !text.is_empty()))
    }
}

/// Returns whether another attempt at a replay may not fail with `error`.
pub(super) fn is_transient(error: &anyhow::Error) -> bool {
    error
        .chain()
        .any(|cause| cause.is::<Inconclusive>() || cause.is::<StoreError>() || cause.is::<std::io::Error>())
}
