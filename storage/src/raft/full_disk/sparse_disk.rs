//! A disk of limited size in memory. It stores no zeros, so a test can use segments of their real length.

use crate::error::Error;
use crate::journal::disk::{Disk, DiskFile};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::PathBuf;
use std::sync::Arc;

const PAGE: usize = 4096;

#[derive(Debug)]
pub struct SparseDisk {
    pub capacity: Mutex<u64>,
    files: Mutex<BTreeMap<String, Arc<SparseFile>>>,
}

#[derive(Debug)]
struct SparseFile {
    length: u64,
    /// The pages that are not all zeros, by offset.
    pages: Mutex<BTreeMap<usize, Vec<u8>>>,
}

impl SparseDisk {
    pub fn new(capacity: u64) -> SparseDisk {
        SparseDisk { capacity: Mutex::new(capacity), files: Mutex::default() }
    }

    pub fn used_bytes(&self) -> u64 {
        self.files.lock().values().map(|file| file.length).sum()
    }
}

impl Disk for SparseDisk {
    fn path(&self, name: &str) -> PathBuf {
        name.into()
    }

    fn list(&self) -> Result<Vec<String>, Error> {
        Ok(self.files.lock().keys().cloned().collect())
    }

    fn create(&self, name: &str, length: u64) -> Result<(), Error> {
        self.files.lock().insert(name.into(), Arc::new(SparseFile { length, pages: Mutex::default() }));
        Ok(())
    }

    fn open(&self, name: &str) -> Result<Arc<dyn DiskFile>, Error> {
        Ok(self.files.lock()[name].clone())
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        let mut files = self.files.lock();
        let file = files.remove(from).unwrap();
        files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        self.files.lock().remove(name);
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64, Error> {
        Ok(*self.capacity.lock() - self.used_bytes())
    }
}

impl DiskFile for SparseFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read(&self, into: &mut [u8], at: u64) -> io::Result<()> {
        let start = at as usize;
        let end = start + into.len();
        into.fill(0);
        for (offset, page) in self.pages.lock().range(start / PAGE * PAGE..end) {
            let from = start.max(*offset);
            let to = end.min(offset + PAGE);
            into[from - start..to - start].copy_from_slice(&page[from - offset..to - offset]);
        }
        Ok(())
    }

    fn write(&self, parts: &[IoSlice<'_>], at: u64) -> io::Result<()> {
        let mut pages = self.pages.lock();
        let mut at = at as usize;
        for mut rest in parts.iter().map(|part| &part[..]) {
            while !rest.is_empty() {
                let within = at % PAGE;
                let bytes = rest.split_off(..rest.len().min(PAGE - within)).unwrap();
                if *bytes == [0; PAGE] {
                    pages.remove(&at);
                } else {
                    let page = pages.entry(at - within).or_insert_with(|| vec![0; PAGE]);
                    page[within..within + bytes.len()].copy_from_slice(bytes);
                }
                at += bytes.len();
            }
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
