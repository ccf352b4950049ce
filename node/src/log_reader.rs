//! Reads a recording's event log in batches, because a log can be larger than memory.

use crate::error::QueryError;
use anyhow::{Result, bail};
use heddle_proto::{ChunkHeader, Event, Hash, RecordingId};
use heddle_store::StoreClient;

/// The number of events to request at a time. The store returns whole chunks, so a batch can be larger.
const BATCH_EVENTS: u64 = 1 << 16;

/// Reads the events of a recording in order and verifies the hash chain of its chunks.
pub struct LogReader {
    store: StoreClient,
    id: RecordingId,
    /// The hash that the first chunk must name as its predecessor.
    anchor: Hash,
    previous: Option<ChunkHeader>,
    next: u64,
    /// The number of events that were committed when the log was opened. Later events are not read.
    pub end: u64,
}

impl LogReader {
    /// Opens the log at its first event.
    pub async fn open(store: &StoreClient, id: RecordingId) -> Result<LogReader> {
        let row = store.get(id).await?;
        let anchor = Hash::from_slice(&row.rewritten_from).unwrap_or(Hash::ZERO);
        Ok(LogReader { store: store.clone(), id, anchor, previous: None, next: 0, end: row.committed_events })
    }

    /// Returns the index of the next event and the batch that starts with it, or `None` at the end of the log.
    pub async fn next(&mut self) -> Result<Option<(u64, Vec<Event>)>> {
        if self.next >= self.end {
            return Ok(None);
        }
        let first = self.next;
        let chunks = self.store.read(self.id, first, self.end.min(first + BATCH_EVENTS)).await?;
        let mut events: Vec<Event> = vec![];
        for chunk in &chunks {
            let at = chunk.header.first_event;
            let corrupt = |error| QueryError::Corrupt(format!("chunk at event {at} of {}: {error}", self.id));
            if let Err(error) = chunk.check_follows(self.previous.as_ref(), self.anchor) {
                // If the log was compacted during the read, its chunks have new boundaries and a new hash chain.
                let anchor = Hash::from_slice(&self.store.get(self.id).await?.rewritten_from)?;
                if anchor == self.anchor || at > self.next {
                    bail!(corrupt(error));
                }
                self.anchor = anchor;
                if at == 0 {
                    chunk.check_follows(None, anchor).map_err(corrupt)?;
                }
            }
            let already_read = self.next.saturating_sub(at) as usize;
            events.extend(chunk.events().map_err(corrupt)?.into_iter().skip(already_read));
            self.next = self.next.max(chunk.header.end_event());
            self.previous = Some(chunk.header.clone());
        }
        if self.next == first {
            bail!(QueryError::Corrupt(format!(
                "recording {} is missing event {first} and later events",
                self.id
            )));
        }
        // The last chunk can contain events that were committed after the log was opened.
        events.truncate((self.end - first) as usize);
        Ok(Some((first, events)))
    }
}
