//! Errors that a caller needs to tell apart.

use heddle_inspect::error::QueryError;
use heddle_replay_engine::builds::UnknownBuild;
use heddle_store::StoreError;

/// The reason why an operation on a recording has failed. The variant says what the caller can do, and holds the error
/// with all its causes.
#[derive(Debug)]
pub enum BackendError {
    /// The request does not apply to this recording. Refuse it.
    Invalid(anyhow::Error),
    /// The recording does not exist, or lacks what was asked for.
    NotFound(anyhow::Error),
    /// Stored data is damaged, and needs a repair.
    Corrupt(anyhow::Error),
    /// The replay diverged before it had an answer. One from power-on may not.
    Diverged(anyhow::Error),
    /// The store cannot be reached. Retry later.
    Unavailable(anyhow::Error),
    /// The replay was [`Inconclusive`]. Retry it.
    Inconclusive(anyhow::Error),
    /// The operation needs another emulator build. Try another node.
    Unsupported(anyhow::Error),
    /// Any other failure. Report it.
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for BackendError {
    /// Chooses the variant from the outermost cause that has a known type.
    fn from(error: anyhow::Error) -> BackendError {
        let variant = error.chain().find_map(|cause| -> Option<fn(anyhow::Error) -> BackendError> {
            Some(match (cause.downcast_ref(), cause.downcast_ref()) {
                (Some(QueryError::Invalid(_)), _) => BackendError::Invalid,
                (Some(QueryError::Diverged(_)), _) => BackendError::Diverged,
                (Some(QueryError::NotFound(_)), _) | (_, Some(StoreError::NotFound(_))) => {
                    BackendError::NotFound
                }
                (Some(QueryError::Corrupt(_)), _) | (_, Some(StoreError::Corrupt(_))) => {
                    BackendError::Corrupt
                }
                (_, Some(StoreError::Unavailable(_))) => BackendError::Unavailable,
                _ if cause.is::<Inconclusive>() => BackendError::Inconclusive,
                _ if needs_another_build(cause) => BackendError::Unsupported,
                _ => return None,
            })
        });
        variant.unwrap_or(BackendError::Failed)(error)
    }
}

// `BackendError` does not implement `Error`, so that `?` restores the original error instead of wrapping it.
impl From<BackendError> for anyhow::Error {
    fn from(error: BackendError) -> anyhow::Error {
        use BackendError::*;
        let (Invalid(error) | NotFound(error) | Corrupt(error) | Diverged(error) | Unavailable(error)
        | Inconclusive(error) | Unsupported(error) | Failed(error)) = error;
        error
    }
}

/// Returns whether the error means that a different emulator build is needed.
pub fn needs_another_build(cause: &(dyn std::error::Error + 'static)) -> bool {
    cause.is::<UnknownBuild>() || cause.is::<Unsupported>()
}

/// The reason why a replay ended without a verdict, although neither the recording nor the emulator is known to be
/// at fault. For example, the host gave the emulator no CPU time. Another attempt may succeed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Inconclusive(pub String);

/// The error for an operation that an emulator build does not support, although another build might.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(pub String);
