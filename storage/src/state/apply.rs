//! Applies committed commands to the catalog.
//!
//! This is the only place that checks a writer's epoch, the contiguity of chunks, and duplicates. The epoch
//! is checked first. Every replica reaches the same outcome, because the only replica-specific input is the
//! entry's location in the journal. A refused command changes nothing, except that `AppendMany` keeps the
//! chunks before the refused one.

use crate::error::Error;
use crate::journal::Location;
use crate::state::catalog::Txn;
use crate::state::command::{Command, Proposal};
use crate::state::levels::COLD_ROWS;
use crate::state::schema::{
    Chain, ChunkRow, DesiredState, Key, MemberRow, OWNED_BLOCKS, OWNED_PACKS, RecordingRow, RecordingState,
    chunks_of, is_page_full,
};
use bytes::Bytes;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::{ChunkHeader, Hash, RecordingId, SnapshotPlace};

/// The maximum length of a writer's token, in bytes. The token must fit in a row's value.
pub const TOKEN_BYTES_MAX: usize = 64;
/// The maximum length of a replica's address, in bytes. The address must fit in a row's value.
pub const ADDRESS_BYTES_MAX: usize = 1024;

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The recording is open, and the writer can continue at the given position.
    Opened {
        /// The writer's epoch.
        epoch: u64,
        /// The number of events that are already committed.
        events: u64,
        /// The id of the last committed chunk.
        last_chunk: Hash,
    },
    /// Chunks were appended, or the recording was sealed.
    Committed {
        /// The number of events that are now committed.
        events: u64,
    },
    /// The epoch of the coordinator that has just taken over.
    Epoch(u64),
    /// For each requested block or pack, whether it is missing from the store.
    Missing(Vec<bool>),
    /// The shard that the recording is assigned to.
    Placed(u32),
    /// The command succeeded and has no result.
    Done,
    /// The command was refused.
    Refused(Refusal),
}

/// The reason why a command was refused. Each variant requires a different response from the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A newer writer or coordinator has taken over, so the caller must stop.
    Fenced {
        /// The newest epoch.
        epoch: u64,
    },
    /// The command contradicts committed data, so retrying will not help.
    Conflict(String),
    /// Earlier chunks are missing, so the caller must resend from the committed position.
    Gap {
        /// The number of events that are committed.
        events: u64,
    },
    /// The recording has ended.
    Sealed,
    /// The recording does not exist.
    NotFound,
    /// The command raced with the deletion of a recording, so the caller should retry.
    BeingDeleted,
    /// The recording has changed since the command was prepared, so the caller should retry.
    Changed,
    /// The command is malformed or not allowed.
    Invalid(String),
}

/// A bug that the simulator injects to verify that its checkers detect it. Production code uses `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum InjectedFault {
    #[default]
    None,
    AckBeforeFsync,
    VoteNotPersisted,
    CommitOfOldTerm,
    SnapshotOverNewerLog,
    ReferenceDroppedEarly,
    DamageTakenForTail,
    FoundedByMajority,
}

/// The context in which one command of a committed entry is applied.
pub struct ApplyContext<'a, 'b> {
    /// The Raft group that committed the entry.
    pub group: u32,
    /// The entry's index.
    pub index: u64,
    /// The command's bulk data.
    pub bulk: Bytes,
    /// The location of the entry's data in the journal.
    pub entry_at: Location,
    /// The offset of the bulk data within the entry's data.
    pub bulk_from: usize,
    /// The catalog transaction that receives the changes.
    pub rows: &'a mut Txn<'b>,
    /// The bug to inject, which only the simulator sets.
    pub injected_fault: InjectedFault,
}

pub(crate) fn refused(refusal: Refusal) -> Result<CommandOutcome, Error> {
    Ok(CommandOutcome::Refused(refusal))
}

