//! Gets the output of a QEMU recording that does not hold it, as those of releases before 0.8.0 do not. A candidate is then
//! compared with a replay on the recording's own emulator.

use super::Recording;
use crate::control::Control;
use crate::error::Unsupported;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::replay::output::is_write;
use crate::qemu::replay::replay_and_keep;
use crate::qemu::span::QemuSpan;
use crate::qemu::span::ending::{Ending, Produced};
use anyhow::Result;
use heddle_proto::qemu::is_other_release;
use heddle_proto::verdict::TaskResult;

impl Recording {
    /// Replays `span` on the recording's own emulator. Returns `None` if the recording holds its output, or if that emulator
    /// is missing or diverges.
    pub(super) async fn own_output(
        &self,
        span: &QemuSpan,
        candidate: &QemuBuild,
        control: &Control,
    ) -> Result<Option<Produced>> {
        let has_results = span.can_include_ending() || span.events.iter().any(is_write);
        if !has_results || span.has_output() || self.final_state().await?.is_some() {
            return Ok(None);
        }
        let build = match self.own_qemu().await {
            Ok(build) if build.is_tapped => build,
            Err(error) if !error.is::<Unsupported>() => return Err(error),
            _ => return Ok(None),
        };
        let is_other_release = is_other_release(&build.name, &candidate.name);
        let mut span = span.clone();
        span.include_any_ending();
        let control = control.for_side_replay();
        let replay =
            move || replay_and_keep(&span, &build, &control).map(|(replayed, own, _)| (replayed.result, own));
        match tokio::task::spawn_blocking(replay).await? {
            Ok((TaskResult::Replay(verdict), mut own)) => {
                // Another release puts other tables into RAM, which must not fail a recording that has always matched on it.
                own.state.iter_mut().filter(|_| is_other_release).for_each(String::clear);
                Ok(verdict.is_match().then_some(own))
            }
            Err(error) if super::substitute::is_transient(&error) => Err(error),
            // The candidate may be the fix for whatever keeps the recording's own emulator from replaying it.
            _ => Ok(None),
        }
    }

    /// Returns the final state in the recording's log.
    pub(super) async fn final_state(&self) -> Result<Option<String>> {
        Ok(Ending::fetch(&self.context.blocks, &self.manifest, &self.row).await?.state)
    }
}
