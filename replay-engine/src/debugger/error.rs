//! The errors of a debug session.

use heddle_proto::Position;

/// The reason why a debug session could not be opened or could not move to another position.
///
/// A divergence is not an error. [`Session::ending`](super::Session::ending) reports it instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The [`Origin`](super::Origin) could not create an emulator.
    #[error("cannot start the replay: {0}")]
    Start(String),
    /// A snapshot is unavailable, is corrupt or does not fit the machine.
    #[error("cannot restore the snapshot at {position}: {reason}")]
    Restore {
        /// The position of the snapshot.
        position: Position,
        /// A description of the failure.
        reason: String,
    },
    /// A snapshot holds the state of a different position than the recording lists for it.
    #[error("the recording lists a snapshot at {expected}, but that snapshot was taken at {found}")]
    WrongPosition {
        /// The position that the recording lists.
        expected: Position,
        /// The position stored in the snapshot.
        found: Position,
    },
    /// The blocks of a cached snapshot could not be read while other snapshots were being dropped from the
    /// cache.
    #[error("cannot drop old snapshots from the debugger's cache: {0}")]
    Cache(String),
}
