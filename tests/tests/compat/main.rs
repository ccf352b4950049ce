//! Compatibility with released versions and with other hosts.
#![allow(clippy::unwrap_used)]

mod host;
mod released;
mod upgrade;
