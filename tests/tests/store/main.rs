//! Tests the replicated store in simulation, with real processes, and under disk and network faults.
#![allow(clippy::unwrap_used)]

mod api;
mod bad_network;
mod catalog;
mod disk;
mod formats;
mod import_export;
mod members;
mod outages;
mod packs;
mod partition;
mod power;
mod replicas;
mod resource_use;
mod sim;
mod slow_link;
