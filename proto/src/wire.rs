//! The words of the gRPC messages, as types: what is text there is compared with these.
//!
//! ```
//! # use heddle_proto::wire::RecordingState;
//! # let row = heddle_proto::v1::RecordingRow { state: RecordingState::Sealed.into(), ..Default::default() };
//! assert!(row.state == RecordingState::Sealed);
//! assert_eq!("cut".parse(), Ok(RecordingState::Cut));
//! ```

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The key prefixes of notes, which are small values that the coordinator stores. [`crate::archive`] defines the
/// prefixes that only the archive uses.
pub mod notes {
    /// The findings of a batch. The batch's id follows.
    pub const FINDINGS: &str = "findings/";
    /// The findings of a batch that a user has accepted. The batch's id follows.
    pub const ACCEPTED: &str = "accepted/";
    /// The result of a recording's latest replay. The recording's id follows.
    pub const LAST_REPLAY: &str = "judged/";
    /// The result of a recording's latest replay that matched. The recording's id follows.
    pub const LAST_MATCH: &str = "proved/";
    /// The settings and state of the archive.
    pub const ARCHIVE: &str = "archive/";
    /// A row of a finished job or batch in a backup. The row's key follows.
    pub const ENDED: &str = "ended/";
    /// The prefixes of the notes that archives and backups store together with the recordings.
    pub const BACKED_UP: [&str; 4] = [FINDINGS, ACCEPTED, LAST_REPLAY, LAST_MATCH];

    /// Returns the key of a batch's findings.
    pub fn findings(batch: &str) -> String {
        format!("{FINDINGS}{batch}")
    }

    /// Returns the key of a batch's accepted findings.
    pub fn accepted(batch: &str) -> String {
        format!("{ACCEPTED}{batch}")
    }
}

/// Text that is none of the words expected there: another version's, maybe.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is no {what} that this version knows")]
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
            /// The word.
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
    /// How far a recording is.
    RecordingState ("state of a recording") {
        /// It is written.
        Recording = "recording",
        /// It has its end.
        Sealed = "sealed",
        /// Its recorder was lost: it ends with what was durable.
        Cut = "cut",
        /// It goes as soon as no block is owned by it any more.
        Deleted = "deleted",
    }
    /// What a job is for.
    JobKind ("kind of job") {
        /// To judge a recording.
        Replay = "replay",
        /// To find its first divergence.
        Hunt = "hunt",
        /// To make snapshots of it.
        Index = "index",
        /// To run its guest again, and record that.
        Record = "record",
        /// To put it into the archive, to bring it back, or to read it there.
        Archive = "archive",
    }
    /// How far a job is.
    JobState ("state of a job") {
        /// Some of its tasks are to be done.
        Running = "running",
        /// It has an outcome.
        Done = "done",
        /// It can't have one.
        Failed = "failed",
    }
    /// How far a batch is.
    BatchState ("state of a batch") {
        /// Some of its jobs are to be done.
        Running = "running",
        /// All have ended.
        Done = "done",
        /// Those that had not begun never will.
        Cancelled = "cancelled",
    }
    /// What a job came to.
    JobOutcome ("outcome") {
        /// Nothing differs.
        Match = "match",
        /// Something does.
        Diverged = "diverged",
        /// A guest ran well.
        Passed = "passed",
        /// A guest failed.
        Failed = "failed",
        /// Nobody can tell.
        Error = "error",
    }
    /// What a job is doing; its tasks keep the phase that they belong to.
    Phase ("phase") {
        /// It works on all spans at once.
        Spans = "spans",
        /// It makes snapshots.
        Index = "index",
        /// It looks for the first difference in the first bad span.
        Narrowing = "narrowing",
        /// It compares after every instruction, since no span went wrong.
        Tracing = "tracing",
        /// It replays the bad span elsewhere.
        Repeat = "repeat",
        /// A guest runs.
        Recording = "recording",
        /// Bytes are on their way to or from the archive.
        Archiving = "archiving",
        /// It has ended.
        Done = "done",
    }
    /// What a node does with a span.
    TaskKind ("kind of task") {
        /// It replays it.
        Replay = "replay",
        /// It compares two builds over it.
        Lockstep = "lockstep",
        /// It makes snapshots in it.
        Index = "index",
        /// It runs the guest again.
        Record = "record",
        /// It moves the recording to or from the archive, or reads it there.
        Archive = "archive",
    }
    /// How far a task is.
    TaskState ("state of a task") {
        /// Nobody works on it.
        Waiting = "waiting",
        /// A node does.
        Leased = "leased",
        /// It has a result.
        Done = "done",
        /// Another attempt had another result.
        Disputed = "disputed",
        /// Its job ended without it.
        Dropped = "dropped",
    }
    /// What a replica is in a shard's Raft group.
    ReplicaRole ("role of a replica") {
        /// It takes writes.
        Leader = "leader",
        /// It votes.
        Follower = "follower",
        /// It catches up, and does not vote yet.
        Learner = "learner",
        /// It asks for votes.
        Candidate = "candidate",
        /// It does not answer.
        Unreachable = "unreachable",
    }
    /// What a replica is to be.
    Wish ("wish for a replica") {
        /// A member.
        Member = "member",
        /// A member that leads nothing.
        Drained = "drained",
        /// Gone for good.
        Removed = "removed",
    }
}
