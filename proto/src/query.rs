//! Questions about an execution, and their answers. Both travel as JSON in the messages of the `Queries` service.

pub mod console;
mod frame;
mod memory;
pub mod moment;
pub mod profile;
pub mod race;
mod stitch;
mod symbol_file;
pub mod task_list;
pub mod tasks;
pub mod values;

pub use frame::{Frame, Hex};
#[doc(hidden)]
pub use heddle_stacks as stack_rules;
pub use memory::{
    InvalidCode, InvalidMemory, MemoryBase, MemoryRef, check_code, parse_number, split_file, split_line,
};
pub use stitch::{InvalidProfile, Link, SpanDetails, SpanNode, SpanProfile, Stitcher};
pub use symbol_file::SymbolFile;

use crate::{RecordingId, Verdict, v1};
use bytes::Bytes;
use profile::Profile;
use serde::{Deserialize, Serialize};

/// The largest limit of a search from the end. Each span keeps that many hits in memory.
pub const LAST_HITS_MAX: u64 = 1_000_000;
/// The maximum number of hits in one [`Answer::Hits`].
pub const HITS_PER_ANSWER: usize = 1024;
/// The maximum size of an encoded answer.
pub const ANSWER_BYTES_MAX: usize = 1 << 30;
/// The gRPC header with which a node's answer for a span says that the node caches answers.
pub const HAS_CACHE_HEADER: &str = "heddle-has-cache";
/// The gRPC header that makes such a node fail with `NOT_FOUND` instead of replaying the span.
pub const ONLY_KNOWN_HEADER: &str = "heddle-only-known";
/// The size at which an encoded answer continues in another message.
const REPLY_BYTES: usize = 1 << 20;

/// A question, with the symbol files that apply only to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Query {
    /// The question.
    pub question: Question,
    /// Symbol files in addition to those of the recording. Their blocks must be stored under each queried recording.
    #[serde(default)]
    pub symbol_files: Vec<SymbolFile>,
}

/// The further keys of an encoded [`Query`]. Release 0.6.0 ignores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct QueryOptions {
    /// Whether [`Subject::Traps`] leaves out interrupts, and the calls that QEMU answers itself.
    pub only_exceptions: bool,
    /// Makes [`Question::Locate`] answer with the [`moment::MachineMoment`] at its icount, as JSON in [`Answer::Output`].
    pub moment: Option<moment::MomentRequest>,
    /// Makes a console search answer with these [`console::ConsoleLines`] instead of hits, as JSON in [`Answer::Output`].
    pub lines: Option<console::LineWindow>,
    /// Makes [`Subject::Traps`] answer with a list of [`race::Race`]s for each span, as JSON in [`Answer::Output`].
    pub races: Option<race::RaceSearch>,
    /// Makes a search evaluate expressions, and add [`values::HitValues`] to each hit.
    pub values: Option<values::ValueRequest>,
    /// Makes [`Question::Profile`] follow the guest's tasks.
    pub tasks: Option<tasks::TaskRequest>,
}

impl Query {
    /// Encodes the query and its options as one JSON object.
    pub fn encode(&self, options: &QueryOptions) -> Vec<u8> {
        #[derive(Serialize)]
        struct Encoded<'a> {
            #[serde(flatten)]
            query: &'a Query,
            #[serde(flatten)]
            options: &'a QueryOptions,
        }
        serde_json::to_vec(&Encoded { query: self, options }).expect("a query has only string keys")
    }
}

/// A question about one execution.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// Lists the moments at which something happened.
    Search(Search),
    /// Counts the instructions of every call stack. A target with a range allows only [`Coverage::None`].
    Profile(Coverage),
    /// Names the code at `pc`, and unwinds the stack at `icount`. Either may be absent.
    Locate {
        /// The address to name.
        pc: Option<u64>,
        /// The position at which to unwind the stack.
        icount: Option<u64>,
    },
    /// Runs a user's QEMU plugin.
    Plugin {
        /// The recording without events that stores the plugin.
        stored: RecordingId,
        /// The plugin's options, separated by commas.
        arguments: String,
    },
}

/// The source lines that a profile lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Coverage {
    /// No lines.
    None,
    /// The lines that were executed.
    Executed,
    /// All lines that have code.
    All,
}