impl ApplyContext<'_, '_> {
    /// Applies the command. An error is a local failure, and must stop the replica.
    pub fn apply(mut self, proposal: Proposal) -> Result<CommandOutcome, Error> {
        let level = proposal.command.level();
        if level > 0 && self.level()? < level {
            return refused(Refusal::Invalid(format!("the shard has not reached feature level {level} yet")));
        }
        let reindexed = proposal.command.reindexed();
        let outcome = self.execute(proposal.command)?;
        if let Some(id) = reindexed.filter(|_| !matches!(outcome, CommandOutcome::Refused(_))) {
            self.reindex(id, None)?;
        }
        Ok(outcome)
    }

    fn execute(&mut self, command: Command) -> Result<CommandOutcome, Error> {
        match command {
            Command::Open { recording, token, fence } => self.open(recording, token, fence),
            Command::Resume { recording, token } => self.resume(recording, &token),
            Command::Append { recording, epoch } => self.append(recording, epoch),
            Command::AppendMany { recording, epoch, lengths } => self.append_many(recording, epoch, &lengths),
            Command::Seal { recording, epoch, events, last_chunk, cut } => {
                self.seal(recording, epoch, events, last_chunk, cut)
            }
            Command::AddSnapshot { recording, epoch, icount, event, root, digest } => {
                self.add_snapshot(recording, epoch, SnapshotPlace { icount, event, root, digest })
            }
            Command::PutBlocks { owner, blocks } => self.put_blocks(owner, blocks),
            Command::Pin { owner, hashes } => self.pin(OWNED_BLOCKS, owner, hashes),
            Command::PutPack { owner, pack, hints } => self.put_pack(owner, pack, hints),
            Command::PinPacks { owner, packs } => self.pin(OWNED_PACKS, owner, packs),
            Command::Level { level } => {
                let level = self.level()?.max(level);
                self.rows.put(&Key::level(self.group), &level);
                if level >= COLD_ROWS && self.rows.first(Key::span_of(self.group, b'r', &[]))?.is_none() {
                    self.rows.put(&Key::index_complete(self.group), &());
                }
                Ok(CommandOutcome::Done)
            }
            Command::DropOwner { owner, until } => self.drop_owner(owner, until),
            Command::MetaAcquire { .. } => {
                let epoch = self.rows.get::<u64>(&Key::epoch())?.unwrap_or(0) + 1;
                self.rows.put(&Key::epoch(), &epoch);
                Ok(CommandOutcome::Epoch(epoch))
            }
            Command::MetaWrite { epoch, puts, deletes } => self.meta_write(epoch, puts, deletes),
            Command::Delete { recording } => self.delete(recording),
            Command::Relabel { recording } => self.relabel(recording),
            Command::ArchivePacks { packs } => self.archive_packs(packs),
            Command::Archive { recording, .. } if self.is_detached(recording)? => refused(Refusal::Changed),
            Command::Archive { recording, archived, last_chunk, log } => {
                self.archive(recording, archived, last_chunk, log)
            }
            Command::Evict { recording } => self.evict(recording),
            Command::Restore { recording } => self.restore(recording),
            Command::PutChunks { recording, first_event } => self.put_chunks(recording, first_event),
            Command::Forget { recording } => self.forget(recording),
            Command::Abandon { recording } => self.abandon(recording),
            Command::Rewrite { recording, .. } if self.is_detached(recording)? => {
                refused(Refusal::Conflict("the recording is only in the archive".into()))
            }
            Command::Rewrite { recording, epoch } => self.rewrite(recording, epoch),
            Command::Adopt { recording, epoch, old, new } => self.adopt(recording, epoch, old, new),
            Command::Place { recording, shard } => {
                let key = Key::placement(recording);
                let placed = self.rows.get::<u32>(&key)?;
                if placed.is_none() {
                    self.rows.put(&key, &shard);
                }
                self.record_use(recording);
                Ok(CommandOutcome::Placed(placed.unwrap_or(shard)))
            }
            Command::Unplace { recording, until } => {
                if self.is_used_after(recording, until)? {
                    return refused(Refusal::BeingDeleted);
                }
                self.rows.remove(Key::placement(recording).0)?;
                self.rows.remove(Key::last_use(self.group, recording).0)?;
                Ok(CommandOutcome::Done)
            }
            Command::Member { id, address, desired_state: wish } => self.member(id, address, wish),
            Command::Merge { start, written_at, tables, merged } => {
                self.merge(&start, written_at, tables, merged)
            }
            Command::Index { recording } => self.add_to_index(recording),
            Command::CompleteIndex => {
                self.rows.put(&Key::index_complete(self.group), &());
                Ok(CommandOutcome::Done)
            }
            Command::Detach { recording, entry } => self.detach(recording, entry),
            Command::DetachPacks { owner, until, packs } => self.detach_packs(owner, until, packs),
            Command::RestorePage { recording, lengths } => self.restore_page(recording, &lengths),
            Command::Attach { recording, changed_at, log } => self.attach(recording, changed_at, log),
        }
    }

