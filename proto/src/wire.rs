//! Typed enums for the string fields of the gRPC messages. Each enum converts to and from its string, and can
//! be compared with a `String`.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The key prefixes of notes, which are small values that the coordinator stores. [`crate::archive`] defines the
/// prefixes that only the archive uses.
pub mod notes {
    /// The key prefix for the findings of a batch. The rest of the key is the batch's id.
    pub const FINDINGS: &str = "findings/";
    /// The key prefix for the findings that a user has accepted. The rest of the key is the batch's id.
    pub const ACCEPTED: &str = "accepted/";
    /// The key prefix for the result of a recording's latest replay. The rest of the key is the recording's
    /// id.
    pub const LAST_REPLAY: &str = "judged/";
    /// The key prefix for the result of a recording's latest matching replay. The rest of the key is the
    /// recording's id.
    pub const LAST_MATCH: &str = "proved/";
    /// The key prefix for the latest verdict of a recording's own emulator. The rest of the key is the recording's id.
    pub const VERIFIED: &str = "verified/";
    /// The key prefix that marks a recording whose snapshots do not replay. The rest of the key is the recording's id.
    pub const SERIAL: &str = "serial/";
    /// The key prefix for the settings and state of the archive.
    pub const ARCHIVE: &str = "archive/";
    /// The key prefix under which a backup stores the row of a finished job or batch. The rest of the key is
    /// the row's key.
    pub const ENDED: &str = "ended/";
    /// The prefixes of the notes that judge a recording's log, and so no longer hold if the log grows.
    pub const VERDICTS: [&str; 3] = [VERIFIED, LAST_MATCH, LAST_REPLAY];
    /// The prefixes of the notes that archives and backups store together with the recordings.
    pub const BACKED_UP: [&str; 5] = [FINDINGS, ACCEPTED, LAST_REPLAY, LAST_MATCH, VERIFIED];

    /// Returns the key of a batch's findings.
    pub fn findings(batch: &str) -> String {
        format!("{FINDINGS}{batch}")
    }

    /// Returns the key of a batch's accepted findings.
    pub fn accepted(batch: &str) -> String {
        format!("{ACCEPTED}{batch}")
    }
}

/// The error for a string that matches no variant of an enum, perhaps because a newer release sent it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown {what} {text:?}; it may come from a newer version of Heddle")]
pub struct UnknownWord {
    what: &'static str,
    text: String,
}

