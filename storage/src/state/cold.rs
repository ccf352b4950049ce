//! Reads the cold rows, which are in [tables](super::table) in the journal.
//!
//! sled's memory and start time grow with its rows, and so do checkpoints and Raft snapshots. The rows that an archived
//! recording keeps are therefore [merged](super::merge) into tables. A table is data like a pack: one hot row points at
//! it, so it is moved, transferred, scrubbed and repaired like any other.
//!
//! The tables of one group and kind divide its keys without gaps. A hot row hides the cold row with its key, and a
//! tombstone hides it without replacing it.

use crate::error::Error;
use crate::journal::{Location, Segments};
use crate::state::overlay::{Changes, HotRows, Page, key_after, page_of};
use crate::state::schema::{Key, TOMBSTONE, TableRow, decode};
use crate::state::table::{self, Block, BlockInfo, ColdRow, PREFIX_BYTES};
use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// The sizes of the caches. Each takes a few MiB.
const DIRECTORIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).expect("the capacity is not zero");
const BLOCKS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("the capacity is not zero");

type Directory = Arc<Vec<(u32, BlockInfo)>>;

/// A table and its row.
#[derive(Clone, Debug)]
pub(super) struct Table {
    /// The key of the table's own row.
    pub(super) key: Vec<u8>,
    pub(super) row: TableRow,
}

/// Reads tables from the journal, and caches their parts.
#[derive(Debug)]
pub(super) struct Tables {
    /// The journal, or `None` for a catalog that has no tables.
    segments: Option<Segments>,
    directories: Mutex<LruCache<Location, Directory>>,
    blocks: Mutex<LruCache<(Location, u32), Arc<Vec<ColdRow>>>>,
    /// The last table that could not be read.
    damaged: Mutex<Option<Table>>,
}

impl Tables {
    pub(super) fn new(segments: Option<Segments>) -> Tables {
        Tables {
            segments,
            directories: Mutex::new(LruCache::new(DIRECTORIES_MAX)),
            blocks: Mutex::new(LruCache::new(BLOCKS_MAX)),
            damaged: Mutex::default(),
        }
    }

    pub(super) fn segments(&self) -> Result<&Segments, Error> {
        self.segments.as_ref().ok_or_else(|| Error::Row("the catalog has no journal".into()))
    }

    pub(super) fn take_damaged(&self) -> Option<Table> {
        self.damaged.lock().take()
    }

    fn damage(&self, table: &Table) -> Error {
        *self.damaged.lock() = Some(table.clone());
        Error::DamagedTable { segment: table.row.at.segment, offset: table.row.at.offset }
    }

    fn read(&self, table: &Table, from: u32, bytes: u32) -> Result<Bytes, Error> {
        match self.segments()?.read_part(table.row.at, from, bytes) {
            Err(error) if error.is_out_of_files() => Err(error),
            read => read.map_err(|_| self.damage(table)),
        }
    }

    fn directory(&self, table: &Table) -> Result<Directory, Error> {
        if let Some(directory) = self.directories.lock().get(&table.row.at) {
            return Ok(directory.clone());
        }
        let prefix = self.read(table, 0, PREFIX_BYTES as u32)?;
        let bytes = table::directory_bytes(&prefix).ok_or_else(|| self.damage(table))?;
        let directory = table::decode_directory(&prefix, &self.read(table, PREFIX_BYTES as u32, bytes)?);
        let directory = Arc::new(directory.ok_or_else(|| self.damage(table))?);
        self.directories.lock().put(table.row.at, directory.clone());
        Ok(directory)
    }

    fn rows(&self, table: &Table, (offset, info): &(u32, BlockInfo)) -> Result<Arc<Vec<ColdRow>>, Error> {
        if let Some(rows) = self.blocks.lock().get(&(table.row.at, *offset)) {
            return Ok(rows.clone());
        }
        let block = Some(self.read(table, *offset, info.bytes)?).filter(|block| info.holds(block));
        let rows =
            Arc::new(block.and_then(|block| table::decode_block(&block)).ok_or_else(|| self.damage(table))?);
        self.blocks.lock().put((table.row.at, *offset), rows.clone());
        Ok(rows)
    }

