//! Lists the files with a guest's symbols, and the gdb commands that load them.

use crate::execution::Execution;
use crate::guest_symbols::{GuestSymbols, UsedFile};
use bytes::Bytes;
use std::path::{Path, PathBuf};

/// A file that the caller must write for gdb.
pub struct GdbFile {
    /// The path.
    pub path: PathBuf,
    /// The contents.
    pub contents: Bytes,
    /// The command that loads the file.
    pub command: String,
}

/// Returns `files` and the symbols of a running Linux, with paths in `dir`.
pub fn list(symbols: &GuestSymbols, files: Vec<UsedFile>, execution: &Execution, dir: &Path) -> Vec<GdbFile> {
    let kernel = symbols.table.kernel_elf(execution.board.target.as_deref().unwrap_or_default());
    let kernel =
        kernel.map(|elf| UsedFile { name: "kallsyms".into(), bytes: elf.into(), bias: 0, program: None });
    let describe = |(number, UsedFile { name, bytes, bias, .. })| {
        // The name comes from a recording, and becomes part of a gdb command and a shell command.
        let name: String =
            name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c)).take(64).collect();
        let path = dir.join(format!("{number}-{name}"));
        let command = if number == 0 { "symbol-file" } else { "with confirm off -- add-symbol-file" };
        let quoted = path.to_string_lossy().replace('\\', r"\\").replace('"', "\\\"");
        let offset = if bias == 0 { String::new() } else { format!(" -o {bias:#x}") };
        GdbFile { command: format!("{command} \"{quoted}\"{offset}"), path, contents: bytes }
    };
    files.into_iter().chain(kernel).enumerate().map(describe).collect()
}