    pub(crate) fn level(&self) -> Result<u32, Error> {
        Ok(self.rows.get(&Key::level(self.group))?.unwrap_or(0))
    }

    /// Removes a recording's rows of the given kinds, and releases their data.
    pub(crate) fn drop_rows_of(&mut self, id: RecordingId, kinds: &[u8]) -> Result<(), Error> {
        for kind in kinds {
            for (key, value) in self.rows.scan(Key::span_of(self.group, *kind, &id.0))? {
                self.rows.drop_row(key, &value)?;
            }
        }
        Ok(())
    }

    /// Returns the journal location of a range of the bulk data, or `None` if the range is out of bounds.
    pub(crate) fn bulk_range_location(&self, from: usize, bytes: usize) -> Option<Location> {
        let part = self.bulk.get(from..from.checked_add(bytes)?)?;
        Some(self.entry_at.subrange(self.bulk_from + from, part))
    }

    /// Returns the journal location of the entire bulk data.
    pub(crate) fn bulk_location(&self) -> Location {
        self.entry_at.subrange(self.bulk_from, &self.bulk)
    }

    fn open(&mut self, id: RecordingId, token: Vec<u8>, fence: bool) -> Result<CommandOutcome, Error> {
        if token.len() > TOKEN_BYTES_MAX {
            return refused(Refusal::Invalid("the writer's token is too long".into()));
        }
        let opened = |row: &RecordingRow| CommandOutcome::Opened {
            epoch: row.epoch,
            events: row.chain.events,
            last_chunk: row.chain.last_chunk,
        };
        let key = Key::recording(self.group, id);
        let known = self.rows.get::<RecordingRow>(&key)?;
        let manifest = known.is_none().then(|| self.bulk.clone());
        let row = match known {
            Some(row) if row.state == RecordingState::Deleted => {
                return refused(if fence { Refusal::NotFound } else { Refusal::BeingDeleted });
            }
            // The same token means that the writer is retrying its request, so repeat the answer even if the
            // recording has ended since.
            Some(row) if row.token == token => return Ok(opened(&row)),
            Some(row) if row.state != RecordingState::Recording => return refused(Refusal::Sealed),
            Some(row) if !fence => return refused(Refusal::Fenced { epoch: row.epoch }),
            Some(row) => RecordingRow { epoch: row.epoch + 1, token, ..row },
            None if fence => return refused(Refusal::NotFound),
            None => {
                let manifest = self.bulk_location();
                self.rows.retain(manifest);
                RecordingRow {
                    state: RecordingState::Recording,
                    epoch: 1,
                    token,
                    manifest,
                    chain: Chain::new(Hash::ZERO),
                    rewritten_from: Hash::ZERO,
                    rewriting: None,
                }
            }
        };
        self.rows.put(&key, &row);
        self.reindex(id, manifest.as_deref())?;
        Ok(opened(&row))
    }

