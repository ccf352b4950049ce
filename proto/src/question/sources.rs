//! The source files that a user has attached to a recording.
//!
//! They are stored as one file, which the label of the [symbol files](SymbolFile) lists under the name [`NAME`]. Whatever
//! copies or archives symbol files therefore does the same with them.
//!
//! ```text
//! "HEDSRC01" | length of the index (u32, little-endian) | index (JSON) | contents
//! ```
//!
//! The index maps each path in the debug information to the range of its bytes within the contents.

use crate::query::SymbolFile;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// The name of the stored file. No symbol file has it, because their names have no slash.
pub const NAME: &str = "sources/";
/// The maximum size of the stored file.
pub const BYTES_MAX: u64 = 512 << 20;
const MAGIC: &[u8; 8] = b"HEDSRC01";

/// A source file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFile {
    /// The lines, without their ends.
    pub lines: Vec<String>,
    /// The reason why this may not be the file that was compiled.
    pub doubt: Option<Doubt>,
}

/// A sign that a source file has been edited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Doubt {
    /// The file was saved after the guest ran.
    Newer,
    /// The debug information has another digest of the file.
    Different,
}

/// The error for stored sources that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("the attached sources are invalid; attach them again")]
pub struct InvalidSources;

/// Builds the stored file.
#[derive(Default)]
pub struct SourcesBuilder {
    index: BTreeMap<String, Entry>,
    contents: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    bytes: Range<usize>,
    doubt: Option<Doubt>,
}

impl SourcesBuilder {
    /// Adds a file under the path that it has in the debug information.
    pub fn add(&mut self, path: String, contents: &[u8], doubt: Option<Doubt>) {
        let start = self.contents.len();
        self.contents.extend(contents);
        self.index.insert(path, Entry { bytes: start..self.contents.len(), doubt });
    }

    /// Returns the total size of the added files.
    pub fn bytes(&self) -> u64 {
        self.contents.len() as u64
    }

    /// Returns the stored file.
    pub fn finish(self) -> Vec<u8> {
        let index = serde_json::to_vec(&self.index).expect("the index has only string keys");
        [MAGIC, &(index.len() as u32).to_le_bytes()[..], &index, &self.contents].concat()
    }
}

/// Returns whether an attached file holds sources instead of symbols.
pub fn is_sources(file: &SymbolFile) -> bool {
    file.image.name == NAME
}

/// Returns the source file with this path in the debug information, if `stored` has it.
pub fn find(stored: &[u8], path: &str) -> Result<Option<SourceFile>, InvalidSources> {
    let (length, rest) =
        stored.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk).ok_or(InvalidSources)?;
    let (index, contents) =
        rest.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(InvalidSources)?;
    let mut index: BTreeMap<String, Entry> = serde_json::from_slice(index).map_err(|_| InvalidSources)?;
    let Some(Entry { bytes, doubt }) = index.remove(path) else { return Ok(None) };
    Ok(Some(SourceFile { lines: lines(contents.get(bytes).ok_or(InvalidSources)?), doubt }))
}

/// Splits a file where a C compiler does. A line that is not UTF-8 is read as Latin-1.
fn lines(contents: &[u8]) -> Vec<String> {
    let contents = contents.strip_prefix("\u{feff}".as_bytes()).unwrap_or(contents);
    let decode = |line: &[u8]| {
        str::from_utf8(line).map_or_else(|_| line.iter().copied().map(char::from).collect(), String::from)
    };
    let lines = contents.split_inclusive(|byte| *byte == b'\n').flat_map(|line| {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        line.strip_suffix(b"\r").unwrap_or(line).split(|byte| *byte == b'\r')
    });
    lines.map(decode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_the_same_lines_however_it_was_saved() {
        let saved: [&[u8]; 5] = [
            "a\n\n\u{e9}\n".as_bytes(),
            "\u{feff}a\r\n\r\n\u{e9}\r\n".as_bytes(),
            "a\r\r\u{e9}\r".as_bytes(),
            "a\n\r\n\u{e9}".as_bytes(),
            b"a\n\n\xe9\n",
        ];
        let mut builder = SourcesBuilder::default();
        for (number, contents) in (0..).zip(saved) {
            builder.add(format!("/{number}.c"), contents, (number == 1).then_some(Doubt::Newer));
        }
        let stored = builder.finish();
        for number in 0..5 {
            let expected = SourceFile {
                lines: ["a", "", "\u{e9}"].map(String::from).into(),
                doubt: (number == 1).then_some(Doubt::Newer),
            };
            assert_eq!(find(&stored, &format!("/{number}.c")).unwrap(), Some(expected));
        }
        assert_eq!(find(&stored, "4.c").unwrap(), None);
        assert!((0..stored.len()).all(|end| find(&stored[..end], "/4.c").is_err()));
    }
}
