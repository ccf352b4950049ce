//! The exit codes of `heddle`, and the mapping from errors to exit codes. Scripts depend on these values.

use heddle_coordinator_client::Error as ClientError;
use heddle_inspect::error::QueryError;
use heddle_link::channel::{self, is_certificate_error};
use heddle_node::builtin::record::BadRequest;
use heddle_node::error::{Inconclusive, needs_another_build};
use heddle_node::files::input_file::BadFile;
use heddle_node::qemu::record::MissingFile;
use heddle_proto::manifest::ManifestError;
use heddle_proto::report::{Conclusion, Judgement};
use heddle_qemu::command::Refusals;
use heddle_store::StoreError;

/// The command succeeded.
pub const OK: u8 = 0;
/// The command failed with an error that has no more specific code.
pub const UNEXPECTED: u8 = 1;
/// The command line is invalid. Clap also exits with this code.
pub const USAGE: u8 = 2;
/// A replay or comparison diverged, or a guest of `rerun` or `record --repeat` failed.
pub const DIVERGED: u8 = 3;
/// Nothing matches the name or selector.
pub const NOTHING: u8 = 4;
/// Stored data is corrupt.
pub const CORRUPT: u8 = 5;
/// The operation needs a different emulator build or a different release of Heddle.
pub const INCOMPATIBLE: u8 = 6;
/// The coordinator or a majority of the store's replicas is unreachable.
pub const NO_QUORUM: u8 = 7;
/// The operation did not finish before its timeout, or a replay was inconclusive.
pub const TIMEOUT: u8 = 8;

/// The user pressed Ctrl-C. Shells use the same code for SIGINT.
pub const INTERRUPTED: u8 = 130;

/// Converts a guest's exit code to a process exit code, which has only 8 bits. Returns the low byte, or 1 if
/// that would turn a failure into 0.
pub fn from_guest_code(code: u16) -> u8 {
    if code == 0 { OK } else { code.to_le_bytes()[0].max(UNEXPECTED) }
}

/// The kind of an error, as `-o json` names it. Several kinds may share an exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorKind {
    /// The command line is invalid, or names a symbol or an icount that the recording does not have.
    Usage,
    /// A replay diverged.
    Diverged,
    /// A query has searched its whole range, and found nothing.
    NoHits,
    /// A selector matches nothing.
    NoMatch,
    /// The guest never reaches a position.
    NoPosition,
    /// A recording or another object does not exist.
    NotFound,
    /// Stored data is corrupt.
    Corrupt,
    /// A different emulator or release is required.
    Incompatible,
    /// The cluster is unreachable.
    Unavailable,
    /// The operation timed out, or was inconclusive.
    Timeout,
    /// The caller's credentials, role or label scope do not allow the operation.
    Denied,
    /// The user pressed Ctrl-C.
    Interrupted,
    /// Any other error.
    Other,
}

impl ErrorKind {
    /// Creates an error of this kind that makes the command exit with `code`.
    pub fn error(self, code: u8, text: impl Into<String>) -> anyhow::Error {
        anyhow::Error::new(Coded { code, kind: Some(self), text: text.into() })
    }
}

/// An error that carries its own exit code.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Coded {
    /// The exit code.
    pub code: u8,
    /// The kind, if the exit code does not imply it.
    pub kind: Option<ErrorKind>,
    /// The error message.
    pub text: String,
}

/// Creates an error that makes the command exit with `code`.
pub fn coded(code: u8, text: impl Into<String>) -> anyhow::Error {
    anyhow::Error::new(Coded { code, kind: None, text: text.into() })
}

fn code_of_status(status: &tonic::Status) -> u8 {
    match status.code() {
        tonic::Code::NotFound => NOTHING,
        tonic::Code::DataLoss => CORRUPT,
        tonic::Code::Unavailable | tonic::Code::Unknown | tonic::Code::Cancelled => NO_QUORUM,
        tonic::Code::DeadlineExceeded => TIMEOUT,
        tonic::Code::InvalidArgument => USAGE,
        tonic::Code::Unimplemented => INCOMPATIBLE,
        _ => UNEXPECTED,
    }
}

fn code_of_store_error(error: &StoreError) -> u8 {
    match error {
        StoreError::NotFound(_) => NOTHING,
        StoreError::Corrupt(_) => CORRUPT,
        StoreError::Unavailable(_) => NO_QUORUM,
        _ => UNEXPECTED,
    }
}

