//! The commands that create, copy, label and delete recordings.

pub mod builtin;
pub(super) mod delete;
pub(super) mod exec;
pub(super) mod export;
pub(super) mod import;
pub(super) mod label;
mod local;
mod on_cluster;
pub(super) mod qemu;
mod repeat;
pub(super) mod rerun;
pub(super) mod run;
mod session;
pub(super) mod shim;
pub(super) mod undelete;
