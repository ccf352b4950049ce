//! Errors in setting up connections and credentials, and the formatting of their causes.

use std::io;
use std::path::{Path, PathBuf};

/// A configuration error that the operator must fix.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// A file operation failed.
    #[error("cannot {what} {path}: {source}")]
    File {
        /// The operation that failed, such as "read".
        what: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A credentials file has invalid contents.
    #[error("{path}: {what}")]
    Credentials {
        /// The path of the invalid file.
        path: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// An address is invalid or cannot be used.
    #[error("{address}: {what}")]
    Address {
        /// The address as the user gave it.
        address: String,
        /// A description of the problem.
        what: String,
    },
}

impl LinkError {
    /// Returns a function that wraps an I/O error. `what` names the operation, such as "open" or "write to".
    pub(crate) fn file(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LinkError {
        move |source| LinkError::File { what, path: path.to_path_buf(), source }
    }
}

/// Formats an error and all its causes on one line. A tonic error by itself reports only that the transport
/// failed.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
