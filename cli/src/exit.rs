//! Exit codes: what a script can tell apart.

use heddle_coordinator_client::Error as ClientError;
use heddle_link::channel::{self, is_certificate_error};
use heddle_node::builtin::record::BadRequest;
use heddle_node::given::BadFile;
use heddle_node::worker::needs_another_build;
use heddle_proto::manifest::ManifestError;
use heddle_qemu::command::Refusals;
use heddle_store::StoreError;

/// All went well.
pub const OK: u8 = 0;
/// Something unexpected.
pub const UNEXPECTED: u8 = 1;
/// The command line is wrong (clap exits with this itself).
pub const USAGE: u8 = 2;
/// A replay or comparison diverged.
pub const DIVERGED: u8 = 3;
/// Nothing matches the name or selector.
pub const NOTHING: u8 = 4;
/// Stored bytes are damaged.
pub const CORRUPT: u8 = 5;
/// Another build or version is needed.
pub const INCOMPATIBLE: u8 = 6;
/// No majority, or no coordinator, answers.
pub const NO_QUORUM: u8 = 7;
/// Not done in time.
pub const TIMEOUT: u8 = 8;

/// Ctrl-C, as shells have it.
pub const INTERRUPTED: u8 = 130;

/// A guest's exit code as ours: its low byte, as a process's exit status has no more. What is
/// not 0 there must not be 0 here.
pub fn of_guest(code: u16) -> u8 {
    if code == 0 { OK } else { code.to_le_bytes()[0].max(UNEXPECTED) }
}

/// An error with a code of its own.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Coded {
    /// The exit code.
    pub code: u8,
    /// What went wrong.
    pub text: String,
}

/// An error that ends with `code`.
pub fn coded(code: u8, text: impl Into<String>) -> anyhow::Error {
    anyhow::Error::new(Coded { code, text: text.into() })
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
        ClientError::BatchNotFound(_) | ClientError::RecordingNotFound(_) => NOTHING,
        ClientError::JobFailed { is_incompatible: true, .. }
        | ClientError::Manifest { error: ManifestError::Version(_), .. } => INCOMPATIBLE,
        ClientError::Manifest { .. }
        | ClientError::CorruptChunk { .. }
        | ClientError::MissingEvents { .. } => CORRUPT,
        ClientError::JobFailed { .. } | ClientError::InvalidId(_) => UNEXPECTED,
    }
}

/// Converts the status of a failed call to the coordinator into an error with the matching exit code.
pub fn coordinator_error(status: tonic::Status) -> anyhow::Error {
    ClientError::Coordinator(status).into()
}

/// Adds an exit code to an error that explains why a QEMU command line cannot be recorded.
pub fn qemu_plan_error(error: &anyhow::Error) -> anyhow::Error {
    let code = if error.is::<Refusals>() || error.is::<BadFile>() { USAGE } else { INCOMPATIBLE };
    coded(code, format!("{error:#}"))
}

/// What a server refused, in its own words.
pub fn refused(who: &str, status: &tonic::Status) -> anyhow::Error {
    if channel::is_denied(status) {
        return Denied(status.message().into()).into();
    }
    let code = code_of_status(status);
    let is_silent = code == NO_QUORUM && !is_certificate_error(status);
    let prefix = if is_silent { format!("{who} does not answer: ") } else { String::new() };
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

/// The exit code of an error, from the first cause that has one.
pub fn code_of(error: &anyhow::Error) -> u8 {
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
        if let Some(status) = cause.downcast_ref::<tonic::Status>() {
            return code_of_status(status);
        }
        if cause.is::<BadRequest>() || cause.is::<BadFile>() {
            return USAGE;
        }
        if needs_another_build(cause) {
            return INCOMPATIBLE;
        }
    }
    UNEXPECTED
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_node::qemu::doctor::Unable;
    use heddle_replay_engine::machine::loader::LoadError;

    #[test]
    fn a_guests_exit_code_is_ours_by_its_low_byte_and_no_failure_is_lost() {
        for (code, ours) in [(0, 0), (5, 5), (255, 255), (256, 1), (300, 44), (u16::MAX, 255)] {
            assert_eq!(of_guest(code), ours, "{code}");
        }
    }

    #[test]
    fn a_guest_that_cannot_be_is_the_command_lines_fault_and_a_stored_manifest_is_not() {
        let bound = || ManifestError::Bound { what: "shift", value: 11, rule: "at most 10" };
        let asked = anyhow::Error::new(BadRequest::from(bound()));
        assert_eq!(code_of(&asked.context("record")), USAGE);
        assert_eq!(code_of(&anyhow::Error::new(BadRequest::from(LoadError::Nothing))), USAGE);
        assert_eq!(code_of(&anyhow::Error::new(bound())), UNEXPECTED);
        assert_eq!(code_of(&anyhow::Error::new(Unable("restore is off".into()))), INCOMPATIBLE);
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
            (ClientError::BatchNotFound("b".into()), NOTHING),
            (ClientError::RecordingNotFound("r".into()), NOTHING),
            (ClientError::Manifest { id, error: ManifestError::Version(99) }, INCOMPATIBLE),
            (ClientError::Manifest { id, error: invalid }, CORRUPT),
            (ClientError::MissingEvents { id, from: 0 }, CORRUPT),
            (ClientError::Store(StoreError::Corrupt(String::new())), CORRUPT),
        ] {
            let error = anyhow::Error::new(error).context("context");
            assert_eq!((code_of(&error), is_denied(&error)), (code, false), "{error:#}");
        }
        let denied = [
            coordinator_error(tonic::Status::permission_denied("")),
            ClientError::Store(StoreError::Denied(String::new())).into(),
        ];
        assert!(denied.iter().all(|error| is_denied(error) && code_of(error) == UNEXPECTED));
    }
}
