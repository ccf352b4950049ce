//! The index of recordings by name, label, state and age.
//!
//! Each property of a recording is a [`Term`]. The recording has one row for each of its terms, ordered newest first, and
//! an [`IndexRow`] that lists them. All are in the recording's shard, and change in the same command as the recording.
//! The recordings of a store from before feature level 4 are added by [`Command::Index`](super::command::Command).

use crate::error::Error;
use crate::state::apply::{ApplyContext, CommandOutcome};
use crate::state::catalog::Txn;
use crate::state::levels::COLD_ROWS;
use crate::state::schema::{Key, RecordingRow, RecordingState};
use heddle_proto::run::RunOutcome;
use heddle_proto::trash::is_in_trash;
use heddle_proto::{Hash, RecordingId};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of terms that come from one manifest, chosen so that they fit in one row.
const TERMS_MAX: usize = 400;
/// The maximum number of a manifest's files that are indexed.
const FILES_MAX: usize = 8;

/// A property by which recordings are indexed: one of the constants, or the hash of a name or a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term(pub [u8; 8]);

impl Term {
    /// Every recording that is not deleted.
    pub const ANY: Term = Term([0; 8]);
    /// The recordings in progress.
    pub const OPEN: Term = Term([1; 8]);
    /// The truncated recordings.
    pub const TRUNCATED: Term = Term([2; 8]);
    /// The deleted recordings whose blocks have not all been released.
    pub const DELETED: Term = Term([3; 8]);
    /// The recordings with the mark of the trash.
    pub const TRASH: Term = Term([4; 8]);
    /// The recordings whose manifests are unreadable or have too many labels. They may have any name and labels.
    pub const OPAQUE: Term = Term([5; 8]);
    /// The recordings that are not known to be detached with a current entry.
    pub const UNSETTLED: Term = Term([6; 8]);
    /// Those of [`Term::UNSETTLED`] that are archived.
    pub const STAGED: Term = Term([7; 8]);
    /// The recordings with the label `age`.
    pub const AGE_LABEL: Term = Term([8; 8]);

    /// Returns the term for a recording's name, and for its label `name`, which takes its place in a selector.
    pub fn name(name: &str) -> Term {
        Term::hash(b'n', name, "")
    }

    /// Returns the term for a label.
    pub fn label(key: &str, value: &str) -> Term {
        Term::hash(b'l', key, value)
    }

    /// Returns the term for an outcome as a selector sees it, where a label `outcome` hides that of the run.
    pub fn outcome(outcome: &str) -> Term {
        Term::hash(b'o', outcome, "")
    }

    /// Returns the term for the detached recordings whose guests have the file with this hash.
    pub fn file(hash: &str) -> Term {
        Term::hash(b'f', hash, "")
    }

    fn hash(kind: u8, first: &str, second: &str) -> Term {
        let parts = [&[kind][..], &(first.len() as u64).to_le_bytes(), first.as_bytes(), second.as_bytes()];
        Term(*Hash::of(&parts.concat()).0.first_chunk().expect("a hash has 32 bytes"))
    }
}

/// A recording's place among those with a term. It sorts the newest recording first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub [u8; 24]);

impl Position {
    /// Returns the position of a recording.
    pub fn new(created_unix_ms: u64, id: RecordingId) -> Position {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&created_unix_ms.to_be_bytes());
        bytes[8..].copy_from_slice(&id.0);
        Position(bytes.map(|byte| !byte))
    }

    /// Returns the position in the key of a term's row.
    pub fn of_key(key: &[u8]) -> Position {
        Position(key.last_chunk().copied().unwrap_or_default())
    }

    /// Returns the creation time of the recording at this position.
    pub fn created_unix_ms(self) -> u64 {
        !u64::from_be_bytes(*self.0.first_chunk().expect("a position starts with a time"))
    }

    /// Returns the recording at this position.
    pub fn id(self) -> RecordingId {
        RecordingId(self.0.last_chunk::<16>().expect("a position ends with an id").map(|byte| !byte))
    }

    /// Returns the key of the row that puts this position in the list of a term.
    pub fn key(self, group: u32, term: Term) -> Vec<u8> {
        Key::term(group, &term.0, &self.0).0
    }
}

/// The indexed parts of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    created_unix_ms: u64,
    terms: Vec<Term>,
    files: Vec<Term>,
}

