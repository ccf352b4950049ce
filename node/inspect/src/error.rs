//! Errors that a caller needs to tell apart.

/// The reason why a query has no answer. Each variant holds the message for the user.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The request does not apply to this recording, for example a position past its end.
    #[error("{0}")]
    Invalid(String),
    /// The request is valid, but the recording contains nothing that matches it.
    #[error("{0}")]
    NotFound(String),
    /// The stored log is damaged.
    #[error("{0}")]
    Corrupt(String),
    /// The replay diverged before it reached the requested position.
    #[error("{0}")]
    Diverged(String),
}

/// The error for a QEMU that crashed or exited after it was started from a snapshot. Some devices fail an assertion
/// when they load their own state, so a replay from power-on may still succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct BrokenSnapshot(pub String);
