//! Merges hot rows into the tables of [cold rows](super::cold).
//!
//! A group's leader builds the new version of one table, and proposes it as a command. All replicas therefore have the
//! same tables, and can repair them from each other. A merge changes no row's meaning, so it may stop at any point.

use crate::error::Error;
use crate::journal::Location;
use crate::state::apply::{ApplyContext, CommandOutcome, Refusal, refused};
use crate::state::catalog::Catalog;
use crate::state::command::{Command, Proposal};
use crate::state::overlay::key_after;
use crate::state::schema::{COLD_KINDS, Key, TOMBSTONE, TableRow, journal_locations, locations, relocated};
use crate::state::table::{self, Block, ColdRow};
use bytes::Bytes;
use heddle_proto::Hash;
use heddle_proto::manifest::MANIFEST_BYTES_MAX;
use std::collections::BTreeMap;

/// The limits on the hot rows that one command merges.
const ROWS_MAX: usize = 1024;
const BYTES_MAX: usize = 1 << 20;
/// The size of the largest metadata value that becomes cold. A larger one would fill a table almost alone.
const META_BYTES_MAX: u32 = 16 << 10;

/// Returns the number of a group's hot rows that a merge would make cold.
pub fn count_mergeable(catalog: &Catalog, group: u32) -> Result<usize, Error> {
    let mut count = 0;
    for start in kinds_of(group) {
        catalog.visit_stored(start.span(), |key, value| {
            count += usize::from(fits_table(key, value)?);
            Ok(())
        })?;
    }
    Ok(count)
}

/// One pass over a group's hot rows.
#[derive(Debug)]
pub struct MergePass {
    /// The key to continue at, for each kind that remains.
    remaining: Vec<Vec<u8>>,
}

impl MergePass {
    /// Starts a pass.
    pub fn new(group: u32) -> MergePass {
        MergePass { remaining: kinds_of(group).map(|start| start.0).collect() }
    }

    /// Returns the next command of the pass, or `None` at its end. The previous command should have been applied,
    /// because this one may replace the same table.
    pub fn next_merge(&mut self, catalog: &Catalog) -> Result<Option<Proposal>, Error> {
        while let Some(from) = self.remaining.pop() {
            let (_, end_of_kind) = Key(from[..3].to_vec()).span();
            let (mut rows, next) = catalog.stored_range(&from, &end_of_kind, 1)?;
            let Some((first, _)) = rows.pop() else {
                self.remaining.extend(next);
                continue;
            };
            // Read the table before the rows, so that the command is refused if another merge changes them.
            let old = catalog.with_rows(|rows| {
                let Some(table) = rows.table_of(&first)? else { return Ok(OldTable::default()) };
                Ok(OldTable {
                    blocks: rows.tables.blocks(&table)?,
                    end: rows.table_after(&table)?.map(|next| Key::start_of_table(&next.key)),
                    start: Some(Key::start_of_table(&table.key)),
                    written_at: table.row.written_at,
                })
            })?;
            let (hot, resume_at) = read_hot_rows(catalog, &first, old.end.as_ref(), &end_of_kind)?;
            self.remaining.extend(resume_at);
            if !hot.is_empty() {
                return old.merged_with(hot, &first[..3]).map(Some);
            }
        }
        Ok(None)
    }
}

/// The rows to merge by key. `None` stands for a tombstone.
type HotChanges = BTreeMap<Bytes, Option<ColdRow>>;

/// The table that a merge replaces. The default is for a kind that has none yet.
#[derive(Default)]
struct OldTable {
    start: Option<Vec<u8>>,
    /// The start of the next table.
    end: Option<Vec<u8>>,
    written_at: u64,
    blocks: Vec<Block>,
}

impl OldTable {
    fn merged_with(self, mut hot: HotChanges, start_of_kind: &[u8]) -> Result<Proposal, Error> {
        let value_of = |row: &Option<ColdRow>| fingerprint(row.as_ref().map_or(TOMBSTONE, |row| &row.value));
        let merged = hot.iter().map(|(key, row)| (key.to_vec(), value_of(row))).collect();
        let mut blocks = vec![];
        let mut old_blocks = self.blocks.into_iter().peekable();
        while let Some(block) = old_blocks.next() {
            let is_last = old_blocks.peek().is_none();
            let later =
                if is_last { HotChanges::new() } else { hot.split_off(&key_after(&block.info.last_key)[..]) };
            let changes = std::mem::replace(&mut hot, later);
            if changes.is_empty() {
                blocks.push(block);
                continue;
            }
            let old =
                table::decode_block(&block.bytes).ok_or_else(|| Error::Row("a table is invalid".into()))?;
            let mut rows: HotChanges = old.into_iter().map(|row| (row.key.clone(), Some(row))).collect();
            rows.extend(changes);
            blocks.extend(table::encode_blocks(&Vec::from_iter(rows.into_values().flatten())));
        }
        blocks.extend(table::encode_blocks(&Vec::from_iter(hot.into_values().flatten())));

        let start = self.start.unwrap_or_else(|| start_of_kind.to_vec());
        let mut parts = table::split_tables(&blocks);
        // The first table stays even if it is empty, so that every key has a table.
        if parts.is_empty() && start == start_of_kind {
            parts.push(&[]);
        }
        let mut tables = vec![];
        let mut bulk = vec![];
        let mut next_start = start.clone();
        for part in parts {
            let encoded = table::encode(part);
            tables.push((next_start, encoded.len() as u32));
            bulk.extend(encoded);
            next_start = part.last().map(|block| key_after(&block.info.last_key)).unwrap_or_default();
        }
        let command = Command::Merge { start, written_at: self.written_at, tables, merged };
        Ok(Proposal { command, bulk: bulk.into() })
    }
}