/// A search for hits.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Search {
    /// The events that count as hits.
    pub subject: Subject,
    /// The maximum number of hits in each recording.
    pub limit: Option<u64>,
    /// Whether the search runs backwards, and so returns the latest hit first. It then needs a limit.
    pub is_backward: bool,
}

/// The events that a search looks for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// Reads or writes of a range of memory.
    Accesses {
        /// The range.
        memory: MemoryRef,
        /// Whether to look for writes instead of reads.
        is_write: bool,
        /// Whether the range is physical instead of virtual.
        is_physical: bool,
        /// The only value to report. A negative number matches its two's complement in the size of the access.
        value: Option<i128>,
    },
    /// Calls of the function with this name, or executions of a source line such as `uart.c:88`.
    Calls(String),
    /// Interrupts and exceptions.
    Traps,
    /// Occurrences of this text on the console.
    Console(String),
}

/// The kind of event that a search has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs)]
pub enum HitKind {
    Read,
    Write,
    DeviceWrite,
    Call,
    Interrupt,
    Exception,
    Console,
}

/// One result of a search. The fields that do not apply to its kind, or that are unknown, are `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hit {
    /// The number of instructions before the event.
    pub icount: u64,
    /// The kind of event.
    pub kind: HitKind,
    /// The CPU that caused the event.
    pub cpu: Option<u32>,
    /// The instruction that caused the event. For a call, this is the first instruction of the function.
    pub at: Option<Frame>,
    /// The caller of a call, or the handler of a trap.
    pub related: Option<Frame>,
    /// The accessed address.
    pub address: Option<Hex>,
    /// The size of the access.
    pub bytes: Option<u64>,
    /// The value that was read or written, or the cause of a trap.
    pub value: Option<Hex>,
    /// The console line, or the name of the trap.
    pub text: Option<String>,
}

impl Hit {
    /// Creates a hit without details.
    pub fn new(icount: u64, kind: HitKind) -> Hit {
        Hit {
            icount,
            kind,
            cpu: None,
            at: None,
            related: None,
            address: None,
            bytes: None,
            value: None,
            text: None,
        }
    }
}

/// The answer to [`Question::Locate`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Located {
    /// The code at the requested address, if it has a symbol.
    pub at: Option<Frame>,
    /// The stack, innermost frame first. It is empty if the guest has no symbols.
    pub backtrace: Vec<Frame>,
}

/// One part of the answer for one recording.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The next hits of a search.
    Hits(Vec<Hit>),
    /// The profile of the whole recording.
    Profile(Box<Profile>),
    /// The profile of one span. Only a node sends it.
    SpanProfile(Box<SpanProfile>),
    /// The answer to [`Question::Locate`].
    Located(Located),
    /// The next bytes that a plugin has printed, or the JSON that the [`QueryOptions`] ask for.
    Output(Vec<u8>),
    /// The verdict on a span that has been replayed. It precedes the span's other answers.
    Replayed(Box<Verdict>),
    /// A limit of the answer that the user should know about.
    Note(String),
    /// The error that ends the answer.
    Failed {
        /// The number of a gRPC status code. `ABORTED` means that the replay diverged.
        code: i32,
        /// The error message.
        message: String,
    },
    /// The end of a complete answer.
    Finished,
}

impl Answer {
    /// Creates an [`Answer::Output`] that holds `value` as JSON.
    pub fn json(value: &impl Serialize) -> Answer {
        Answer::Output(serde_json::to_vec(value).expect("an answer has only string keys"))
    }

    /// Parses the joined `answer` fields of the replies that [`Answer::to_replies`] returns.
    pub fn decode(json: &[u8]) -> serde_json::Result<Answer> {
        serde_json::from_slice(json)
    }

    /// Encodes the answer as one or more replies.
    pub fn to_replies(&self, recording: RecordingId) -> Vec<v1::QueryReply> {
        let json = Bytes::from(serde_json::to_vec(self).expect("an answer has only string keys"));
        let reply = |from: usize| v1::QueryReply {
            recording: recording.to_vec().into(),
            answer: json.slice(from..json.len().min(from + REPLY_BYTES)),
            continues: from + REPLY_BYTES < json.len(),
        };
        (0..json.len()).step_by(REPLY_BYTES).map(reply).collect()
    }
}
