//! The instruction set: decoding, disassembly, and the results of the bit-manipulation instructions.

pub(in crate::machine) mod bitmanip;
pub mod decode;
pub mod disasm;
pub(in crate::machine) mod op;
