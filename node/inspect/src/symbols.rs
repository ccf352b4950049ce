//! Loads the symbols of a recording: from the user's symbol files, the recorded ELF files, and a running Linux.

use crate::cached::{Entry, group_of_execution};
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::{GuestSymbols, UsedFile};
use crate::replayer::ReadError;
use crate::symbol_file::{LocalSymbolFile, attached};
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::{MemoryBase, MemoryRef, SymbolFile, split_file};
use heddle_proto::question::sources::is_sources;
use heddle_proto::run::slots;
use heddle_proto::{Body, CheckpointKind, Hash};
use heddle_symbols::{
    Architecture, ElfError, ElfFile, Expression, Globals, Kallsyms, LookupError, Scope, SymbolKind, Symbols,
};
use std::sync::Arc;

/// The number of instructions that may be replayed to get memory in which to search for a kernel's symbols.
const KERNEL_SEARCH_INSTRUCTIONS: u64 = 2_000_000_000;
const REBOOT_NOTE: &str = "the guest was reset, and Linux's symbols come from one of its boots; KASLR moves the kernel in \
                           every boot, so answers may miss the other boots unless you record with nokaslr";

/// Returns the symbols of a recording. A source that cannot be read becomes a note, not an error.
#[boxed]
pub async fn load(execution: &Execution) -> Result<Arc<GuestSymbols>> {
    let Execution { row, manifest, .. } = execution;
    let attached = manifest.labels.get(SymbolFile::LABEL);
    let local = execution.symbol_files.len();
    let last_snapshot = row.snapshots.iter().map(|snapshot| snapshot.icount).max();
    let key = format!("{} {:?} {last_snapshot:?} {local} {attached:?}", manifest.id, row.last_chunk);
    let slot = execution.symbols.slot(Hash::of(key.as_bytes()));
    let symbols = slot.get_or_try_init(|| read(execution)).await?;
    if symbols.is_incomplete {
        execution.mark_incomplete();
    }
    Ok(symbols.clone())
}

async fn read(execution: &Execution) -> Result<Arc<GuestSymbols>> {
    let Execution { manifest, board, replayer, .. } = execution;
    let mut notes = vec![];
    // Each file is paired with whether the guest has booted it.
    let mut files = Vec::from_iter(execution.symbol_files.iter().map(|file| (file.clone(), None)));
    for SymbolFile { image, address } in attached(manifest).filter(|file| !is_sources(file)) {
        match replayer.file(&image).await {
            Ok(bytes) => {
                files.push((LocalSymbolFile { name: image.name, hash: image.hash, bytes, address }, None))
            }
            Err(error) => notes.push(format!("cannot read a symbol file: {}", lasting(error)?)),
        }
    }
    let (data, programs): (Vec<_>, Vec<_>) =
        slots(manifest).into_iter().partition(|slot| matches!(&*slot.role, "drive" | "initrd"));
    let mut is_incomplete = !notes.is_empty();
    let has_symbol_files = !files.is_empty();
    for slot in programs {
        // An image without symbols is needed only to check the symbol files against it.
        if !has_symbol_files && !replayer.file_start(&slot.image).await?.starts_with(&elf::abi::ELFMAGIC) {
            continue;
        }
        let bytes = replayer.file(&slot.image).await?;
        let file = LocalSymbolFile { name: slot.image.name, hash: slot.image.hash, bytes, address: None };
        files.push((file, Some(slot.role)));
    }
    let parse = |(file, role): (LocalSymbolFile, Option<String>)| {
        (ElfFile::parse(&file.bytes, file.address), file, role)
    };
    let parsed = tokio::task::spawn_blocking(move || Vec::from_iter(files.into_iter().map(parse))).await?;

    for (elf, file, _) in parsed.iter().filter(|(_, _, role)| role.is_none()) {
        if board.target.as_ref().is_some_and(|target| is_for_another_cpu(&file.bytes, target)) {
            notes.push(format!("{} is for another CPU architecture than the guest has", file.name));
        }
        let images = parsed.iter().filter(|(_, _, role)| role.is_some()).map(|(_, image, _)| image);
        // Linux has its own check, which compares the symbols of the running kernel.
        let mut images = images.filter(|_| elf.as_ref().is_ok_and(|elf| !elf.is_linux()));
        if let Some(image) = images.find(|image| heddle_symbols::is_other_build(&file.bytes, &image.bytes)) {
            notes.push(format!(
                "{} has other code than the recorded {}, so its names and lines may be wrong",
                file.name, image.name
            ));
        }
    }

    // A bare-metal program is no Linux, but it may load one from a disk. That is too rare to be worth a replay.
    let is_bare_metal = parsed.iter().any(|(elf, _, role)| {
        role.as_deref() == Some("kernel") && elf.as_ref().is_ok_and(|elf| !elf.is_linux())
    });
    let mut kernel = None;
    if !is_bare_metal || !data.is_empty() {
        let instructions_max = if is_bare_metal { 0 } else { KERNEL_SEARCH_INSTRUCTIONS };
        match kernel_symbols(execution, instructions_max).await {
            Ok(found) => kernel = found,
            Err(error) => {
                notes.push(format!("cannot search the guest's memory for symbols: {}", lasting(error)?));
                is_incomplete = true;
            }
        }
    }

    let arguments = manifest.qemu().map_or(&[][..], |spec| &spec.arguments);
    if kernel.is_some() && may_have_moved(&execution.row.counts, arguments) {
        notes.push(REBOOT_NOTE.into());
    }

    let mut elf_files = vec![];
    let mut sources = vec![];
    for (elf, file, role) in parsed {
        match elf {
            Ok(mut elf) => {
                elf.program.take_if(|_| role.is_some());
                if role.is_none()
                    && elf.lacks_address
                    && !elf.is_linux()
                    && (kernel.is_none() || elf.program.is_none())
                {
                    let merge = if kernel.is_some() {
                        "if it has only debug information, add the code with eu-unstrip, or else "
                    } else {
                        ""
                    };
                    notes.push(format!(
                        "{0} is position-independent, so its symbols start at address 0; {merge}give the \
                         address at which it runs, as in {0}@ADDRESS",
                        file.name
                    ));
                }
                elf_files.push(elf);
                sources.push(file);
            }
            Err(ElfError::NotElf | ElfError::Stripped | ElfError::NotLinked) if role.is_some() => {}
            Err(error) => notes.push(format!("cannot read symbols from {}: {error}", file.name)),
        }
    }
    let table = tokio::task::spawn_blocking(move || Symbols::new(elf_files, kernel)).await?;
    let mut files = vec![];
    for (index, LocalSymbolFile { name, bytes, .. }) in sources.into_iter().enumerate() {
        match table.file(index) {
            Some(elf) => {
                let program = elf.program.as_ref().map(|program| program.addresses.start + elf.bias());
                files.push(UsedFile { name, bytes, bias: elf.bias(), program });
            }
            None => {
                notes.push(format!("ignoring {name}, which is another build of Linux than the guest runs"))
            }
        }
    }
    Ok(Arc::new(GuestSymbols {
        table,
        files,
        notes,
        is_incomplete,
        architecture: board.architecture,
        loads: Default::default(),
    }))
}

