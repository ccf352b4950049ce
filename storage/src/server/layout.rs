//! The files of a replica's directory. Anything else in that directory belongs to the user and is left alone.

use crate::error::{Error, IoContext};
use crate::journal::disk::{names_in, sync_path};
use crate::journal::{is_partial_segment, parse_segment_name};
use crate::server::atomic_file::write_synced;
use heddle_link::private::private_dir;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The file that identifies the replica that owns the directory. It is created first and removed last.
pub(crate) const IDENTITY: &str = "identity.json";
/// The subdirectory that holds the catalog.
pub(crate) const CATALOG: &str = "catalog";
/// The subdirectory that holds the journal's segments.
pub(crate) const JOURNAL: &str = "journal";
/// An empty marker file which records that the catalog ran out of disk space.
pub(crate) const NO_SPACE: &str = "no-room";
/// The file that describes the replica's current run.
pub(crate) const OWN_RUN: &str = "life.json";
/// The file with the incarnation of each peer's directory.
pub(crate) const INCARNATIONS: &str = "peers.json";
/// The file with the most recent run of each peer.
pub(crate) const RUNS: &str = "lives.json";
/// The other files that a replica overwrites or removes.
const FILES: [&str; 4] = [OWN_RUN, INCARNATIONS, RUNS, NO_SPACE];

/// Fails if a new replica in `dir` would overwrite or delete existing files. Always succeeds if `dir` already
/// belongs to a replica.
pub(crate) fn check_unused(dir: &Path) -> Result<(), Error> {
    // A directory with journal segments belongs to a replica even if its identity file is lost.
    if dir.join(IDENTITY).exists() || has_segments(dir) {
        return Ok(());
    }
    // An empty subdirectory counts as unused, because it may be a mount point that was prepared for the
    // replica.
    let is_used = |name: &&str| match dir.join(name) {
        path if path.is_dir() => !names_in(&path).is_empty(),
        path => path.exists(),
    };
    match FILES.into_iter().chain([CATALOG]).find(is_used) {
        Some(name) => Err(Error::Identity {
            path: dir.join(name),
            what: "a new replica would overwrite this; move it away, or use an empty directory".into(),
        }),
        None => Ok(()),
    }
}

/// Returns whether the journal in a replica's directory has a segment.
pub(crate) fn has_segments(dir: &Path) -> bool {
    names_in(&dir.join(JOURNAL)).iter().any(|name| parse_segment_name(name).is_some())
}

/// Removes the files of a stopped replica. If a crash interrupts this, the replica can still start as an
/// empty one.
pub(crate) fn remove_replica(dir: &Path) -> Result<(), Error> {
    let catalog = dir.join(CATALOG);
    let journal = dir.join(JOURNAL);
    ignore_missing(fs::remove_dir_all(&catalog)).at("remove", &catalog)?;
    // Remove the newest segment first, so that a crash cannot leave a gap, which would keep the journal from
    // opening.
    for name in names_in(&journal).iter().rev() {
        if parse_segment_name(name).is_some() || is_partial_segment(name) {
            remove(&journal.join(name))?;
        }
    }
    sync_path(&journal)?;
    FILES.iter().try_for_each(|name| remove(&dir.join(name)))?;
    sync_path(dir)?;
    remove(&dir.join(IDENTITY))?;
    sync_path(dir)
}

/// Removes what a stopped replica knows about its peers.
pub(crate) fn forget_peers(dir: &Path) -> Result<(), Error> {
    [INCARNATIONS, RUNS].iter().try_for_each(|name| remove(&dir.join(name)))?;
    sync_path(dir)
}

/// Copies a stopped replica, without its catalog, into the first subdirectory `before-recovery-N` that holds no
/// complete copy. Returns that subdirectory, which may be a link to another disk.
pub(crate) fn keep_copy(dir: &Path) -> Result<PathBuf, Error> {
    let mut candidates = (1..u32::MAX).map(|number| dir.join(format!("before-recovery-{number}")));
    let to = candidates
        .find(|path| !path.join(IDENTITY).exists())
        .expect("a directory cannot hold that many copies");
    private_dir(&to.join(JOURNAL), false)?;
    check_unused(&to)?;
    remove_replica(&to)?;
    let segments = names_in(&dir.join(JOURNAL)).into_iter().filter(|name| parse_segment_name(name).is_some());
    let files = segments.map(|name| Path::new(JOURNAL).join(name)).chain(FILES.map(PathBuf::from));
    let copy = || {
        for file in files.filter(|file| dir.join(file).exists()) {
            fs::copy(dir.join(&file), to.join(&file)).at("copy", &dir.join(&file))?;
            sync_path(&to.join(&file))?;
        }
        sync_path(&to.join(JOURNAL))?;
        let identity = dir.join(IDENTITY);
        write_synced(&to, &to.join(IDENTITY), &fs::read(&identity).at("read", &identity)?)?;
        sync_path(dir)
    };
    let Err(error) = copy() else { return Ok(to) };
    remove_replica(&to)?;
    // These calls remove only empty directories, and no link.
    let _ = fs::remove_dir(to.join(JOURNAL)).and_then(|()| fs::remove_dir(&to));
    let advice = "no space for a copy of the replica; enlarge the disk, or make this a link to a directory on another disk";
    Err(if error.is_no_space() { Error::Identity { path: to, what: advice.into() } } else { error })
}

fn remove(path: &Path) -> Result<(), Error> {
    ignore_missing(fs::remove_file(path)).at("remove", path)
}

fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::disk::Directory;
    use crate::journal::{Journal, JournalConfig};
    use std::sync::Arc;

    fn directory_with(files: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for file in files {
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "text").unwrap();
        }
        dir
    }

    #[test]
    fn refuses_to_create_a_replica_over_foreign_files() {
        let cases: [(&[&str], bool); 6] = [
            (&[], true),
            (&["notes.txt", "journal/monday.txt"], true),
            (&["catalog/db"], false),
            (&["peers.json"], false),
            (&["catalog/db", "identity.json"], true),
            (&["catalog/db", "journal/0000000000000001.seg"], true),
        ];
        for (files, is_accepted) in cases {
            assert_eq!(check_unused(directory_with(files).path()).is_ok(), is_accepted, "{files:?}");
        }
    }

    #[test]
    fn opening_and_removing_a_replica_keep_foreign_files() {
        let foreign = ["notes.txt", "journal/1.seg", "journal/download.part"];
        let own = [IDENTITY, RUNS, "catalog/db", "journal/0000000000000002.part"];
        let dir = directory_with(&[&foreign[..], &own].concat());
        let journal = dir.path().join(JOURNAL);
        let config = JournalConfig { segment_bytes: 64 << 10, reserve_bytes: 0, in_background: false };
        Journal::open(Arc::new(Directory::open(&journal).unwrap()), config, |_| {}).unwrap();
        assert_eq!(names_in(&journal), ["0000000000000001.seg", "1.seg", "download.part"]);
        remove_replica(dir.path()).unwrap();
        assert_eq!(names_in(dir.path()), ["journal", "notes.txt"]);
        assert_eq!(names_in(&journal), ["1.seg", "download.part"]);
    }
}
