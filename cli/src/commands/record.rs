//! The commands that create, copy, label and delete recordings.

pub mod builtin;
pub(super) mod delete;
pub(super) mod exec;
pub(super) mod export;
pub(super) mod guest;
pub(super) mod import;
pub(super) mod label;
mod lifecycle;
mod local;
mod on_cluster;
mod qemu;
mod repeat;
pub(super) mod rerun;
pub(super) mod run;
pub(super) mod shim;
pub(super) mod undelete;
