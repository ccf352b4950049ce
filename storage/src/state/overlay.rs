//! The hot rows: those in the key-value store, under an in-memory overlay of unwritten changes.

use crate::error::Error;
use crate::state::rows::{Row, Rows};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Changed rows by key. A value of `None` means that the row was removed.
pub type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Some rows of a key range, and the key to continue at if more may follow.
pub type Page = (Vec<Row>, Option<Vec<u8>>);

/// The changes that the key-value store does not have yet.
#[derive(Debug, Default)]
pub(super) struct Overlay {
    pub(super) active: Changes,
    /// The changes that are currently being written to disk.
    pub(super) frozen: Option<Arc<Changes>>,
}

impl Overlay {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Option<Vec<u8>>> {
        self.active.get(key).or_else(|| self.frozen.as_ref().and_then(|frozen| frozen.get(key)))
    }

    fn oldest_first(&self) -> impl Iterator<Item = &Changes> {
        self.frozen.as_deref().into_iter().chain([&self.active])
    }
}

/// A consistent view of the hot rows, as they are stored.
#[derive(Clone, Copy)]
pub(super) struct HotRows<'a> {
    pub(super) rows: &'a dyn Rows,
    pub(super) overlay: &'a Overlay,
}

impl HotRows<'_> {
    pub(super) fn get(self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.overlay.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.rows.get(key),
        }
    }

    /// Returns up to `limit` rows with keys in `from..=to`.
    pub(super) fn range(self, from: &[u8], to: &[u8], limit: usize) -> Result<Page, Error> {
        let stored = self.rows.range(from, to, limit)?;
        // Each source is complete only up to its last key if it has reached the limit.
        let mut end = stored.get(limit - 1).map_or(to, |(key, _)| key).to_vec();
        let mut merged: Changes = stored.into_iter().map(|(key, value)| (key, Some(value))).collect();
        for layer in self.overlay.oldest_first() {
            let changed = Vec::from_iter(layer.range(from.to_vec()..=end.clone()).take(limit));
            if let Some((key, _)) = changed.get(limit - 1) {
                end.clone_from(key);
            }
            merged.extend(changed.into_iter().map(|(key, value)| (key.clone(), value.clone())));
        }
        Ok(page_of(merged, end, to, limit))
    }

    /// Returns the last row with a key in `from..=to`.
    pub(super) fn last(self, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error> {
        let mut to = to.to_vec();
        loop {
            let mut newest: Option<Row> = self.rows.last(from, &to)?;
            let mut is_removed = false;
            for layer in self.overlay.oldest_first() {
                if let Some((key, value)) = layer.range(from.to_vec()..=to.clone()).next_back()
                    && newest.as_ref().is_none_or(|(found, _)| key >= found)
                {
                    is_removed = value.is_none();
                    newest = Some((key.clone(), value.clone().unwrap_or_default()));
                }
            }
            match newest {
                Some((key, _)) if is_removed => {
                    // This row was removed, so continue the search from the preceding key.
                    to = key;
                    match to.pop() {
                        Some(0) | None => {}
                        Some(byte) => {
                            to.push(byte - 1);
                            to.extend_from_slice(&[0xff; 300]);
                        }
                    }
                    if to[..] < *from {
                        return Ok(None);
                    }
                }
                found => return Ok(found),
            }
        }
    }
}

/// Returns the first `limit` existing rows of `merged`, which has all rows up to the key `end` of a range that ends at
/// `to`.
pub(super) fn page_of(merged: Changes, end: Vec<u8>, to: &[u8], limit: usize) -> Page {
    let known = merged.into_iter().take_while(|(key, _)| *key <= end);
    let rows: Vec<Row> = known.filter_map(|(key, value)| Some((key, value?))).take(limit).collect();
    let end = rows.get(limit - 1).map_or(&end, |(key, _)| key);
    let next = (end[..] < *to).then(|| key_after(end));
    (rows, next)
}

/// Returns the smallest key that is greater than `key`.
pub fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
