//! The names of the objects that Heddle creates below an archive's prefix.
//!
//! Any object whose name does not parse as a [`Name`] belongs to someone else. Heddle cannot read or delete such an
//! object, because [`Bucket`](crate::Bucket) accepts only parsed names.
//!
//! ```text
//! recordings/ID/GENERATION-OWNER   an entry; the highest generation is the current one
//! data/OBJECT                      a plain object: concatenated packs or log chunks
//! dense/OBJECT                     the same object, compacted
//! owners/EPOCH                     an Owner as JSON; the highest epoch is the current one
//! notes/NUMBER-OWNER               a JSON list of keys and values; each value is a list of bytes
//! more-notes/NUMBER-OWNER-PART     further such lists, if the notes have the key "parts"
//! deletions/RANDOM                 a record of the deletion log
//! turns/LOCK                       a lock
//! rounds/RANDOM                    a deletion lease, whose end marker is rounds-ended/RANDOM
//! probes/RANDOM                    a test of the bucket's permissions
//! any of these, # and a number     in a directory, the temporary file of an upload
//! ```
//!
//! ID has 32 hexadecimal digits, OBJECT and RANDOM have 16, and OWNER has 12. GENERATION, PART, EPOCH and LOCK have 8
//! decimal digits, and NUMBER has 15. Readers ignore locks, leases and probes.

use heddle_proto::RecordingId;
use std::fmt;

/// The folder of entries.
pub const RECORDINGS: &str = "recordings";
/// The folder of uncompacted objects.
pub const DATA: &str = "data";
/// The folder of compacted objects.
pub const DENSE: &str = "dense";
/// The folder that records which cluster owns the archive.
pub const OWNERS: &str = "owners";
pub(crate) const NOTES: &str = "notes";
pub(crate) const MORE_NOTES: &str = "more-notes";
pub(crate) const DELETIONS: &str = "deletions";
/// The folder of locks.
pub(crate) const TURNS: &str = "turns";
/// The folder of deletion leases.
pub(crate) const ROUNDS: &str = "rounds";
pub(crate) const ENDED_ROUNDS: &str = "rounds-ended";
const PROBES: &str = "probes";

/// The name of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Name {
    /// An [`Entry`](crate::format::Entry), which describes one recording.
    Entry(EntryName),
    /// Packs or log chunks, by object number.
    Data(u64),
    /// The compacted form of the `Data` object with the same number.
    Compacted(u64),
    /// The object that names the cluster that owns the archive in the given epoch.
    Owner(u64),
    /// A copy of the coordinator's notes: replay results and accepted findings. The copy with the highest
    /// number is the newest.
    Notes {
        /// A sequence number that orders the objects in this folder.
        number: u64,
        /// The cluster that wrote the object.
        owner: String,
    },
    /// A further part of the `Notes` with the same number and owner.
    MoreNotes {
        /// The number of the notes.
        number: u64,
        /// The cluster that wrote the object.
        owner: String,
        /// The part's position, from zero.
        part: u64,
    },
    /// A record of the [deletion log](crate::deletion_log).
    Deletions(u64),
    /// The lock that a sweep, compaction or backup holds.
    Lock(u64),
    /// A deletion lease, which announces that a process is deleting objects.
    Lease(u64),
    /// A marker which says that a deletion lease has ended. It is created if the bucket refuses to delete the
    /// `Lease` object.
    EndedLease(u64),
    /// A temporary object that tests the bucket's permissions.
    Probe(u64),
    /// In a directory, the temporary file of an upload.
    Temporary(Box<Name>, u64),
}

/// The name of an entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EntryName {
    /// The recording that the entry describes.
    pub recording: RecordingId,
    /// The entry's version number. A higher generation is newer.
    pub generation: u64,
    /// The cluster that wrote the entry.
    pub owner: String,
}

impl Name {
    /// Parses a name. Returns `None` unless Heddle would write exactly this text.
    pub fn parse(text: &str) -> Option<Name> {
        Name::parse_leniently(text).filter(|name| name.to_string() == text)
    }

