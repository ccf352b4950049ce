//! Checks of the repository itself: its structure and its manual.
#![allow(clippy::unwrap_used)]

mod alerts;
mod imports;
mod layers;
mod manual;
mod tidy;
mod tree;
