//! Tests compatibility with released versions, and behaviour on a shared host.
#![allow(clippy::unwrap_used)]

mod released;
mod shared_host;
mod upgrade;
