//! Where rows are kept: sled, or memory for simulations.

use crate::error::{Error, IoContext};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Cap of sled's cache.
const CACHE_BYTES: u64 = 64 << 20;
/// A flush that takes longer waits for a write that has failed on sled's own thread.
const FLUSH_SECONDS_MAX: u32 = 120;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Ordered rows. What was applied is durable once `sync` has returned, and may be before.
pub trait Rows: Send + Sync + std::fmt::Debug {
    /// A value.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// The first rows from `from` to `to`, both included.
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, Error>;
    /// The last row from `from` to `to`, both included.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error>;
    /// Puts and removes, all or none.
    fn apply(&self, changes: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) -> Result<(), Error>;
    /// Makes it durable.
    fn sync(&self) -> Result<(), Error>;
    /// Asks the disk, where there is one, whether it has lost a write.
    fn check(&self) -> Result<(), Error> {
        Ok(())
    }
    /// Rows were found to be damaged: they have to be made anew.
    fn give_up(&self, why: &Error) {
        tracing::error!(%why, "rows are damaged");
    }
    /// Why they have to be made anew, if they have.
    fn given_up(&self) -> Option<Error> {
        None
    }
}

/// Rows in sled.
#[derive(Debug)]
pub struct SledRows {
    tree: sled::Db,
    /// sled's file, open from the start: Linux tells a lost write once to each who has it open, and sled's own
    /// thread keeps what it is told to itself.
    file: File,
    /// What has failed first. sled does not recover from an error, and whoever meets it may have no way
    /// to say so.
    fault: OnceLock<Fault>,
}

#[derive(Debug)]
enum Fault {
    NoRoom,
    Other(String),
}

impl SledRows {
    /// Opens the rows in `dir`; what sled can't read is thrown away, to be rebuilt.
    pub fn open(dir: &Path) -> Result<SledRows, Error> {
        fs::create_dir_all(dir).at("create", dir)?;
        // Its own thread must run: without it, the file grows for ever while rows come and go.
        let open = || sled::Config::default().path(dir).cache_capacity(CACHE_BYTES).open();
        let rows = |tree| {
            let path = dir.join("db");
            let file = File::open(&path).at("open", &path)?;
            Ok(SledRows { tree, file, fault: OnceLock::new() })
        };
        // sled 0.34 panics at some files that it can't read, and calls others I/O errors.
        let why = match std::panic::catch_unwind(open) {
            Ok(Ok(tree)) => return rows(tree),
            Ok(Err(sled::Error::Io(error))) if error.raw_os_error().is_some() => {
                return Err(Error::Catalog(sled::Error::Io(error)));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "sled panicked".to_string(),
        };
        tracing::warn!(path = %dir.display(), why, "the catalog can't be read: rebuilding it");
        fs::remove_dir_all(dir).at("remove", dir)?;
        fs::create_dir_all(dir).at("create", dir)?;
        rows(open()?)
    }

    /// Does something with the rows, and notes if it fails.
    fn with<T>(&self, act: impl FnOnce(&sled::Db) -> Result<T, Error>) -> Result<T, Error> {
        let done = std::panic::catch_unwind(AssertUnwindSafe(|| act(&self.tree)));
        let done = done.unwrap_or_else(|_| Err(Error::Row("sled panicked".into())));
        if let Err(error) = &done {
            self.give_up(error);
        }
        done
    }

    /// Where a large row's own file has failed, sled notes no fault, and waits for that write for ever when it is
    /// closed.
    fn never_close(&self) {
        if self.tree.context.global_error().is_ok() {
            std::mem::forget(self.tree.clone());
        }
    }
}

impl Rows for SledRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.with(|tree| Ok(tree.get(key)?.map(|value| value.to_vec())))
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        self.with(|tree| {
            let rows = tree.range(from..=to).take(limit);
            rows.map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec())).map_err(Error::from))
                .collect()
        })
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error> {
        let row = self.with(|tree| Ok(tree.range(from..=to).next_back().transpose()?))?;
        Ok(row.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    fn apply(&self, changes: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) -> Result<(), Error> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(&key[..], &value[..]),
                None => batch.remove(&key[..]),
            }
        }
        self.with(|tree| Ok(tree.apply_batch(batch)?)).inspect_err(|_| self.never_close())
    }

    /// sled's own flush is not durable: its file is synced too.
    fn sync(&self) -> Result<(), Error> {
        let (tree, (flushed, is_flushed)) = (self.tree.clone(), channel());
        // It may never end.
        let flushing = std::thread::spawn(move || drop(flushed.send(tree.flush())));
        let flush = self.with(|tree| {
            for _ in 0..FLUSH_SECONDS_MAX {
                match is_flushed.recv_timeout(Duration::from_secs(1)) {
                    Ok(flushed) => return Ok(flushed?),
                    Err(RecvTimeoutError::Disconnected) => return Err(Error::Row("sled panicked".into())),
                    // A flush that waits for a batch is not woken when that fails, but by another flush.
                    Err(_) if tree.context.global_error().is_err() => drop(tree.flush()),
                    Err(_) => {}
                }
            }
            Err(Error::Row(format!("sled has not written its rows in {FLUSH_SECONDS_MAX} s")))
        });
        flush.inspect_err(|_| self.never_close())?;
        // Its hold on the file's lock ends with it.
        let _has_answered = flushing.join();
        self.check()
    }

    fn check(&self) -> Result<(), Error> {
        self.with(|_| Ok(self.file.sync_data().map_err(sled::Error::Io)?))
    }

    fn give_up(&self, why: &Error) {
        let fault = match why {
            _ if why.is_no_space() => Fault::NoRoom,
            Error::Catalog(error) => Fault::Other(error.to_string()),
            Error::Row(text) => Fault::Other(text.clone()),
            _ => Fault::Other(why.to_string()),
        };
        if self.fault.set(fault).is_ok() {
            tracing::error!(%why, "the catalog can't be used any more");
        }
    }

    fn given_up(&self) -> Option<Error> {
        // sled writes on threads of its own, and tells of their faults only at the next write.
        let _noted = self.with(|tree| Ok(tree.context.global_error()?));
        self.fault.get().map(|fault| match fault {
            Fault::NoRoom => Error::Catalog(sled::Error::Io(std::io::ErrorKind::StorageFull.into())),
            Fault::Other(why) => Error::Row(why.clone()),
        })
    }
}

