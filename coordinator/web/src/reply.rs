//! Converts results to HTTP responses: JSON, lines of JSON for a search, and plain text for an error.

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use heddle_coordinator::service::pages::Step;
use serde::Serialize;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

pub(crate) type Reply = Result<Response, Failure>;

/// An error with the HTTP status that corresponds to its gRPC code.
pub(crate) struct Failure(Status);

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        Failure(status)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let code = match self.0.code() {
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::FailedPrecondition | Code::Aborted => StatusCode::CONFLICT,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        (code, format!("{}\n", self.0.message())).into_response()
    }
}

pub(crate) fn json(value: impl Serialize) -> Reply {
    let json = serde_json::to_vec(&value).map_err(|error| Status::internal(error.to_string()))?;
    Ok(([(CONTENT_TYPE, "application/json")], json).into_response())
}

/// Sends each step of a search as one line. The last line is `{"end":true}` or `{"error":TEXT}`, so that the client can
/// tell a complete answer from a broken connection. Closing the connection cancels the search.
pub(crate) fn lines<T, F>(search: impl FnOnce(mpsc::Sender<Step<T>>) -> F) -> Reply
where
    T: Serialize + Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, steps) = mpsc::channel(64);
    let searching = search(sender.clone());
    let task = tokio::spawn(async move {
        tokio::select! {
            result = searching => result,
            () = sender.closed() => Ok(()),
        }
    });
    let last = tokio_stream::once(task).then(async |task| match task.await {
        Ok(Ok(())) => json!({ "end": true }),
        Ok(Err(status)) => json!({ "error": status.message() }),
        Err(error) => json!({ "error": error.to_string() }),
    });
    let lines = ReceiverStream::new(steps).map(|step| serde_json::to_string(&step));
    let lines = lines.chain(last.map(|last| Ok(last.to_string()))).map(|line| line.map(|line| line + "\n"));
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}
