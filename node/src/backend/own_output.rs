//! Gets the values that a QEMU recording does not hold, from a replay on its own emulator. Recordings have the guest's console
//! output since release 0.8.0, and the actions of its devices since 0.9.0.

use super::Recording;
use crate::control::Control;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::replay::output::is_write;
use crate::qemu::replay::replay_and_keep;
use crate::qemu::span::QemuSpan;
use crate::qemu::span::ending::Ending;
use anyhow::Result;
use heddle_proto::qemu::is_other_release;
use heddle_proto::verdict::TaskResult;

impl Recording {
    /// Replays `span` on the recording's own emulator, and stores the output and actions that the recording lacks as the
    /// span's expected values. Leaves the span unchanged if that emulator is missing or diverges.
    pub(super) async fn add_own_output(
        &self,
        span: &mut QemuSpan,
        candidate: &QemuBuild,
        control: &Control,
    ) -> Result<()> {
        if span.watched_actions().is_some() {
            return Ok(());
        }
        let has_results = span.can_include_ending() || span.events.iter().any(is_write);
        let lacks_output = has_results && !span.has_output() && self.final_state().await?.is_none();
        let can_report =
            |own: &QemuBuild| own.is_tapped && (lacks_output || own.has_symbols || own.is_uploaded);
        let Some(build) = self.own_qemu_other_than(candidate).await?.filter(can_report) else {
            return Ok(());
        };
        let is_other_release = is_other_release(&build.name, &candidate.name);
        let mut own_span = span.clone();
        if lacks_output {
            own_span.include_any_ending()
        } else {
            own_span.include_ending()
        }
        let control = control.for_side_replay();
        let replay = move || {
            replay_and_keep(&own_span, &build, &control).map(|(replayed, own, _)| (replayed.result, own))
        };
        match tokio::task::spawn_blocking(replay).await? {
            Ok((TaskResult::Replay(verdict), mut own)) if verdict.is_match() => {
                // Another release puts other tables into RAM, which must not fail a recording that has always matched on it.
                own.state.iter_mut().filter(|_| is_other_release).for_each(String::clear);
                span.own_actions = Some(std::mem::take(&mut own.actions).into());
                if lacks_output {
                    span.expect(own);
                }
                Ok(())
            }
            Err(error) if super::substitute::is_transient(&error) => Err(error),
            // The candidate may be the fix for whatever keeps the recording's own emulator from replaying it.
            _ => Ok(()),
        }
    }

    /// Returns the recording's own QEMU. Its build may also be found in the files of `candidate`, which cannot vouch for
    /// themselves.
    async fn own_qemu_other_than(&self, candidate: &QemuBuild) -> Result<Option<QemuBuild>> {
        let Some(first) = self.own_qemu_if_available().await? else { return Ok(None) };
        let candidate = candidate.clone();
        let is_other = move |build: &QemuBuild| !build.may_be(&candidate);
        let check = is_other.clone();
        match tokio::task::spawn_blocking(move || Some(first).filter(check)).await? {
            Some(first) => Ok(Some(first)),
            None => Ok(self.context.offer().await.find_program(&self.manifest.build, is_other).await),
        }
    }

    /// Returns the final state in the recording's log.
    pub(super) async fn final_state(&self) -> Result<Option<String>> {
        Ok(Ending::fetch(&self.context.blocks, &self.manifest, &self.row).await?.state)
    }
}
