//! Tests the replicated store in simulation, with real processes, and under disk and network faults.
#![allow(clippy::unwrap_used)]

mod disk;
mod formats;
mod growth;
mod members;
mod packs;
mod partition;
mod power;
mod replicas;
mod sim;
mod store;
mod transfer;
