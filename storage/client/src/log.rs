//! Reads a recording's event log in pieces, because a log can be larger than memory.

use crate::{StoreClient, StoreError};
use heddle_proto::{ChunkHeader, Event, Hash, RecordingId};
use std::ops::Range;

/// The number of events to request at once. The store rounds the range up to whole chunks.
const EVENTS_PER_READ: u64 = 1 << 16;

/// A reader that returns a recording's events in order and verifies the hash chain of its chunks.
pub struct LogReader {
    store: StoreClient,
    id: RecordingId,
    /// The hash that the first chunk must name as its predecessor.
    anchor: Hash,
    previous_chunk: Option<ChunkHeader>,
    next_event: u64,
    /// The number of events that were committed when the log was opened. The reader stops there.
    pub end: u64,
}

impl LogReader {
    /// Opens the log of a recording at its first event.
    pub async fn open(store: &StoreClient, id: RecordingId) -> Result<LogReader, StoreError> {
        let row = store.get(id).await?;
        let anchor = Hash::from_slice(&row.rewritten_from).unwrap_or(Hash::ZERO);
        let end = row.committed_events;
        Ok(LogReader { store: store.clone(), id, anchor, previous_chunk: None, next_event: 0, end })
    }

    /// Opens a range of a recording's log. The first chunk's link to its predecessor is not verified.
    pub async fn open_range(
        store: &StoreClient,
        id: RecordingId,
        events: Range<u64>,
    ) -> Result<LogReader, StoreError> {
        let whole = LogReader::open(store, id).await?;
        Ok(LogReader { next_event: events.start, end: events.end.min(whole.end), ..whole })
    }

    /// Returns the index of the next event and the events that start there, or `None` at the end of the log.
    pub async fn next(&mut self) -> Result<Option<(u64, Vec<Event>)>, StoreError> {
        let mut next = self.next_chunks().await?;
        if let Some((first, events)) = &mut next {
            // The last chunk may contain events that were committed after the log was opened.
            events.truncate((self.end - *first) as usize);
        }
        Ok(next)
    }

    /// Like [`LogReader::next`], but also returns the events after [`LogReader::end`] that are in the same chunk.
    /// A caller that follows a growing log can therefore raise `end` between calls without losing events.
    pub async fn next_chunks(&mut self) -> Result<Option<(u64, Vec<Event>)>, StoreError> {
        if self.next_event >= self.end {
            return Ok(None);
        }
        let id = self.id;
        let first = self.next_event;
        let chunks = self.store.read(id, first, self.end.min(first + EVENTS_PER_READ)).await?;
        let mut events: Vec<Event> = vec![];
        for chunk in &chunks {
            let chunk_start = chunk.header.first_event;
            let corrupt = |error| {
                StoreError::Corrupt(format!("chunk at event {chunk_start} of recording {id}: {error}"))
            };
            let starts_range = self.previous_chunk.is_none() && (1..=first).contains(&chunk_start);
            if !starts_range
                && let Err(error) = chunk.check_follows(self.previous_chunk.as_ref(), self.anchor)
            {
                // The log may have been rewritten since the last read. The new chunks then have different
                // boundaries, and form a new hash chain with a new anchor.
                let anchor =
                    Hash::from_slice(&self.store.get(id).await?.rewritten_from).unwrap_or(Hash::ZERO);
                if anchor == self.anchor || chunk_start > self.next_event {
                    return Err(corrupt(error));
                }
                self.anchor = anchor;
                if chunk_start == 0 {
                    chunk.check_follows(None, anchor).map_err(corrupt)?;
                }
            }
            let already_read = self.next_event.saturating_sub(chunk_start) as usize;
            let mut decoded = chunk.events().map_err(corrupt)?;
            decoded.drain(..already_read.min(decoded.len()));
            // A compacted chunk decodes to tens of megabytes, which are not worth copying.
            if events.is_empty() {
                events = decoded;
            } else {
                events.append(&mut decoded);
            }
            self.next_event = self.next_event.max(chunk.header.end_event());
            self.previous_chunk = Some(chunk.header.clone());
        }
        if self.next_event == first {
            return Err(StoreError::Corrupt(format!(
                "recording {id} is missing event {first} and later events"
            )));
        }
        Ok(Some((first, events)))
    }
}

/// Reads all events of a recording into memory, and verifies the hash chain of its chunks.
pub async fn read_all(store: &StoreClient, id: RecordingId) -> Result<Vec<Event>, StoreError> {
    let mut log = LogReader::open(store, id).await?;
    let mut all = vec![];
    while let Some((_, events)) = log.next().await? {
        all.extend(events);
    }
    Ok(all)
}
