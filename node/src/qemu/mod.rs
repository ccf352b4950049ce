//! Records, replays, indexes, compares and debugs guests in QEMU, which runs as a child process.
//!
//! The files in this folder build on three subfolders, each of which imports only those before it:
//! [`snapshot`] (saved states), [`process`] (one running QEMU) and [`install`] (the available QEMU programs).

pub mod compare;
pub mod debug;
pub(crate) mod disassembly;
pub mod doctor;
mod gdb_link;
mod gdb_registers;
pub mod index;
pub mod install;
pub mod log_file;
pub(crate) mod observe;
pub(crate) mod paused;
pub(crate) mod plugin;
mod plugin_library;
mod probe;
pub mod process;
pub mod record;
pub(crate) mod registers;
pub mod replay;
mod saved_fields;
pub mod self_test;
pub mod shared_folder;
pub mod snapshot;
pub mod span;
pub(crate) mod stall;
pub mod stepper;
pub(crate) mod stop;
mod stopped;
pub(crate) mod target;
pub(crate) mod timeline;
pub(crate) mod turns;

pub use plugin_library::OBSERVER;
