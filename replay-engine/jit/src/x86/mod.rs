//! The backend for x86-64 hosts. Another backend would have to provide [`compile`] and [`Runtime`].

mod assembler;
mod compiler;
mod registers;
mod runtime;

pub(crate) use compiler::compile;
pub(crate) use runtime::Runtime;
