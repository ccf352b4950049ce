//! Verifies the part of a recording between two locations.

use crate::backend::{Recording, SpanRequest};
use crate::builtin::range::{note_unchecked_end, replay_range};
use crate::builtin::replay::Span;
use crate::control::Control;
use anyhow::{Result, bail};
use heddle_inspect::bounds::{bounds_before, ending_at, usable_snapshots};
use heddle_inspect::error::QueryError;
use heddle_inspect::location::{Location, resolve};
use heddle_link::boxed;
use heddle_proto::Verdict;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::RecordingState;

/// A range of icounts in a recording.
pub struct Range<'a> {
    recording: &'a Recording,
    from: u64,
    /// The last icount, or `u64::MAX` to replay to the end of the log.
    to: u64,
}

impl<'a> Range<'a> {
    /// Resolves the ends of a range. They default to the start and the end of the recording.
    pub async fn resolve(
        recording: &'a Recording,
        from: Option<Location>,
        to: Option<Location>,
    ) -> Result<Range<'a>> {
        let end = recording.row.committed_icount;
        let execution = recording.inspect(Control::default());
        let from = match from {
            Some(location) => resolve(&execution, &location).await?,
            None => 0,
        };
        let to = match to {
            Some(location) => resolve(&execution, &location).await?,
            None => end,
        };
        // If the range reaches the end of the recording, replay to the end of the log. Stopping at the final
        // icount would skip the events that are logged at that icount.
        let to = if to < end { to } else { u64::MAX };
        if from > end || from > to {
            bail!(QueryError::Invalid(format!(
                "the range between --from and --to is empty; the recording ends at icount {end}"
            )));
        }
        Ok(Range { recording, from, to })
    }

    /// Replays from the last snapshot before the range, and returns the verdict for the range.
    ///
    /// `build` defaults to the recorded build.
    #[boxed]
    pub async fn replay(&self, build: Option<String>, control: Control) -> Result<Verdict> {
        let Recording { context, row, manifest } = self.recording;
        let Some((_, positions)) = manifest.builtin() else {
            return self.replay_on_qemu(build, control).await;
        };
        let build = context.builtin_build(build.as_ref().unwrap_or(&manifest.build))?;
        let span =
            Span::fetch(&context.store, &context.blocks, manifest.id, bounds_before(row, self.from)).await?;
        let blocks = span.blocks();
        let mut verdict =
            blocks.unless_disk_failed(replay_range(span, build, self.from, self.to, control).await)?;
        // A divergence is detected only at an event, so a match without events proves nothing. The first event
        // precedes every instruction.
        if verdict.is_match() && (verdict.events == 0 || verdict.to.event <= 1) {
            bail!(QueryError::NotFound(format!(
                "nothing was compared, because the range contains no event; the recording has a check event every {} \
                 instructions",
                positions.check_every
            )));
        }
        if self.to != u64::MAX || row.state != RecordingState::Sealed {
            note_unchecked_end(&mut verdict, positions);
        }
        Ok(verdict)
    }

    /// Replays from the last snapshot before the range. The verdict also covers the instructions between that snapshot
    /// and the range, because QEMU cannot report on part of a replay.
    async fn replay_on_qemu(&self, build: Option<String>, control: Control) -> Result<Verdict> {
        let row = &self.recording.row;
        let mut bounds = bounds_before(row, self.from.min(self.to.saturating_sub(1)));
        if let Some(snapshot) = usable_snapshots(row).find(|snapshot| snapshot.icount == self.to) {
            bounds = ending_at(bounds, snapshot);
        } else if self.to != u64::MAX {
            bounds.to_icount = self.to;
            bounds.to_event = self.recording.inspect(Control::default()).events_until(self.to).await?;
            if bounds.to_event <= bounds.from_event || self.to == 0 {
                bail!(QueryError::NotFound(
                    "nothing was compared, because the range contains no event".into()
                ));
            }
        }
        let request = SpanRequest { bounds, build, ..SpanRequest::default() };
        match self.recording.backend().replay(self.recording, request, control).await?.result {
            TaskResult::Replay(verdict) => Ok(verdict),
            _ => bail!("the replay gave no verdict"),
        }
    }
}
