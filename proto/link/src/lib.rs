//! Connections and security for Heddle's components.
//!
//! [`channel`] connects to a component, and [`serve`] runs a server. Both use mutual TLS from [`tls`]. The
//! modules [`access`], [`tokens`] and [`caller`] authorize calls, and [`audit`] logs them. The modules
//! [`private`] and [`temporary`] create directories that only their owner can read. [`tunnel`] reaches the
//! replicas through the coordinator, and [`web`] has the rules for browsers. `examples/nodes.rs` is a complete client.
#![forbid(unsafe_code)]

pub mod access;
pub mod audit;
pub mod backoff;
pub mod caller;
pub mod channel;
pub mod clock;
mod error;
mod external_tls;
mod handshake;
mod instance;
mod io;
mod loopback;
mod metrics;
mod pem;
pub mod private;
pub mod serve;
pub mod socket_path;
pub mod telemetry;
pub mod temporary;
pub mod tls;
pub mod tokens;
mod traffic;
pub mod tunnel;
pub mod web;

/// Boxes the future of a public async function, so that only the defining crate compiles it. Otherwise every
/// crate that awaits the function would compile it again, with everything that it awaits.
pub use async_recursion::async_recursion as boxed;
pub use error::LinkError;