/// Rows in memory. A simulated crash goes back to what was synced, or to what came after.
#[derive(Debug, Default)]
pub struct MemRows {
    now: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    synced: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl MemRows {
    /// What a power cut leaves: the synced state.
    pub fn cut(&self) {
        *self.now.lock() = self.synced.lock().clone();
    }

    /// A copy, as somebody would keep one of the directory.
    pub fn copy(&self) -> MemRows {
        let now = self.now.lock().clone();
        MemRows { now: Mutex::new(now.clone()), synced: Mutex::new(now) }
    }
}

impl Rows for MemRows {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.now.lock().get(key).cloned())
    }

    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let now = self.now.lock();
        let rows = now.range(from.to_vec()..=to.to_vec()).take(limit);
        Ok(rows.map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error> {
        let now = self.now.lock();
        let row = now.range(from.to_vec()..=to.to_vec()).next_back();
        Ok(row.map(|(key, value)| (key.clone(), value.clone())))
    }

    fn apply(&self, changes: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) -> Result<(), Error> {
        let mut now = self.now.lock();
        for (key, value) in changes {
            match value {
                Some(value) => now.insert(key.clone(), value.clone()),
                None => now.remove(key),
            };
        }
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        *self.synced.lock() = self.now.lock().clone();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_whose_large_value_failed_are_given_up_and_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let rows = SledRows::open(dir.path()).unwrap();
        fs::remove_dir(dir.path().join("blobs")).unwrap();
        let error = rows.apply(&BTreeMap::from([(vec![1], Some(vec![7; 1 << 20]))])).unwrap_err();
        assert!(error.is_of_catalog() && rows.given_up().is_some(), "{error}");
        let (dropped, is_dropped) = channel();
        std::thread::spawn(move || {
            drop(rows);
            dropped.send(())
        });
        is_dropped.recv_timeout(Duration::from_secs(30)).unwrap();
    }
}
