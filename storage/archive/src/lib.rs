//! The archive: recordings in an object store, whole, each with an entry that says where its parts are.
//!
//! [`bucket`] is what all services have in common, and [`format`] what lies there. [`push`] puts a recording there,
//! [`objects`] reads it, and [`verify`] finds damage, which a push mends. [`compact`] rewrites objects in the [`dense`]
//! format, and [`sweep`] frees what nobody needs; `fence` keeps their deletions apart from everybody else's work.
//! [`backup`] keeps a whole copy in another place.
#![forbid(unsafe_code)]

pub mod backup;
pub mod bucket;
mod cache;
pub mod compact;
pub mod dense;
pub mod entries;
mod fence;
pub mod format;
pub mod notes;
pub mod objects;
pub mod push;
mod rate;
mod request;
pub mod settings;
mod similar;
mod source;
pub mod sweep;
mod upload;
pub mod verify;
mod write;

pub use bucket::Bucket;
pub use settings::{Archive, Settings};
