//! The coordinator splits recordings into spans, leases them to nodes, collects the verdicts and hunts divergences.
//! It also truncates recordings whose recorder has died. It does not know how a replay works.
//!
//! | module | job | may import |
//! |---|---|---|
//! | [`work`] | jobs, batches and their tasks | nothing |
//! | [`schedule`] | decides which node runs which task | `work` |
//! | [`findings`] | groups a batch's divergences by cause | nothing |
//! | [`policies`] | decides when a policy runs and which step is next | nothing |
//! | [`selection`] | explains the mistakes in a selector | nothing |
//! | [`timeline`] | summarizes a log by guest time | nothing |
//! | [`service`] | the gRPC service; stores each change before it replies | all of the above |
//!
//! Only [`service`] does I/O or reads a clock.
#![forbid(unsafe_code)]

pub mod findings;
pub mod policies;
pub mod schedule;
pub mod selection;
pub mod service;
pub mod timeline;
pub mod work;

pub use service::{Coordinator, CoordinatorConfig, Retention};
