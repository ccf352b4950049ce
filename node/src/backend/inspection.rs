//! Lets [`heddle_inspect`] replay and read a stored recording.

use super::Recording;
use super::qemu::run_user_plugin;
use crate::builtin::execution::is_jit_disabled;
use crate::control::{Control, Replayed};
use crate::error::{BackendError, needs_another_build};
use crate::qemu::replay::CONSOLE_BYTES_MAX;
use crate::qemu::target::board;
use anyhow::{Result, bail};
use bytes::Bytes;
use heddle_inspect::probe::Probe;
use heddle_inspect::replayer::{EventLog, Observed, Printed, ReadError, Visitor};
use heddle_inspect::{Execution, Replayer};
use heddle_link::channel::{Channel, connect};
use heddle_observe::job::Job;
use heddle_proto::manifest::Image;
use heddle_proto::query::console::ConsolePiece;
use heddle_proto::v1::queries_client::QueriesClient;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Event, RecordingId, Verdict, v1};
use heddle_qemu::shared_folder::StoredReply;
use heddle_store::log::LogReader;
use heddle_symbols::Kallsyms;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a replay waits for the coordinator to take its console output.
const INDEX_TIMEOUT: Duration = Duration::from_secs(2);

impl Recording {
    /// Prepares questions about the recording. All of their replays use `control`.
    pub fn inspect(&self, control: Control) -> Execution {
        let replayer = Box::new(StoredReplayer { recording: self.clone(), control });
        let mut execution =
            Execution::new(self.row.clone(), self.manifest.clone(), board(&self.manifest), replayer);
        execution.symbol_files = self.context.symbol_files.clone();
        execution.cache = self.context.cache.clone();
        execution.symbols = self.context.symbols.clone();
        execution
    }

    /// Returns the icount of each byte that a replay of the whole recording has printed.
    pub(crate) async fn printed_at(&self, replayed: &Replayed) -> Result<Vec<u64>> {
        // A QEMU that has followed a growing log has not kept its events.
        match replayed.console_icounts.len() == replayed.console.len() {
            true => Ok(replayed.console_icounts.clone()),
            false => Ok(self.backend().console_icounts(self, replayed).await?),
        }
    }
}

struct StoredReplayer {
    recording: Recording,
    control: Control,
}

impl StoredReplayer {
    fn read_error(&self, error: BackendError) -> ReadError {
        match error {
            BackendError::Unavailable(error) | BackendError::Inconclusive(error) => {
                ReadError::Transient(error)
            }
            error if self.is_cancelled() => ReadError::Transient(error.into()),
            error => ReadError::Lasting(error.into()),
        }
    }
}

#[tonic::async_trait]
impl Replayer for StoredReplayer {
    async fn observe(
        &self,
        bounds: v1::SpanBounds,
        job: Arc<Job>,
        probe: Option<Probe>,
    ) -> Result<(Observed, Option<Probe>)> {
        Ok(self
            .recording
            .backend()
            .observe(&self.recording, bounds, job, probe, self.control.clone())
            .await?)
    }

    async fn pause(&self, icount: u64, visit: Visitor) -> Result<()> {
        Ok(self.recording.backend().pause(&self.recording, icount, visit, self.control.clone()).await?)
    }

    async fn console(&self) -> Result<Printed> {
        let control = Control { collect_console_icounts: true, ..self.control.clone() };
        let replayed = self.recording.replay(None, control).await?;
        let icounts = self.recording.printed_at(&replayed).await;
        let TaskResult::Replay(verdict) = replayed.result else { bail!("the replay gave no verdict") };
        let is_truncated = replayed.console.len() as u64 >= CONSOLE_BYTES_MAX;
        Ok(Printed { verdict, text: replayed.console, is_truncated, icounts })
    }

    async fn index_console(&self, piece: &ConsolePiece) {
        if let Ok(channel) = connect(&self.recording.context.coordinator_address) {
            send_console(&QueriesClient::new(channel), self.recording.manifest.id, piece).await;
        }
    }

    async fn run_plugin(
        &self,
        bounds: v1::SpanBounds,
        stored: RecordingId,
        arguments: String,
    ) -> Result<(Verdict, File)> {
        run_user_plugin(&self.recording, bounds, stored, arguments, self.control.clone()).await
    }

    async fn icount_at_time(&self, time: Duration) -> Result<Option<u64>> {
        Ok(self.recording.backend().icount_at_time(&self.recording, time).await?)
    }

    async fn kernel_symbols(&self, instructions_max: u64) -> Result<Option<Kallsyms>, ReadError> {
        let found =
            self.recording.backend().kernel_symbols(&self.recording, instructions_max, self.control.clone());
        found.await.map_err(|error| self.read_error(error))
    }

    async fn file(&self, image: &Image) -> Result<Bytes, ReadError> {
        let blocks = self.recording.context.blocks.reading(self.recording.manifest.id);
        blocks.image(image).await.map_err(|error| self.read_error(error.into()))
    }

    async fn file_start(&self, image: &Image) -> Result<Bytes> {
        self.recording.context.blocks.reading(self.recording.manifest.id).image_start(image).await
    }

    async fn current_row(&self) -> Result<v1::RecordingRow> {
        let Recording { context, manifest, row, .. } = &self.recording;
        match manifest.qemu().is_some() {
            true => Ok(context.store.get(manifest.id).await?),
            false => Ok(row.clone()),
        }
    }

    async fn log(&self) -> Result<Box<dyn EventLog>> {
        Ok(Box::new(StoredLog(
            LogReader::open(&self.recording.context.store, self.recording.manifest.id).await?,
        )))
    }

    fn settings(&self) -> String {
        format!("jit={}", !is_jit_disabled())
    }

    async fn emulator_name(&self) -> Option<String> {
        self.recording.emulator_name().await
    }

    fn is_unsupported(&self, error: &anyhow::Error) -> bool {
        error.chain().any(needs_another_build)
    }

    fn is_cancelled(&self) -> bool {
        self.control.cancel.load(Ordering::Relaxed)
    }
}

struct StoredLog(LogReader);

#[tonic::async_trait]
impl EventLog for StoredLog {
    async fn next(&mut self) -> Result<Option<(u64, Vec<Event>)>> {
        // The same 9p reply can have its data in one log, and in blocks for another.
        let without_data = |event: Event| match StoredReply::split(&event.body) {
            Some((reply, _)) => Event { body: reply.to_event(), ..event },
            None => event,
        };
        Ok(self
            .0
            .next()
            .await?
            .map(|(first, events)| (first, events.into_iter().map(without_data).collect())))
    }
}

/// Sends a piece to the coordinator's console index. A failure only makes a later search replay the recording.
pub(crate) async fn send_console(
    coordinator: &QueriesClient<Channel>,
    id: RecordingId,
    piece: &ConsolePiece,
) {
    let Some(stored) = piece.encode() else { return };
    let request = v1::IndexConsoleRequest {
        recording: id.to_vec().into(),
        from_icount: piece.from,
        to_icount: piece.to,
        piece: stored.into(),
    };
    let sent = tokio::time::timeout(INDEX_TIMEOUT, coordinator.clone().index_console(request)).await;
    if !matches!(sent, Ok(Ok(_))) {
        tracing::debug!("cannot index the console: {sent:?}");
    }
}