/// Returns the symbols of a running Linux, from the cache if possible.
async fn kernel_symbols(execution: &Execution, instructions_max: u64) -> Result<Option<Kallsyms>, ReadError> {
    let entry = Entry::new(group_of_execution(execution, "kernel symbols"), instructions_max);
    let decode = |bytes: &[u8]| if bytes.is_empty() { Some(None) } else { Kallsyms::decode(bytes).map(Some) };
    if let Some(known) = entry.get(decode).await {
        return Ok(known);
    }
    let found = execution.replayer.kernel_symbols(instructions_max).await?;
    if entry.is_enabled() {
        entry.put(found.as_ref().map(Kallsyms::encode).unwrap_or_default(), execution).await;
    }
    Ok(found)
}

/// Returns whether Linux may have run at several addresses, given the numbers of events by kind and QEMU's arguments.
fn may_have_moved(counts: &[u32], arguments: &[String]) -> bool {
    let resets = counts.get(usize::from(Body::Checkpoint(CheckpointKind::ResetRequested).code()));
    let is_fixed =
        arguments.iter().flat_map(|argument| argument.split_whitespace()).any(|word| word == "nokaslr");
    resets.is_some_and(|resets| *resets > 0) && !is_fixed
}

/// Returns whether an ELF file evidently cannot run on the architecture that QEMU calls `target`.
fn is_for_another_cpu(file: &[u8], target: &str) -> bool {
    let file = elf::ElfBytes::<elf::endian::AnyEndian>::minimal_parse(file);
    let names: &[&str] = match file.ok().map(|file| file.ehdr.e_machine) {
        Some(elf::abi::EM_RISCV) => &["riscv"],
        Some(elf::abi::EM_X86_64 | elf::abi::EM_386) => &["x86_64", "i386"],
        Some(elf::abi::EM_AARCH64 | elf::abi::EM_ARM) => &["aarch64", "arm"],
        Some(elf::abi::EM_PPC | elf::abi::EM_PPC64) => &["ppc"],
        Some(elf::abi::EM_MIPS) => &["mips"],
        Some(elf::abi::EM_S390) => &["s390"],
        _ => return false,
    };
    !names.iter().any(|name| target.contains(name))
}

/// Returns the text of an error that would occur again. Passes on any other error, so that it is not cached.
fn lasting(error: ReadError) -> Result<String> {
    match error {
        ReadError::Lasting(error) => Ok(format!("{error:#}")),
        ReadError::Transient(error) => Err(error),
    }
}

