//! Tests of whole clusters: jobs, batches, access control, telemetry, the web UI, the demo and the benchmarks.
#![allow(clippy::unwrap_used)]

mod access;
mod availability;
mod batch;
mod bench;
mod certificate_expiry;
mod demo;
mod embedded;
mod examples;
mod external_server;
mod fleet;
mod injected_faults;
mod issuers;
mod main_job;
mod metrics;
mod mtls;
mod operations;
mod options;
mod otlp;
mod queries;
mod regression;
mod remote_access;
mod scale_from_zero;
mod tutorial;
mod verdicts;
mod web;
