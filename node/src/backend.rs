//! A common interface to the two emulators, the built-in machine and QEMU.
//!
//! Each operation works on a whole span of a recording. The emulators share few smaller operations, because
//! the built-in machine runs in this process and QEMU runs as a child process.

mod builtin;
mod context;
mod inspection;
mod other_release;
mod own_output;
mod qemu;
mod rerun;
mod substitute;

pub use context::{Emulators, TaskContext};
pub(crate) use inspection::send_console;
pub use rerun::{Rerun, shows_serial_file};

use crate::control::console::{Console, Watermarks};
use crate::control::gdb_server::{DebugOptions, GdbServer};
use crate::control::{Control, Replayed};
use crate::delivery::Recorded;
use crate::delivery::snapshots::NewSnapshot;
use crate::error::BackendError;
use anyhow::{Context, Result};
use heddle_inspect::probe::Probe;
use heddle_inspect::replayer::{Observed, Visitor};
use heddle_observe::job::Job;
use heddle_proto::verdict::{Finding, Overrides};
use heddle_proto::{EmulatorSpec, Manifest, RecordingId, v1};
use heddle_symbols::Kallsyms;
use std::sync::Arc;
use std::time::Duration;

/// The operations that every emulator supports.
///
/// A method that takes a [`Control`] waits for one of the node's execution slots before it starts the
/// emulator. The method stops early if the task is cancelled.
#[tonic::async_trait]
pub trait Backend: Sync {
    /// Runs the guest of `template` again from power-on, and stores that run as a new recording.
    async fn record(
        &self,
        template: &Recording,
        rerun: &Rerun<'_>,
        console: Console,
        watermarks: Watermarks,
    ) -> Result<Recorded, BackendError>;

    /// Replays a span. A divergence is a result, not an error.
    async fn replay(
        &self,
        recording: &Recording,
        span: SpanRequest,
        control: Control,
    ) -> Result<Replayed, BackendError>;

    /// Replays a span and adds up to `count` evenly spaced snapshots to the recording. Returns their icounts.
    async fn index(
        &self,
        recording: &Recording,
        span: SpanRequest,
        count: u32,
        control: Control,
    ) -> Result<Vec<u64>, BackendError>;

    /// Replays a span on the recording's own emulator, and saves the first snapshot that it can from `icount` on. Returns
    /// `None` if there is none before the end of the span. The snapshot is valid only as the start of the rest of this span.
    async fn snapshot(
        &self,
        recording: &Recording,
        bounds: v1::SpanBounds,
        icount: u64,
        control: Control,
    ) -> Result<Option<NewSnapshot>, BackendError>;

    /// Replays a span twice, once as it was recorded and once with the changes that `span` specifies, and
    /// finds the first difference between the two replays.
    ///
    /// `every_instruction` is set if the changed replay has matched the log. The built-in machine then compares after
    /// each instruction.
    async fn compare(
        &self,
        recording: &Recording,
        span: SpanRequest,
        every_instruction: bool,
        control: Control,
    ) -> Result<Comparison, BackendError>;

    /// Replays up to `icount`, pauses there, and starts a gdb server.
    async fn debug(
        &self,
        recording: &Recording,
        icount: u64,
        options: DebugOptions,
    ) -> Result<GdbServer, BackendError>;

    /// Replays a span on the recorded build, and collects the hits or the profile that `job` describes. If there is a
    /// probe, it gets the hits, and is returned.
    async fn observe(
        &self,
        recording: &Recording,
        bounds: v1::SpanBounds,
        job: Arc<Job>,
        probe: Option<Probe>,
        control: Control,
    ) -> Result<(Observed, Option<Probe>), BackendError>;

    /// Replays up to `icount`, and calls `visit` there on a blocking thread.
    async fn pause(
        &self,
        recording: &Recording,
        icount: u64,
        visit: Visitor,
        control: Control,
    ) -> Result<(), BackendError>;

