//! A typed client of the coordinator.
#![forbid(unsafe_code)]
