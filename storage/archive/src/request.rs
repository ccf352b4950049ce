//! Classifies and retries failed requests to an object store.

mod explanation;

use explanation::{element, explain};
use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};
use std::time::{Duration, Instant};
use std::{fmt, io};

/// The number of attempts for one request, and the pause after the first.
const ATTEMPTS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);
/// No new attempt starts after a service has returned errors for this long.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The kind of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The object does not exist.
    Missing,
    /// The service refused the request, so the request had no effect.
    Refused,
    /// The object is in a storage class that cannot be read directly, such as S3 Glacier.
    Offline,
    /// Any other failure, such as a timeout. The request may still take effect.
    Other,
}

/// A failed request. Its `Error::source` is `None`, because the messages of the object store client already
/// include their causes.
#[derive(Debug)]
pub(crate) struct RequestError {
    pub failure: Failure,
    message: String,
}

impl fmt::Display for RequestError {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl std::error::Error for RequestError {}

impl From<Error> for RequestError {
    fn from(error: Error) -> RequestError {
        let mut message = error.to_string();
        for cause in anyhow::Chain::new(&error).map(ToString::to_string) {
            if !message.contains(&cause) {
                message = format!("{message}: {cause}");
            }
        }
        if let Some(class) = offline_class(&message) {
            let message = format!(
                "the object is in the storage class {class}, which cannot be read directly; use the service's tools \
                 to move it to an online class"
            );
            return RequestError { failure: Failure::Offline, message };
        }
        let failure = match error {
            Error::NotFound { .. } => Failure::Missing,
            // S3 reports a refused deletion in the body of a successful response.
            Error::Generic { .. } if !message.contains("AccessDenied") => Failure::Other,
            _ => Failure::Refused,
        };
        RequestError { failure, message: explain(&message) }
    }
}

impl From<io::Error> for RequestError {
    fn from(error: io::Error) -> RequestError {
        let failure = match error.kind() {
            io::ErrorKind::NotFound => Failure::Missing,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => Failure::Refused,
            _ => Failure::Other,
        };
        RequestError { failure, message: error.to_string() }
    }
}

/// Returns the storage class if a service's error message says that the object is offline.
fn offline_class(message: &str) -> Option<&str> {
    if message.contains("BlobArchived") {
        return Some("Archive");
    }
    let class = element(message, "AccessTier").or(element(message, "StorageClass"));
    message.contains("InvalidObjectState").then_some(class.unwrap_or("GLACIER or DEEP_ARCHIVE"))
}

/// Returns the kind of failure if a request caused this error.
pub(crate) fn failure_of(error: &anyhow::Error) -> Option<Failure> {
    error.downcast_ref::<RequestError>().map(|error| error.failure)
}

/// Returns whether the service accepted the connection and closed it before its response was read.
pub(crate) fn is_interrupted(error: &Error) -> bool {
    kind(error).is_some_and(|kind| !matches!(kind, HttpErrorKind::Connect | HttpErrorKind::Timeout))
}

fn kind(error: &Error) -> Option<HttpErrorKind> {
    anyhow::Chain::new(error).find_map(|cause| cause.downcast_ref().map(HttpError::kind))
}

/// Repeats a request after transient errors. The client retries too, but not once a response has started.
pub(crate) async fn with_retries<T, R>(mut request: impl FnMut() -> R) -> Result<T, RequestError>
where
    R: Future<Output = Result<T, Error>>,
{
    let mut pause = PAUSE;
    let started = Instant::now();
    for _ in 1..ATTEMPTS {
        let error = match request().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let has_time = started.elapsed() < RETRY_TIMEOUT || kind(&error) == Some(HttpErrorKind::Timeout);
        let error = RequestError::from(error);
        if error.failure != Failure::Other || !has_time {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    Ok(request().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_storage_class_of_an_offline_object() {
        let s3 = |rest: &str| format!("403 Forbidden: <Error><Code>InvalidObjectState</Code>{rest}</Error>");
        assert_eq!(offline_class(&s3("<StorageClass>DEEP_ARCHIVE</StorageClass>")), Some("DEEP_ARCHIVE"));
        assert_eq!(offline_class(&s3("")), Some("GLACIER or DEEP_ARCHIVE"));
        assert_eq!(offline_class("409 Conflict: <Code>BlobArchived</Code>"), Some("Archive"));
        assert_eq!(offline_class("403 Forbidden: <Code>AccessDenied</Code>"), None);
    }
}
