//! Replaces the catalog's sled database with a fresh copy once it is mostly garbage.
//!
//! Under a sustained load, sled 0.34 frees the space of removed rows more slowly than merges remove them. Its file, its
//! memory and its start time would therefore grow with every recording, until the replica has been idle for a while.
//!
//! ```text
//! catalog/db ...      generation 0, where all releases look
//! catalog/N/db ...    generation N
//! ```
//! The lowest generation that has a file `db` is current, so removing that file switches atomically to the next. A release
//! before 0.8.0 finds no database in a renewed catalog, and rebuilds generation 0 from the journal.

use crate::error::{Error, IoContext};
use crate::journal::disk::{names_in, sync_path};
use crate::state::maintenance::visit;
use crate::state::overlay::Changes;
use crate::state::rows::{Row, Rows, SledRows};
use parking_lot::RwLock;
use std::fs;
use std::path::{Path, PathBuf};

/// A fresh database takes at most about this many times the size of its rows, plus [`EMPTY_BYTES`].
const FRESH_FACTOR: u64 = 8;
const EMPTY_BYTES: u64 = 16 << 20;
/// The number of rows that are copied at a time. While sled applies a batch, it blocks the readers of all databases.
const BATCH_ROWS: usize = 256;

/// A key-value store on disk whose size follows its rows.
#[derive(Debug)]
pub struct RenewableRows {
    dir: PathBuf,
    current: RwLock<Generation>,
}

#[derive(Debug)]
struct Generation {
    number: u64,
    rows: SledRows,
    /// The size of the database when it was copied, or 0 if it was opened.
    renewed_bytes: u64,
}

impl RenewableRows {
    /// Opens the store in `dir`, and removes the leftovers of an interrupted renewal.
    pub fn open(dir: &Path) -> Result<RenewableRows, Error> {
        let has_database = |number: &u64| path_of(dir, *number).join("db").exists();
        let numbers = names_in(dir).into_iter().filter_map(|name| name.parse().ok());
        let number = numbers.chain([0]).filter(has_database).min().unwrap_or(0);
        remove_other_generations(dir, number);
        let rows = SledRows::open(&path_of(dir, number))?;
        let current = RwLock::new(Generation { number, rows, renewed_bytes: 0 });
        Ok(RenewableRows { dir: dir.into(), current })
    }

    fn file_bytes(&self, number: u64) -> u64 {
        fs::metadata(path_of(&self.dir, number).join("db")).map_or(0, |file| file.len())
    }

    /// Durably copies all rows into a new generation.
    fn copy_to(&self, number: u64) -> Result<SledRows, Error> {
        let path = path_of(&self.dir, number);
        fs::create_dir(&path).at("create", &path)?;
        let copy = SledRows::open(&path)?;
        let mut batch = Changes::new();
        visit(self, (vec![], vec![0xff; 8]), |key, value| {
            batch.insert(key, Some(value));
            if batch.len() < BATCH_ROWS { Ok(()) } else { copy.apply(&std::mem::take(&mut batch)) }
        })?;
        copy.apply(&batch)?;
        copy.sync()?;
        sync_path(&path)?;
        sync_path(&self.dir)?;
        copy.fault().or_else(|| self.fault()).map_or(Ok(copy), Err)
    }

    /// Replaces the generation `old` with a copy.
    fn replace(&self, old: u64) -> Result<(), Error> {
        let number = old + 1;
        let rows = self.copy_to(number)?;
        let old_path = path_of(&self.dir, old);
        fs::remove_file(old_path.join("db")).at("remove", &old_path)?;
        let renewed = Generation { number, rows, renewed_bytes: self.file_bytes(number) };
        // Close the old database only after releasing the lock.
        let replaced = std::mem::replace(&mut *self.current.write(), renewed);
        drop(replaced);
        sync_path(&old_path)
    }
}

impl Rows for RenewableRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.current.read().rows.get(key)
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        self.current.read().rows.range(from, to, limit)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error> {
        self.current.read().rows.last(from, to)
    }

    fn apply(&self, changes: &Changes) -> Result<(), Error> {
        self.current.read().rows.apply(changes)
    }

    fn sync(&self) -> Result<(), Error> {
        self.current.read().rows.sync()
    }

    fn check(&self) -> Result<(), Error> {
        self.current.read().rows.check()
    }

    fn record_fault(&self, why: &Error) {
        self.current.read().rows.record_fault(why);
    }

    fn fault(&self) -> Option<Error> {
        self.current.read().rows.fault()
    }

    fn shrink(&self, row_bytes: u64, free_bytes: u64) {
        let Generation { number: old, renewed_bytes, .. } = *self.current.read();
        let fresh_bytes = FRESH_FACTOR * row_bytes + EMPTY_BYTES;
        if self.file_bytes(old) < 2 * fresh_bytes.max(renewed_bytes) || free_bytes < fresh_bytes {
            return;
        }
        if let Err(error) = self.replace(old) {
            tracing::warn!(%error, "cannot shrink the catalog");
        }
        let number = self.current.read().number;
        remove_other_generations(&self.dir, number);
    }
}

