//! A simulated disk. A power loss may drop some or all unsynced writes, and bit rot may corrupt synced data.

use heddle_storage::error::Error;
use heddle_storage::journal::disk::{Disk, DiskFile};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::sync::Arc;

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;

#[derive(Debug, Default)]
struct File {
    /// The contents that readers see, including unsynced writes.
    now: Vec<u8>,
    /// The contents that survive a power loss.
    durable: Vec<u8>,
    /// The offset and length of each write since the last sync.
    written: Vec<(usize, usize)>,
    /// The offsets of the corrupted bytes that have not been overwritten since.
    rotten: BTreeSet<usize>,
}

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<String, Arc<Mutex<File>>>,
    free_bytes: u64,
    fails: bool,
    /// The number of writes and syncs after which the disk fails, if that is planned.
    operations_left: Option<u32>,
    /// The number of power losses so far. A file handle that was opened before the latest power loss rejects
    /// writes and syncs.
    life: u64,
}

/// A simulated disk. Clones share the same state.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<State>>);

impl Default for SimDisk {
    fn default() -> Self {
        SimDisk(Arc::new(Mutex::new(State { free_bytes: u64::MAX, ..State::default() })))
    }
}

impl SimDisk {
    /// Simulates a power loss. Each unsynced sector is randomly kept or lost.
    pub fn power_loss(&self, rng: &mut ChaCha8Rng) {
        let mut state = self.0.lock();
        state.life += 1;
        state.fails = false;
        state.operations_left = None;
        for file in state.files.values_mut() {
            let old = file.lock();
            let mut durable = old.durable.clone();
            // Keep none, all, or about half of this file's unsynced sectors.
            let keep_probability = [0.0, 1.0, 0.5][rng.random_range(0..3)];
            for (at, len) in &old.written {
                for from in (*at..at + len).step_by(SECTOR) {
                    let to = (from + SECTOR).min(at + len);
                    if rng.random_bool(keep_probability) {
                        durable[from..to].copy_from_slice(&old.now[from..to]);
                    }
                }
            }
            let rotten = old.rotten.clone();
            let new = File { now: durable.clone(), durable, written: vec![], rotten };
            drop(old);
            *file = Arc::new(Mutex::new(new));
        }
    }

    /// Sets the free space that is available for new files.
    pub fn set_free(&self, bytes: u64) {
        self.0.lock().free_bytes = bytes;
    }

    /// Returns whether the disk has no free space.
    pub fn is_full(&self) -> bool {
        self.0.lock().free_bytes == 0
    }

    /// Makes all writes and syncs fail until the next power loss or call to `recover`.
    pub fn fail(&self) {
        self.0.lock().fails = true;
    }

    /// Like `fail`, but only after this number of writes and syncs.
    pub fn fail_after(&self, operations: u32) {
        self.0.lock().operations_left = Some(operations);
    }

    /// Returns whether writes currently fail.
    pub fn is_failing(&self) -> bool {
        self.0.lock().fails
    }

    /// Makes writes and syncs succeed again.
    pub fn recover(&self) {
        self.0.lock().fails = false;
    }

    /// Returns the name and durable contents of every file.
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        let state = self.0.lock();
        state.files.iter().map(|(name, file)| (name.clone(), file.lock().durable.clone())).collect()
    }

    /// Corrupts durable data at offset `at` by flipping a bit, changing a byte, or zeroing the sector.
    pub fn corrupt(&self, name: &str, at: usize, rng: &mut ChaCha8Rng) {
        let state = self.0.lock();
        let Some(file) = state.files.get(name) else { return };
        let mut file = file.lock();
        let File { now, durable, rotten, .. } = &mut *file;
        let sector = at / SECTOR * SECTOR..at / SECTOR * SECTOR + SECTOR;
        let flip: u8 =
            if rng.random_bool(0.5) { 1u8 << rng.random_range(0u32..8) } else { rng.random_range(1..=255) };
        if rng.random_bool(0.2) && durable[sector.clone()].iter().any(|byte| *byte != 0) {
            rotten.extend(sector.clone().filter(|at| durable[*at] != 0));
            durable[sector.clone()].fill(0);
            now[sector].fill(0);
        } else {
            rotten.insert(at);
            durable[at] ^= flip;
            now[at] = durable[at];
        }
    }

    /// Returns whether any byte in the range is corrupted.
    pub fn is_corrupt(&self, name: &str, at: usize, len: usize) -> bool {
        let state = self.0.lock();
        state.files.get(name).is_some_and(|file| file.lock().rotten.range(at..at + len).next().is_some())
    }

    /// Returns a range of a file's durable contents.
    pub fn durable(&self, name: &str, at: usize, len: usize) -> Option<Vec<u8>> {
        let state = self.0.lock();
        let file = state.files.get(name)?.lock();
        file.durable.get(at..at + len).map(<[u8]>::to_vec)
    }
}

fn failed() -> io::Error {
    io::Error::other("simulated disk failure")
}

impl Disk for SimDisk {
    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("sim").join(name)
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        Ok(self.0.lock().files.keys().cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64) -> Result<(), Error> {
        let mut state = self.0.lock();
        if state.fails || state.free_bytes < bytes {
            let cause = if state.fails { failed() } else { io::ErrorKind::StorageFull.into() };
            return Err(Error::Io { what: "create", path: self.path(name), cause });
        }
        let zeros = vec![0; bytes as usize];
        let file = File { now: zeros.clone(), durable: zeros, ..File::default() };
        state.files.insert(name.into(), Arc::new(Mutex::new(file)));
        Ok(())
    }

    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, Error> {
        let state = self.0.lock();
        let file = state.files.get(name).cloned();
        let missing =
            || Error::Io { what: "open", path: self.path(name), cause: io::ErrorKind::NotFound.into() };
        let file = file.ok_or_else(missing)?;
        Ok(Arc::new(SimFile { disk: self.clone(), file, life: state.life }))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let mut state = self.0.lock();
        if let Some(file) = state.files.remove(from) {
            state.files.insert(to.into(), file);
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        self.0.lock().files.remove(name);
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64, Error> {
        Ok(self.0.lock().free_bytes)
    }
}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    file: Arc<Mutex<File>>,
    life: u64,
}

impl SimFile {
    fn check(&self) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        state.fails |= state.operations_left == Some(0);
        state.operations_left = state.operations_left.and_then(|left| left.checked_sub(1));
        if state.fails || state.life != self.life { Err(failed()) } else { Ok(()) }
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.lock().now.len() as u64)
    }

    fn read(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        let file = self.file.lock();
        let bytes = file.now.get(at as usize..at as usize + into.len());
        into.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, parts: &[IoSlice<'_>], at: u64) -> io::Result<()> {
        self.check()?;
        let mut file = self.file.lock();
        let mut at = at as usize;
        for part in parts {
            if at + part.len() > file.now.len() {
                return Err(io::Error::other("cannot write past the end of the segment"));
            }
            file.now[at..at + part.len()].copy_from_slice(part);
            file.written.push((at, part.len()));
            file.rotten.retain(|rotten| !(at..at + part.len()).contains(rotten));
            at += part.len();
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        self.check()?;
        let mut file = self.file.lock();
        let File { now, durable, written, .. } = &mut *file;
        for (at, len) in written.drain(..) {
            durable[at..at + len].copy_from_slice(&now[at..at + len]);
        }
        Ok(())
    }
}
