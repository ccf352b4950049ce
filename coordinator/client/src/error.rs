//! The errors of the coordinator client.

use heddle_link::channel::is_certificate_error;
use heddle_proto::id::IdError;
use heddle_proto::manifest::ManifestError;
use heddle_proto::report::JobResult;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreError;
use tonic::{Code, Status};

/// The result of a client operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a client operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The coordinator rejected a request or could not be reached.
    #[error("{}", describe(.0))]
    Coordinator(Status),
    /// The coordinator stayed unreachable while the client was waiting for the job or batch with this id.
    #[error("lost the connection to the coordinator; {0} is stored and continues when a coordinator is back")]
    Disconnected(String),
    /// A job ended with an error instead of a result. A divergence is a result, not an error.
    #[error("job {id}: {message}")]
    JobFailed {
        /// The id of the job.
        id: String,
        /// The error that the node or the coordinator reported.
        message: String,
        /// Whether the job failed because no node has a suitable emulator.
        is_incompatible: bool,
    },
    /// No batch has this id.
    #[error("no batch {0:?}; run `heddle get batches` to list them")]
    BatchNotFound(String),
    /// A batch has no stored findings to accept. The text is the coordinator's explanation.
    #[error("{0}")]
    FindingsNotStored(String),
    /// The coordinator returned findings that are not valid JSON of the expected structure.
    #[error("cannot parse the findings of {batch}: {error}")]
    InvalidFindings {
        /// The id of the batch.
        batch: String,
        /// The parser's error.
        error: serde_json::Error,
    },
    /// The coordinator is too old to store policies.
    #[error("the coordinator runs release 0.5.0 or older, which has no policies; upgrade the coordinator")]
    PoliciesUnsupported,
    /// The coordinator is too old to answer queries.
    #[error("the coordinator runs release 0.5.0 or older, which answers no queries; upgrade the coordinator")]
    QueriesUnsupported,
    /// No policy has this name.
    #[error("no policy {0:?}; run `heddle get policies` to list them")]
    PolicyNotFound(String),
    /// A valid policy cannot be used in this cluster. The text is the coordinator's explanation.
    #[error("{0}")]
    PolicyRefused(String),
    /// The coordinator returned a policy or a plan that is not JSON of the expected structure.
    #[error("cannot parse the coordinator's policy: {0}; the coordinator may be newer than this client")]
    InvalidPolicyReply(serde_json::Error),
    /// A queued run of the policy with this name will not start.
    #[error("the run did not start, because policy {0} was paused or changed")]
    RunDropped(String),
    /// No recording has this name or id prefix.
    #[error("no recording {0:?}; run `heddle get recordings` to list them")]
    RecordingNotFound(String),
    /// The manifest of a recording is corrupt or was written by a newer release.
    #[error("cannot read recording {}: {error}", id.short())]
    Manifest {
        /// The id of the recording.
        id: RecordingId,
        /// The reason why the manifest cannot be decoded.
        error: ManifestError,
    },
    /// A reply contains an id or a hash of the wrong length.
    #[error(transparent)]
    InvalidId(#[from] IdError),
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Error {
    /// Returns the error that a failed job reports.
    pub fn from_failed_job(job: &v1::JobRow) -> Error {
        let (message, is_incompatible) = match serde_json::from_slice(&job.result) {
            Ok(JobResult::Failed { error, incompatible }) => (error, incompatible),
            _ => ("failed".to_string(), false),
        };
        Error::JobFailed { id: job.id.clone(), message, is_incompatible }
    }
}

/// Formats a gRPC status. A transport error does not name the server, so it gets a prefix that does.
fn describe(status: &Status) -> String {
    let is_unreachable = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled);
    if is_unreachable && !is_certificate_error(status) {
        format!("the coordinator does not answer: {}", status.message())
    } else {
        status.message().into()
    }
}