fn path_of(dir: &Path, generation: u64) -> PathBuf {
    if generation == 0 { dir.into() } else { dir.join(generation.to_string()) }
}

/// Removes the files of all generations but `current`. Whatever remains is removed at the next attempt.
fn remove_other_generations(dir: &Path, current: u64) {
    for name in names_in(dir) {
        let is_of_first = ["conf", "blobs"].contains(&&*name) || name.starts_with("snap.");
        if name.parse().ok().or(is_of_first.then_some(0)).is_some_and(|number: u64| number != current) {
            let path = dir.join(name);
            let _retried = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(numbers: std::ops::Range<u32>, value: Option<Vec<u8>>) -> Changes {
        numbers.map(|number| (number.to_be_bytes().to_vec(), value.clone())).collect()
    }

    fn contents(rows: &dyn Rows) -> Changes {
        let all = rows.range(&[], &[0xff; 8], usize::MAX).unwrap();
        all.into_iter().map(|(key, value)| (key, Some(value))).collect()
    }

    /// Writes and removes rows until the database is large enough to be renewed.
    fn churn(rows: &RenewableRows) {
        let number = rows.current.read().number;
        let mut end = 10_000;
        while rows.file_bytes(number) < 3 * EMPTY_BYTES {
            rows.apply(&changes(end..end + 100, Some(vec![9; 4000]))).unwrap();
            end += 100;
        }
        rows.apply(&changes(10_000..end, None)).unwrap();
        rows.sync().unwrap();
    }

    #[test]
    fn renewal_frees_the_space_of_removed_rows_and_keeps_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let rows = RenewableRows::open(dir.path()).unwrap();
        let mut kept = changes(0..5000, Some(vec![7]));
        rows.apply(&kept).unwrap();
        for number in [1, 2] {
            churn(&rows);
            rows.shrink(25_000, EMPTY_BYTES);
            assert_eq!(rows.current.read().number, number - 1, "renewed without enough free space");
            rows.shrink(10 << 20, u64::MAX);
            assert_eq!(rows.current.read().number, number - 1, "renewed with little garbage");
            rows.shrink(25_000, u64::MAX);
            assert_eq!(names_in(dir.path()), [number.to_string()]);
            assert!(rows.file_bytes(number) < EMPTY_BYTES / 4);
            assert_eq!(contents(&rows), kept);
            kept.insert(vec![9, number as u8], Some(vec![]));
            rows.apply(&kept).unwrap();
        }
        rows.sync().unwrap();
        drop(rows);
        assert_eq!(contents(&RenewableRows::open(dir.path()).unwrap()), kept);
    }

    #[test]
    fn interrupted_renewal_leaves_the_old_rows_until_their_file_is_removed() {
        for (old, is_switched) in [(0, false), (0, true), (9, false), (9, true)] {
            let dir = tempfile::tempdir().unwrap();
            for number in [old, old + 1] {
                let rows = SledRows::open(&path_of(dir.path(), number)).unwrap();
                rows.apply(&changes(0..1, Some(vec![number as u8]))).unwrap();
                rows.sync().unwrap();
            }
            if is_switched {
                fs::remove_file(path_of(dir.path(), old).join("db")).unwrap();
            }
            let current = old + u64::from(is_switched);
            let rows = RenewableRows::open(dir.path()).unwrap();
            assert_eq!(contents(&rows), changes(0..1, Some(vec![current as u8])));
            assert!(!path_of(dir.path(), 2 * old + 1 - current).join("conf").exists());
        }
    }

    #[test]
    fn failed_renewal_keeps_the_rows_and_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let rows = RenewableRows::open(dir.path()).unwrap();
        let kept = changes(0..10, Some(vec![7]));
        rows.apply(&kept).unwrap();
        churn(&rows);
        fs::write(dir.path().join("1"), "in the way").unwrap();
        rows.shrink(50, u64::MAX);
        assert!(rows.fault().is_none() && dir.path().join("db").exists());
        assert_eq!(contents(&rows), kept);
        rows.shrink(50, u64::MAX);
        assert_eq!((rows.current.read().number, contents(&rows)), (1, kept));
    }
}
