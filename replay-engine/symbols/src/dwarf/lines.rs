//! Finds the instructions at which a source line starts.

use super::{DebugInfo, Entry};
use heddle_proto::query::Frame;
use std::collections::{HashMap, HashSet};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

/// The maximum number of places at which one line may start.
pub(crate) const STARTS_MAX: usize = 4096;

/// The result of a search for a line.
#[derive(Default)]
pub(crate) struct LineStarts {
    /// The places, at their addresses in the file. The search ends once there are more than [`STARTS_MAX`].
    pub starts: Vec<Frame>,
    /// Whether some of that code may be optimized.
    pub is_approximate: bool,
    /// Whether the source file has any code.
    pub has_file: bool,
    /// The nearest later line that has code.
    pub next_line: Option<u64>,
}

/// A row of the line table that starts a statement.
struct Row {
    address: u64,
    file_index: u64,
    column: gimli::ColumnType,
}

impl DebugInfo {
    /// Adds the MD5 digests that the line tables give for their files, by the files' normalized paths.
    pub fn add_digests(self: &Arc<Self>, digests: &mut HashMap<PathBuf, Vec<[u8; 16]>>) {
        for root in self.roots() {
            let header = root.unit.line_program.as_ref().map(|program| program.header());
            let Some(header) = header.filter(|header| header.file_has_md5()) else { continue };
            for (index, file) in (0..).zip(header.file_names()).filter(|(_, file)| *file.md5() != [0; 16]) {
                let name = root.string(file.path_name()).unwrap_or_default();
                let path = root.matching_path(index, name.rsplit(['/', '\\']).next().unwrap_or_default());
                let known = path.map(|path| digests.entry(normalize(&path)).or_default());
                known
                    .into_iter()
                    .filter(|known| !known.contains(file.md5()))
                    .for_each(|known| known.push(*file.md5()));
            }
        }
    }

    /// Searches the source files whose paths end with `file`.
    pub fn find_line(self: &Arc<Self>, file: &str, line: u64) -> LineStarts {
        let mut found = LineStarts::default();
        for root in self.roots() {
            let mut rows = root.statements(file, line, &mut found);
            rows.sort_by_key(|row| row.address);
            // An optimizing GCC marks the start of each statement, also in each copy of an unrolled loop. Otherwise the
            // table has a row for each part of a statement, and only the first counts.
            let marks_statements = !rows.is_empty() && root.is_optimized_by_gcc() == Some(true);
            let first_column = rows.iter().map(|row| row.column).min();
            rows.retain(|row| !marks_statements || Some(row.column) == first_column);
            rows.dedup_by_key(|row| row.address);
            let mut functions = HashSet::new();
            for Row { address, file_index, .. } in rows {
                let function = own_blocks(&root.blocks_at(address), file, line).first().cloned();
                let is_first = functions.insert(function.as_ref().map(Entry::offset));
                if is_first || marks_statements {
                    found.starts.push(Frame {
                        function: function.as_ref().and_then(Entry::name),
                        file: root.matching_path(file_index, file).map(|path| path.display().to_string()),
                        line: Some(line as u32),
                        inlined: function
                            .is_some_and(|function| function.tag() == gimli::DW_TAG_inlined_subroutine),
                        ..Frame::unknown(address)
                    });
                    found.is_approximate |= root.is_optimized_by_gcc() != Some(false);
                }
                if found.starts.len() > STARTS_MAX {
                    return found;
                }
            }
        }
        found
    }
}

/// Returns the function among `blocks` whose source has a line, followed by its own blocks. The line may start with the
/// code of another function that was inlined there.
pub(crate) fn own_blocks<'a>(blocks: &'a [Entry], file: &str, line: u64) -> &'a [Entry] {
    let start_line = |function: &Entry| function.line_in(file).filter(|start| *start <= line);
    blocks.chunk_by(|_, inner| inner.is_block()).max_by_key(|own| start_line(&own[0])).unwrap_or_default()
}

impl Entry {
    /// Returns the line on which the entry is declared, if it is in this file.
    pub fn line_in(&self, file: &str) -> Option<u64> {
        let owner = self.owner_of(gimli::DW_AT_decl_file)?;
        owner.matching_path(owner.number(gimli::DW_AT_decl_file)? as u64, file)?;
        self.owner_of(gimli::DW_AT_decl_line)?.number(gimli::DW_AT_decl_line)?.try_into().ok()
    }

    /// Returns the rows of a unit for a line, and adds the hints for an error message to `found`.
    fn statements(&self, file: &str, line: u64, found: &mut LineStarts) -> Vec<Row> {
        let Some(program) = &self.unit.line_program else { return vec![] };
        let indices = 0..=program.header().file_names().len() as u64;
        let indices: HashSet<u64> =
            indices.filter(|index| self.matching_path(*index, file).is_some()).collect();
        let mut statements = vec![];
        let mut previous = None;
        let mut rows = program.clone().rows();
        while !indices.is_empty()
            && let Ok(Some((_, row))) = rows.next_row()
        {
            previous.take_if(|_| row.end_sequence());
            let Some(number) = row.line().map(u64::from).filter(|_| row.is_stmt() && !row.end_sequence())
            else {
                continue;
            };
            // All statements of a macro have the same position.
            let position = (row.file_index(), number, row.column());
            if previous.replace(position) != Some(position) && indices.contains(&row.file_index()) {
                found.has_file = true;
                if number == line {
                    statements.push(Row {
                        address: row.address(),
                        file_index: row.file_index(),
                        column: row.column(),
                    });
                } else if number > line && found.next_line.is_none_or(|next| number < next) {
                    found.next_line = Some(number);
                }
            }
        }
        statements
    }

    /// Returns the path of one of the unit's source files, if it ends with `wanted`.
    fn matching_path(&self, index: u64, wanted: &str) -> Option<PathBuf> {
        let header = self.unit.line_program.as_ref()?.header();
        let file = header.file(index)?;
        let name = self
            .string(file.path_name())
            .filter(|name| name.rsplit(['/', '\\']).next() == wanted.rsplit('/').next())?;
        // Directory 0 is the unit's own, which is relative in a reproducible build.
        let root = self
            .unit
            .comp_dir
            .clone()
            .filter(|_| file.directory_index() != 0)
            .map(gimli::AttributeValue::String);
        let directories =
            [root, file.directory(header)].into_iter().flatten().filter_map(|value| self.string(value));
        Some(PathBuf::from_iter(directories.chain([name]).map(|part| part.replace('\\', "/"))))
            .filter(|path| normalize(path).ends_with(normalize(wanted.as_ref())))
    }
}

/// Removes the components `.` and `..` from a path.
pub(crate) fn normalize(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => _ = plain.pop(),
            other => plain.push(other),
        }
    }
    plain
}
