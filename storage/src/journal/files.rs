//! Tracks the segments in use, and keeps only a few of them open to stay within the file descriptor limit.

use crate::journal::disk::DiskFile;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of segment files that are kept open between reads.
const OPEN_MAX: usize = 16;

/// The segments in use, with an LRU cache of open files.
#[derive(Debug, Default)]
pub(super) struct Files {
    /// The length of each segment, by segment number.
    lengths: BTreeMap<u64, u64>,
    /// The open files, with the most recently used one last.
    open: Vec<(u64, Arc<dyn DiskFile>)>,
}

pub(super) fn lock(files: &Mutex<Files>) -> MutexGuard<'_, Files> {
    files.lock()
}

impl Files {
    pub(super) fn insert(&mut self, number: u64, bytes: u64, file: Option<Arc<dyn DiskFile>>) {
        self.lengths.insert(number, bytes);
        if let Some(file) = file {
            self.keep_open(number, file);
        }
    }

    pub(super) fn has(&self, number: u64) -> bool {
        self.lengths.contains_key(&number)
    }

    pub(super) fn numbers(&self) -> Vec<u64> {
        self.lengths.keys().copied().collect()
    }

    pub(super) fn lengths(&self) -> BTreeMap<u64, u64> {
        self.lengths.clone()
    }

    pub(super) fn find_open(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let at = self.open.iter().position(|(open, _)| *open == number)?;
        let found = self.open.remove(at);
        self.open.push(found.clone());
        Some(found.1)
    }

    /// Adds an open file to the cache, unless its segment was recycled in the meantime.
    pub(super) fn keep_open(&mut self, number: u64, file: Arc<dyn DiskFile>) {
        if !self.has(number) || self.find_open(number).is_some() {
            return;
        }
        if self.open.len() >= OPEN_MAX {
            self.open.remove(0);
        }
        self.open.push((number, file));
    }

    /// Empties the cache. A file that is being read is closed when that read ends.
    pub(super) fn close_all(&mut self) {
        self.open.clear();
    }

    pub(super) fn close(&mut self, number: u64) {
        self.open.retain(|(open, _)| *open != number);
    }

    /// Removes a segment from the set and returns its length.
    pub(super) fn remove(&mut self, number: u64) -> Option<u64> {
        self.close(number);
        self.lengths.remove(&number)
    }
}
