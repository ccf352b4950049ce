//! Questions about an execution and their answers, as the `heddle` program handles them. Each has its own variant.
//!
//! These types may change in any release. They travel in the released forms of [`crate::query`], to which only the
//! submodule `wire` converts them.

pub mod run_diff;
pub mod sources;
mod wire;

pub use wire::{AnswerError, search_console};

use crate::query::console::{ConsoleLines, LineWindow};
use crate::query::moment::{MachineMoment, MomentRequest};
use crate::query::profile::Profile;
use crate::query::race::{Race, RaceSearch};
use crate::query::task_list::TaskList;
use crate::query::tasks::{SpanTasks, TaskRequest};
use crate::query::values::{HitValues, NamedValue, ValueRequest};
use crate::query::{Coverage, Hit, Located, MemoryRef, SpanDetails, SpanProfile, SymbolFile, split_line};
use crate::{RecordingId, Verdict};
use run_diff::RunDiff;
use serde::{Deserialize, Serialize};
use sources::SourceFile;

/// A question, with the symbol files that apply only to it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Query {
    /// The question.
    pub question: Question,
    /// Symbol files in addition to those of the recording. Their blocks must be stored under each queried recording.
    pub symbol_files: Vec<SymbolFile>,
}

impl From<Question> for Query {
    fn from(question: Question) -> Query {
        Query { question, symbol_files: vec![] }
    }
}

/// A question about one execution.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Question {
    /// Lists the moments at which something happened.
    Search(Search),
    /// Reads some lines of the console.
    ConsoleLines(LineWindow),
    /// Counts the instructions of every call stack.
    Profile {
        /// The source lines to list. A target with a range allows only [`Coverage::None`].
        coverage: Coverage,
        /// The tasks that get their own stacks, or `None` to ignore tasks.
        tasks: Option<TaskFilter>,
    },
    /// Lists the switches between tasks.
    TaskSwitches(TaskFilter),
    /// Names some code, and unwinds a stack.
    Locate {
        /// The address to name.
        pc: Option<u64>,
        /// The position at which to unwind the stack.
        icount: Option<u64>,
    },
    /// Reads the state of a CPU.
    Moment {
        /// The position.
        icount: u64,
        /// The parts of the state.
        request: MomentRequest,
    },
    /// Evaluates the local variables and some expressions.
    Values {
        /// The position.
        at: Position,
        /// The number of the frame. All inner frames must have been inlined into it.
        frame: usize,
        /// The expressions, separated by commas.
        print: String,
    },
    /// Finds the next or the previous source line.
    Step(LineStep),
    /// Lists the tasks that exist at an icount.
    Tasks(u64),
    /// Reads the attached source file that has this path in the debug information.
    Source(String),
    /// Compares the console and the code of a bad run with those of these good runs.
    Diff([RecordingId; 2]),
    /// Ranks the races and interrupted places that only a bad run has.
    Interleavings {
        /// The good runs.
        good: [RecordingId; 2],
        /// The value of [`RunDiff::failure_icount`].
        failure_icount: u64,
    },
    /// Runs a user's QEMU plugin.
    Plugin {
        /// The recording without events that stores the plugin.
        stored: RecordingId,
        /// The plugin's options, separated by commas.
        arguments: String,
    },
}

impl Question {
    /// Returns the search, if the question is one.
    pub fn search(&self) -> Option<&Search> {
        if let Question::Search(search) = self { Some(search) } else { None }
    }

    /// Returns whether the console's output is all that the answer needs.
    pub fn reads_console(&self) -> bool {
        matches!(
            self,
            Question::ConsoleLines(_) | Question::Search(Search { subject: Subject::Console(_), .. })
        )
    }

    /// Returns whether the question is answered span by span. Otherwise, one node chooses what to replay.
    pub fn has_spans(&self) -> bool {
        !self.reads_console()
            && (self.has_profile() || matches!(self, Question::Search(_) | Question::Plugin { .. }))
    }

    /// Returns the recordings with which the question compares its own.
    pub fn good_runs(&self) -> &[RecordingId] {
        match self {
            Question::Diff(good) | Question::Interleavings { good, .. } => good,
            _ => &[],
        }
    }

    /// Returns whether each span answers with a profile, which is empty for [`Question::TaskSwitches`].
    pub fn has_profile(&self) -> bool {
        matches!(self, Question::Profile { .. } | Question::TaskSwitches(_))
    }

    /// Returns how the question follows the guest's tasks, if it does.
    pub fn task_request(&self) -> Option<TaskRequest> {
        let (filter, only_switches) = match self {
            Question::Profile { tasks, .. } => (tasks.as_ref()?, false),
            Question::TaskSwitches(filter) => (filter, true),
            _ => return None,
        };
        Some(TaskRequest { process: filter.process.clone(), only_switches })
    }
}

/// The point before an instruction of a CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The number of instructions executed.
    pub icount: u64,
    /// The CPU. The default is the running one.
    pub cpu: Option<u32>,
}

