//! The key-value stores that hold the catalog: sled on disk, or a map in memory.

use crate::error::{Error, IoContext};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// The maximum size of sled's cache, in bytes.
const CACHE_BYTES: u64 = 64 << 20;
/// The flush timeout. A flush that takes longer is assumed to be stuck on a failed background write.
const FLUSH_SECONDS_MAX: u32 = 120;

/// The maximum time to wait for the previous user of the database to release it.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// An ordered key-value store. Changes are guaranteed to be durable only after `sync` returns.
pub trait Rows: Send + Sync + std::fmt::Debug {
    /// Returns the value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// Returns the first `limit` rows with keys in `from..=to`.
    fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Row>, Error>;
    /// Returns the last row with a key in `from..=to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error>;
    /// Applies all changes atomically. A value of `None` removes the key.
    fn apply(&self, changes: &BTreeMap<Vec<u8>, Option<Vec<u8>>>) -> Result<(), Error>;
    /// Makes all applied changes durable.
    fn sync(&self) -> Result<(), Error>;
    /// Fails if the operating system reports that an earlier write to the disk was lost.
    fn check(&self) -> Result<(), Error> {
        Ok(())
    }
    /// Frees the space of removed rows, if that is worthwhile and possible with `free_bytes` of disk space. The rows take
    /// `row_bytes`, and must not change meanwhile.
    fn shrink(&self, _row_bytes: u64, _free_bytes: u64) {}
    /// Marks the store as damaged, so that it is rebuilt from the journal.
    fn record_fault(&self, why: &Error) {
        tracing::error!(%why, "the catalog's rows are damaged");
    }
    /// Returns the error that made the store unusable, if there was one.
    fn fault(&self) -> Option<Error> {
        None
    }
}

/// A key-value store on disk, backed by sled.
#[derive(Debug)]
pub struct SledRows {
    tree: sled::Db,
    /// A second descriptor for sled's file, used to detect failed writes. Linux reports a failed write once
    /// to each descriptor that was open at the time. sled's own descriptor is not enough, because sled's
    /// background thread discards the errors that it receives.
    file: File,
    /// The first failure, from which sled cannot recover. It is saved so that it can be reported later,
    /// because the thread that encounters it may be unable to stop the replica.
    fault: OnceLock<Fault>,
}

#[derive(Debug)]
enum Fault {
    NoSpace,
    Other(String),
}

