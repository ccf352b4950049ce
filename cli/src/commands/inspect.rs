//! The commands that list the objects of a cluster and examine recordings.

pub(super) mod debug;
pub(super) mod describe;
pub(super) mod diff;
pub(super) mod dump;
pub(super) mod events;
pub(super) mod get;
pub(super) mod perfetto;
pub(super) mod plot;
pub(super) mod profile;
pub(super) mod query;
pub(super) mod state;
pub(super) mod symbols;
