//! The interpreter, which decodes guest instructions into basic blocks and executes them as threaded code.

pub(in crate::machine) mod bitmanip;
pub(in crate::machine) mod code_cache;
pub mod decode;
pub mod disasm;
pub(in crate::machine) mod execute;
pub(in crate::machine) mod op;
pub(in crate::machine) mod operations;
pub(in crate::machine) mod pairs;
pub(in crate::machine) mod run;
pub(in crate::machine) mod threaded;