impl GuestSymbols {
    /// Returns the address of a range of memory, and its length if the user or the symbol table gives one.
    pub fn resolve(&self, memory: &MemoryRef) -> Result<(u64, Option<u64>), QueryError> {
        let (base, size) = match &memory.base {
            MemoryBase::Address(address) => (*address, None),
            MemoryBase::Symbol(name) => {
                let is_part =
                    split_file(name).map_or(&name[..], |(_, name)| name).contains(['.', '[', '-', '*']);
                let (address, bytes) = match self.table.find_variable(name) {
                    Ok(found) => (found[0].address, found[0].bytes),
                    Err(LookupError::Unknown(..)) if is_part => self.part(name)?,
                    Err(error) => return Err(self.explain(&error)),
                };
                (address, Some(bytes.saturating_sub(memory.offset)).filter(|bytes| *bytes > 0))
            }
        };
        let address = base.checked_add(memory.offset);
        let bytes = memory.bytes.or(size);
        let address = address.filter(|address| address.checked_add(bytes.unwrap_or(1).max(1) - 1).is_some());
        Ok((
            address.ok_or_else(|| QueryError::Invalid(format!("{memory} extends past the last address")))?,
            bytes,
        ))
    }

    /// Returns whether the `address` of `memory` belongs to a Linux program, and so depends on the process.
    pub(crate) fn is_in_program(&self, memory: &MemoryRef, address: u64) -> bool {
        let programs = &self.table.programs;
        programs.moved_at(address).is_some()
            || (matches!(memory.base, MemoryBase::Symbol(_)) && programs.at(address).is_some())
    }

    /// Returns a note if a variable has copies that [`GuestSymbols::resolve`] leaves out, or shares its bytes.
    pub fn note_on(&self, memory: &MemoryRef) -> Option<String> {
        let MemoryBase::Symbol(name) = &memory.base else { return None };
        let Ok(found) = self.table.find_variable(name) else {
            let note = format!(
                "{name} is a bit field, so its bytes include its neighbours; --print and --if see the field itself"
            );
            return self.parse(name).ok()?.is_bit_field().then_some(note);
        };
        match &found[..] {
            [first, second, ..] => Some(format!(
                "using the copy of {name} at {:#x}; its program also runs at another address, with the copy {:#x}:{}",
                first.address, second.address, second.bytes
            )),
            // Reading the types of a kernel would take long.
            [only]
                if only.address >> 63 == 0
                    && Globals::new(&self.table, Architecture::X86_64).is_reference(only) =>
            {
                Some(format!(
                    "{name} is a reference, so this is its hidden pointer; --print '&{name}' finds its target"
                ))
            }
            [only] if only.kind == SymbolKind::PerCpu => Some(format!(
                "{name} is a per-CPU variable; using the copy at {:#x}, which exists after setup_per_cpu_areas",
                only.address
            )),
            [only] if self.table.has_running_linux() && only.name().starts_with(&format!("{name}.")) => {
                Some(format!(
                    "using the static variable {} at {:#x}; if you mean that of another program, add it with --symbols",
                    only.name(),
                    only.address
                ))
            }
            _ => None,
        }
    }

    /// Returns the addresses of the functions that `name` refers to.
    pub fn functions(&self, name: &str) -> Result<Vec<u64>, QueryError> {
        self.table.find_functions(name).map_err(|error| self.explain(&error))
    }

    /// Returns the addresses of the system calls in a list with commas, or of all if it is empty.
    pub(crate) fn syscalls(&self, names: &str) -> Result<Vec<u64>, QueryError> {
        let names = Vec::from_iter(names.split(',').map(str::trim).filter(|name| !name.is_empty()));
        self.table.find_syscalls(&names).map_err(|error| self.explain(&error))
    }

    fn parse(&self, text: &str) -> Result<Expression, QueryError> {
        // Without an ELF file, the symbols are those of a 64-bit Linux, and no register is read here.
        let globals = Globals::new(&self.table, Architecture::X86_64);
        let parsed = Scope::anywhere(&globals).parse(text);
        parsed.map_err(|error| QueryError::Invalid(format!("cannot evaluate `{text}`: {error}")))
    }

    /// Returns the address and the size of a field or an element, such as `table[2].count`.
    fn part(&self, text: &str) -> Result<(u64, u64), QueryError> {
        let (address, bytes) = self.parse(text)?.fixed_range().ok_or_else(|| {
            QueryError::Invalid(format!(
                "{text} is not at a fixed address; find its address with `heddle query` and --print '&{text}'"
            ))
        })?;
        Ok((address, bytes.unwrap_or(0)))
    }

    pub(crate) fn explain(&self, error: &LookupError) -> QueryError {
        QueryError::Invalid(self.notes.iter().fold(error.to_string(), |text, note| format!("{text}; {note}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_moves_only_after_a_reset_with_kaslr() {
        let counts = |kind| {
            let mut counts = vec![0; heddle_proto::event::KINDS];
            counts[usize::from(Body::Checkpoint(kind).code())] = 1;
            counts
        };
        assert!(may_have_moved(&counts(CheckpointKind::ResetRequested), &["console=ttyS0".into()]));
        assert!(!may_have_moved(&counts(CheckpointKind::ResetRequested), &["console=ttyS0 nokaslr".into()]));
        // Every recording has a `Reset` at power-on, but only a reboot has a `ResetRequested`.
        assert!(!may_have_moved(&counts(CheckpointKind::Reset), &[]));
    }
}
