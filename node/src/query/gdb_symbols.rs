//! Writes a guest's symbols to files, and returns the gdb commands that load them.

use crate::guest_symbols::GuestSymbols;
use anyhow::{Context, Result};
use heddle_link::temporary::Temporary;

/// The symbol files of a debug session. They are deleted when this value is dropped.
pub struct GdbSymbols {
    /// The commands to run after gdb has connected.
    pub commands: Vec<String>,
    _dir: Temporary,
}

impl GdbSymbols {
    /// Writes the files. `qemu_target` is the architecture as QEMU names it.
    pub fn write(symbols: &GuestSymbols, qemu_target: &str) -> Result<GdbSymbols> {
        let dir = Temporary::new("heddle-symbols-").context("cannot create a directory for the symbols")?;
        let kernel = symbols.table.kernel_elf(qemu_target);
        let files = symbols.files.iter().map(|file| (file.name.as_str(), &file.bytes[..], file.bias));
        let mut commands = vec![];
        for (number, (name, bytes, bias)) in
            files.chain(kernel.as_deref().map(|elf| ("kallsyms", elf, 0))).enumerate()
        {
            // The name comes from a recording, and becomes part of a gdb command and a shell command.
            let name: String =
                name.chars().filter(|c| c.is_ascii_alphanumeric() || "-_.".contains(*c)).take(64).collect();
            let path = dir.path().join(format!("{number}-{name}"));
            std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
            let command = if number == 0 { "symbol-file" } else { "with confirm off -- add-symbol-file" };
            let offset = if bias == 0 { String::new() } else { format!(" -o {bias:#x}") };
            commands.push(format!("{command} \"{}\"{offset}", path.display()));
        }
        commands.extend((!commands.is_empty()).then(|| "frame".into()));
        Ok(GdbSymbols { commands, _dir: dir })
    }
}
