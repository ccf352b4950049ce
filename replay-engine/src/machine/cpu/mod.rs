//! The harts: registers, CSRs, floating point, memory protection, address translation and scheduling.

pub(crate) mod chaos;
pub(in crate::machine) mod csr;
pub mod float;
pub mod hart;
pub(in crate::machine) mod memory;
pub(in crate::machine) mod page_table;
pub mod pmp;
pub(in crate::machine) mod privilege;
pub(crate) mod scheduler;
pub(in crate::machine) mod trap_chain;
