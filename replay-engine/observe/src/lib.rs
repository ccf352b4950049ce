//! Analyzes a replay while it runs: finds hits and races, follows calls, and summarizes a span.
//!
//! The built-in machine's observers and the QEMU plugin both feed these types, so the two emulators give the same
//! answers. The crate also has the formats in which the node and the plugin communicate. The plugin must load with any
//! glibc, so this crate does not use the standard library.
#![cfg_attr(not(test), no_std)]
#![forbid(unsafe_code)]

extern crate alloc;

mod branches;
pub mod call_tree;
pub mod code_pages;
pub mod counts;
pub mod cursor;
pub mod entries;
pub mod hits;
pub mod instructions;
pub mod job;
pub mod operands;
pub mod probe_messages;
pub mod races;
pub mod ranges;
pub mod shadow;
pub mod summary;
pub mod trace;
pub mod trap_log;
pub mod words;
