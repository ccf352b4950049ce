//! The symbols of a recording's guest, and the cache that lets the spans of a query share them.

use bytes::Bytes;
use heddle_proto::Hash;
use heddle_symbols::{Architecture, Globals, Load, Symbols, Tasks};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The number of recordings whose symbols stay in memory.
const CACHED_MAX: usize = 4;

/// The symbols of a guest, and their sources.
#[derive(Default)]
pub struct GuestSymbols {
    /// The symbols.
    pub table: Symbols,
    /// The ELF files that `table` uses.
    pub files: Vec<UsedFile>,
    /// The reasons why some symbols are missing.
    pub notes: Vec<String>,
    /// Whether a source could not be read, so that another process may find more symbols.
    pub is_incomplete: bool,
    /// The emulator's architecture, if Heddle can read its registers.
    pub architecture: Option<Architecture>,
    /// The addresses at which programs have run, once a query has needed them.
    pub loads: OnceCell<Arc<[Load]>>,
}

impl GuestSymbols {
    /// Returns the guest's tasks, if it runs a kernel that Heddle knows. This call may block to read types.
    pub fn tasks(&self) -> Option<Arc<Tasks>> {
        Globals::new(&self.table, self.architecture?).tasks().ok()
    }
}

/// An ELF file that provides symbols.
#[derive(Clone)]
pub struct UsedFile {
    /// The file's name.
    pub name: String,
    /// The contents.
    pub bytes: Bytes,
    /// The distance from an address in the file to its address in the guest.
    pub bias: u64,
    /// For a Linux program, its first address in the symbol table. `bias` then leads to that table too.
    pub program: Option<u64>,
}

type Slot = Arc<OnceCell<Arc<GuestSymbols>>>;

/// The most recently used symbols. Clones share the cache.
#[derive(Clone, Default)]
pub struct SymbolCache(Arc<Mutex<VecDeque<(Hash, Slot)>>>);

impl SymbolCache {
    /// Returns the place for the symbols that `key` identifies.
    pub(crate) fn slot(&self, key: Hash) -> Slot {
        let mut slots = self.0.lock();
        let known = slots.iter().position(|(other, _)| *other == key).and_then(|index| slots.remove(index));
        let (_, slot) = known.unwrap_or_default();
        slots.push_front((key, slot.clone()));
        slots.truncate(CACHED_MAX);
        slot
    }
}