impl Description {
    /// Describes a manifest. The result must never change, because it is part of the effect of commands.
    pub fn of(manifest: &[u8]) -> Description {
        #[derive(Deserialize)]
        struct Fields {
            name: String,
            #[serde(default)]
            labels: BTreeMap<String, String>,
            #[serde(default)]
            created_unix_ms: u64,
            #[serde(default)]
            emulator: Value,
        }
        let Ok(Fields { name, labels, created_unix_ms, emulator }) = serde_json::from_slice(manifest) else {
            return Description { terms: vec![Term::OPAQUE], ..Description::default() };
        };
        let mut terms = Vec::from_iter(labels.iter().map(|(key, value)| Term::label(key, value)));
        terms.push(Term::name(&name));
        terms.extend(labels.get("name").map(|name| Term::name(name)));
        terms.extend(labels.contains_key("age").then_some(Term::AGE_LABEL));
        let outcome = labels.get(RunOutcome::FIELD).or(labels.get(RunOutcome::LABEL));
        terms.extend(outcome.map(|outcome| Term::outcome(outcome)));
        if terms.len() > TERMS_MAX {
            terms = vec![Term::OPAQUE];
        }
        terms.extend(is_in_trash(&labels).then_some(Term::TRASH));
        let files = heddle_proto::archive::large_files(&emulator).into_iter().take(FILES_MAX);
        Description { created_unix_ms, terms, files: files.map(Term::file).collect() }
    }
}

/// The index's row for one recording.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexRow {
    description: Description,
    state: RecordingState,
    is_archived: bool,
    /// Whether the recording is evicted and detached, and its entry is current.
    pub is_settled: bool,
    /// The index of the last entry that changed the recording.
    pub changed_at: u64,
}

impl IndexRow {
    /// Creates the row of a recording that may be in any relation to the archive.
    pub fn unchecked(description: Description, state: RecordingState) -> IndexRow {
        IndexRow { description, state, is_archived: true, is_settled: false, changed_at: 0 }
    }

    /// Returns the recording's state.
    pub fn state(&self) -> RecordingState {
        self.state
    }

    /// Returns the position of the recording `id`, whose row this is.
    pub fn position(&self, id: RecordingId) -> Position {
        Position::new(self.description.created_unix_ms, id)
    }

    /// Returns the recording's terms.
    pub fn terms(&self) -> BTreeSet<Term> {
        let mut terms = BTreeSet::from_iter(match self.state {
            RecordingState::Deleted => return BTreeSet::from([Term::DELETED]),
            RecordingState::Recording => Some(Term::OPEN),
            RecordingState::Truncated => Some(Term::TRUNCATED),
            RecordingState::Sealed => None,
        });
        terms.insert(Term::ANY);
        terms.extend(&self.description.terms);
        if self.is_settled {
            terms.extend(&self.description.files);
        } else {
            terms.insert(Term::UNSETTLED);
            terms.extend(self.is_archived.then_some(Term::STAGED));
        }
        terms
    }
}

/// Replaces a recording's rows in the index.
pub fn write(rows: &mut Txn<'_>, group: u32, id: RecordingId, new: Option<IndexRow>) -> Result<(), Error> {
    let key = Key::indexed(group, id);
    let keys_of = |row: Option<&IndexRow>| {
        let keys = row.map(|row| row.terms().into_iter().map(|term| row.position(id).key(group, term)));
        BTreeSet::from_iter(keys.into_iter().flatten())
    };
    let before = keys_of(rows.get(&key)?.as_ref());
    let after = keys_of(new.as_ref());
    before.difference(&after).try_for_each(|key| rows.remove(key.clone()))?;
    after.difference(&before).for_each(|key| rows.put_raw(key.clone(), vec![]));
    match new {
        Some(new) => rows.put(&key, &new),
        None => rows.remove(key.0)?,
    }
    Ok(())
}

impl ApplyContext<'_, '_> {
    /// Updates the index after a change of a recording. `manifest` is its new manifest, if that has changed.
    pub(crate) fn reindex(&mut self, id: RecordingId, manifest: Option<&[u8]>) -> Result<(), Error> {
        if self.level()? < COLD_ROWS {
            return Ok(());
        }
        let old = self.rows.get::<IndexRow>(&Key::indexed(self.group, id))?;
        let Some(row) = self.rows.get::<RecordingRow>(&Key::recording(self.group, id))? else {
            return old.map_or(Ok(()), |_| write(self.rows, self.group, id, None));
        };
        let description = match (manifest, old) {
            _ if row.state == RecordingState::Deleted => Description::default(),
            (Some(manifest), _) => Description::of(manifest),
            (None, Some(old)) => old.description,
            // The migration has not reached the recording yet.
            (None, None) => return Ok(()),
        };
        let is_archived = self.rows.has(&Key::archived(self.group, id))?;
        let new = IndexRow {
            description,
            state: row.state,
            is_archived,
            is_settled: false,
            changed_at: self.index,
        };
        write(self.rows, self.group, id, Some(new))
    }

    /// Adds a recording from before the index, whose manifest is the bulk data. A change of its manifest in the meantime
    /// has already added it.
    pub(crate) fn add_to_index(&mut self, id: RecordingId) -> Result<CommandOutcome, Error> {
        if !self.rows.has(&Key::indexed(self.group, id))? {
            let manifest = self.bulk.clone();
            self.reindex(id, Some(&manifest))?;
        }
        Ok(CommandOutcome::Done)
    }
}