    fn parse_leniently(text: &str) -> Option<Name> {
        if let Some((name, number)) = text.split_once('#') {
            return Some(Name::Temporary(Box::new(Name::parse(name)?), number.parse().ok()?));
        }
        let (folder, rest) = text.split_once('/')?;
        let hex = || u64::from_str_radix(rest, 16).ok();
        Some(match folder {
            RECORDINGS => {
                let (id, rest) = rest.split_once('/')?;
                let (generation, owner) = number_and_owner(rest)?;
                Name::Entry(EntryName { recording: id.parse().ok()?, generation, owner })
            }
            DATA => Name::Data(hex()?),
            DENSE => Name::Compacted(hex()?),
            OWNERS => Name::Owner(counter(rest)?),
            NOTES => number_and_owner(rest).map(|(number, owner)| Name::Notes { number, owner })?,
            MORE_NOTES => {
                let (rest, part) = rest.rsplit_once('-')?;
                let (number, owner) = number_and_owner(rest)?;
                Name::MoreNotes { number, owner, part: counter(part)? }
            }
            DELETIONS => Name::Deletions(hex()?),
            TURNS => Name::Lock(counter(rest)?),
            ROUNDS => Name::Lease(hex()?),
            ENDED_ROUNDS => Name::EndedLease(hex()?),
            PROBES => Name::Probe(hex()?),
            _ => return None,
        })
    }

    /// Returns the object number if this names recording data, compacted or not.
    pub fn object(&self) -> Option<u64> {
        match self {
            Name::Data(number) | Name::Compacted(number) => Some(*number),
            _ => None,
        }
    }
}

/// Parses a decimal number that can be incremented without overflow.
fn counter(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| *number < u64::MAX / 2)
}

fn number_and_owner(text: &str) -> Option<(u64, String)> {
    let (number, owner) = text.split_once('-')?;
    let is_owner = owner.len() == 12 && owner.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    is_owner.then_some((counter(number)?, owner.into()))
}

/// Generates a random name that identifies a cluster as the owner of an archive or of its backups.
pub fn new_owner() -> String {
    format!("{:012x}", rand::random::<u64>() >> 16)
}

impl From<EntryName> for Name {
    fn from(name: EntryName) -> Name {
        Name::Entry(name)
    }
}

impl fmt::Display for EntryName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{RECORDINGS}/{}/{:08}-{}", self.recording, self.generation, self.owner)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Entry(name) => name.fmt(out),
            Name::Data(number) => write!(out, "{DATA}/{number:016x}"),
            Name::Compacted(number) => write!(out, "{DENSE}/{number:016x}"),
            Name::Owner(epoch) => write!(out, "{OWNERS}/{epoch:08}"),
            Name::Notes { number, owner } => write!(out, "{NOTES}/{number:015}-{owner}"),
            Name::MoreNotes { number, owner, part } => {
                write!(out, "{MORE_NOTES}/{number:015}-{owner}-{part:08}")
            }
            Name::Deletions(number) => write!(out, "{DELETIONS}/{number:016x}"),
            Name::Lock(number) => write!(out, "{TURNS}/{number:08}"),
            Name::Lease(number) => write!(out, "{ROUNDS}/{number:016x}"),
            Name::EndedLease(number) => write!(out, "{ENDED_ROUNDS}/{number:016x}"),
            Name::Probe(number) => write!(out, "{PROBES}/{number:016x}"),
            Name::Temporary(name, number) => write!(out, "{name}#{number}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "07070707070707070707070707070707";

    #[test]
    fn parses_the_names_that_heddle_writes() {
        let owner = "0123456789ab".to_string();
        let entry = EntryName { recording: RecordingId([7; 16]), generation: 12, owner: owner.clone() };
        for (text, name) in [
            (format!("recordings/{ID}/00000012-{owner}"), Name::Entry(entry)),
            ("data/000000000000004d".into(), Name::Data(77)),
            ("dense/000000000000004d".into(), Name::Compacted(77)),
            ("owners/00000003".into(), Name::Owner(3)),
            (format!("notes/001700000000000-{owner}"), Name::Notes { number: 1_700_000_000_000, owner }),
            ("turns/00000009".into(), Name::Lock(9)),
            ("data/000000000000004d#1".into(), Name::Temporary(Box::new(Name::Data(77)), 1)),
        ] {
            assert_eq!(Name::parse(&text), Some(name), "{text}");
        }
    }

    #[test]
    fn rejects_names_of_any_other_form_or_depth() {
        for text in [
            "",
            "data",
            "data/4d",
            "data/000000000000004D",
            "data/+00000000000004d",
            "data/000000000000004d.bak",
            "data/team-b/data/000000000000004d",
            "data/team-b/000000000000004d",
            "data/report#1",
            "notes/2024/thesis.txt",
            "notes/2024-minutes",
            "notes/001700000000000-0123456789ab.txt",
            "owners/7",
            "turns/2024/00000001",
            "rounds/final.txt",
            &format!("recordings/{ID}/1-0123456789ab"),
            &format!("recordings/{ID}/00000001-0123456789ab.orig"),
            &format!("recordings/{ID}/00000001-0123456789ab/copy"),
        ] {
            assert_eq!(Name::parse(text), None, "{text}");
        }
    }
}
