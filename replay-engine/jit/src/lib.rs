//! A just-in-time compiler (JIT) for the built-in machine.
//!
//! The machine translates the basic blocks of one RAM page into [`ir`] and passes them to [`Jit::compile`].
//! [`Jit::run`] then executes them, and follows jumps into other compiled pages. Native code handles only the
//! common case of each instruction. In every other case it returns before the instruction has had any effect,
//! and the machine interprets the instruction. Native code therefore never traps or accesses a device.
//!
//! The interface is safe for any input. Native code accesses only the fields of [`Guest`], and RAM pages
//! that it finds in a [`Tlb`], which accepts only pages inside the guest's RAM, or has checked against RAM's bounds.
//!
//! Only the module `x86` knows the host's instruction set.

#![deny(clippy::undocumented_unsafe_blocks)]

mod code_buffer;
mod frame;
mod groups;
pub mod ir;
mod jit;
mod loops;
mod peephole;
mod register_hash;
mod tlb;
mod x86;

pub use frame::{Addressing, BlockExit, ExecutedBlock, FloatMode, Guest, Instrumentation};
pub use jit::{Error, Exit, Jit};
pub use register_hash::RegisterHash;
pub use tlb::{Access, MmuIndex, TLB_ENTRIES, Tlb};

/// The physical address of RAM.
pub const RAM_BASE: u64 = 0x8000_0000;
/// The size of a guest page in bytes.
const PAGE: usize = 4096;
/// The number of bytes of RAM that one element of [`Guest::written_words`] stands for.
pub const WORD: usize = 4;