fn code_of_client_error(error: &ClientError) -> u8 {
    match error {
        ClientError::Coordinator(status) => code_of_status(status),
        ClientError::Store(error) => code_of_store_error(error),
        ClientError::Disconnected(_) => NO_QUORUM,
        ClientError::BatchNotFound(_)
        | ClientError::RecordingNotFound(_)
        | ClientError::PolicyNotFound(_)
        | ClientError::FindingsNotStored(_) => NOTHING,
        ClientError::JobFailed { is_incompatible: true, .. }
        | ClientError::PoliciesUnsupported
        | ClientError::QueriesUnsupported
        | ClientError::InvalidPolicyReply(_)
        | ClientError::Manifest { error: ManifestError::Version(_), .. } => INCOMPATIBLE,
        ClientError::Manifest { .. } => CORRUPT,
        ClientError::PolicyRefused(_) => USAGE,
        ClientError::RunDropped(_) => UNEXPECTED,
        ClientError::JobFailed { message, .. } if Judgement::from_error(message, false).is_some() => TIMEOUT,
        ClientError::JobFailed { .. } | ClientError::InvalidId(_) | ClientError::InvalidFindings { .. } => {
            UNEXPECTED
        }
    }
}

fn code_of_query_error(error: &QueryError) -> u8 {
    match error {
        QueryError::Invalid(_) => USAGE,
        QueryError::NotFound(_) => NOTHING,
        QueryError::Corrupt(_) => CORRUPT,
        QueryError::Diverged(_) => DIVERGED,
    }
}

/// Converts the status of a failed call to the coordinator into an error with the matching exit code.
pub fn coordinator_error(status: tonic::Status) -> anyhow::Error {
    ClientError::Coordinator(status).into()
}

/// Adds an exit code to an error that explains why a QEMU command line cannot be recorded.
pub fn qemu_plan_error(error: &anyhow::Error) -> anyhow::Error {
    let is_usage = error.is::<Refusals>() || error.is::<BadFile>() || error.is::<MissingFile>();
    let code = if is_usage { USAGE } else { INCOMPATIBLE };
    coded(code, format!("{error:#}"))
}

/// Converts the status of a failed gRPC call into an error with the matching exit code. `server` names the
/// server in the message if it was unreachable.
pub fn server_error(server: &str, status: &tonic::Status) -> anyhow::Error {
    if channel::is_denied(status) {
        return Denied(status.message().into()).into();
    }
    let code = code_of_status(status);
    let is_unreachable = code == NO_QUORUM && !is_certificate_error(status);
    let prefix = if is_unreachable { format!("{server} does not answer: ") } else { String::new() };
    coded(code, format!("{prefix}{}", status.message()))
}

/// A server refused a call because of the caller's credentials, role or label scope.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Denied(String);

/// Returns whether the caller's credentials, role or label scope caused the error.
pub fn is_denied(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| match cause.downcast_ref() {
        Some(ClientError::Coordinator(status)) => channel::is_denied(status),
        Some(ClientError::Store(StoreError::Denied(_))) => true,
        _ => cause.is::<Denied>() || matches!(cause.downcast_ref(), Some(StoreError::Denied(_))),
    })
}

/// Returns the exit code for an error. The outermost cause with a known type decides.
pub fn exit_code(error: &anyhow::Error) -> u8 {
    for cause in error.chain() {
        if let Some(coded) = cause.downcast_ref::<Coded>() {
            return coded.code;
        }
        if let Some(error) = cause.downcast_ref::<ClientError>() {
            return code_of_client_error(error);
        }
        if let Some(error) = cause.downcast_ref::<StoreError>() {
            return code_of_store_error(error);
        }
        if let Some(error) = cause.downcast_ref::<QueryError>() {
            return code_of_query_error(error);
        }
        if let Some(status) = cause.downcast_ref::<tonic::Status>() {
            return code_of_status(status);
        }
        if cause.is::<BadRequest>() || cause.is::<BadFile>() {
            return USAGE;
        }
        if cause.is::<Inconclusive>() {
            return TIMEOUT;
        }
        if needs_another_build(cause) {
            return INCOMPATIBLE;
        }
    }
    UNEXPECTED
}

/// Returns the kind of an error.
pub fn error_kind(error: &anyhow::Error) -> ErrorKind {
    if let Some(kind) = error.chain().find_map(|cause| cause.downcast_ref::<Coded>()?.kind) {
        return kind;
    }
    match exit_code(error) {
        _ if is_denied(error) => ErrorKind::Denied,
        USAGE => ErrorKind::Usage,
        DIVERGED => ErrorKind::Diverged,
        NOTHING if error.chain().any(|cause| cause.is::<QueryError>()) => ErrorKind::NoPosition,
        NOTHING => ErrorKind::NotFound,
        CORRUPT => ErrorKind::Corrupt,
        INCOMPATIBLE => ErrorKind::Incompatible,
        NO_QUORUM => ErrorKind::Unavailable,
        TIMEOUT => ErrorKind::Timeout,
        INTERRUPTED => ErrorKind::Interrupted,
        _ => ErrorKind::Other,
    }
}