    /// Returns all blocks of a table.
    pub(super) fn blocks(&self, table: &Table) -> Result<Vec<Block>, Error> {
        let whole = self.read(table, 0, table.row.at.bytes)?;
        let block = |(offset, info): &(u32, BlockInfo)| {
            let range = *offset as usize..(offset + info.bytes) as usize;
            let bytes =
                whole.get(range).filter(|bytes| info.holds(bytes)).ok_or_else(|| self.damage(table))?;
            Ok(Block { info: info.clone(), bytes: whole.slice_ref(bytes) })
        };
        self.directory(table)?.iter().map(block).collect()
    }
}

/// A consistent view of all rows, hot or cold.
#[derive(Clone, Copy)]
pub(super) struct AllRows<'a> {
    pub(super) hot: HotRows<'a>,
    pub(super) tables: &'a Tables,
}

impl AllRows<'_> {
    pub(super) fn get(self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        match self.hot.get(key)? {
            Some(value) => Ok(Some(value).filter(|value| !is_tombstone(key, value))),
            None => Ok(self.cold(key)?.map(|row| row.value.to_vec())),
        }
    }

    /// Returns up to `limit` rows with keys in `from..=to`. Both keys must be of one group and kind.
    pub(super) fn range(self, from: &[u8], to: &[u8], limit: usize) -> Result<Page, Error> {
        assert_eq!(from.get(..3), to.get(..3), "a range of rows must be of one group and kind");
        if !Key::may_be_cold(from) {
            return self.hot.range(from, to, limit);
        }
        let cold = self.cold_range(from, to, limit)?;
        let mut end = cold.get(limit - 1).map_or(to, |row| &row.key).to_vec();
        let (hot, next) = self.hot.range(from, &end, limit)?;
        if let Some(mut next) = next {
            next.pop();
            end = next;
        }
        let mut merged: Changes =
            cold.iter().map(|row| (row.key.to_vec(), Some(row.value.to_vec()))).collect();
        for (key, value) in hot {
            let value = Some(value).filter(|value| !is_tombstone(&key, value));
            merged.insert(key, value);
        }
        Ok(page_of(merged, end, to, limit))
    }

    /// Returns the cold row with this key, even if a hot row hides it.
    pub(super) fn cold(self, key: &[u8]) -> Result<Option<ColdRow>, Error> {
        let Some(table) = self.table_of(key)? else { return Ok(None) };
        let directory = self.tables.directory(&table)?;
        let Some(block) = directory.get(directory.partition_point(|(_, info)| info.last_key[..] < *key))
        else {
            return Ok(None);
        };
        let rows = self.tables.rows(&table, block)?;
        Ok(rows.binary_search_by(|row| row.key[..].cmp(key)).ok().map(|at| rows[at].clone()))
    }

    fn cold_range(self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<ColdRow>, Error> {
        let mut found = vec![];
        let mut next = self.table_of(from)?;
        while let Some(table) = next {
            for block in self.tables.directory(&table)?.iter().filter(|(_, info)| info.last_key[..] >= *from)
            {
                for row in self.tables.rows(&table, block)?.iter().filter(|row| row.key >= from) {
                    if row.key > to || found.len() == limit {
                        return Ok(found);
                    }
                    found.push(row.clone());
                }
            }
            next = self.table_after(&table)?;
        }
        Ok(found)
    }

    /// Returns the table whose range has this key, unless the key's kind has no tables.
    pub(super) fn table_of(self, key: &[u8]) -> Result<Option<Table>, Error> {
        if !Key::may_be_cold(key) {
            return Ok(None);
        }
        self.hot.last(&Key::table(&key[..3]).0, &Key::table(key).0)?.map(table_from_row).transpose()
    }

    /// Returns the next table of the same group and kind.
    pub(super) fn table_after(self, table: &Table) -> Result<Option<Table>, Error> {
        let (_, to) = Key(table.key[..4].to_vec()).span();
        let mut next = Some(key_after(&table.key));
        while let Some(from) = next {
            let (mut rows, resume_at) = self.hot.range(&from, &to, 1)?;
            if let Some(row) = rows.pop() {
                return table_from_row(row).map(Some);
            }
            next = resume_at;
        }
        Ok(None)
    }
}

fn table_from_row((key, value): (Vec<u8>, Vec<u8>)) -> Result<Table, Error> {
    Ok(Table { row: decode(&key, &value)?, key })
}

fn is_tombstone(key: &[u8], value: &[u8]) -> bool {
    value == TOMBSTONE && Key::may_be_cold(key)
}