/// Reads the next hot rows from `from` up to the key `end`. Also returns the key to continue at.
fn read_hot_rows(
    catalog: &Catalog,
    from: &[u8],
    end: Option<&Vec<u8>>,
    end_of_kind: &[u8],
) -> Result<(HotChanges, Option<Vec<u8>>), Error> {
    let (rows, next) = catalog.stored_range(from, end.map_or(end_of_kind, Vec::as_slice), ROWS_MAX)?;
    let mut changes = HotChanges::new();
    let mut bytes = 0;
    for (key, value) in rows {
        if bytes > BYTES_MAX || Some(&key) == end {
            return Ok((changes, Some(key)));
        }
        if value == TOMBSTONE {
            changes.insert(key.into(), None);
        } else if fits_table(&key, &value)? {
            let data = locations(&key, &value)?.pop().map(|at| catalog.read(&key, at)).transpose();
            // A row with corrupt data stays hot, so that a read or a scrub can still repair the data.
            let Ok(data) = data else { continue };
            let value = cold_value(&key, &value)?.into();
            let row = ColdRow { key: key.into(), value, data: data.unwrap_or_default() };
            bytes += row.value.len() + row.data.len();
            changes.insert(row.key.clone(), Some(row));
        }
    }
    Ok((changes, next.or(end.cloned())))
}

/// Returns the smallest key of each kind that may be cold in a group.
fn kinds_of(group: u32) -> impl Iterator<Item = Key> {
    let starts = COLD_KINDS.iter().map(move |kind| Key(Key::span_of(group, *kind, &[]).0));
    starts.filter(|start| Key::may_be_cold(&start.0))
}

fn fits_table(key: &[u8], value: &[u8]) -> Result<bool, Error> {
    let limit = if Key::is_recording(key) { MANIFEST_BYTES_MAX as u32 } else { META_BYTES_MAX };
    Ok(journal_locations(key, value)?.iter().all(|at| at.bytes <= limit))
}

/// Returns a row's value in a table, which is the same on all replicas.
fn cold_value(key: &[u8], value: &[u8]) -> Result<Vec<u8>, Error> {
    relocated(key, value, Location::in_table)
}

fn fingerprint(value: &[u8]) -> u64 {
    u64::from_le_bytes(*Hash::of(value).0.first_chunk().expect("a hash has 32 bytes"))
}

impl ApplyContext<'_, '_> {
    /// Applies [`Command::Merge`].
    pub(crate) fn merge(
        &mut self,
        start: &[u8],
        written_at: u64,
        tables: Vec<(Vec<u8>, u32)>,
        merged: Vec<(Vec<u8>, u64)>,
    ) -> Result<CommandOutcome, Error> {
        let keys = tables.iter().map(|(key, _)| key).chain(merged.iter().map(|(key, _)| key));
        let is_valid = Key::may_be_cold(start)
            && Key::group_of(start) == self.group
            && keys.into_iter().all(|key| key.starts_with(&start[..3]))
            && tables.iter().map(|(_, bytes)| *bytes as usize).sum::<usize>() == self.bulk.len();
        if !is_valid {
            return refused(Refusal::Invalid("the merge is malformed".into()));
        }
        let old = self.rows.get::<TableRow>(&Key::table(start))?;
        if old.map_or(0, |old| old.written_at) != written_at {
            return refused(Refusal::Conflict("another merge has replaced the table".into()));
        }
        if let Some(old) = old {
            self.rows.release(old.at);
            self.rows.remove_stored(Key::table(start).0);
        }
        let mut from = 0;
        for (start, bytes) in tables {
            let at = self.bulk_range_location(from, bytes as usize).expect("the lengths were checked");
            self.rows.put(&Key::table(&start), &TableRow { at, written_at: self.index });
            self.rows.retain(at);
            from += bytes as usize;
        }
        for (key, expected) in merged {
            match self.rows.get_stored(&key)? {
                Some(value) if fingerprint(&cold_value(&key, &value)?) == expected => {
                    locations(&key, &value)?.into_iter().for_each(|at| self.rows.release(at));
                    self.rows.remove_stored(key);
                }
                // The row has changed since it was read, and hides its old value.
                Some(_) => {}
                // The row was removed since it was read, when it was not cold and needed no tombstone.
                None => self.rows.put_raw(key, TOMBSTONE.to_vec()),
            }
        }
        Ok(CommandOutcome::Done)
    }
}

#[cfg(test)]
mod tests;