impl SledRows {
    /// Opens the store in `dir`. If sled cannot read it, replaces it with an empty store for rebuilding.
    pub fn open(dir: &Path) -> Result<SledRows, Error> {
        fs::create_dir_all(dir).at("create", dir)?;
        wait_until_unlocked(&dir.join("db"));
        // Keep sled's background thread enabled, or the file grows without limit as rows are replaced.
        let open = || sled::Config::default().path(dir).cache_capacity(CACHE_BYTES).open();
        let rows = |tree| {
            let path = dir.join("db");
            let file = File::open(&path).at("open", &path)?;
            Ok(SledRows { tree, file, fault: OnceLock::new() })
        };
        // sled 0.34 panics on some damaged files, and reports others as I/O errors without an OS error code.
        let why = match std::panic::catch_unwind(open) {
            Ok(Ok(tree)) => return rows(tree),
            Ok(Err(sled::Error::Io(error))) if error.raw_os_error().is_some() => {
                return Err(Error::Catalog(sled::Error::Io(error)));
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "sled panicked".to_string(),
        };
        tracing::warn!(path = %dir.display(), why, "cannot read the catalog; rebuilding it from the journal");
        fs::remove_dir_all(dir).at("remove", dir)?;
        fs::create_dir_all(dir).at("create", dir)?;
        rows(open()?)
    }

    /// Runs an operation on the database, and records any error or panic as a fault.
    fn with<T>(&self, act: impl FnOnce(&sled::Db) -> Result<T, Error>) -> Result<T, Error> {
        let done = std::panic::catch_unwind(AssertUnwindSafe(|| act(&self.tree)));
        let done = done.unwrap_or_else(|_| Err(Error::Row("sled panicked".into())));
        if let Err(error) = &done {
            self.record_fault(error);
        }
        done
    }

    /// Leaks the database if closing it could hang. sled stores each large value in a separate file. If
    /// writing such a file fails, sled records no error, and closing the database waits forever for that
    /// write to complete.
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

    /// Flushes sled and then syncs its file, because sled's flush alone is not durable.
    fn sync(&self) -> Result<(), Error> {
        let tree = self.tree.clone();
        let (flushed, is_flushed) = channel();
        // Flush on another thread, because the flush may hang.
        let flushing = std::thread::spawn(move || drop(flushed.send(tree.flush())));
        let flush = self.with(|tree| {
            for _ in 0..FLUSH_SECONDS_MAX {
                match is_flushed.recv_timeout(Duration::from_secs(1)) {
                    Ok(flushed) => return Ok(flushed?),
                    Err(RecvTimeoutError::Disconnected) => return Err(Error::Row("sled panicked".into())),
                    // If a background write has failed, the first flush waits for it forever. A second flush
                    // wakes the first one.
                    Err(_) if tree.context.global_error().is_err() => drop(tree.flush()),
                    Err(_) => {}
                }
            }
            Err(Error::Row(format!("sled did not finish flushing within {FLUSH_SECONDS_MAX} s")))
        });
        flush.inspect_err(|_| self.never_close())?;
        // Wait for the thread, because its database handle holds the file lock.
        let _ = flushing.join();
        self.check()
    }

    fn check(&self) -> Result<(), Error> {
        self.with(|_| Ok(self.file.sync_data().map_err(sled::Error::Io)?))
    }

    fn record_fault(&self, why: &Error) {
        let fault = match why {
            _ if why.is_no_space() => Fault::NoSpace,
            Error::Catalog(error) => Fault::Other(error.to_string()),
            Error::Row(text) => Fault::Other(text.clone()),
            _ => Fault::Other(why.to_string()),
        };
        if self.fault.set(fault).is_ok() {
            tracing::error!(%why, "the catalog has become unusable");
        }
    }

    fn fault(&self) -> Option<Error> {
        // sled writes on background threads, and otherwise reports their errors only at the next write.
        let _ = self.with(|tree| Ok(tree.context.global_error()?));
        self.fault.get().map(|fault| match fault {
            Fault::NoSpace => Error::Catalog(sled::Error::Io(std::io::ErrorKind::StorageFull.into())),
            Fault::Other(why) => Error::Row(why.clone()),
        })
    }
}

/// A key-value store in memory, for simulations and for replicas whose disk is full.
#[derive(Debug, Default)]
pub struct MemRows {
    now: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
    synced: Mutex<BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl MemRows {
    /// Simulates a power failure by discarding all changes since the last sync.
    pub fn simulate_power_loss(&self) {
        *self.now.lock() = self.synced.lock().clone();
    }

    /// Returns an independent copy, which simulates a backup of the directory.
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

/// Waits until sled's lock on `path` is free. A replica that has stopped can hold the lock until its process has
/// exited, and sled reports a held lock in the same way as a damaged file.
fn wait_until_unlocked(path: &Path) {
    let Ok(file) = File::open(path) else { return };
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    while matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
    }
    // Unlock explicitly, because a child process that another thread is starting may have a copy of the descriptor.
    let _unlocked = file.unlock();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_keeps_the_rows_of_a_database_that_is_still_being_closed() {
        let dir = tempfile::tempdir().unwrap();
        let previous = SledRows::open(dir.path()).unwrap();
        previous.apply(&BTreeMap::from([(vec![1], Some(vec![7]))])).unwrap();
        previous.sync().unwrap();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(previous);
        });
        assert_eq!(SledRows::open(dir.path()).unwrap().get(&[1]).unwrap(), Some(vec![7]));
    }

    #[test]
    fn failed_large_write_is_a_fault_and_does_not_block_drop() {
        let dir = tempfile::tempdir().unwrap();
        let rows = SledRows::open(dir.path()).unwrap();
        fs::remove_dir(dir.path().join("blobs")).unwrap();
        let error = rows.apply(&BTreeMap::from([(vec![1], Some(vec![7; 1 << 20]))])).unwrap_err();
        assert!(error.is_catalog_error() && rows.fault().is_some(), "{error}");
        let (dropped, is_dropped) = channel();
        std::thread::spawn(move || {
            drop(rows);
            dropped.send(())
        });
        is_dropped.recv_timeout(Duration::from_secs(30)).unwrap();
    }
}
