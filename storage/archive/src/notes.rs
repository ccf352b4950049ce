//! Stores the results and accepted findings that belong with a cluster's recordings.
//!
//! Each object in `notes/` stands for all notes, and the one with the highest number is current. If they are many, most
//! are in further parts in `more-notes/`, which are written first.

use crate::bucket::{Bucket, ListedObject};
use crate::delete;
use crate::names::{MORE_NOTES, NOTES, Name};
use crate::settings::Archive;
use anyhow::{Context, Result};
use heddle_link::clock::unix_ms;

/// The key and value of one note.
pub type Note = (String, Vec<u8>);

/// The size of keys and values at which a part is written.
const PART_BYTES: usize = 4 << 20;
/// The key of the note that holds the number of further parts.
const PARTS: &str = "parts";

/// Writes a new version of the notes, which takes effect with [`NotesWriter::finish`].
pub struct NotesWriter<'a> {
    archive: &'a Archive,
    number: u64,
    parts: u64,
    pending: Vec<Note>,
    pending_bytes: usize,
}

/// Reads the newest intact version of the notes, one part at a time.
pub struct NotesReader<'a> {
    bucket: &'a Bucket,
    /// The remaining parts, last first.
    parts: Vec<Name>,
    last: Option<Vec<Note>>,
    /// A description of the first damage, if newer notes or some parts had to be skipped.
    pub damage: Option<String>,
}

/// Returns the sequence number of the newest object in `notes/`, and the name of the cluster that wrote it.
pub async fn current(bucket: &Bucket) -> Result<Option<(u64, String)>> {
    Ok(match bucket.list(NOTES).await?.pop().map(|listed| listed.name) {
        Some(Name::Notes { number, owner }) => Some((number, owner)),
        _ => None,
    })
}

impl<'a> NotesReader<'a> {
    /// Finds the newest intact object in `notes/`.
    pub async fn open(bucket: &'a Bucket) -> Result<NotesReader<'a>> {
        let mut reader = NotesReader { bucket, parts: vec![], last: None, damage: None };
        for ListedObject { name, .. } in bucket.list(NOTES).await?.iter().rev() {
            if let (Some(notes), Name::Notes { number, owner }) = (reader.read(name).await?, name) {
                let parts = notes
                    .iter()
                    .find(|(key, _)| key == PARTS)
                    .map(|(_, count)| serde_json::from_slice(count));
                let count: u16 =
                    parts.transpose().with_context(|| format!("cannot parse {name}"))?.unwrap_or(0);
                let name =
                    |part: u16| Name::MoreNotes { number: *number, owner: owner.clone(), part: part.into() };
                reader.parts = (0..count).rev().map(name).collect();
                reader.last = Some(notes);
                break;
            }
        }
        Ok(reader)
    }

    /// Returns the next notes in the order in which they were written, or `None` at the end.
    pub async fn next_part(&mut self) -> Result<Option<Vec<Note>>> {
        match self.parts.pop() {
            Some(name) => Ok(Some(self.read(&name).await?.unwrap_or_default())),
            None => Ok(self.last.take()),
        }
    }

    async fn read(&mut self, name: &Name) -> Result<Option<Vec<Note>>> {
        match self.bucket.get_sealed(name).await {
            Ok(text) => {
                serde_json::from_slice(&text).map(Some).with_context(|| format!("cannot parse {name}"))
            }
            Err(error) => {
                self.damage.get_or_insert(self.bucket.certain_damage(error).await?);
                Ok(None)
            }
        }
    }
}

impl<'a> NotesWriter<'a> {
    /// Starts a version whose number is higher than the current one, even if the clock was set back.
    pub async fn new(archive: &'a Archive) -> Result<NotesWriter<'a>> {
        let number = unix_ms().max(current(&archive.bucket).await?.map_or(0, |(number, _)| number + 1));
        Ok(NotesWriter { archive, number, parts: 0, pending: vec![], pending_bytes: 0 })
    }

    /// Returns the version's sequence number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Adds a note, which may go to a further part.
    pub async fn add(&mut self, note: Note) -> Result<()> {
        self.pending_bytes += note.0.len() + note.1.len();
        self.pending.push(note);
        if self.pending_bytes >= PART_BYTES {
            let owner = self.archive.settings.owner.clone();
            let name = Name::MoreNotes { number: self.number, owner, part: self.parts };
            self.archive.ensure_ours().await?;
            self.archive.bucket.create_sealed(&name, &serde_json::to_vec(&self.pending)?).await?;
            self.pending.clear();
            self.pending_bytes = 0;
            self.parts += 1;
        }
        Ok(())
    }

    /// Writes the object in `notes/`, which also has the notes `last`, and deletes this cluster's older versions. The
    /// last version of each previous owner of the archive is kept.
    pub async fn finish(self, last: Vec<Note>) -> Result<()> {
        let NotesWriter { archive, number, parts, mut pending, .. } = self;
        pending.extend(last);
        pending.extend((parts > 0).then(|| (PARTS.into(), parts.to_string().into())));
        archive.ensure_ours().await?;
        let ours = &archive.settings.owner;
        archive
            .bucket
            .create_sealed(&Name::Notes { number, owner: ours.clone() }, &serde_json::to_vec(&pending)?)
            .await?;
        let mut older = vec![];
        for folder in [NOTES, MORE_NOTES] {
            older.extend(archive.bucket.list(folder).await?.into_iter().map(|listed| listed.name));
        }
        older.retain(|name| {
            matches!(name, Name::Notes { number: theirs, owner } | Name::MoreNotes { number: theirs, owner, .. }
                if *theirs < number && owner == ours)
        });
        delete::replaced_notes(archive, &older).await
    }
}