macro_rules! words {
    ($($(#[$about:meta])* $name:ident ($what:literal) { $($(#[$of:meta])* $word:ident = $text:literal),+ $(,)? })+) => {$(
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum $name {
            $($(#[$of])* $word,)+
        }

        impl $name {
            /// Returns the string that represents this value in gRPC messages.
            pub fn as_str(self) -> &'static str {
                match self {
                    $($name::$word => $text,)+
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl From<$name> for String {
            fn from(word: $name) -> String {
                word.as_str().into()
            }
        }

        impl PartialEq<$name> for String {
            fn eq(&self, word: &$name) -> bool {
                self == word.as_str()
            }
        }

        impl FromStr for $name {
            type Err = UnknownWord;
            fn from_str(text: &str) -> Result<$name, UnknownWord> {
                match text {
                    $($text => Ok($name::$word),)+
                    _ => Err(UnknownWord { what: $what, text: text.into() }),
                }
            }
        }
    )+};
}

words! {
    /// The lifecycle state of a recording.
    RecordingState ("recording state") {
        /// A recorder is still appending events.
        Recording = "recording",
        /// The recording is complete.
        Sealed = "sealed",
        /// The recorder stopped responding, so the recording was truncated to its committed events.
        Cut = "cut",
        /// The recording was deleted. Its row is removed once it owns no more blocks.
        Deleted = "deleted",
    }
    /// The operation that a job performs on a recording.
    JobKind ("job kind") {
        /// Replays the recording and checks the replay against the log.
        Replay = "replay",
        /// Finds the first instruction at which a replay diverges.
        Hunt = "hunt",
        /// Adds snapshots to the recording.
        Index = "index",
        /// Runs the recording's guest again and records that run.
        Record = "record",
        /// Copies the recording to or from the archive, or verifies the archived copy.
        Archive = "archive",
    }
    /// The lifecycle state of a job.
    JobState ("job state") {
        /// The job has unfinished tasks.
        Running = "running",
        /// The job ran to completion and has an outcome.
        Done = "done",
        /// The job was cancelled, or an error prevented it from completing.
        Failed = "failed",
    }
    /// The lifecycle state of a batch.
    BatchState ("batch state") {
        /// The batch has unfinished jobs, or is still searching for the first differing instruction of its
        /// divergences.
        Running = "running",
        /// All jobs of the batch have ended.
        Done = "done",
        /// A user or the batch's failure limit stopped the batch before all jobs had ended.
        Cancelled = "cancelled",
    }
    /// The outcome of a job that has ended.
    JobOutcome ("job outcome") {
        /// The replay matched the recording, or an index or archive job succeeded.
        Match = "match",
        /// The replay diverged from the recording.
        Diverged = "diverged",
        /// The guest's run passed.
        Passed = "passed",
        /// The guest's run failed.
        Failed = "failed",
        /// The job was cancelled or hit an error, so it has no verdict.
        Error = "error",
    }
    /// The phase of a job. Each task also records the phase that it belongs to.
    Phase ("job phase") {
        /// Nodes replay all spans (ranges between snapshots) in parallel.
        Spans = "spans",
        /// A node creates snapshots.
        Index = "index",
        /// A node searches the first diverging span for the first instruction that differs.
        Narrowing = "narrowing",
        /// No span diverged, so nodes compare the two emulator versions after every instruction.
        Tracing = "tracing",
        /// The diverging span is replayed again, on another node if possible.
        Repeat = "repeat",
        /// A node runs and records a guest.
        Recording = "recording",
        /// A node transfers the recording to or from the archive.
        Archiving = "archiving",
        /// The job has ended.
        Done = "done",
    }
    /// The operation that a node performs for a task.
    TaskKind ("task kind") {
        /// Replays a span, which is a range of a recording between snapshots.
        Replay = "replay",
        /// Runs two emulator versions in lockstep over a range of a recording, and compares their states.
        Lockstep = "lockstep",
        /// Creates snapshots within a range of a recording.
        Index = "index",
        /// Saves one temporary snapshot, which the recording does not list.
        Snapshot = "snapshot",
        /// Runs the recording's guest again and records that run.
        Record = "record",
        /// Copies the recording to or from the archive, or verifies the archived copy.
        Archive = "archive",
    }
    /// The scheduling state of a task.
    TaskState ("task state") {
        /// The task is waiting to be leased.
        Waiting = "waiting",
        /// A node is running the task.
        Leased = "leased",
        /// The task has a result.
        Done = "done",
        /// Two attempts at the task returned different results.
        Disputed = "disputed",
        /// The task was abandoned, because its job no longer needs the result.
        Dropped = "dropped",
    }
    /// The role of a replica in a shard's Raft group.
    ReplicaRole ("replica role") {
        /// The replica accepts writes and replicates them.
        Leader = "leader",
        /// The replica follows the leader and votes in elections.
        Follower = "follower",
        /// The replica is catching up and does not vote yet.
        Learner = "learner",
        /// The replica is requesting votes to become the leader.
        Candidate = "candidate",
        /// The replica does not answer requests.
        Unreachable = "unreachable",
    }
    /// The membership state that an administrator has requested for a replica.
    DesiredState ("desired replica state") {
        /// The replica is a full member of the store.
        Member = "member",
        /// The replica remains a member, but leads no shard.
        Drained = "drained",
        /// The replica is permanently removed from the store.
        Removed = "removed",
    }
}

/// The deprecated former name of [`DesiredState`]. It is a re-export so that `use Wish::*` keeps working.
pub use DesiredState as Wish;
