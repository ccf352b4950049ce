//! Transactions on the catalog.

use super::{Catalog, SCAN_ROWS, State, visit_pages};
use crate::error::Error;
use crate::journal::Location;
use crate::state::cold::AllRows;
use crate::state::overlay::Page;
use crate::state::rows::Row;
use crate::state::schema::{Key, TOMBSTONE, decode, encode, locations, relocated};
use parking_lot::RwLockWriteGuard;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;

/// A transaction on the catalog. Its changes become visible together when it is dropped.
pub struct Txn<'a> {
    catalog: &'a Catalog,
    state: RwLockWriteGuard<'a, State>,
    /// The earlier values of what the current [`Txn::attempt`] has changed.
    undo: Option<Vec<Undo>>,
}

enum Undo {
    /// A key and its value in the overlay.
    Row(Vec<u8>, Option<Option<Vec<u8>>>),
    /// A key and the length of its value in the overlay.
    Length(Vec<u8>, usize),
    /// A segment and its live bytes.
    Live(u64, u64),
}

impl<'a> Txn<'a> {
    pub(super) fn new(catalog: &'a Catalog) -> Txn<'a> {
        Txn { catalog, state: catalog.state.write(), undo: None }
    }

    /// Calls `change`, and reverts its changes if it fails.
    pub fn attempt<T>(&mut self, change: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.undo = Some(vec![]);
        let result = change(self);
        for undo in self.undo.take().filter(|_| result.is_err()).into_iter().flatten().rev() {
            let rows = &mut self.state.overlay.active;
            match undo {
                Undo::Row(key, Some(value)) => drop(rows.insert(key, value)),
                Undo::Row(key, None) => drop(rows.remove(&key)),
                Undo::Length(key, length) => {
                    rows.get_mut(&key).into_iter().flatten().for_each(|value| value.truncate(length));
                }
                Undo::Live(segment, bytes) => self.change_live(segment, |_| bytes),
            }
        }
        result
    }

    fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        match &mut self.undo {
            Some(undo) => undo.push(Undo::Row(key.clone(), self.state.put(key, value))),
            None => drop(self.state.put(key, value)),
        }
    }

    fn change_live(&mut self, segment: u64, change: impl FnOnce(u64) -> u64) {
        let live = self.state.live.entry(segment).or_default();
        self.undo.iter_mut().for_each(|undo| undo.push(Undo::Live(segment, *live)));
        *live = change(*live);
        if *live == 0 {
            self.state.live.remove(&segment);
        }
    }

