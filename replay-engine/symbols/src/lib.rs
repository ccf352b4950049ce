//! Names the code and data of a guest, unwinds its stack, and evaluates [expressions](Expression) in it.
//!
//! Symbols come from ELF files ([`ElfFile`]) and from the tables that a running Linux keeps in memory ([`Kallsyms`]).
//! [`Symbols`] combines them. This crate does no I/O, and treats files and guest memory as untrusted.

#![forbid(unsafe_code)]

extern crate alloc;

mod activation;
mod architecture;
mod btf;
mod convention;
mod core_file;
mod discarded;
mod dwarf;
mod elf_file;
mod expression;
mod kallsyms;
mod kernel_elf;
mod memory_areas;
mod object;
mod paging;
mod program;
mod scheduler;
mod scope;
mod source_line;
mod stale;
mod symbol;
mod table;
mod tasks;
mod types;
mod unwind;
mod value;

pub use activation::Activation;
pub use architecture::Architecture;
pub use convention::ReturnPoint;
pub use core_file::{CoreCpu, CoreHeader};
pub use elf_file::{ElfError, ElfFile, FILE_BYTES_MAX};
pub use expression::{Expression, ExpressionError, Notes, split_list};
pub use kallsyms::{Kallsyms, PhysicalMemory};
pub use memory_areas::Area;
pub use paging::{InProcess, PageTable, Translation};
pub use program::{Load, Process, Program, Programs};
pub use scheduler::{Call, Kernel, Listing, Mutex, ObjectNames, Role, Scheduler, TaskEvent, Waiter};
pub use scope::{Globals, Scope, Syscall};
pub use source_line::LineCode;
pub use stale::is_other_build;
pub use symbol::{Symbol, SymbolKind};
pub use table::{LookupError, Statement, Symbols};
pub use tasks::{NextTask, Switches, Tasks};
pub use unwind::{Backtrace, CortexM, Cpu, Stack, is_thunk};
pub use value::{Guest, Missing, NoGuest, Register};
