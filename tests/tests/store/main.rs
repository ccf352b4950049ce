//! Tests the replicated store in simulation, with real processes, and under disk and network faults.
#![allow(clippy::unwrap_used)]

mod api;
mod disk;
mod formats;
mod import_export;
mod members;
mod packs;
mod partition;
mod power;
mod replicas;
mod resource_use;
mod sim;