    fn resume(&mut self, id: RecordingId, token: &[u8]) -> Result<CommandOutcome, Error> {
        let key = Key::recording(self.group, id);
        let row = self.rows.get::<RecordingRow>(&key)?;
        let Some(row) = row.filter(|row| row.state != RecordingState::Deleted) else {
            return refused(Refusal::NotFound);
        };
        if !row.is_resumable_with(token) || self.rows.has(&Key::archived(self.group, id))? {
            return refused(Refusal::Sealed);
        }
        self.rows.put(&key, &RecordingRow { state: RecordingState::Recording, ..row });
        Ok(CommandOutcome::Done)
    }

    /// Returns the recording's row, or a refusal if the recording does not exist or `epoch` is not current.
    pub(crate) fn writable(
        &self,
        id: RecordingId,
        epoch: u64,
    ) -> Result<Result<RecordingRow, Refusal>, Error> {
        let row = self.rows.get::<RecordingRow>(&Key::recording(self.group, id))?;
        let Some(row) = row.filter(|row| row.state != RecordingState::Deleted) else {
            return Ok(Err(Refusal::NotFound));
        };
        Ok(if row.epoch == epoch { Ok(row) } else { Err(Refusal::Fenced { epoch: row.epoch }) })
    }

    /// Parses the bulk data as a chunk of recording `id`, and returns the chunk's header and id.
    pub(crate) fn parse_chunk(&self, id: RecordingId) -> Result<(ChunkHeader, Hash), Refusal> {
        let header = ChunkHeader::decode(&self.bulk).map_err(|error| Refusal::Invalid(error.to_string()))?;
        if header.recording != id {
            return Err(Refusal::Invalid("the chunk belongs to another recording".into()));
        }
        Ok((header, Hash::of(&self.bulk[..HEADER_BYTES])))
    }

    /// Appends the chunk in the bulk data to `chain`, and adds its row to the pages of the given kind.
    pub(crate) fn push_chunk(
        &mut self,
        kind: u8,
        id: RecordingId,
        chain: &mut Chain,
        header: &ChunkHeader,
        chunk_id: Hash,
    ) -> Result<(), Error> {
        let at = self.bulk_location();
        let row = ChunkRow {
            at,
            id: chunk_id,
            first_event: header.first_event,
            events: header.events,
            first_icount: header.first_icount,
            last_icount: header.last_icount,
        };
        let mut key = Key::page(self.group, kind, id, chain.page);
        if self.rows.inspect(&key, is_page_full)? == Some(true) {
            chain.page = header.first_event;
            key = Key::page(self.group, kind, id, chain.page);
        }
        self.rows.extend(&key, |page| row.encode(page))?;
        self.rows.retain(at);
        chain.push(header, chunk_id, self.bulk.len());
        Ok(())
    }

    fn append(&mut self, id: RecordingId, epoch: u64) -> Result<CommandOutcome, Error> {
        let mut row = match self.writable(id, epoch)? {
            Ok(row) => row,
            Err(refusal) => return refused(refusal),
        };
        let outcome = self.append_to(id, &mut row)?;
        if !matches!(outcome, CommandOutcome::Refused(_)) {
            self.rows.put(&Key::recording(self.group, id), &row);
        }
        Ok(outcome)
    }

    /// Appends several chunks, reading and writing the recording's row only once.
    fn append_many(&mut self, id: RecordingId, epoch: u64, lengths: &[u32]) -> Result<CommandOutcome, Error> {
        let mut row = match self.writable(id, epoch)? {
            Ok(row) => row,
            Err(refusal) => return refused(refusal),
        };
        let all = self.bulk.clone();
        let all_from = self.bulk_from;
        if lengths.iter().map(|length| *length as usize).sum::<usize>() != all.len() {
            return refused(Refusal::Invalid("the chunk lengths do not match the data size".into()));
        }
        let mut outcome = CommandOutcome::Committed { events: row.chain.events };
        let mut from = 0;
        for length in lengths {
            let to = from + *length as usize;
            self.bulk = all.slice(from..to);
            self.bulk_from = all_from + from;
            from = to;
            outcome = self.append_to(id, &mut row)?;
            if matches!(outcome, CommandOutcome::Refused(_)) {
                break;
            }
        }
        self.rows.put(&Key::recording(self.group, id), &row);
        Ok(outcome)
    }