/// A step by one source line. It follows one thread, and continues in the caller if a function ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineStep {
    /// The start.
    pub from: Position,
    /// The number of the backtrace's frame in which to step.
    pub frame: usize,
    /// The kind of step.
    pub direction: Direction,
}

/// The kind of a [`LineStep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// To the start of the current line or, from there, of the previous one.
    Back,
    /// To the start of the next line.
    Next,
    /// Like `Next`, but also to the start of a called function that has source lines.
    Into,
}

/// The end of a [`LineStep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepEnd {
    /// The position.
    #[serde(flatten)]
    pub position: Position,
    /// The number of the frame that has reached another line. It is not 0 if that line starts with inlined code.
    pub frame: usize,
}

/// The answer to [`Question::Values`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variables {
    /// The parameters and local variables of the frame.
    pub locals: Vec<NamedValue>,
    /// The values of the expressions.
    pub printed: Vec<NamedValue>,
    /// The reason why `printed` is empty, such as a mistyped name.
    pub error: Option<String>,
}

/// A selection of the guest's tasks. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskFilter {
    /// The name or the process id of the tasks.
    pub process: Option<String>,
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
    /// The expressions to evaluate at each hit. The subject replaces [`ValueRequest::syscalls`], which must not be set.
    pub values: Option<ValueRequest>,
}

impl Search {
    /// Returns the search for all hits, without values.
    pub fn all(subject: Subject) -> Search {
        Search { subject, limit: None, is_backward: false, values: None }
    }

    /// Returns the search for the first hit, without values.
    pub fn first(subject: Subject) -> Search {
        Search { limit: Some(1), ..Search::all(subject) }
    }

    /// Returns whether the hits are useless without values. The default values are only a convenience.
    pub fn needs_values(&self) -> bool {
        matches!(self.subject, Subject::Syscalls(_))
            || self.values.as_ref().is_some_and(|request| *request != ValueRequest::default())
    }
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
    /// Calls of the function with this name.
    Calls(String),
    /// Executions of a source line.
    Line {
        /// The end of the file's path.
        file: String,
        /// The number of the line.
        line: u32,
    },
    /// Linux's system calls with these names, which are separated by commas, or all if there is no name. The search
    /// must have [`Search::values`].
    Syscalls(String),
    /// Interrupts and exceptions.
    Traps,
    /// Exceptions, without the calls that QEMU answers itself.
    Exceptions,
    /// Races, which are listed in [`Answer::Races`] instead of hits.
    Races(RaceSearch),
    /// Occurrences of this text on the console.
    Console(String),
}

impl Subject {
    /// Returns the executions of a source line such as `uart.c:88`, or else the calls of a function.
    pub fn code(name: &str) -> Subject {
        match split_line(name) {
            Some((file, line)) => Subject::Line { file: file.into(), line },
            None => Subject::Calls(name.into()),
        }
    }

    /// Returns whether a hit means that a CPU reaches a chosen instruction, which need not start a function.
    pub fn is_instruction(&self) -> bool {
        match self {
            Subject::Line { .. } => true,
            Subject::Accesses { .. }
            | Subject::Calls(_)
            | Subject::Syscalls(_)
            | Subject::Traps
            | Subject::Exceptions
            | Subject::Races(_)
            | Subject::Console(_) => false,
        }
    }
}

/// A hit with its values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Match {
    /// The event.
    pub hit: Hit,
    /// The values, if the search has asked for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub values: Option<HitValues>,
}

impl From<Hit> for Match {
    fn from(hit: Hit) -> Match {
        Match { hit, values: None }
    }
}

/// One part of the answer for one recording.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Answer {
    /// The next hits of a search.
    Hits(Vec<Match>),
    /// The races of one span, or of the whole recording once a client has joined them. It also answers
    /// [`Question::Interleavings`].
    Races(Vec<Race>),
    /// The answer to [`Question::ConsoleLines`].
    ConsoleLines(ConsoleLines),
    /// The profile of the whole recording.
    Profile(Box<Profile>),
    /// The profile of one span, which the coordinator joins with the others.
    SpanProfile(Box<SpanProfile>),
    /// The tasks and the outer callers of the profile that follows.
    SpanDetails(SpanDetails),
    /// The answer to [`Question::TaskSwitches`] for one span.
    TaskSwitches(SpanTasks),
    /// The answer to [`Question::Locate`].
    Located(Located),
    /// The answer to [`Question::Moment`].
    Moment(Box<MachineMoment>),
    /// The answer to [`Question::Values`].
    Values(Variables),
    /// The answer to [`Question::Step`], which is `None` if the thread reaches no such line.
    Stepped(Option<StepEnd>),
    /// The answer to [`Question::Tasks`].
    Tasks(TaskList),
    /// The answer to [`Question::Source`], which is `None` if the file is not attached.
    Source(Option<SourceFile>),
    /// The answer to [`Question::Diff`].
    Diff(Box<RunDiff>),
    /// The next bytes that a plugin has printed.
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
