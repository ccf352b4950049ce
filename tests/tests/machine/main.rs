//! Tests the built-in machine through the command line, with real firmware, Linux and gdb.
#![allow(clippy::unwrap_used)]

mod debug;
mod debug_linux;
mod firmware;
mod icount;
mod linux;
mod modified_logs;
mod oracle;
mod positions;
mod qemu_virt;
mod races;
mod run;
mod run_input;
mod runs;
