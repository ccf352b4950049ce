//! Tests of whole clusters: jobs, batches, access control, telemetry, the demo and the benchmarks.
#![allow(clippy::unwrap_used)]

mod access;
mod batch;
mod bench;
mod certificate_expiry;
mod demo;
mod fleet;
mod injected_faults;
mod main_job;
mod mtls;
mod operations;
mod options;
mod regression;
mod verdicts;