/// Returns the judgement that the error of a replay or hunt implies, or `None` for an error such as a corrupt block.
pub fn judgement_of(error: &anyhow::Error) -> Option<Judgement> {
    match error.downcast_ref() {
        Some(ClientError::JobFailed { message, is_incompatible, .. }) => {
            Judgement::from_error(message, *is_incompatible)
        }
        _ => {
            let message = format!("{error:#}");
            let code = exit_code(error);
            let timed_out = || (code == TIMEOUT).then(|| Judgement::new(Conclusion::Inconclusive, &*message));
            Judgement::from_error(&message, code == INCOMPATIBLE).or_else(timed_out)
        }
    }
}

/// Returns the exit code of a replay that is inconclusive, or unreplayable on a candidate.
pub fn judgement_code(judgement: &Judgement) -> u8 {
    match judgement.conclusion {
        Conclusion::Inconclusive if !judgement.needs_other_emulator() => TIMEOUT,
        _ => INCOMPATIBLE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_node::error::Unsupported;
    use heddle_replay_engine::machine::loader::LoadError;

    #[test]
    fn guest_exit_code_keeps_its_low_byte_and_stays_nonzero() {
        for (code, expected) in [(0, 0), (5, 5), (255, 255), (256, 1), (300, 44), (u16::MAX, 255)] {
            assert_eq!(from_guest_code(code), expected, "{code}");
        }
    }

    #[test]
    fn invalid_guest_is_a_usage_error_but_invalid_stored_manifest_is_not() {
        let bound = || ManifestError::Bound { what: "shift", value: 11, rule: "at most 10" };
        let requested = anyhow::Error::new(BadRequest::from(bound()));
        assert_eq!(exit_code(&requested.context("record")), USAGE);
        assert_eq!(exit_code(&anyhow::Error::new(BadRequest::from(LoadError::NoImage))), USAGE);
        assert_eq!(exit_code(&anyhow::Error::new(bound())), UNEXPECTED);
        assert_eq!(exit_code(&anyhow::Error::new(Unsupported("restore is off".into()))), INCOMPATIBLE);
    }

    #[test]
    fn maps_query_errors_to_exit_codes() {
        let errors = [QueryError::Invalid, QueryError::NotFound, QueryError::Corrupt, QueryError::Diverged];
        let codes =
            errors.map(|error| exit_code(&anyhow::Error::new(error(String::new())).context("context")));
        assert_eq!(codes, [USAGE, NOTHING, CORRUPT, DIVERGED]);
    }

    #[test]
    fn maps_client_errors_to_exit_codes() {
        let id = heddle_proto::RecordingId::default();
        let failed =
            |is_incompatible| ClientError::JobFailed { id: "j".into(), message: "m".into(), is_incompatible };
        let invalid = ManifestError::Bound { what: "shift", value: 11, rule: "at most 10" };
        for (error, code) in [
            (ClientError::Coordinator(tonic::Status::unavailable("")), NO_QUORUM),
            (ClientError::Coordinator(tonic::Status::unimplemented("")), INCOMPATIBLE),
            (ClientError::Disconnected("j".into()), NO_QUORUM),
            (failed(true), INCOMPATIBLE),
            (failed(false), UNEXPECTED),
            (
                ClientError::JobFailed {
                    id: "j".into(),
                    message: "inconclusive: m".into(),
                    is_incompatible: false,
                },
                TIMEOUT,
            ),
            (ClientError::BatchNotFound("b".into()), NOTHING),
            (ClientError::RecordingNotFound("r".into()), NOTHING),
            (ClientError::FindingsNotStored(String::new()), NOTHING),
            (ClientError::Manifest { id, error: ManifestError::Version(99) }, INCOMPATIBLE),
            (ClientError::Manifest { id, error: invalid }, CORRUPT),
            (ClientError::Store(StoreError::Corrupt(String::new())), CORRUPT),
        ] {
            let error = anyhow::Error::new(error).context("context");
            assert_eq!((exit_code(&error), is_denied(&error)), (code, false), "{error:#}");
        }
        let denied = [
            coordinator_error(tonic::Status::permission_denied("")),
            ClientError::Store(StoreError::Denied(String::new())).into(),
        ];
        assert!(denied.iter().all(|error| is_denied(error) && exit_code(error) == UNEXPECTED));
        assert!(denied.iter().all(|error| error_kind(error) == ErrorKind::Denied));
    }
}
