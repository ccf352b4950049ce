//! Verification, which shows whether the emulator that made a recording can replay all of it.

use crate::RecordingId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The name of a pseudo build that a node offers if it can follow a recording that is still open.
///
/// A job that follows a recording has this name as its `build`, and the recording's emulator as `against`.
/// Coordinators of every release lease a task only to a node that offers both, so an older node never gets the task and
/// cannot mistake the committed part of the log for the whole recording.
pub const FOLLOWER: &str = "follower";

const JOB_PREFIX: &str = "verify-";

/// Returns the id of the job that verifies a recording. There is one such id, so submitting the job twice is harmless.
pub fn job_id(recording: RecordingId) -> String {
    format!("{JOB_PREFIX}{recording}")
}

/// Returns the recording that the job with this id verifies, or `None` if the job is not a verification.
pub fn recording_of(job_id: &str) -> Option<RecordingId> {
    job_id.strip_prefix(JOB_PREFIX)?.parse().ok()
}

/// Whether a recording is known to replay on its own emulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VerificationState {
    /// A replay of the whole recording on its own emulator matched.
    Yes,
    /// No such replay has reached a verdict.
    No,
    /// The recording's own emulator reproducibly failed to replay it.
    Unreplayable,
}

impl fmt::Display for VerificationState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            VerificationState::Yes => "yes",
            VerificationState::No => "no",
            VerificationState::Unreplayable => "unreplayable",
        })
    }
}

/// The latest verdict of a recording's own emulator. The coordinator stores it under
/// [`notes::VERIFIED`](crate::wire::notes::VERIFIED).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationNote {
    /// The recording.
    pub recording: RecordingId,
    /// The verdict.
    pub state: VerificationState,
    /// The reason why the recording is unreplayable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The time of the verdict, in milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
}
