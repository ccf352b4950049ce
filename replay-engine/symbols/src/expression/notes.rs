//! Collects the notes on expressions whose meaning the debug information leaves open.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;

/// A shared set of notes. Parsing adds most of them, and evaluating adds those that depend on a value.
#[derive(Clone, Default)]
pub struct Notes(Arc<Mutex<BTreeSet<String>>>);

impl Notes {
    /// Removes and returns the notes.
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock()).into_iter().collect()
    }

    pub(crate) fn add(&self, text: String) {
        self.0.lock().insert(text);
    }
}
