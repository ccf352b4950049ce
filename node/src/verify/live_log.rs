//! Reads the log of a recording that is still growing, for a replay on a blocking thread.

use crate::backend::Recording;
use crate::control::Control;
use crate::error::Inconclusive;
use anyhow::{Result, anyhow, ensure};
use heddle_proto::wire::RecordingState;
use heddle_proto::{Event, RecordingId, v1};
use heddle_store::log::LogReader;
use heddle_store::{StoreClient, StoreError};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;

/// The interval at which the store is asked for new events, and at which a wait checks for cancellation.
const POLL: Duration = Duration::from_millis(100);

/// A growing log, and the slot of the replay that reads it.
pub(super) struct LiveLog {
    store: StoreClient,
    runtime: Handle,
    control: Control,
    id: RecordingId,
    reader: LogReader,
    /// The number of events that have been read.
    next_event: u64,
    row: v1::RecordingRow,
    polled_at: Instant,
    slot: Option<OwnedSemaphorePermit>,
}

impl LiveLog {
    /// Opens the log at its first event.
    pub(super) async fn open(recording: &Recording, control: &Control) -> Result<LiveLog> {
        let store = recording.context.store.clone();
        let id = recording.manifest.id;
        let reader = LogReader::open(&store, id).await.map_err(|error| explain(id, error))?;
        let row = look_up(&store, id).await?;
        Ok(LiveLog {
            store,
            runtime: Handle::current(),
            control: control.clone(),
            id,
            reader,
            next_event: 0,
            row,
            polled_at: Instant::now(),
            slot: None,
        })
    }

    /// Returns the recording's row as it was last seen.
    pub(super) fn row(&self) -> &v1::RecordingRow {
        &self.row
    }

    /// Returns whether the recording was last seen sealed or truncated. Its row is then final.
    pub(super) fn has_ended(&self) -> bool {
        self.row.state != RecordingState::Recording
    }

    /// Returns whether the recording has ended and all of its events have been read.
    pub(super) fn is_exhausted(&self) -> bool {
        self.has_ended() && self.next_event >= self.row.committed_events
    }

    /// Looks up the recording's row again, unless it has ended or was looked up very recently.
    pub(super) fn refresh(&mut self) -> Result<()> {
        if !self.has_ended() && self.polled_at.elapsed() >= POLL {
            self.row = self.block_on(look_up(&self.store, self.id))??;
            self.polled_at = Instant::now();
        }
        Ok(())
    }

    /// Returns a bounded number of the next events. The list is empty if the row shows no more.
    pub(super) fn read(&mut self) -> Result<Vec<Event>> {
        self.reader.end = self.row.committed_events;
        let read = self.runtime.block_on(self.reader.next_chunks());
        let events =
            read.map_err(|error| explain(self.id, error))?.map(|(_, events)| events).unwrap_or_default();
        self.next_event += events.len() as u64;
        Ok(events)
    }

    /// Waits until the replay holds a slot, if the node limits its tasks.
    pub(super) fn take_slot(&mut self) -> Result<()> {
        if self.slot.is_none() {
            self.slot = self.block_on(self.control.acquire_slot())?;
        }
        Ok(())
    }

    /// Frees the replay's slot, waits for a moment, and looks up the row again.
    pub(super) fn wait(&mut self) -> Result<()> {
        self.slot = None;
        std::thread::sleep(POLL.saturating_sub(self.polled_at.elapsed()));
        self.refresh()
    }

    /// Waits until the recording is sealed or truncated.
    pub(super) fn wait_for_end(&mut self) -> Result<()> {
        while !self.has_ended() {
            self.wait()?;
        }
        Ok(())
    }

    /// Waits for `future`. Fails if the task is cancelled first.
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> Result<T> {
        self.runtime.block_on(async {
            let mut future = pin!(future);
            loop {
                ensure!(!self.control.cancel.load(Ordering::Relaxed), "the task was cancelled");
                if let Ok(output) = tokio::time::timeout(POLL, &mut future).await {
                    return Ok(output);
                }
            }
        })
    }
}

async fn look_up(store: &StoreClient, id: RecordingId) -> Result<v1::RecordingRow> {
    let row = store.get(id).await.map_err(|error| explain(id, error))?;
    if row.state == RecordingState::Deleted { Err(deleted(id)) } else { Ok(row) }
}

fn explain(id: RecordingId, error: StoreError) -> anyhow::Error {
    match error {
        StoreError::NotFound(_) => deleted(id),
        // The recorder outlasts such an outage, so a later attempt can succeed.
        StoreError::Unavailable(_) => Inconclusive(format!("cannot read recording {id}: {error}")).into(),
        error => anyhow::Error::from(error).context(format!("cannot read recording {id}")),
    }
}

fn deleted(id: RecordingId) -> anyhow::Error {
    anyhow!("cannot verify recording {id}: it was deleted")
}
