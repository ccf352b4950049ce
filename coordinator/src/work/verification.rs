//! Creates the jobs that verify recordings, and derives a recording's verification from a job that has ended.

use crate::work::confirm;
use crate::work::job::{Job, JobKind, Target};
use crate::work::plan;
use crate::work::spec::{JobSpec, Submission};
use heddle_proto::report::Conclusion;
use heddle_proto::run::Recorded;
use heddle_proto::v1;
use heddle_proto::verification::{self, FOLLOWER, VerificationNote, VerificationState};
use heddle_proto::wire::{JobOutcome, RecordingState};

impl Job {
    /// Creates the job that verifies `target.recording`. `instructions` is `None` if the recording is still open.
    pub fn verification(
        mut target: Target,
        instructions: Option<u64>,
        user: &str,
        priority: i32,
        created_unix_ms: u64,
    ) -> Job {
        if instructions.is_none() {
            target.build = FOLLOWER.into();
        }
        let spec = JobSpec::Replay { spans: Some(1) };
        let tasks = plan::whole(&spec, instructions.unwrap_or(0));
        let submission = Submission {
            spec,
            batch: String::new(),
            user: user.into(),
            priority,
            waived: Default::default(),
            min_compared: Default::default(),
        };
        Job::new(verification::job_id(target.recording), &submission, target, tasks, created_unix_ms)
    }

    /// Creates the job that verifies the recording of this job's run.
    pub fn verification_of_run(&self, run: &Recorded, created_unix_ms: u64) -> Job {
        let build = self.build.clone();
        let against = self.build.clone();
        let target = Target { recording: run.recording, build, against, files: self.files };
        Job::verification(target, Some(run.instructions), &self.user, self.priority, created_unix_ms)
    }

    /// Returns whether the job follows a recording that was open when the job was submitted. Such a job runs for as long
    /// as the guest does.
    pub fn is_following(&self) -> bool {
        self.build == FOLLOWER
    }

    /// Remembers the end of a truncated recording, which its recorder may still resume.
    pub fn planned_for(self, row: &v1::RecordingRow) -> Job {
        Job { cut_at: cut_at(row), ..self }
    }

    /// Returns whether the recording has been resumed since the job was planned, so that a match would prove nothing.
    pub fn is_outdated(&self, row: &v1::RecordingRow) -> bool {
        self.cut_at.is_some() && self.cut_at != cut_at(row)
    }

    /// Returns the QEMU build that a task has run in place of the recording's own, if any.
    pub fn substitute(&self) -> Option<&str> {
        self.tasks.iter().find_map(|task| task.verdict()?.substitute())
    }

    /// Returns what this job, which has ended, shows about the recording's own emulator.
    pub fn verification_note(&self) -> Option<VerificationNote> {
        if self.substitute().is_some() {
            return None;
        }
        let is_own_replay = self.kind == JobKind::Replay && self.is_unchanged();
        let (state, reason) = match &self.judgement {
            _ if is_own_replay && self.outcome == JobOutcome::Match => (VerificationState::Yes, None),
            Some(judgement) if judgement.conclusion == Conclusion::Unreplayable => {
                (VerificationState::Unreplayable, judgement.reason.clone())
            }
            Some(judgement) if is_own_replay && judgement.conclusion == Conclusion::Diverged => {
                let divergence = self.tasks.iter().find_map(|task| task.verdict()?.divergence());
                (VerificationState::Unreplayable, divergence.map(confirm::unreplayable_reason))
            }
            _ => return None,
        };
        Some(VerificationNote { recording: self.recording, state, reason, at_unix_ms: self.ended_unix_ms })
    }
}

fn cut_at(row: &v1::RecordingRow) -> Option<u64> {
    (row.state == RecordingState::Cut).then_some(row.committed_events)
}
