//! The interface through which questions replay a recording and read its data.

use crate::paused::PausedMachine;
use crate::probe::Probe;
use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;
use heddle_observe::counts::SpanCounts;
use heddle_observe::job::Job;
use heddle_observe::summary::Summary;
use heddle_proto::manifest::Image;
use heddle_proto::query::console::ConsolePiece;
use heddle_proto::{Event, RecordingId, Verdict, v1};
use heddle_symbols::Kallsyms;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

/// A function that reads a paused machine. It may block.
pub type Visitor = Arc<dyn Fn(&mut dyn PausedMachine) -> Result<()> + Send + Sync>;

/// Replays one recording for one task, on the emulator that made it or on a faithful substitute.
///
/// A replay that fails because of its snapshot returns a [`BrokenSnapshot`](crate::error::BrokenSnapshot).
#[async_trait]
pub trait Replayer: Send + Sync {
    /// Replays a span, and collects the hits or the profile that `job` describes. If there is a probe, it gets the hits,
    /// and is returned.
    async fn observe(
        &self,
        bounds: v1::SpanBounds,
        job: Arc<Job>,
        probe: Option<Probe>,
    ) -> Result<(Observed, Option<Probe>)>;

    /// Replays up to `icount`, and calls `visit` there. Calls it again if it has to repeat the replay.
    async fn pause(&self, icount: u64, visit: Visitor) -> Result<()>;

    /// Replays the whole recording, and collects its console output.
    async fn console(&self) -> Result<Printed>;

    /// Offers the output of a replay that has matched to the console index.
    async fn index_console(&self, piece: &ConsolePiece);

    /// Replays a span with the QEMU plugin that the recording `stored` holds. Returns the verdict and the plugin's output.
    async fn run_plugin(
        &self,
        bounds: v1::SpanBounds,
        stored: RecordingId,
        arguments: String,
    ) -> Result<(Verdict, File)>;

    /// Returns the first icount at which the guest's clock has reached `time`, or `None` if it never does.
    async fn icount_at_time(&self, time: Duration) -> Result<Option<u64>>;

    /// Searches the guest's memory for the symbols of a running Linux. The memory is that of the last snapshot, or that
    /// of a later state if a replay of at most `instructions_max` instructions is needed to get one.
    async fn kernel_symbols(&self, instructions_max: u64) -> Result<Option<Kallsyms>, ReadError>;

    /// Reads one of the recording's files.
    async fn file(&self, image: &Image) -> Result<Bytes, ReadError>;

    /// Reads the first block of one of the recording's files.
    async fn file_start(&self, image: &Image) -> Result<Bytes>;

    /// Returns the recording's row with the snapshots that a running index job has added since the task started.
    async fn current_row(&self) -> Result<v1::RecordingRow>;

    /// Opens the recording's log.
    async fn log(&self) -> Result<Box<dyn EventLog>>;

    /// Describes the settings of this process on which any result may depend.
    fn settings(&self) -> String;

    /// Returns a name for the QEMU that replays the recording, if one does.
    async fn emulator_name(&self) -> Option<String>;

    /// Returns whether an error means that the emulator lacks a feature, such as plugins.
    fn is_unsupported(&self, error: &anyhow::Error) -> bool;

    /// Returns whether the task has been cancelled.
    fn is_cancelled(&self) -> bool;
}

/// Reads a log from its start.
#[async_trait]
pub trait EventLog: Send {
    /// Returns the index of the next event and a batch that starts with it, or `None` at the end. Events that mean the
    /// same are equal, however they are stored.
    async fn next(&mut self) -> Result<Option<(u64, Vec<Event>)>>;
}

/// The reason why a source of symbols cannot be read.
#[derive(Debug)]
pub enum ReadError {
    /// Another attempt may succeed, so no answer may be based on this one.
    Transient(anyhow::Error),
    /// The error would occur again, so an answer can do without the source.
    Lasting(anyhow::Error),
}

impl From<ReadError> for anyhow::Error {
    fn from((ReadError::Transient(error) | ReadError::Lasting(error)): ReadError) -> anyhow::Error {
        error
    }
}

/// The console output of a replay.
pub struct Printed {
    /// The verdict of the replay.
    pub verdict: Verdict,
    /// The bytes.
    pub text: Vec<u8>,
    /// Whether the guest has printed more than the replay has kept.
    pub is_truncated: bool,
    /// The icount of each byte, or the reason why they are unknown.
    pub icounts: Result<Vec<u64>>,
}

/// The result of an observation.
pub struct Observed {
    /// The verdict of the replay. The other fields are empty unless it is a match.
    pub verdict: Verdict,
    /// A file without a name that holds the [`RawHit`](heddle_observe::hits::RawHit)s in order.
    pub hits: Option<File>,
    /// The results of following the calls. They include a profile if the job asked for one.
    pub counts: SpanCounts,
    /// The summary of the span, if the job asked for one.
    pub summary: Option<Summary>,
}

impl Observed {
    /// Returns the result of a replay that has diverged.
    pub fn diverged(verdict: Verdict) -> Observed {
        Observed { verdict, hits: None, counts: SpanCounts::default(), summary: None }
    }
}
