//! Heddle's record/replay engine: clocks, checkpoints, the recorder, the replayer and the built-in machine.
//!
//! Only [`io`] opens files, blocks or reads a host clock. Start reading at [`emulator`]. The vCPU thread and
//! the iothread take turns running steps of that emulator. [`record`] implements these steps for a recording,
//! where input comes from the host. [`replay`] implements them for a replay, where input comes from the log.
#![forbid(unsafe_code)]

pub mod builds;
mod chaos;
pub mod checks;
pub mod controls;
pub mod debugger;
pub mod emulator;
pub mod guest;
pub mod io;
pub mod lockstep;
pub mod machine;
mod machine_version;
pub mod page_hash;
pub mod page_patch;
pub mod page_tree;
pub mod queue;
pub mod record;
pub mod recorder;
pub mod replay;
pub mod replayer;
pub mod rng;
pub mod role;
pub mod schedule;
mod sparse_tree;
pub mod standalone;
pub mod state;
pub mod stored;
pub mod timer;
pub mod warp;

pub use builds::{Build, Fault};
pub use controls::{Cutoff, InputScript, RecordControls};
pub use emulator::{Emulator, Step, World};
pub use page_tree::BlockSource;
pub use queue::AsyncQueue;
pub use replayer::{EventSource, LogEnd, Replayer};
pub use state::{Snapshot, snapshot_blocks};
