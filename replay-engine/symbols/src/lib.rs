//! Names the code and data of a guest, and unwinds its stack.
//!
//! Symbols come from ELF files ([`ElfFile`]) and from the tables that a running Linux keeps in memory ([`Kallsyms`]).
//! [`Symbols`] combines them. This crate does no I/O, and treats files and guest memory as untrusted.

#![forbid(unsafe_code)]

mod architecture;
mod discarded;
mod elf_file;
mod kallsyms;
mod kernel_elf;
mod stale;
mod symbol;
mod table;
mod unwind;

pub use architecture::Architecture;
pub use elf_file::{ElfError, ElfFile, FILE_BYTES_MAX};
pub use kallsyms::{Kallsyms, PhysicalMemory};
pub use stale::is_other_build;
pub use symbol::{Symbol, SymbolKind};
pub use table::{LookupError, Statement, Symbols};
pub use unwind::{Backtrace, CortexM, Cpu, Stack, is_thunk};