    fn append_to(&mut self, id: RecordingId, row: &mut RecordingRow) -> Result<CommandOutcome, Error> {
        let (header, chunk_id) = match self.parse_chunk(id) {
            Ok(found) => found,
            Err(refusal) => return refused(refusal),
        };
        if header.first_event < row.chain.events {
            let from = Key::page(self.group, b'c', id, 0);
            let page = self.rows.last(&from, &Key::page(self.group, b'c', id, header.first_event))?;
            let page = page.map(|(_, page)| page).unwrap_or_default();
            let existing = chunks_of(&page).find(|chunk| chunk.first_event == header.first_event);
            return Ok(match existing {
                Some(chunk) if chunk.id == chunk_id => CommandOutcome::Committed { events: row.chain.events },
                _ => CommandOutcome::Refused(Refusal::Conflict(format!(
                    "a different chunk is already committed at event {}",
                    header.first_event
                ))),
            });
        }
        if row.state != RecordingState::Recording {
            return refused(Refusal::Sealed);
        }
        if header.first_event > row.chain.events {
            return refused(Refusal::Gap { events: row.chain.events });
        }
        if !row.chain.is_followed_by(&header) {
            let message = "the chunk does not follow the last committed chunk".into();
            return refused(Refusal::Conflict(message));
        }
        self.push_chunk(b'c', id, &mut row.chain, &header, chunk_id)?;
        Ok(CommandOutcome::Committed { events: row.chain.events })
    }

    fn seal(
        &mut self,
        id: RecordingId,
        epoch: u64,
        events: u64,
        last: Hash,
        cut: bool,
    ) -> Result<CommandOutcome, Error> {
        let mut row = match self.writable(id, epoch)? {
            Ok(row) => row,
            Err(refusal) => return refused(refusal),
        };
        if events > row.chain.events {
            return refused(Refusal::Gap { events: row.chain.events });
        }
        if events != row.chain.events || (last != row.chain.last_chunk && last != row.rewritten_from) {
            let message = format!("{} events are committed, not {events}", row.chain.events);
            return refused(Refusal::Conflict(message));
        }
        if row.state == RecordingState::Recording {
            row.state = if cut { RecordingState::Truncated } else { RecordingState::Sealed };
            self.rows.put(&Key::recording(self.group, id), &row);
        }
        Ok(CommandOutcome::Committed { events })
    }

    /// Adds a snapshot row. The gRPC service has already checked that the recording owns the snapshot's root
    /// block. This function cannot check that, because the block may be in another shard. The recording can
    /// lose the block only by being deleted, and this function refuses a deleted recording.
    fn add_snapshot(
        &mut self,
        id: RecordingId,
        epoch: u64,
        row: SnapshotPlace,
    ) -> Result<CommandOutcome, Error> {
        if let Err(refusal) = self.writable(id, epoch)? {
            return refused(refusal);
        }
        self.rows.put(&Key::snapshot(self.group, id, row.icount), &row);
        Ok(CommandOutcome::Done)
    }

    fn delete(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        let key = Key::recording(self.group, id);
        let Some(mut row) = self.rows.get::<RecordingRow>(&key)? else {
            return refused(Refusal::NotFound);
        };
        if row.state == RecordingState::Recording {
            let message = "the recording is still in progress; end it first".into();
            return refused(Refusal::Conflict(message));
        }
        if row.state == RecordingState::Deleted {
            return Ok(CommandOutcome::Done);
        }
        self.drop_rows_of(id, b"cwsgz")?;
        self.release_objects(id)?;
        self.rows.release(row.manifest);
        row.state = RecordingState::Deleted;
        row.manifest = Location::NONE;
        row.rewriting = None;
        self.rows.put(&key, &row);
        Ok(CommandOutcome::Done)
    }

