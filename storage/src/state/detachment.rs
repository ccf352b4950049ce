//! Applies the commands that drop the rows of an evicted recording, and those that bring them back.
//!
//! A *detached* recording has no rows for its chunks, because its entry in the archive locates them. Each shard may then
//! drop its rows for the packs that the entry lists. Packs that the recording gains later have rows as usual.
//!
//! The recording's shard keeps the numbers of the entry's objects. They keep a sweep from deleting an object after the
//! sweep has listed the entries, or after an entry was lost.

use crate::error::Error;
use crate::state::apply::{ApplyContext, CommandOutcome, Refusal, refused};
use crate::state::index::{self, IndexRow};
use crate::state::schema::{
    ArchivedRow, Chain, CheckedEntry, Key, RecordingRow, RecordingState, chunks_of, decode,
};
use heddle_proto::{Hash, RecordingId};

/// The maximum number of object numbers in one row.
const PAGE_OBJECTS: usize = 400;

impl ApplyContext<'_, '_> {
    pub(crate) fn is_detached(&self, id: RecordingId) -> Result<bool, Error> {
        self.rows.has(&Key::detached(self.group, id, 0))
    }

    /// Detaches an evicted recording, or switches a detached one to a newer entry.
    pub(crate) fn detach(&mut self, id: RecordingId, entry: CheckedEntry) -> Result<CommandOutcome, Error> {
        let row = self.rows.get::<RecordingRow>(&Key::recording(self.group, id))?;
        let known = self.rows.get::<ArchivedRow>(&Key::archived(self.group, id))?;
        let indexed = self.rows.get::<IndexRow>(&Key::indexed(self.group, id))?;
        let (Some(row), Some(known), Some(indexed)) = (row, known, indexed) else {
            return refused(Refusal::NotFound);
        };
        if known.generation > entry.archived.generation {
            return refused(Refusal::Conflict("the archive has a newer generation of the recording".into()));
        }
        if row.chain.last_chunk != entry.last_chunk {
            return refused(Refusal::Conflict(
                "the recording's event log has changed; archive it again".into(),
            ));
        }
        let is_settled = known.is_evicted && entry.current_at == Some(indexed.changed_at);
        if !is_settled && !self.is_detached(id)? {
            return refused(Refusal::Changed);
        }
        if is_settled {
            self.drop_rows_of(id, b"cgw")?;
        }
        if is_settled && row.rewriting.is_some() {
            self.rows.put(&Key::recording(self.group, id), &RecordingRow { rewriting: None, ..row });
        }
        self.release_objects(id)?;
        for object in &entry.objects {
            let key = Key::object(self.group, *object);
            let count = self.rows.get::<u64>(&key)?.unwrap_or(0);
            self.rows.put(&key, &(count + 1));
        }
        // The first page marks the recording as detached, so it exists even without objects.
        self.rows.put(&Key::detached(self.group, id, 0), &Vec::<u64>::new());
        for (page, objects) in (0..).zip(entry.objects.chunks(PAGE_OBJECTS)) {
            self.rows.put(&Key::detached(self.group, id, page), &objects);
        }
        self.rows.put(
            &Key::archived(self.group, id),
            &ArchivedRow { is_evicted: known.is_evicted, ..entry.archived },
        );
        let mut indexed = indexed;
        indexed.is_settled = is_settled;
        indexed.changed_at = self.index;
        index::write(self.rows, self.group, id, Some(indexed))?;
        Ok(CommandOutcome::Done)
    }

    /// Removes a recording's list of objects, after which it is no longer detached.
    pub(crate) fn release_objects(&mut self, id: RecordingId) -> Result<(), Error> {
        for (key, page) in self.rows.scan(Key::span_of(self.group, b'D', &id.0))? {
            for object in decode::<Vec<u64>>(&key, &page)? {
                let key = Key::object(self.group, object);
                match self.rows.get::<u64>(&key)? {
                    Some(count @ 2..) => self.rows.put(&key, &(count - 1)),
                    _ => self.rows.remove(key.0)?,
                }
            }
            self.rows.remove(key)?;
        }
        Ok(())
    }

    /// Stores one page of a detached recording's chunks. Readers ignore the page until the recording is attached.
    pub(crate) fn restore_page(&mut self, id: RecordingId, lengths: &[u32]) -> Result<CommandOutcome, Error> {
        if !self.is_detached(id)? {
            return refused(Refusal::Changed);
        }
        let all = self.bulk.clone();
        let all_from = self.bulk_from;
        if lengths.iter().map(|length| *length as usize).sum::<usize>() != all.len() {
            return refused(Refusal::Invalid("the chunk lengths do not match the data size".into()));
        }
        let mut chain = Chain::new(Hash::ZERO);
        let mut from = 0;
        for length in lengths {
            self.bulk = all.slice(from..from + *length as usize);
            self.bulk_from = all_from + from;
            let (header, chunk_id) = match self.parse_chunk(id) {
                Ok(found) => found,
                Err(refusal) => return refused(refusal),
            };
            if from == 0 {
                chain.page = header.first_event;
                if self.rows.has(&Key::page(self.group, b'c', id, chain.page))? {
                    break;
                }
            }
            self.push_chunk(b'c', id, &mut chain, &header, chunk_id)?;
            from += *length as usize;
        }
        Ok(CommandOutcome::Done)
    }

    /// Ends a recording's detachment, once all of its rows are back. `log` locates its chunks in the archive.
    pub(crate) fn attach(
        &mut self,
        id: RecordingId,
        changed_at: u64,
        log: Vec<(u64, u32, u32)>,
    ) -> Result<CommandOutcome, Error> {
        let row = self.rows.get::<RecordingRow>(&Key::recording(self.group, id))?;
        let archived = self.rows.get::<ArchivedRow>(&Key::archived(self.group, id))?;
        let (Some(row), Some(archived)) = (row.filter(|row| row.state != RecordingState::Deleted), archived)
        else {
            return refused(Refusal::NotFound);
        };
        let indexed = self.rows.get::<IndexRow>(&Key::indexed(self.group, id))?;
        if archived.is_evicted || indexed.is_none_or(|indexed| indexed.changed_at != changed_at) {
            return refused(Refusal::Changed);
        }
        let mut events = 0;
        let mut last_chunk = Hash::ZERO;
        for (_, page) in self.rows.scan(Key::span_of(self.group, b'c', &id.0))? {
            for chunk in chunks_of(&page) {
                if chunk.first_event != events {
                    return refused(Refusal::Changed);
                }
                events = chunk.end_event();
                last_chunk = chunk.id;
            }
        }
        if (events, last_chunk) != (row.chain.events, row.chain.last_chunk) {
            return refused(Refusal::Changed);
        }
        let outcome = self.archive(id, archived, last_chunk, log)?;
        if outcome == CommandOutcome::Done {
            self.release_objects(id)?;
        }
        Ok(outcome)
    }
}
