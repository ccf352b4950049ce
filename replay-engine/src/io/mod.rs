//! Runs the emulator on real threads with the host's clocks. No other module of this crate blocks.

mod clocks;
mod options;
mod threads;
mod watchdog;

pub use crate::controls::{Cutoff, InputScript, RecordControls};
pub use clocks::HostClocks;
pub use options::{Replay, ReplayOptions};
pub use threads::{Kick, RecordSink, Recording, record, replay, replay_into};
