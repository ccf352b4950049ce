//! Applies the commands that replace the chunks of a finished recording with fewer, larger chunks.
//!
//! The new chunks are staged next to the old ones, and replace them atomically once all have arrived. The
//! first new chunk has the last old chunk as its predecessor, which keeps the hash chain unbroken.

use crate::error::Error;
use crate::state::apply::{ApplyContext, CommandOutcome, Refusal, refused};
use crate::state::schema::{Chain, Key, RecordingState, chunks_of};
use heddle_proto::{Hash, RecordingId};

impl ApplyContext<'_, '_> {
    /// Stages a new chunk. A chunk that starts at event 0 restarts the rewrite, because an earlier writer may
    /// have stopped partway.
    pub(crate) fn rewrite(&mut self, id: RecordingId, epoch: u64) -> Result<CommandOutcome, Error> {
        let mut row = match self.writable(id, epoch)? {
            Ok(row) => row,
            Err(refusal) => return refused(refusal),
        };
        if row.state == RecordingState::Recording {
            return refused(Refusal::Conflict("the recording is still in progress; seal it first".into()));
        }
        if row.rewritten_from != Hash::ZERO {
            // Allow only one rewrite. The rewritten chunks then always link to the last of the original
            // chunks, which are the ones that the store acknowledged to the recorder.
            return refused(Refusal::Conflict("the recording was already rewritten".into()));
        }
        let (header, chunk_id) = match self.parse_chunk(id) {
            Ok(found) => found,
            Err(refusal) => return refused(refusal),
        };
        let (mut new, is_restart) = match row.rewriting.take() {
            Some(so_far) if header.first_event > 0 => (so_far, false),
            before => (Chain::new(row.chain.last_chunk), before.is_some()),
        };
        if !new.is_followed_by(&header) || header.end_event() > row.chain.events {
            return refused(Refusal::Conflict("the chunk does not follow the last rewritten chunk".into()));
        }
        // Drop the previously staged chunks only after all checks, because a refusal must change nothing.
        if is_restart {
            self.drop_rows_of(id, b"w")?;
        }
        self.push_chunk(b'w', id, &mut new, &header, chunk_id)?;
        let events = new.events;
        row.rewriting = Some(new);
        self.rows.put(&Key::recording(self.group, id), &row);
        Ok(CommandOutcome::Committed { events })
    }

    /// Replaces the old chunks with the staged ones, provided that both have the same events of each kind.
    pub(crate) fn adopt(
        &mut self,
        id: RecordingId,
        epoch: u64,
        old: Hash,
        last: Hash,
    ) -> Result<CommandOutcome, Error> {
        let mut row = match self.writable(id, epoch)? {
            Ok(row) => row,
            Err(refusal) => return refused(refusal),
        };
        if row.chain.last_chunk == last && row.rewritten_from == old {
            // The chunks have already been replaced, so this command is a retry.
            return Ok(CommandOutcome::Done);
        }
        let Some(new) = row.rewriting.take() else {
            return refused(Refusal::Conflict("no chunks were rewritten".into()));
        };
        let is_whole = new.events == row.chain.events
            && new.icount == row.chain.icount
            && new.counts == row.chain.counts;
        if !is_whole || row.chain.last_chunk != old || new.last_chunk != last {
            return refused(Refusal::Conflict("the rewritten chunks do not match the recording".into()));
        }
        let waiting = self.rows.scan(Key::span_of(self.group, b'w', &id.0))?;
        let held: u64 =
            waiting.iter().flat_map(|(_, page)| chunks_of(page)).map(|c| u64::from(c.events)).sum();
        let count = waiting.iter().flat_map(|(_, page)| chunks_of(page)).count();
        if count as u64 != new.chunks || held != row.chain.events {
            return refused(Refusal::Conflict("some of the rewritten chunks are missing".into()));
        }
        // Drop the archived pages (`g`) too, because they describe the old chunks.
        self.drop_rows_of(id, b"cg")?;
        for (key, page) in waiting {
            let first = chunks_of(&page).next().map_or(0, |chunk| chunk.first_event);
            self.rows.remove(key)?;
            self.rows.put_raw(Key::page(self.group, b'c', id, first).0, page);
        }
        row.rewritten_from = old;
        row.chain = new;
        self.rows.put(&Key::recording(self.group, id), &row);
        Ok(CommandOutcome::Done)
    }
}
