//! Finds the instructions at which a source line starts, in all of a guest's programs.

use crate::dwarf::lines::{STARTS_MAX, normalize};
use crate::table::{LookupError, Symbols};
use heddle_proto::query::{Frame, Hex};
use std::collections::{BTreeMap, HashMap};

/// The code of a source line.
#[derive(Default)]
pub struct LineCode {
    /// The places at which the line starts, in ascending order.
    pub starts: Vec<Frame>,
    /// Whether some of the code may be optimized, so that the line table is approximate.
    pub is_approximate: bool,
}

impl Symbols {
    /// Returns the paths of the source files that have code, each with the MD5 digests that were compiled under that path.
    /// Clang notes digests, and GCC does not.
    pub fn source_digests(&self) -> BTreeMap<String, Vec<[u8; 16]>> {
        let mut digests = HashMap::new();
        self.files().for_each(|elf| elf.entries.add_digests(&mut digests));
        let with_digests = |path: String| {
            let own = digests.get(&normalize(path.as_ref())).cloned().unwrap_or_default();
            (path, own)
        };
        self.source_files().into_iter().map(with_digests).collect()
    }

    /// Finds a line in the source files whose paths end with `file`.
    pub fn find_line(&self, file: &str, line: u32) -> Result<LineCode, LookupError> {
        let mut code = LineCode::default();
        let mut hint = "; no debug information names that file, so check its name, and pass a build with -g to --symbols".into();
        for elf in self.files() {
            let found = elf.entries.find_line(file, line.into());
            if found.starts.len() > STARTS_MAX {
                return Err(LookupError::TooManyCopies(format!("{file}:{line}"), STARTS_MAX));
            }
            let moved = found
                .starts
                .into_iter()
                .map(|start| Frame { pc: Hex(start.pc.0.wrapping_add(elf.bias)), ..start });
            code.starts.extend(moved.filter(|start| elf.code_address(start.pc.0).is_some()).map(|start| {
                match start.inlined {
                    true => start,
                    false => Frame {
                        function: self.function_at(start.pc.0).map(|symbol| symbol.name().into()),
                        ..start
                    },
                }
            }));
            code.is_approximate |= found.is_approximate;
            if found.has_file {
                hint = found
                    .next_line
                    .map_or(", or after it".into(), |next| format!("; the next line with one is {next}"));
            }
        }
        code.starts.sort_by_key(|start| start.pc);
        code.starts.dedup_by_key(|start| start.pc);
        if code.starts.is_empty() {
            Err(LookupError::Unknown(format!("statement that starts at {file}:{line}"), hint))
        } else {
            Ok(code)
        }
    }
}