    /// Searches the guest's memory for the symbols of a running Linux. The memory is that of the last snapshot, or that
    /// of a later state if a replay of at most `instructions_max` instructions is needed to get one.
    async fn kernel_symbols(
        &self,
        recording: &Recording,
        instructions_max: u64,
        control: Control,
    ) -> Result<Option<Kallsyms>, BackendError>;

    /// Returns the first icount at which the guest's clock has reached `time`, or `None` if it never does.
    async fn icount_at_time(
        &self,
        recording: &Recording,
        time: Duration,
    ) -> Result<Option<u64>, BackendError>;

    /// Returns the icount at which each byte of the console was printed.
    ///
    /// `replayed` must be a replay of the whole recording with [`Control::collect_console_icounts`] set.
    async fn console_icounts(
        &self,
        recording: &Recording,
        replayed: &Replayed,
    ) -> Result<Vec<u64>, BackendError>;
}

/// Returns the backend for the emulator that made a recording.
pub fn backend_for(manifest: &Manifest) -> &'static dyn Backend {
    match manifest.emulator {
        EmulatorSpec::Builtin { .. } => &builtin::BuiltinBackend,
        EmulatorSpec::Qemu(_) => &qemu::QemuBackend,
    }
}

/// A stored recording, together with the clients and emulators that are needed to work on it.
#[derive(Clone)]
pub struct Recording {
    /// The clients and emulators.
    pub context: TaskContext,
    /// The recording's catalog row at the time it was looked up.
    pub row: v1::RecordingRow,
    /// The decoded manifest of the row.
    pub manifest: Manifest,
}

impl Recording {
    /// Looks up a recording in the store.
    pub async fn open(context: &TaskContext, id: RecordingId) -> Result<Recording> {
        let row = context.store.get(id).await.context("cannot look up the recording")?;
        let manifest = Manifest::decode(&row.manifest)?;
        let mut context = context.clone();
        context.blocks = context.blocks.for_row(id, &row);
        Ok(Recording { context, row, manifest })
    }

    /// Returns the backend that can run this recording.
    pub fn backend(&self) -> &'static dyn Backend {
        backend_for(&self.manifest)
    }

    /// Returns the first icount of the recording. It is 0 unless `--keep-last` discarded the start.
    pub fn first_icount(&self) -> u64 {
        self.manifest.first_icount(&self.row.snapshots)
    }

    /// Replays the whole recording with `build`, or with the recorded build if that is `None`.
    pub async fn replay(&self, build: Option<String>, control: Control) -> Result<Replayed, BackendError> {
        self.backend().replay(self, SpanRequest { build, ..SpanRequest::default() }, control).await
    }
}

/// A span to run, with any changes to the emulator build or the inputs. The default is the whole recording,
/// unchanged.
#[derive(Clone, Debug, Default)]
pub struct SpanRequest {
    /// The start and end of the span.
    pub bounds: v1::SpanBounds,
    /// The emulator build to run, or `None` for the recorded build.
    pub build: Option<String>,
    /// Files, disks or a log that replace the recorded ones. Only QEMU supports another log.
    pub overrides: Overrides,
    /// The number of instructions after each of which a comparison on QEMU may read the registers. 0 selects the default.
    pub budget: u32,
    /// Whether a comparison on QEMU turns its finding into a bare-metal program.
    pub wants_reproducer: bool,
}

impl SpanRequest {
    /// Returns the name of the build to run.
    fn build_name<'a>(&'a self, recording: &'a Recording) -> &'a str {
        self.build.as_deref().unwrap_or(&recording.manifest.build)
    }
}

/// The result of [`Backend::compare`].
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The first difference, or `None` if both runs are the same.
    pub finding: Option<Finding>,
    /// The total number of instructions that the two runs executed during the search.
    pub replayed_instructions: u64,
    /// The details of the finding, or what the search may have missed.
    pub explanation: Option<heddle_proto::report::Explanation>,
}
