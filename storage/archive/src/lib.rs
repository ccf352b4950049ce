//! Stores recordings in an object store or a directory. The same format serves archives and backups.
//!
//! | modules | job |
//! |---|---|
//! | [`location`], [`bucket`], [`names`], [`format`], [`compacted`] | where objects are, and what they contain |
//! | [`settings`], [`owner`] | which archive a cluster uses, and which cluster may change it |
//! | [`push`], [`backup`], [`holds`] | writing recordings |
//! | [`results`], [`ended`], [`notes`] | saving the results of jobs |
//! | [`quota`] | measuring and limiting the size of the archive |
//! | [`objects`], [`entries`], [`history`], [`verify`], [`relocate`] | reading, checking and repairing |
//! | [`retention`], [`cost`] | deciding which recordings to archive or audit |
//! | [`compact`], [`sweep`], [`deletion_log`] | deciding which objects are no longer needed |
//! | `delete`, `fence` | deleting them; no other module can delete an object |
#![forbid(unsafe_code)]

pub mod backup;
mod backup_runs;
mod bases;
pub mod bucket;
mod cache;
pub mod catalog;
pub mod compact;
pub mod compacted;
pub mod cost;
mod delete;
pub mod deletion_log;
pub mod ended;
pub mod entries;
mod fence;
pub mod format;
pub mod history;
pub mod holds;
pub mod location;
mod lost_entry;
pub mod names;
pub mod notes;
pub mod objects;
pub mod owner;
pub mod probe;
pub mod push;
pub mod quota;
mod rate;
pub mod relocate;
mod request;
pub mod results;
pub mod retention;
mod reuse;
pub mod settings;
mod similar;
mod source;
pub mod sweep;
mod upload;
pub mod verdicts;
pub mod verify;
mod write;

pub use bucket::Bucket;
pub use catalog::Catalog;
pub use settings::{Archive, Settings};

/// Reports a problem that does not stop an operation. A command prints the text, and a node logs it.
pub type Warn = fn(&str);
