//! Makes copies of a distribution's QEMU that have a bug, or that look like builds without modules.
//!
//! The latter cannot load modules. QEMU 7.2 for x86 has a part of TCG in one, so use another target or QEMU 10.

use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// The types of ELF sections.
const SHT_SYMTAB: usize = 2;
const SHT_RELA: usize = 4;
const SHT_DYNSYM: usize = 11;
const SHT_GNU_VERSYM: usize = 0x6fff_ffff;
/// The size of `Elf64_Shdr`, and that of both `Elf64_Sym` and `Elf64_Rela`.
const SECTION_BYTES: usize = 64;
const ENTRY_BYTES: usize = 24;
/// The offsets of `e_shoff` and `e_shnum`.
const SECTIONS_AT: usize = 40;
const SECTION_COUNT_AT: usize = 60;

/// Copies a QEMU into the new directory `prefix`, as a stripped build without modules. Returns the program to start.
///
/// `installed` is an executable, or a wrapper such as `target/qemu10/qemu-system-x86_64`.
pub fn stripped(installed: impl AsRef<Path>, prefix: impl AsRef<Path>) -> PathBuf {
    copy(installed.as_ref(), prefix.as_ref(), |elf| hide_exports(elf))
}

/// Like [`stripped`], but the copy has a symbol table with the symbols that it no longer exports.
pub fn unstripped_without_modules(installed: impl AsRef<Path>, prefix: impl AsRef<Path>) -> PathBuf {
    copy(installed.as_ref(), prefix.as_ref(), |elf| {
        add_symbol_table(elf);
        hide_exports(elf);
    })
}

/// Like [`unstripped_without_modules`], but the symbols are local, as they are after link-time optimization.
pub fn with_local_symbols(installed: impl AsRef<Path>, prefix: impl AsRef<Path>) -> PathBuf {
    copy(installed.as_ref(), prefix.as_ref(), |elf| {
        add_symbol_table(elf);
        hide_exports(elf);
        let header = section(elf, SHT_SYMTAB);
        let symbols = contents(elf, header).step_by(ENTRY_BYTES);
        // `sh_info` is the number of local symbols, and the upper half of `st_info` is the binding.
        elf[header + 44..header + 48].copy_from_slice(&(symbols.len() as u32).to_le_bytes());
        symbols.for_each(|symbol| elf[symbol + 4] &= 0xf);
    })
}