    fn rows(&self) -> AllRows<'_> {
        self.catalog.view(&self.state)
    }

    /// Returns the encoded value of a row.
    pub fn get_raw(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.rows().get(key)
    }

    /// Returns the value of a hot row, which may be a tombstone.
    pub(in crate::state) fn get_stored(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.rows().hot.get(key)
    }

    /// Returns the decoded value of a row.
    pub fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, Error> {
        self.get_raw(&key.0)?.map(|value| decode(&key.0, &value)).transpose()
    }

    /// Returns whether a row exists.
    pub fn has(&self, key: &Key) -> Result<bool, Error> {
        Ok(self.get_raw(&key.0)?.is_some())
    }

    /// Encodes `value` and inserts or replaces the row.
    pub fn put<T: Serialize>(&mut self, key: &Key, value: &T) {
        self.put_raw(key.0.clone(), encode(value));
    }

    /// Inserts or replaces a row whose value is already encoded.
    pub fn put_raw(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.set(key, Some(value));
    }

    /// Removes a row.
    pub fn remove(&mut self, key: Vec<u8>) -> Result<(), Error> {
        let tombstone = self.rows().cold(&key)?.map(|_| TOMBSTONE.to_vec());
        self.set(key, tombstone);
        Ok(())
    }

    /// Removes a hot row, which uncovers the cold row with its key.
    pub(in crate::state) fn remove_stored(&mut self, key: Vec<u8>) {
        self.set(key, None);
    }

    /// Lets `append` add bytes to a row's value. Creates the row if it does not exist.
    pub fn extend(&mut self, key: &Key, append: impl FnOnce(&mut Vec<u8>)) -> Result<(), Error> {
        if !matches!(self.state.overlay.active.get(&key.0), Some(Some(_))) {
            let value = self.get_raw(&key.0)?.unwrap_or_default();
            self.put_raw(key.0.clone(), value);
        }
        if let Some(Some(value)) = self.state.overlay.active.get_mut(&key.0) {
            let before = value.len();
            append(value);
            let grown = value.len() - before;
            self.state.bytes += grown;
            self.undo.iter_mut().for_each(|undo| undo.push(Undo::Length(key.0.clone(), before)));
        }
        Ok(())
    }

    /// Calls `inspect` on a hot row's value and returns the result. This avoids copying a value in the overlay.
    pub fn inspect<T>(&self, key: &Key, inspect: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, Error> {
        Ok(match self.state.overlay.get(&key.0) {
            Some(value) => value.as_deref().map(inspect),
            None => self.catalog.rows.get(&key.0)?.as_deref().map(inspect),
        })
    }

    /// Returns the first row in an inclusive key range.
    pub fn first(&self, (from, to): (Vec<u8>, Vec<u8>)) -> Result<Option<Row>, Error> {
        let mut next = Some(from);
        while let Some(from) = next {
            let (rows, resume_at) = self.rows().range(&from, &to, 1)?;
            if let Some(first) = rows.into_iter().next() {
                return Ok(Some(first));
            }
            next = resume_at;
        }
        Ok(None)
    }

    /// Returns all rows in an inclusive key range.
    pub fn scan(&self, (from, to): (Vec<u8>, Vec<u8>)) -> Result<Vec<Row>, Error> {
        collect_pages(from, |from| self.rows().range(from, &to, SCAN_ROWS))
    }

    /// Returns the last hot row with a key in `from..=to`.
    pub fn last(&self, from: &Key, to: &Key) -> Result<Option<Row>, Error> {
        self.rows().hot.last(&from.0, &to.0)
    }

    /// Counts the bytes at `at` as live, because a row now points at them.
    pub fn retain(&mut self, at: Location) {
        if !at.is_in_table() {
            self.change_live(at.segment, |live| live + u64::from(at.bytes));
        }
    }

    /// Stops counting the bytes at `at` as live, because a row no longer points at them.
    pub fn release(&mut self, at: Location) {
        self.change_live(at.segment, |live| live.saturating_sub(u64::from(at.bytes)));
    }

    /// Removes a row and releases the bytes that it points at.
    pub fn drop_row(&mut self, key: Vec<u8>, value: &[u8]) -> Result<(), Error> {
        for at in locations(&key, value)? {
            self.release(at);
        }
        self.remove(key)
    }

    /// Replaces all rows of a group with `rows`.
    pub fn replace_group(&mut self, group: u32, rows: Vec<Row>) -> Result<(), Error> {
        // The changed recordings are unknown, because they may be in tables.
        self.state.recordings = None;
        let (from, to) = Key::span_of_group(group);
        for (key, value) in collect_pages(from, |from| self.rows().hot.range(from, &to, SCAN_ROWS))? {
            locations(&key, &value)?.into_iter().for_each(|at| self.release(at));
            self.remove_stored(key);
        }
        for (key, value) in rows {
            for at in locations(&key, &value)? {
                self.retain(at);
            }
            self.put_raw(key, value);
        }
        Ok(())
    }

    /// Updates a row's locations after their bytes were moved. `moved` maps an old (segment, offset) to the
    /// new location. A location is left unchanged if the row now points at different bytes.
    pub fn relocate(&mut self, key: &[u8], moved: &BTreeMap<(u64, u32), Location>) -> Result<(), Error> {
        let Some(value) = self.get_stored(key)? else { return Ok(()) };
        let mut changes = vec![];
        let value = relocated(key, &value, |at| match moved.get(&(at.segment, at.offset)) {
            Some(to) if to.bytes == at.bytes && to.crc == at.crc => {
                changes.push((at, *to));
                *to
            }
            _ => at,
        })?;
        if changes.is_empty() {
            return Ok(());
        }
        for (from, to) in changes {
            self.release(from);
            self.retain(to);
        }
        self.put_raw(key.to_vec(), value);
        Ok(())
    }
}

fn collect_pages(from: Vec<u8>, read: impl Fn(&[u8]) -> Result<Page, Error>) -> Result<Vec<Row>, Error> {
    let mut found = vec![];
    visit_pages(from, read, |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        Ok(())
    })?;
    Ok(found)
}
