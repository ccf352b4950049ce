//! Tests compatibility with released versions, and behaviour on a shared host.
#![allow(clippy::unwrap_used)]

mod host;
mod released;
mod upgrade;