/// A change to a copy of QEMU. All but the last need an x86-64 host.
#[derive(Clone, Copy, Debug)]
pub enum Bug {
    /// The function does nothing, and returns 0.
    Skips(&'static str),
    /// The function crashes.
    Crashes(&'static str),
    /// The first function does what the second does.
    Calls(&'static str, &'static str),
    /// A string is replaced by another of the same length.
    Renames(&'static str, &'static str),
}

/// Like [`stripped`], but the copy is complete and has a bug. A second call replaces the copy.
pub fn with_bug(installed: impl AsRef<Path>, prefix: impl AsRef<Path>, bug: Bug) -> PathBuf {
    with_bugs(installed, prefix, &[bug])
}

/// Like [`with_bug`], for several bugs.
pub fn with_bugs(installed: impl AsRef<Path>, prefix: impl AsRef<Path>, bugs: &[Bug]) -> PathBuf {
    let prefix = prefix.as_ref();
    let _missing = std::fs::remove_dir_all(prefix);
    let program = copy(installed.as_ref(), prefix, |elf| bugs.iter().for_each(|bug| insert(*bug, elf)));
    symlink(original_libraries(prefix), prefix.join("lib")).unwrap();
    name_module_dir(&program, prefix);
    program
}

/// Like [`with_bug`], but the executable is unchanged, and the bug is in the module with the file name `module`.
pub fn with_bug_in_module(
    installed: impl AsRef<Path>,
    prefix: impl AsRef<Path>,
    module: &str,
    bug: Bug,
) -> PathBuf {
    let prefix = prefix.as_ref();
    let _missing = std::fs::remove_dir_all(prefix);
    let program = copy(installed.as_ref(), prefix, |_| ());
    let dir = module_dir(&prefix.join("lib"));
    std::fs::create_dir_all(&dir).unwrap();
    for original in std::fs::read_dir(module_dir(&original_libraries(prefix))).unwrap().flatten() {
        symlink(original.path(), dir.join(original.file_name())).unwrap();
    }
    let mut elf = std::fs::read(dir.join(module)).unwrap();
    insert(bug, &mut elf);
    // Writing through the link would change the original.
    std::fs::remove_file(dir.join(module)).unwrap();
    std::fs::write(dir.join(module), elf).unwrap();
    name_module_dir(&program, prefix);
    program
}

/// Makes `program` load the modules under `prefix` if it is a wrapper. Those releases do not look beside their executable.
fn name_module_dir(program: &Path, prefix: &Path) {
    if program.parent() == Some(prefix) {
        let script = std::fs::read_to_string(program).unwrap();
        let export =
            format!("export QEMU_MODULE_DIR=\"{}\"\nexec ", module_dir(&prefix.join("lib")).display());
        write_program(program, script.replacen("exec ", &export, 1).as_bytes());
    }
}

fn module_dir(lib: &Path) -> PathBuf {
    lib.join(format!("{}-linux-gnu/qemu", std::env::consts::ARCH))
}

/// Returns the directory `lib` of the QEMU that was copied into `prefix`.
fn original_libraries(prefix: &Path) -> PathBuf {
    std::fs::read_link(prefix.join("share")).unwrap().with_file_name("lib")
}

fn insert(bug: Bug, elf: &mut [u8]) {
    let (at, bytes) = match bug {
        Bug::Skips(name) => (function(elf, name), vec![0x31, 0xc0, 0xc3]),
        Bug::Crashes(name) => (function(elf, name), vec![0x0f, 0x0b]),
        Bug::Calls(name, other) => {
            let distance = function(elf, other).wrapping_sub(function(elf, name) + 5) as u32;
            (function(elf, name), [&[0xe9][..], &distance.to_le_bytes()].concat())
        }
        Bug::Renames(old, new) => {
            let old = [old.as_bytes(), b"\0"].concat();
            (elf.windows(old.len()).position(|bytes| bytes == old).unwrap(), new.into())
        }
    };
    elf[at..at + bytes.len()].copy_from_slice(&bytes);
}

/// Returns the offset of an exported function, which in QEMU's executables equals its address.
fn function(elf: &[u8], name: &str) -> usize {
    let symbols = section(elf, SHT_DYNSYM);
    let names = contents(elf, sections(elf).nth(number::<4>(elf, symbols + 40)).unwrap()).start;
    let wanted = [name.as_bytes(), b"\0"].concat();
    let has_name = |symbol: &usize| elf[names + number::<4>(elf, *symbol)..].starts_with(&wanted);
    let symbol = contents(elf, symbols).step_by(ENTRY_BYTES).find(has_name);
    number::<8>(elf, symbol.unwrap_or_else(|| panic!("QEMU does not export {name}")) + 8)
}

fn copy(installed: &Path, prefix: &Path, change: impl FnOnce(&mut Vec<u8>)) -> PathBuf {
    let name = installed.file_name().unwrap();
    let wrapped = installed.with_file_name("root/usr/bin").join(name);
    let original = if wrapped.exists() { &wrapped } else { installed };
    let mut elf = std::fs::read(original).unwrap();
    change(&mut elf);
    let executable = prefix.join("bin").join(name);
    std::fs::create_dir_all(prefix.join("bin")).unwrap();
    write_program(&executable, &elf);
    // QEMU looks for its firmware relative to its executable.
    symlink(original.ancestors().nth(2).unwrap().join("share"), prefix.join("share")).unwrap();
    if !wrapped.exists() {
        return executable;
    }
    let script = std::fs::read_to_string(installed).unwrap();
    let (_, command) = script.split_once("exec \"").unwrap();
    let (_, arguments) = command.split_once('"').unwrap();
    let wrapper = prefix.join(name);
    write_program(&wrapper, format!("#!/bin/sh\nexec \"{}\"{arguments}", executable.display()).as_bytes());
    wrapper
}

/// Creates an executable file.
pub fn write_program(path: &Path, bytes: &[u8]) {
    std::fs::write(path, bytes).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// Removes the names of QEMU's own dynamic symbols, except those that plugins or the loader need.
fn hide_exports(elf: &mut [u8]) {
    let symbols = section(elf, SHT_DYNSYM);
    let names = contents(elf, sections(elf).nth(number::<4>(elf, symbols + 40)).unwrap()).start;
    let versions = contents(elf, section(elf, SHT_GNU_VERSYM)).start;
    let relocated: BTreeSet<usize> = sections(elf)
        .filter(|header| number::<4>(elf, header + 4) == SHT_RELA)
        .flat_map(|header| contents(elf, header).step_by(ENTRY_BYTES))
        .map(|relocation| number::<4>(elf, relocation + 12))
        .collect();
    for (index, symbol) in contents(elf, symbols).step_by(ENTRY_BYTES).enumerate() {
        let name = &elf[names + number::<4>(elf, symbol)..];
        let is_own = number::<2>(elf, symbol + 6) != 0 && number::<2>(elf, versions + 2 * index) < 2;
        let is_needed =
            relocated.contains(&index) || name.starts_with(b"qemu_plugin_") || name.starts_with(b"_IO_");
        if is_own && !is_needed {
            elf[symbol..symbol + 4].fill(0);
        }
    }
}

/// Appends a copy of the dynamic symbols, and a list of sections in which that copy is the symbol table.
fn add_symbol_table(elf: &mut Vec<u8>) {
    let symbols = section(elf, SHT_DYNSYM);
    let count = sections(elf).count();
    let headers = number::<8>(elf, SECTIONS_AT);
    elf.resize(elf.len().next_multiple_of(8), 0);
    let table = elf.len() as u64;
    elf.extend_from_within(contents(elf, symbols));
    let new_headers = elf.len() as u64;
    elf.extend_from_within(headers..headers + count * SECTION_BYTES);
    let header = elf.len();
    elf.extend_from_within(symbols..symbols + SECTION_BYTES);
    elf[header + 4..header + 8].copy_from_slice(&(SHT_SYMTAB as u32).to_le_bytes());
    // The table is not loaded, so it has no flags and no address.
    elf[header + 8..header + 24].fill(0);
    elf[header + 24..header + 32].copy_from_slice(&table.to_le_bytes());
    elf[SECTIONS_AT..SECTIONS_AT + 8].copy_from_slice(&new_headers.to_le_bytes());
    elf[SECTION_COUNT_AT..SECTION_COUNT_AT + 2].copy_from_slice(&(count as u16 + 1).to_le_bytes());
}

/// Returns the offset of each section's header.
fn sections(elf: &[u8]) -> impl Iterator<Item = usize> {
    (number::<8>(elf, SECTIONS_AT)..).step_by(SECTION_BYTES).take(number::<2>(elf, SECTION_COUNT_AT))
}

/// Returns the offset of the header of the first section of a type.
fn section(elf: &[u8], kind: usize) -> usize {
    sections(elf).find(|header| number::<4>(elf, header + 4) == kind).unwrap()
}

fn contents(elf: &[u8], header: usize) -> Range<usize> {
    let start = number::<8>(elf, header + 24);
    start..start + number::<8>(elf, header + 32)
}

fn number<const BYTES: usize>(elf: &[u8], at: usize) -> usize {
    elf[at..at + BYTES].iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte))
}