    fn relabel(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        let key = Key::recording(self.group, id);
        match self.rows.get::<RecordingRow>(&key)? {
            None => refused(Refusal::NotFound),
            Some(row) if row.state == RecordingState::Deleted => refused(Refusal::NotFound),
            Some(row) if row.state == RecordingState::Recording => {
                refused(Refusal::Conflict("the recording is still in progress; end it first".into()))
            }
            Some(mut row) => {
                self.rows.release(row.manifest);
                row.manifest = self.bulk_location();
                self.rows.retain(row.manifest);
                self.rows.put(&key, &row);
                self.reindex(id, Some(&self.bulk.clone()))?;
                Ok(CommandOutcome::Done)
            }
        }
    }

    fn forget(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        let key = Key::recording(self.group, id);
        match self.rows.get::<RecordingRow>(&key)? {
            Some(row) if row.state != RecordingState::Deleted => {
                return refused(Refusal::Conflict("the recording is not deleted".into()));
            }
            Some(_) => self.rows.remove(key.0)?,
            None => {}
        }
        Ok(CommandOutcome::Done)
    }

    fn abandon(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        let key = Key::recording(self.group, id);
        if self.rows.has(&key)? {
            return refused(Refusal::Conflict("cannot abandon a recording that was opened".into()));
        }
        let row = RecordingRow {
            state: RecordingState::Deleted,
            epoch: 0,
            token: vec![],
            manifest: Location::NONE,
            chain: Chain::new(Hash::ZERO),
            rewritten_from: Hash::ZERO,
            rewriting: None,
        };
        self.rows.put(&key, &row);
        Ok(CommandOutcome::Done)
    }

    fn meta_write(
        &mut self,
        epoch: u64,
        puts: Vec<(String, u32)>,
        deletes: Vec<String>,
    ) -> Result<CommandOutcome, Error> {
        let newest = self.rows.get::<u64>(&Key::epoch())?.unwrap_or(0);
        if epoch != newest {
            return refused(Refusal::Fenced { epoch: newest });
        }
        let total: usize = puts.iter().map(|(_, bytes)| *bytes as usize).sum();
        if total != self.bulk.len() {
            return refused(Refusal::Invalid("the value lengths do not match the data size".into()));
        }
        let mut from = 0;
        for (key, bytes) in puts {
            let key = Key::meta(&key);
            let Some(at) = self.bulk_range_location(from, bytes as usize) else { continue };
            self.drop_if_present(&key)?;
            self.rows.put(&key, &at);
            self.rows.retain(at);
            from += bytes as usize;
        }
        for key in deletes {
            self.drop_if_present(&Key::meta(&key))?;
        }
        Ok(CommandOutcome::Done)
    }

    fn drop_if_present(&mut self, key: &Key) -> Result<(), Error> {
        match self.rows.get_raw(&key.0)? {
            Some(value) => self.rows.drop_row(key.0.clone(), &value),
            None => Ok(()),
        }
    }

    fn member(&mut self, id: u64, address: String, wish: DesiredState) -> Result<CommandOutcome, Error> {
        if address.len() > ADDRESS_BYTES_MAX {
            return refused(Refusal::Invalid("the replica's address is too long".into()));
        }
        let key = Key::member(id);
        let known = self.rows.get::<MemberRow>(&key)?;
        let is_gone = known.as_ref().is_some_and(|row| row.desired_state == DesiredState::Removed);
        if is_gone && wish != DesiredState::Removed {
            let message = format!("replica {id} was removed; a new replica needs a new id");
            return refused(Refusal::Invalid(message));
        }
        let address = match known {
            Some(row) if address.is_empty() => row.address,
            None if address.is_empty() => {
                return refused(Refusal::Invalid(format!("there is no replica {id}")));
            }
            _ => address,
        };
        self.rows.put(&key, &MemberRow { address, desired_state: wish });
        Ok(CommandOutcome::Done)
    }
}
