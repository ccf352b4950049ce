//! How parts talk to each other, and what they keep from others: one way to reach any part
//! ([`channel`]), one way to serve ([`serve`]), mutual TLS between them ([`tls`]), who may do what
//! ([`access`], [`tokens`], [`caller`]) and did it ([`audit`]), and directories that are their owner's alone.
#![forbid(unsafe_code)]

pub mod access;
pub mod audit;
pub mod backoff;
pub mod caller;
pub mod channel;
pub mod clock;
mod error;
mod io;
mod loopback;
pub mod private;
pub mod serve;
pub mod telemetry;
pub mod temporary;
pub mod tls;
pub mod tokens;

/// For public async functions: the crate that defines one compiles it. Otherwise each crate that waits
/// for it does, with all that it waits for.
pub use async_recursion::async_recursion as boxed;
pub use error::LinkError;
