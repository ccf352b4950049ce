//! The settings, directories and metrics of the process that runs emulators.

pub mod answer_cache;
pub(crate) mod metrics;
pub mod user_settings;
pub mod xdg;
