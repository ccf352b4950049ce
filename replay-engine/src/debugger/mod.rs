//! Time-travel debugging of a recording.
//!
//! A [`Session`] is a replay that can move forwards or backwards, to an icount or to the next breakpoint. To
//! move backwards, the session restores an earlier snapshot and replays from there. The snapshot is either
//! part of the recording or one that the session cached in memory. A session only observes: the log
//! determines the execution, and the guest's state cannot be modified.
//!
//! Each icount N has two states. A replay *arrives* at N when it has executed N instructions; digests and
//! snapshots describe this state. The replay is *settled* at N once it has also processed the log's events at
//! N and taken any pending interrupt. The pc then points to the instruction that runs next, which is what a
//! user expects to see when single-stepping.

mod error;
pub mod registers;
mod scan;
mod session;
mod snapshot_cache;

pub use crate::machine::debug_hook::{AccessKind, Hit, Watchpoint};
pub use error::SessionError;
pub use session::{Progress, Session, Stop};

use crate::emulator::Emulator;
use crate::page_tree::BlockSource;
use heddle_proto::{Hash, Position};
use std::collections::BTreeSet;

/// The recording that a session debugs. As a [`BlockSource`], it provides the blocks of the recording's
/// snapshots.
pub trait Origin: BlockSource + Send {
    /// Creates an emulator in its power-on state that reads the log starting at `from`. Unless `from` is the
    /// start of the log, the caller must restore the snapshot at that position.
    fn emulator(&mut self, from: Position) -> Result<Emulator, String>;
    /// Returns whether the recording starts at its first snapshot instead of at power-on.
    fn is_tail(&self) -> bool {
        false
    }
    /// Returns the position and root hash of each of the recording's snapshots.
    fn snapshots(&self) -> Vec<(Position, Hash)>;
}

/// The breakpoints and watchpoints of a session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StopPoints {
    /// The instruction addresses to stop at.
    pub breakpoints: BTreeSet<u64>,
    /// The memory accesses to stop at.
    pub watchpoints: Vec<Watchpoint>,
    /// The only hart that can trigger a stop, or `None` for all harts.
    pub only_hart: Option<usize>,
}

impl StopPoints {
    /// Returns whether there are no breakpoints and no watchpoints.
    pub fn is_empty(&self) -> bool {
        self.breakpoints.is_empty() && self.watchpoints.is_empty()
    }
}
